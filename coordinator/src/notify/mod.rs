//! Sends notifications to the receivers in the fleet file. The Raft leader records a notification as sent before
//! it sends it, and reverts that if it fails. So the next leader sends everything that is due, and nothing twice.

mod body;
mod due;
mod send;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::api::{Api, Extent};
use crate::raft::{ProposeError, Raft};
use due::Notification;
use pgleap_core::fleet::{self, NotifyFormat, NotifySpec};
use pgleap_core::state::{Command, Sent};

/// Time between two polls, and the first delay after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest delay after a failure.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// A failing receiver delays the others by about this long.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_REPEATS: usize = 16;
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
    /// The ids of the notifications that have failed.
    rejected: BTreeSet<String>,
    /// When the alerts were last sent again.
    repeated: Option<Instant>,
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
        let mut due = due::events(fleet, &state, sent.index, self.raft.now());
        due.extend_from_slice(conditions);
        due.retain(|one| {
            receiver.events.is_empty() || receiver.events.iter().any(|wanted| wanted == one.event)
        });
        due::advance(&mut sent, &due);
        memory.last_seen.extend(due.iter().map(|one| (one.id.clone(), Instant::now())));
        sent.conditions.retain(|id| {
            id.starts_with(due::CERTIFICATE)
                || memory.last_seen.entry(id.clone()).or_insert_with(Instant::now).elapsed() < RESOLVE_TIMEOUT
        });
        memory.last_seen.retain(|id, _| sent.conditions.contains(id));
        if sent != *known {
            self.record(receiver, Some(known), &sent).await?;
        }
        drop(state);
        if receiver.format == NotifyFormat::Alertmanager
            && memory.repeated.is_none_or(|at| at.elapsed() >= body::REPEAT_INTERVAL)
        {
            let firing = due.iter().filter(|one| one.index.is_none() && sent.conditions.contains(&one.id));
            let repeats = Vec::from_iter(firing.map(|one| self.attempt(receiver, one)));
            stream::iter(repeats)
                .buffer_unordered(MAX_CONCURRENT_REPEATS)
                .take_until(tokio::time::sleep(ROUND_TIMEOUT))
                .count()
                .await;
            memory.repeated = Some(Instant::now());
        }
        self.deliver(receiver, &due, sent, memory).await
    }

    /// Sends in order, and continues after a failure. A new notification also retries the oldest failed one, so the
    /// order is kept if the receiver was merely down.
    async fn deliver(
        &self,
        receiver: &NotifySpec,
        due: &[Notification],
        mut sent: Sent,
        memory: &mut ReceiverState,
    ) -> Result<(), ProposeError> {
        let unsent = Vec::from_iter(due.iter().filter(|one| {
            !sent.conditions.contains(&one.id) && one.index.is_none_or(|index| index > sent.index)
        }));
        memory.rejected.retain(|id| unsent.iter().any(|one| one.id == *id));
        let is_retry_due = memory.failed.is_none_or(|(at, wait)| at.elapsed() >= wait);
        if !is_retry_due && unsent.len() == memory.rejected.len() {
            return Ok(());
        }
        let (started, mut has_failed) = (Instant::now(), false);
        for notification in unsent {
            if has_failed
                && memory.rejected.contains(&notification.id)
                && (!is_retry_due || started.elapsed() > ROUND_TIMEOUT)
            {
                continue;
            }
            let mut after = sent.clone();
            after.conditions.insert(notification.id.clone());
            due::advance(&mut after, due);
            self.record(receiver, Some(&sent), &after).await?;
            if self.attempt(receiver, notification).await {
                sent = after;
                continue;
            }
            has_failed = true;
            self.record(receiver, Some(&after), &sent).await?;
            if memory.rejected.insert(notification.id.clone()) && started.elapsed() > ROUND_TIMEOUT {
                break;
            }
        }
        if is_retry_due || !has_failed {
            let wait = memory.failed.map_or(POLL_INTERVAL, |(_, wait)| MAX_RETRY_DELAY.min(wait * 2));
            memory.failed = has_failed.then(|| (Instant::now(), wait));
        }
        Ok(())
    }

    async fn attempt(&self, receiver: &NotifySpec, notification: &Notification) -> bool {
        let result = send::send(
            &self.directory,
            receiver,
            body::of(receiver, notification, self.raft.now()).to_string(),
        )
        .await;
        if let Err(why) = &result {
            tracing::warn!(
                receiver = receiver.name,
                id = notification.id,
                why,
                "could not send a notification; retrying later"
            );
        }
        result.is_ok()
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
