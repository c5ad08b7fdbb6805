//! Ends every pause whose deadline has passed. The agent asks the agents of both primaries which one accepts
//! writes, then points the pooler there and resumes it. It polls until the result is certain: if it resumed
//! toward a fenced primary, waiting clients would get errors.

use std::sync::Weak;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::agent::LeadershipRequest;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::traffic::Leader;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::peer_client;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;

use super::state::PauseLease;
use super::{Key, Poolers};

/// Interval between two polls of the primaries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one primary. The other one's reply may be enough.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// One of the two primaries of a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The primary that took writes before the switchover.
    Source,
    /// The other primary.
    Target,
}

/// Returns the primary that clients may use: the only one that is known to be open. `None` as an argument
/// means that the primary is unreachable.
pub(super) fn open_end(source: Option<bool>, target: Option<bool>) -> Option<End> {
    match (source == Some(true), target == Some(true)) {
        (true, false) => Some(End::Source),
        (false, true) => Some(End::Target),
        // If neither primary or both seem open, clients keep waiting, which is always safe.
        _ => None,
    }
}

/// A primary that the agent polls over one connection.
struct PrimaryPoller<'a> {
    leader: &'a Leader,
    tls: &'a TlsIdentity,
    client: Option<PeerClient<Channel>>,
}

impl PrimaryPoller<'_> {
    /// Whether the primary runs, is not in recovery, and is not fenced.
    async fn is_open(&mut self) -> Result<bool> {
        let reply = timeout(RPC_TIMEOUT, self.poll())
            .await
            .with_context(|| format!("could not reach the agent at {}", self.leader.agent));
        let reply = reply.and_then(|reply| reply);
        if reply.is_err() {
            self.client = None;
        }
        reply
    }

    async fn poll(&mut self) -> Result<bool> {
        let node = required(&self.leader.node, "node")?;
        let client = match self.client.take() {
            Some(client) => client,
            None => peer_client::connect_for_leadership(&self.leader.agent, &node.host, self.tls).await?,
        };
        let request = LeadershipRequest { node: Some(node.clone()) };
        let reply = self.client.insert(client).leadership(request).await;
        let reply = reply.map_err(|status| {
            peer_client::refused(
                &node.host,
                &format!("could not check whether node {} accepts writes", node.name),
                &status,
            )
        })?;
        let reply = reply.into_inner();
        Ok(reply.running && !reply.in_recovery && !reply.fenced)
    }
}

/// Waits for the deadline, then retries until the pooler is resumed, by this task or by a coordinator.
pub(super) async fn enforce_deadline(poolers: Weak<Poolers>, key: Key, lease: PauseLease, deadline: Instant) {
    sleep_until(deadline).await;
    let Some(tls) = poolers.upgrade().map(|poolers| poolers.tls.clone()) else { return };
    let ends = lease.armed.as_ref().and_then(|armed| Some((armed.source.as_ref()?, armed.target.as_ref()?)));
    let Some((source, target)) = ends else {
        tracing::error!(
            operation = key.0,
            pooler = key.1,
            "the record of a pause does not name the primaries; point the pooler to the cluster that accepts \
             writes (see \"pgleap status\") and resume it manually"
        );
        return;
    };
    let poller = |leader| PrimaryPoller { leader, tls: &tls, client: None };
    let (mut source, mut target) = (poller(source), poller(target));
    let mut last_logged = String::new();
    loop {
        // The weak reference lets the agent exit while this task waits.
        match poolers.upgrade() {
            Some(poolers) if poolers.has_lease(&key, &lease.id).await => {}
            _ => return,
        }
        let (first, second) = tokio::join!(source.is_open(), target.is_open());
        let (states, opened) = (describe(&first, &second), open_end(first.ok(), second.ok()));
        let problem = match (opened, poolers.upgrade()) {
            (_, None) => return,
            (None, _) => StepError::new(
                Code::PauseNotEnded,
                format!("could not determine which cluster accepts writes: {states}"),
            ),
            (Some(end), Some(poolers)) => match poolers.end_lease(&key, &lease, end).await {
                Ok(true) => return,
                // The configuration on disk points there already, but the process has to come back.
                Ok(false) => {
                    StepError::new(Code::PauseNotEnded, "the pooler is not running or not responding")
                        .with_hint("Start it, or let the stopped process continue.")
                }
                Err(error) => error,
            },
        };
        if last_logged != problem.message {
            last_logged.clone_from(&problem.message);
            tracing::warn!(operation = key.0, pooler = key.1, %problem, "could not end an expired pause yet");
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn describe(source: &Result<bool>, target: &Result<bool>) -> String {
    let state = |reply: &Result<bool>| match reply {
        Ok(true) => "open".to_owned(),
        Ok(false) => "closed".to_owned(),
        Err(error) => error.to_string(),
    };
    format!("source: {}, target: {}", state(source), state(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_go_to_the_only_primary_that_is_known_to_be_open() {
        let table = [
            (Some(true), Some(false), Some(End::Source)),
            (Some(true), None, Some(End::Source)),
            (Some(false), Some(true), Some(End::Target)),
            (None, Some(true), Some(End::Target)),
            (Some(true), Some(true), None),
            (Some(false), Some(false), None),
            (Some(false), None, None),
            (None, None, None),
        ];
        for (source, target, expected) in table {
            assert_eq!(open_end(source, target), expected, "{source:?} {target:?}");
        }
    }
}
