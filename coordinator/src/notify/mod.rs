//! Sends notifications to the receivers in the fleet file. The Raft leader records a notification as sent before
//! it sends it, and reverts that if it fails. So the next leader sends everything that is due, and nothing twice.

mod due;
mod send;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::api::{Api, Extent};
use crate::raft::{ProposeError, Raft};
use due::Notification;
use pgleap_core::fleet::{self, NotifySpec};
use pgleap_core::state::{Command, Sent};

/// Time between two polls, and the first delay after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest delay after a failure.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// A condition is resolved when this leader has not seen it for so long. A new leader knows none at first.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Notifier {
    pub api: Arc<Api>,
    pub raft: Raft,
    /// The name under which it proposes.
    pub by: String,
    /// The directory with programs and secrets.
    pub directory: PathBuf,
}

/// What a leader remembers of one receiver.
#[derive(Default)]
struct ReceiverState {
    /// When it failed last, and how long to wait from then on.
    failed: Option<(Instant, Duration)>,
    /// When each condition that was sent was seen last.
    last_seen: BTreeMap<String, Instant>,
}

impl Notifier {
    pub(crate) async fn run(self) {
        let mut memories = BTreeMap::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            memories = self.round(memories).await.unwrap_or_default();
        }
    }

    /// Serves all receivers concurrently. None: there is none, or this coordinator is not the Raft leader.
    async fn round(
        &self,
        mut memories: BTreeMap<String, ReceiverState>,
    ) -> Option<BTreeMap<String, ReceiverState>> {
        self.raft.latest().leading?;
        let spec = fleet::parse_cached(&self.raft.latest().state.fleet.as_ref()?.toml).ok()?;
        spec.receivers.first()?;
        let status = self.api.status_of("", Extent::Brief).await.ok()?;
        let conditions = &due::conditions(&spec.name, &self.raft.latest().state, &status, self.raft.now());
        let served = spec.receivers.iter().map(|receiver| {
            let (mut memory, fleet) = (memories.remove(&receiver.name).unwrap_or_default(), &spec.name);
            async move {
                if let Err(error) = self.serve(fleet, receiver, conditions, &mut memory).await {
                    tracing::warn!(receiver = receiver.name, %error, "could not record a notification in the log");
                }
                (receiver.name.clone(), memory)
            }
        });
        Some(join_all(served).await.into_iter().collect())
    }

    async fn serve(
        &self,
        fleet: &str,
        receiver: &NotifySpec,
        conditions: &[Notification],
        memory: &mut ReceiverState,
    ) -> Result<(), ProposeError> {
        let state = self.raft.latest().state;
        let Some(known) = state.notified.get(&receiver.name) else {
            // A new receiver gets no earlier events.
            return self.record(receiver, None, &Sent { index: state.applied, ..Sent::default() }).await;
        };
        let mut sent = known.clone();
        memory.last_seen.extend(conditions.iter().map(|condition| (condition.id.clone(), Instant::now())));
        sent.conditions.retain(|id| {
            id.starts_with(due::CERTIFICATE)
                || memory.last_seen.entry(id.clone()).or_insert_with(Instant::now).elapsed() < RESOLVE_TIMEOUT
        });
        memory.last_seen.retain(|id, _| sent.conditions.contains(id));
        if sent != *known {
            self.record(receiver, Some(known), &sent).await?;
        }
        if memory.failed.is_some_and(|(at, wait)| at.elapsed() < wait) {
            return Ok(());
        }
        let mut due = due::events(fleet, &state, sent.index, self.raft.now());
        drop(state);
        due.extend(conditions.iter().filter(|condition| !sent.conditions.contains(&condition.id)).cloned());
        due.retain(|one| {
            receiver.events.is_empty() || receiver.events.iter().any(|wanted| wanted == one.event)
        });
        for notification in due {
            let after = notification.added_to(&sent);
            self.record(receiver, Some(&sent), &after).await?;
            if let Err(why) = send::send(&self.directory, receiver, &notification).await {
                tracing::warn!(
                    receiver = receiver.name,
                    id = notification.id,
                    why,
                    "could not send a notification; retrying later"
                );
                memory.failed = Some((
                    Instant::now(),
                    memory.failed.map_or(POLL_INTERVAL, |(_, wait)| MAX_RETRY_DELAY.min(wait * 2)),
                ));
                return self.record(receiver, Some(&after), &sent).await;
            }
            (sent, memory.failed) = (after, None);
        }
        Ok(())
    }

    async fn record(
        &self,
        receiver: &NotifySpec,
        known: Option<&Sent>,
        sent: &Sent,
    ) -> Result<(), ProposeError> {
        let command =
            Command::Notified { receiver: receiver.name.clone(), known: known.cloned(), sent: sent.clone() };
        crate::driver::propose(&self.raft, &self.by, command, (POLL_INTERVAL, POLL_INTERVAL)).await.map(drop)
    }
}
