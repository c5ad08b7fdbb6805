//! Determines which cluster accepts writes. It polls the agents of both primaries over persistent
//! connections, once for all nodes of an operation on this host.
//!
//! It does not decide who accepts writes; the fences do. The writer is the only primary that is running and
//! accepts clients. If both do, the writer is unknown. If neither does (during a switchover), the last writer
//! counts until its sample is stale.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::task::{Scope, Task, table};
use pgleap_proto::Lsn;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{LeadershipReply, LeadershipRequest};
use pgleap_proto::side::Side;
use pgleap_proto::traffic::{Cluster, Leader};
use pgleap_system::clock::now_us;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, StepError};
use pgleap_system::peer_client;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use tonic::transport::Channel;

use super::in_flight::InFlight;
use super::lag::{Trail, Writer};

/// An observation that is older than this counts as missing.
pub const STALE_US: i64 = 3_000_000;
/// Timeout of one poll, including the time to connect.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one primary's reply waits for the other's. Recording them together avoids a moment after a
/// switchover in which both seem to accept clients.
const REPLY_WAIT: Duration = Duration::from_millis(500);

/// The reply of one primary's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Observation {
    /// When the reply arrived, on this agent's clock.
    at_us: i64,
    /// Whether the node is running, is a primary and accepts clients.
    open: bool,
    lsn: Lsn,
    /// The primary's clock minus this agent's. Assumes that the primary read its clock halfway between
    /// request and reply.
    offset_us: i64,
}

impl Observation {
    fn of(reply: &LeadershipReply, sent_us: i64, received_us: i64) -> Observation {
        Observation {
            at_us: received_us,
            open: reply.running && !reply.in_recovery && !reply.fenced,
            lsn: Lsn(reply.lsn),
            offset_us: reply.now_us - (sent_us + (received_us - sent_us) / 2),
        }
    }
}

/// What is known of one primary.
#[derive(Debug, Clone, Default)]
struct Track {
    newest: Option<Observation>,
    trail: Trail,
    /// Why the last poll failed.
    error: String,
}

/// What is known of both primaries.
#[derive(Debug, Clone, Default)]
struct Knowledge {
    old: Track,
    new: Track,
    last: Option<(Side, i64)>,
}

impl Knowledge {
    fn track(&self, side: Side) -> &Track {
        match side {
            Side::Old => &self.old,
            Side::New => &self.new,
        }
    }

    fn track_mut(&mut self, side: Side) -> &mut Track {
        match side {
            Side::Old => &mut self.old,
            Side::New => &mut self.new,
        }
    }

    fn record(&mut self, side: Side, observation: Result<Observation, String>) {
        let track = self.track_mut(side);
        match observation {
            Ok(observation) => {
                if observation.lsn.is_valid() {
                    track.trail.push(observation.at_us, observation.lsn);
                }
                track.error.clear();
                track.newest = Some(observation);
            }
            Err(error) => track.error = error,
        }
    }

    fn fresh(&self, side: Side, now_us: i64) -> Option<Observation> {
        self.track(side).newest.filter(|observation| now_us - observation.at_us <= STALE_US)
    }

    /// Converts a time of the cluster's clock to this agent's clock.
    fn local_us(&self, side: Side, time_us: i64) -> Option<i64> {
        // Clocks drift slowly, so an offset remains valid for longer than a reply. The marker row of a
        // cluster therefore still counts when its host is gone.
        self.track(side).newest.map(|observation| time_us - observation.offset_us)
    }

    /// The cluster that accepts writes.
    fn writer(&mut self, now_us: i64) -> Result<Writer, String> {
        let open = |side| self.fresh(side, now_us).is_some_and(|observation| observation.open);
        let side = match (open(Side::Old), open(Side::New)) {
            (true, true) => {
                self.last = None;
                return Err(
                    "both primaries accept clients, so it is unknown which cluster accepts writes".to_owned()
                );
            }
            (true, false) => Some(Side::Old),
            (false, true) => Some(Side::New),
            (false, false) => None,
        };
        if let Some(side) = side {
            self.last = Some((side, now_us));
        }
        let (side, since) = self.last.ok_or_else(|| self.unknown_reason(now_us))?;
        if now_us - since > STALE_US {
            return Err(self.unknown_reason(now_us));
        }
        let track = self.track(side);
        let lsn = track.newest.map(|observation| observation.lsn).filter(|lsn| lsn.is_valid());
        let lsn = lsn.ok_or_else(|| format!("the WAL position of the {} primary is unknown", side.name()))?;
        Ok(Writer { side, lsn, trail: track.trail.clone() })
    }

    fn unknown_reason(&self, now_us: i64) -> String {
        let describe = |side: Side| match self.fresh(side, now_us) {
            Some(_) => format!("the {} primary is fenced, in recovery or stopped", side.name()),
            None if self.track(side).error.is_empty() => {
                format!("the {} primary's agent has not responded yet", side.name())
            }
            None => format!("the {} primary's agent: {}", side.name(), self.track(side).error),
        };
        format!(
            "it is unknown which cluster accepts writes: {}; {}",
            describe(Side::Old),
            describe(Side::New)
        )
    }
}

/// Polls one primary's agent.
#[derive(Clone)]
struct Poller {
    leader: Leader,
    tls: TlsIdentity,
    /// Whether the primary is on this agent's own host, so that no connection is needed.
    own: bool,
    client: Option<PeerClient<Channel>>,
}

impl Poller {
    fn new(leader: Leader, config: &AgentConfig, tls: &TlsIdentity) -> Poller {
        let own = leader.node.as_ref().is_some_and(|node| node.host == config.host);
        Poller { leader, tls: tls.clone(), own, client: None }
    }

    async fn poll(&mut self) -> Result<Observation, String> {
        let result = tokio::time::timeout(RPC_TIMEOUT, self.exchange()).await;
        let result = result.unwrap_or_else(|_| {
            Err(StepError::unspecified(format!(
                "{} did not respond within {} s",
                self.leader.agent,
                RPC_TIMEOUT.as_secs()
            )))
        });
        result.map_err(|error| {
            self.client = None;
            error.to_string()
        })
    }

    async fn exchange(&mut self) -> Result<Observation> {
        let request = LeadershipRequest { node: self.leader.node.clone() };
        let host = self.leader.node.as_ref().map(|node| node.host.clone()).unwrap_or_default();
        if self.own {
            let sent_us = now_us();
            let reply = crate::switchover::leadership(request).await?;
            return Ok(Observation::of(&reply, sent_us, now_us()));
        }
        let client = match &mut self.client {
            Some(client) => client,
            None => {
                let client =
                    peer_client::connect_for_leadership(&self.leader.agent, &host, &self.tls).await?;
                self.client.insert(client)
            }
        };
        let sent_us = now_us();
        let reply = client.leadership(request).await;
        let reply = reply.map_err(|status| {
            peer_client::refused(&host, "could not check which cluster accepts writes", &status)
        })?;
        Ok(Observation::of(reply.get_ref(), sent_us, now_us()))
    }
}

/// The result of a poll, and the poller for the next one.
type Polled = (Result<Observation, String>, Poller);

/// Records the replies at once, and returns their pollers.
fn record_replies(known: &Mutex<Knowledge>, replies: Vec<(Side, Polled)>) -> Vec<(Side, Poller)> {
    let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
    let mut idle = Vec::new();
    for (side, (observation, poller)) in replies {
        known.record(side, observation);
        idle.push((side, poller));
    }
    idle
}

/// The lag of each node says why a poll has failed.
struct Polling {
    known: Arc<Mutex<Knowledge>>,
    idle: Vec<(Side, Poller)>,
    polls: InFlight<Side, Polled>,
    started: Instant,
}

#[async_trait]
impl Task for Polling {
    async fn round(&mut self) -> Result<()> {
        let Polling { known, idle, polls, started } = self;
        *started = Instant::now();
        idle.extend(record_replies(known, polls.finished(Duration::ZERO).await));
        for (side, mut poller) in std::mem::take(idle) {
            polls.start(side, async move { (poller.poll().await, poller) });
        }
        idle.extend(record_replies(known, polls.finished(REPLY_WAIT).await));
        Ok(())
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        Some(period.saturating_sub(self.started.elapsed()))
    }
}

/// What is known of both primaries of an operation. A task keeps it up to date until this value is dropped.
#[derive(Debug)]
pub struct Primaries {
    known: Arc<Mutex<Knowledge>>,
    _polling: DropGuard,
}

impl Primaries {
    /// Starts the task that polls both primaries.
    pub fn poll(cluster: &Cluster, host: &Scope, tls: &TlsIdentity) -> Primaries {
        let poller =
            |leader: &Option<Leader>| Poller::new(leader.clone().unwrap_or_default(), &host.config, tls);
        let idle = vec![(Side::Old, poller(&cluster.old_leader)), (Side::New, poller(&cluster.new_leader))];
        let known: Arc<Mutex<Knowledge>> = Arc::default();
        let shared = known.clone();
        let (scope, guard) = host.child(&cluster.operation, "", None);
        scope.spawn(&table::WRITE_OWNER, move |_| Polling {
            known: shared.clone(),
            idle: idle.clone(),
            polls: InFlight::default(),
            started: Instant::now(),
        });
        Primaries { known, _polling: guard }
    }

    /// Converts a time of the cluster's clock to this agent's clock. `None` while the cluster's clock is
    /// unknown.
    pub fn local_us(&self, side: Side, time_us: i64) -> Option<i64> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).local_us(side, time_us)
    }

    /// The cluster that accepts writes.
    pub fn writer(&self, now_us: i64) -> Result<Writer, String> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).writer(now_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation(at_us: i64, open: bool, lsn: u64) -> Result<Observation, String> {
        Ok(Observation { at_us, open, lsn: Lsn(lsn), offset_us: 0 })
    }

    #[test]
    fn the_only_open_primary_is_the_writer() {
        let mut known = Knowledge::default();
        assert!(known.writer(0).unwrap_err().contains("not responded"));
        known.record(Side::Old, observation(0, true, 5));
        assert_eq!(known.writer(0).unwrap().side, Side::Old, "the other one's host may be gone for good");
        known.record(Side::New, observation(0, true, 9));
        assert!(known.writer(0).unwrap_err().contains("both"));
        known.record(Side::Old, observation(1, false, 6));
        let writer = known.writer(1).unwrap();
        assert_eq!((writer.side, writer.lsn), (Side::New, Lsn(9)));
    }

    #[test]
    fn the_last_writer_counts_only_briefly_during_a_switchover() {
        let mut known = Knowledge::default();
        known.record(Side::Old, observation(0, true, 5));
        known.writer(0).unwrap();
        known.record(Side::Old, observation(1_000, false, 6));
        known.record(Side::New, observation(1_000, false, 9));
        assert_eq!(known.writer(1_000).unwrap().side, Side::Old);
        let later = STALE_US + 1;
        known.record(Side::Old, observation(later, false, 6));
        assert!(known.writer(later).unwrap_err().contains("fenced"));
        // After both were open, the last writer is unknown too.
        known.record(Side::Old, observation(later, true, 6));
        known.record(Side::New, observation(later, true, 6));
        known.writer(later).unwrap_err();
        known.record(Side::Old, observation(later, false, 6));
        known.record(Side::New, observation(later, false, 6));
        known.writer(later).unwrap_err();
    }

    #[test]
    fn an_unreachable_agent_makes_the_writer_unknown() {
        let mut known = Knowledge::default();
        known.record(Side::Old, observation(0, true, 5));
        known.record(Side::Old, Err("connection refused".into()));
        assert_eq!(known.writer(STALE_US).unwrap().side, Side::Old);
        // The writer was last known at STALE_US.
        let why = known.writer(2 * STALE_US + 1).unwrap_err();
        assert!(why.contains("connection refused"), "{why}");
    }

    #[test]
    fn clock_offset_is_measured_at_half_the_round_trip() {
        let reply = LeadershipReply { now_us: 10_500, running: true, ..Default::default() };
        let observation = Observation::of(&reply, 1_000, 2_000);
        assert_eq!((observation.offset_us, observation.at_us, observation.open), (9_000, 2_000, true));
        let mut known = Knowledge::default();
        known.record(Side::New, Ok(observation));
        assert_eq!(known.local_us(Side::New, 10_500), Some(1_500));
        assert_eq!(known.local_us(Side::Old, 10_500), None);
        let fenced = LeadershipReply { fenced: true, ..reply };
        assert!(!Observation::of(&fenced, 0, 0).open);
    }
}
