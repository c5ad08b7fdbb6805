//! Connects to another host's agent, for relinking and validation. That agent offers only reads.

use std::time::Duration;

use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_proto::MAX_MESSAGE_BYTES;
use pgleap_proto::agent::peer_client::PeerClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::error::{Result, StepError, WithContext};

/// The most bytes under way on one stream. Relinking moves whole files through one stream, and HTTP/2's own
/// 64 KiB would limit it to 64 KiB for each round trip.
pub const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The most bytes under way on one connection. See [`STREAM_WINDOW`].
pub const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;

/// Longest wait for TCP and TLS together.
const CONNECT: Duration = Duration::from_secs(10);
/// The client asks a silent connection for a sign of life this often.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// The client closes a connection after this time without a sign of life, and with it every call on it. Calls
/// have no deadline of their own: a checksum of a terabyte may take any time, as long as the other side
/// lives.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Connects to the agent of `host` at `address` (`name:port` or `ip:port`), and proves both sides' identity.
///
/// # Errors
/// Names host, address, reason and cure.
pub async fn connect(address: &str, host: &str, identity: &TlsIdentity) -> Result<PeerClient<Channel>> {
    let doing = || {
        format!(
            "connecting to the agent of host {host} at {address} (is pgleap-agent running there, is this its \
             address in the fleet file, does the network let this host through, and does its certificate name \
             agent {host} of the same CA?)"
        )
    };
    let endpoint = tls::endpoint(address)
        .with_context(doing)?
        .connect_timeout(CONNECT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    // Limits the wait for a listener that never answers, so that it does not hold up a step.
    let connected = tokio::time::timeout(CONNECT, identity.connect(&endpoint, Role::Agent, host)).await;
    let channel = connected.map_err(|_| timed_out(doing))?.with_context(doing)?;
    Ok(PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}

fn timed_out(doing: impl FnOnce() -> String) -> StepError {
    StepError::unspecified(format!("{}: no answer within {} seconds", doing(), CONNECT.as_secs()))
}

/// Says which host refused what, and why.
pub fn refused(host: &str, doing: &str, status: &Status) -> StepError {
    let lost = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled);
    let cure = if lost { "; the connection was lost: retry when that agent is back" } else { "" };
    StepError::unspecified(format!("{doing} on host {host}: {}{cure}", status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_connection_asks_for_patience_and_a_refusal_does_not() {
        let lost = refused("db2", "hashing rows", &Status::unavailable("broken pipe"));
        assert!(lost.message.starts_with("hashing rows on host db2: broken pipe; the connection was lost"));
        let denied = refused("db2", "hashing rows", &Status::permission_denied("not offered"));
        assert_eq!(denied.message, "hashing rows on host db2: not offered");
    }
}
