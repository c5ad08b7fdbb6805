//! Connects to another host's agent, for relinking and validation. That agent offers only reads.

use std::time::Duration;

use futures::future::BoxFuture;
use pgleap_common::protocol::{self, Refusal};
use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_proto::MAX_MESSAGE_BYTES;
use pgleap_proto::agent::peer_client::PeerClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::error::{Code, Diagnostic, Result, StepError, WithContext};

/// The most bytes in flight on one stream. Relinking moves whole files through one stream, and HTTP/2's own
/// 64 KiB would limit it to 64 KiB for each round trip.
pub const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The most bytes in flight on one connection. See [`STREAM_WINDOW`].
pub const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;

/// Longest wait for TCP and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The client closes a connection after this time without a response to a ping, and with it every call on it.
/// Calls have no deadline of their own: a checksum of a terabyte may take any time, as long as the peer is alive.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Connects to the agent of `host` at `address` (`name:port` or `ip:port`), with mutual authentication.
pub async fn connect(address: &str, host: &str, identity: &TlsIdentity) -> Result<PeerClient<Channel>> {
    Ok(PeerClient::new(channel(address, host, identity).await?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}

/// As [`connect`], to an agent of any release. It may refuse every call except `Leadership`.
pub async fn connect_for_leadership(
    address: &str,
    host: &str,
    identity: &TlsIdentity,
) -> Result<PeerClient<Channel>> {
    reach(address, host, identity).await.map(PeerClient::new)
}

/// As [`connect`], for any service.
pub fn channel<'a>(
    address: &'a str,
    host: &'a str,
    identity: &'a TlsIdentity,
) -> BoxFuture<'a, Result<Channel>> {
    Box::pin(async move {
        let mut channel = reach(address, host, identity).await?;
        match protocol::greet(&mut channel).await {
            Ok(()) => Ok(channel),
            Err(Refusal::Mismatch(error)) => Err(error.into()),
            Err(Refusal::Unnumbered) => Err(Refusal::of_unnumbered(&protocol::agent_of(host), None).into()),
            Err(Refusal::Failed(status)) => Err(refused(host, "could not connect to the agent", &status)),
        }
    })
}

async fn reach(address: &str, host: &str, identity: &TlsIdentity) -> Result<Channel> {
    open(address, host, identity).await.map_err(|error| {
        error.with_code(Code::PeerAgentUnreachable).with_hint(format!(
            "Check that pgleap-agent is running there, that the fleet file has its address, that the network \
             allows connections from this host, and that its certificate names agent {host} and is from the same CA."
        ))
    })
}

async fn open(address: &str, host: &str, identity: &TlsIdentity) -> Result<Channel> {
    let context = || format!("could not connect to the agent of host {host} at {address}");
    let endpoint = tls::endpoint(address)
        .with_context(context)?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    // Limits the wait for a listener that never responds, so that it does not hold up a step.
    let connected =
        tokio::time::timeout(CONNECT_TIMEOUT, identity.connect(&endpoint, Role::Agent, host)).await;
    let timed_out = |_| StepError::unspecified(format!("no response within {} s", CONNECT_TIMEOUT.as_secs()));
    connected.map_err(timed_out).with_context(context)?.with_context(context)
}

/// Converts the status of a failed call to another agent, and keeps its code, SQLSTATE and evidence. `context`
/// has the form "could not hash rows".
pub fn refused(host: &str, context: &str, status: &Status) -> StepError {
    let error = match Diagnostic::from_status(status) {
        Some(diagnostic) => {
            let evidence = status.message().strip_prefix(&diagnostic.to_string()).unwrap_or_default();
            StepError::from(diagnostic).with_evidence(evidence.lines().skip(1))
        }
        None if matches!(
            status.code(),
            tonic::Code::Unavailable | tonic::Code::Unknown | tonic::Code::Cancelled
        ) =>
        {
            StepError::new(Code::PeerAgentUnreachable, status.message())
                .with_detail("The connection was lost.")
                .with_hint("Retry when that agent is running again.")
        }
        None => StepError::unspecified(status.message()),
    };
    error.context(format_args!("{context} on host {host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lost_connection_counts_as_unreachable() {
        let lost = refused("db2", "x", &Status::unavailable("broken pipe"));
        assert!(lost.is(Code::PeerAgentUnreachable), "{lost}");
        assert_eq!(lost.message, "x on host db2: broken pipe");
        let denied = refused("db2", "x", &Status::permission_denied("not offered"));
        assert!(denied.is_unspecified(), "{denied}");
        assert_eq!(denied.message, "x on host db2: not offered");
    }

    #[test]
    fn error_of_other_agent_arrives_whole() {
        let diagnostic = Diagnostic::new(Code::ConnectionFailed, "a").with_detail("B.").with_hint("C.");
        let sent =
            StepError::from(Diagnostic { sqlstate: "3D000".into(), ..diagnostic }).with_evidence(["d", "e"]);
        let status = sent.clone().into_status(tonic::Code::FailedPrecondition);
        assert_eq!(refused("db2", "x", &status), sent.context("x on host db2"));
    }
}
