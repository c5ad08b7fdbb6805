//! Enables the subscriptions and waits until their workers receive changes. It enables a subscription only if
//! its origin is at the target.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::pg::server_log::ServerLog;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::subscriptions::{self, Launcher, Subscription};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::step::{DatabaseSlot, EnableSubscriptions, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use crate::replication::continuity::skips;
use crate::replication::resync::gap;
use crate::step::{Probe, Step};

/// How long workers may take to start and to hear from the publisher. The launcher restarts a failed worker
/// only after wal_retrieve_retry_interval (5 s).
const WORKER_START_TIMEOUT: Duration = Duration::from_secs(60);

/// See [`EnableSubscriptions`].
pub struct EnableSubscriptionsStep(pub EnableSubscriptions);

impl EnableSubscriptionsStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    async fn subscription(&self, slot: &DatabaseSlot) -> Result<(Session, Subscription)> {
        let node = self.node()?;
        let session = sql::connect(node, &slot.database).await?;
        let found = subscriptions::find(&session, &self.0.subscription).await?;
        let found = found.filter(|found| found.slot == slot.slot).ok_or_else(|| {
            StepError::new(
                Code::ReplicationPositionLost,
                format!(
                    "subscription \"{}\" with slot \"{}\" does not exist in database \"{}\" on node \
                     {}",
                    self.0.subscription, slot.slot, slot.database, node.name
                ),
            )
            .with_hint("Cancel the operation and start a new one.")
        })?;
        // If the origin were before the target, the worker would apply transactions again that the files
        // already contain.
        let target = Lsn(self.0.target_lsn);
        if found.origin < target || !target.is_valid() {
            return Err(StepError::new(
                Code::ReplicationPositionLost,
                format!(
                    "cannot enable subscription \"{}\" in database \"{}\" on node {}",
                    self.0.subscription, slot.database, node.name
                ),
            )
            .with_detail(format!(
                "Its replication origin is at {}, before {target}, so it would apply transactions \
                     twice.",
                found.origin
            ))
            .with_hint("Cancel the operation and start a new one."));
        }
        Ok((session, found))
    }

    async fn set(&self, session: &Session, enabled: bool) -> Result<()> {
        let alter = subscriptions::set_enabled(session, &self.0.subscription, enabled);
        let set = session.batch_execute(&format!("SET statement_timeout = '60s'; {alter}")).await;
        set.with_context(|| format!("could not run {alter}"))
    }

    /// Subscriptions that do not receive changes yet, with their state.
    async fn idle(&self) -> Result<Vec<(&DatabaseSlot, Subscription)>> {
        let mut idle = Vec::new();
        for slot in &self.0.slots {
            let (_, found) = self.subscription(slot).await?;
            let receives = found.worker.is_some() && found.received.is_valid();
            // After a gap, the worker may fail until the step `catch_up` has repaired it.
            if !(found.enabled
                && (receives || gap::is_open(self.node()?, &slot.database, &self.0.subscription).await?))
            {
                idle.push((slot, found));
            }
        }
        Ok(idle)
    }

    /// Reports how many subscriptions are still `idle`. Fails if one was disabled by its own failure.
    fn report_idle(
        &self,
        cx: &Context,
        idle: &[(&DatabaseSlot, Subscription)],
        log: &ServerLog,
    ) -> Result<()> {
        let total = self.0.slots.len();
        cx.report.progress((total - idle.len()) as u64, total as u64, "subscriptions", "workers starting");
        match idle.iter().find(|(_, found)| !found.enabled) {
            None => Ok(()),
            Some((slot, _)) => Err(StepError::new(
                Code::SubscriptionDisabled,
                format!(
                    "subscription \"{}\" in database \"{}\" on node {} was disabled outside of pgleap",
                    self.0.subscription,
                    slot.database,
                    self.node()?.name
                ),
            )
            .with_hint("Check the server log, then retry.")
            .with_evidence(log.evidence(20))),
        }
    }
}

#[async_trait]
impl Step for EnableSubscriptionsStep {
    async fn probe(&self, _cx: &Context) -> Result<Probe> {
        let idle = self.idle().await?;
        Ok(if idle.is_empty() { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let log = ServerLog::from_now(self.node()?);
        for slot in &self.0.slots {
            let (session, found) = self.subscription(slot).await?;
            if !found.enabled {
                if found.origin == Lsn(self.0.target_lsn) {
                    skips::check_start(cx, self.node()?, slot, found.origin).await?;
                }
                self.set(&session, true).await?;
            }
        }
        let (wait, mut launcher) = (Wait::of(WORKER_START_TIMEOUT), Launcher::woken());
        loop {
            let idle = self.idle().await?;
            self.report_idle(cx, &idle, &log)?;
            let Some((slot, found)) = idle.first() else { return Ok(()) };
            if let Some((slot, _)) = idle.iter().find(|(_, found)| found.worker.is_none()) {
                let session = sql::connect(self.node()?, &slot.database).await?;
                launcher.remind(&session, &self.0.subscription).await?;
            }
            if !wait.again().await {
                let message = format!(
                    "subscription \"{}\" in database \"{}\" on node {} is enabled but not \
                         replicating",
                    self.0.subscription,
                    slot.database,
                    self.node()?.name
                );
                let error = StepError::new(Code::SubscriptionFailing, message);
                let error = match found.worker {
                    Some(pid) => error.with_detail(format!(
                        "Its apply worker (process {pid}) receives nothing from the old primary."
                    )),
                    None => error.with_detail("It has no apply worker.").with_hint(
                        "Check that the old primary is still the primary and accepts the connection, \
                         and that max_logical_replication_workers and max_worker_processes are high \
                         enough.",
                    ),
                };
                return Err(error
                    .with_hint("Fix the error in the server log, then retry.")
                    .with_evidence(log.evidence(20)));
            }
        }
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        for slot in &self.0.slots {
            let (_, found) = self.subscription(slot).await?;
            if !found.enabled {
                return Err(StepError::new(
                    Code::SubscriptionFailing,
                    format!(
                        "subscription \"{}\" in database \"{}\" is disabled again",
                        self.0.subscription, slot.database
                    ),
                )
                .with_hint("Check the server log, then retry."));
            }
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        if crate::step::is_gone(cx, node).await? {
            return Ok(());
        }
        let databases: Vec<String> = self.0.slots.iter().map(|slot| slot.database.clone()).collect();
        let existing = sql::existing(node, &databases).await?;
        let wait = Wait::of(Duration::from_secs(30));
        for slot in self.0.slots.iter().filter(|slot| existing.contains(&slot.database)) {
            let session = sql::connect(node, &slot.database).await?;
            let ours = |found: &Subscription| found.slot == slot.slot;
            match subscriptions::find(&session, &self.0.subscription).await?.filter(ours) {
                Some(found) if found.enabled => self.set(&session, false).await?,
                _ => {}
            }
            // A worker that still runs would keep its slot on the old primary in use.
            while subscriptions::find(&session, &self.0.subscription)
                .await?
                .is_some_and(|found| ours(&found) && found.worker.is_some())
            {
                if !wait.again().await {
                    cx.report.log(
                        "pgleap",
                        format!("the apply worker in database \"{}\" has not exited yet", slot.database),
                    );
                    break;
                }
            }
        }
        Ok(())
    }
}
