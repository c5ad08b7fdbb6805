//! Waits until the new cluster has caught up with the old primary's current WAL position, the mark. Every
//! slot has to be active and confirmed past the mark. Every published table has to be subscribed and ready,
//! because any other table receives no changes, and the lag does not show that. No gap may be open.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::pg::server_log::ServerLog;
use pgleap_host::state::records::{self, CatchingUp};
use pgleap_postgres::subscriptions::Launcher;
use pgleap_postgres::{relations, sql, subscriptions};
use pgleap_proto::Lsn;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{SlotPosition, SlotPositionsReply, SlotPositionsRequest};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{CatchUp, CaughtUpOutput, DatabaseSlot, Output, Validate, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::peer_client;
use pgleap_system::wait::Wait;
use tonic::transport::Channel;

use crate::replication::migrate;
use crate::replication::resync::Resync;
use crate::replication::validate::request::Compare;
use crate::step::{Probe, Step};

/// A subscription may be without a worker for this long before the step fails.
const NO_WORKER_TIMEOUT: Duration = Duration::from_secs(120);

/// The step fails after this many failures of one apply worker. A restart of the publisher causes one or two.
const MAX_WORKER_FAILURES: i64 = 3;

/// How long DDL of the publisher may take to arrive after the changes before it.
const DDL_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`CatchUp`].
pub struct CatchUpStep(pub CatchUp);

impl CatchUpStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    fn publisher(&self) -> Result<&Conninfo> {
        pgleap_system::error::required(&self.0.publisher, "publisher")
    }

    fn publisher_node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.publisher_node, "publisher_node")
    }

    async fn peer(&self, cx: &Context) -> Result<PeerClient<Channel>> {
        peer_client::connect(&self.0.publisher_agent, &self.publisher_node()?.host, &cx.tls).await
    }

    async fn positions(&self, peer: &mut PeerClient<Channel>, nudge: bool) -> Result<SlotPositionsReply> {
        let node = self.publisher_node()?;
        let slots = self.0.slots.iter().map(|slot| slot.slot.clone()).collect();
        let request = SlotPositionsRequest { node: Some(node.clone()), slots, nudge };
        let reply = peer.slot_positions(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| {
            peer_client::refused(&node.host, "could not read the positions of the replication slots", &status)
        })
    }

    pub(in crate::step) fn replication(&self) -> Validate {
        let CatchUp { node, publisher_node, publisher_agent, subscription, slots, .. } = self.0.clone();
        Validate { node, publisher_node, publisher_agent, subscription, slots, ..Validate::default() }
    }

    /// Returns the number of subscribed tables. Fails unless they are exactly the published ones and all
    /// ready.
    async fn check_relations(&self, cx: &Context) -> Result<u64> {
        let node = self.node()?;
        let mut relations = 0;
        for slot in &self.0.slots {
            let session = sql::connect(node, &slot.database).await?;
            let publication = &self.0.publication;
            let mut lasting = relations::Lasting::over(DDL_ARRIVAL_TIMEOUT);
            loop {
                let published =
                    relations::published(&session, node, self.publisher()?, &slot.database, publication)
                        .await?;
                let subscribed = relations::subscribed(&session, &self.0.subscription).await?;
                if !lasting.again(relations::differences(&published, &subscribed)).await {
                    relations += subscribed.len() as u64;
                    break;
                }
                // It gets new tables only by a copy.
                if node.is_remote() {
                    Box::pin(resync(cx, &self.replication()).copy_all()).await?;
                }
            }
            lasting.check(&slot.database)?;
        }
        Ok(relations)
    }

    /// Returns the first database whose subscription has no worker. Fails if a subscription is disabled or
    /// missing.
    async fn without_worker(&self, log: &ServerLog) -> Result<Option<&DatabaseSlot>> {
        let node = self.node()?;
        for slot in &self.0.slots {
            let session = sql::connect(node, &slot.database).await?;
            match subscriptions::find(&session, &self.0.subscription).await? {
                Some(found) if found.enabled && found.worker.is_some() => {}
                Some(found) if found.enabled => return Ok(Some(slot)),
                Some(_) => {
                    return Err(StepError::new(
                        Code::SubscriptionDisabled,
                        format!(
                            "subscription \"{}\" in database \"{}\" on node {} was disabled outside \
                             of pgleap",
                            self.0.subscription, slot.database, node.name
                        ),
                    )
                    .with_hint(format!("Run ALTER SUBSCRIPTION {} ENABLE, then retry.", self.0.subscription))
                    .with_evidence(log.evidence(20)));
                }
                None => {
                    return Err(StepError::new(
                        Code::ReplicationPositionLost,
                        format!(
                            "subscription \"{}\" does not exist in database \"{}\" on node {}",
                            self.0.subscription, slot.database, node.name
                        ),
                    )
                    .with_hint("Cancel the operation and start a new one."));
                }
            }
        }
        Ok(None)
    }

    /// How often each worker has failed so far.
    async fn failures(&self) -> Result<Vec<i64>> {
        let node = self.node()?;
        let mut failures = Vec::new();
        for slot in &self.0.slots {
            let session = sql::connect(node, &slot.database).await?;
            failures.push(subscriptions::failures(&session, node.major, &self.0.subscription).await?);
        }
        Ok(failures)
    }

    /// Fails if a worker fails repeatedly, because waiting does not help then.
    async fn check_failures(&self, before: &[i64], log: &ServerLog) -> Result<()> {
        let now = self.failures().await?;
        let each = self.0.slots.iter().zip(before.iter().zip(&now));
        match each.into_iter().find(|(_, (before, now))| *now - *before >= MAX_WORKER_FAILURES) {
            None => Ok(()),
            Some((slot, (before, now))) => Err(StepError::new(
                Code::SubscriptionFailing,
                format!(
                    "subscription \"{}\" in database \"{}\" on node {} failed {} times while catching \
                     up",
                    self.0.subscription,
                    slot.database,
                    self.node()?.name,
                    now - before
                ),
            )
            .with_hint("Fix the error in the server log, then retry.")
            .with_evidence(log.evidence(20))),
        }
    }

    /// Catches up, and gives stale tables their definitions, between two waves of a logical copy. Returns false if
    /// some are still stale. Only the next call would notice a failing worker.
    pub(in crate::step) async fn between_waves(&self, cx: &Context) -> Result<bool> {
        self.pass_mark(cx).await?;
        let copied =
            tokio::time::timeout(DDL_ARRIVAL_TIMEOUT, resync(cx, &self.replication()).copy_all()).await;
        copied.map_or(Ok(false), |result| result.map(|()| true))
    }

    /// Takes a mark now, waits until every slot has passed it, and returns it.
    pub(in crate::step) async fn pass_mark(&self, cx: &Context) -> Result<Lsn> {
        let started = tokio::time::Instant::now();
        let log = ServerLog::from_now(self.node()?);
        let mut peer = self.peer(cx).await?;
        let first = self.positions(&mut peer, true).await?;
        let mark = Lsn(first.current_lsn);
        cx.report.log("pgleap", format!("waiting until every slot is confirmed past {mark}"));
        let from = slowest_slot(&self.0.slots, &first.slots)?;
        let mut reached = from.confirmed_lsn;
        let (params, mut failures) = (self.replication(), self.failures().await?);
        let (mut missing_worker, mut launcher) = (Wait::of(NO_WORKER_TIMEOUT), Launcher::woken());
        loop {
            let now = self.positions(&mut peer, false).await?;
            let slowest = slowest_slot(&self.0.slots, &now.slots)?;
            let message = format!("slowest: {}", slowest.slot);
            let start = Lsn(from.confirmed_lsn);
            let done = Lsn(slowest.confirmed_lsn).since(start).min(mark.since(start));
            cx.report.progress(done, mark.since(start), "bytes", message);
            // Apply errors are expected during a gap, and its repair deals with them.
            if resync(cx, &params).repair_gaps().await? {
                failures = self.failures().await?;
                missing_worker.restart();
                continue;
            }
            if now.slots.iter().all(|slot| slot.active && Lsn(slot.confirmed_lsn) >= mark) {
                return Ok(mark);
            }
            // Streams fail at each DDL statement, until they are folded.
            if std::mem::replace(&mut reached, slowest.confirmed_lsn) < reached
                || subscriptions::has_streams(&sql::connect_any(self.node()?).await?).await?
            {
                failures = self.failures().await?;
            }
            if now.slots.iter().any(|slot| !slot.active) && resync(cx, &params).has_deferred_ddl().await? {
                failures = self.failures().await?;
                missing_worker.restart();
            }
            if self.node()?.is_remote() {
                Box::pin(resync(cx, &params).unblock()).await?;
            }
            self.check_failures(&failures, &log).await?;
            match self.without_worker(&log).await? {
                None => {
                    missing_worker.restart();
                    launcher.is_done();
                }
                Some(slot) if missing_worker.is_over() => {
                    return Err(StepError::new(
                        Code::SubscriptionFailing,
                        format!(
                            "subscription \"{}\" in database \"{}\" on node {} has had no apply \
                             worker for {} s",
                            self.0.subscription,
                            slot.database,
                            self.node()?.name,
                            NO_WORKER_TIMEOUT.as_secs()
                        ),
                    )
                    .with_hint("Fix the error in the server log, then retry.")
                    .with_evidence(log.evidence(20)));
                }
                Some(slot) => {
                    let session = sql::connect(self.node()?, &slot.database).await?;
                    launcher.remind(&session, &self.0.subscription).await?;
                }
            }
            // Each round connects to every database, which takes time from a long catch-up.
            tokio::time::sleep(
                (started.elapsed() / 10).clamp(Duration::from_millis(200), Duration::from_secs(2)),
            )
            .await;
        }
    }
}

/// Repairs gaps, and copies the tables whose DDL could not be replayed.
pub(in crate::step) fn resync<'a>(cx: &'a Context, params: &'a Validate) -> Resync<'a> {
    let compare = Compare { config: &cx.config, tls: &cx.tls, operation: &cx.operation, report: &cx.report };
    Resync { compare, params }
}

/// Returns the slot with the lowest confirmed position. Fails if a slot is missing or has lost its WAL.
fn slowest_slot(wanted: &[DatabaseSlot], found: &[SlotPosition]) -> Result<SlotPosition> {
    for slot in wanted {
        let position = found.iter().find(|position| position.slot == slot.slot);
        let cause = match position {
            None => "The slot does not exist.".to_owned(),
            Some(position) if position.wal_status == "lost" => {
                "The WAL that it needs was removed (wal_status is \"lost\"; see \
                     max_slot_wal_keep_size)."
                    .to_owned()
            }
            Some(_) => continue,
        };
        return Err(StepError::new(
            Code::ReplicationPositionLost,
            format!(
                "cannot replicate database \"{}\" from replication slot \"{}\"",
                slot.database, slot.slot
            ),
        )
        .with_detail(format!("{cause} Later changes cannot be replicated."))
        .with_hint("Cancel the operation and start a new one."));
    }
    let slowest = found.iter().min_by_key(|position| position.confirmed_lsn).cloned();
    Ok(slowest.unwrap_or_default())
}

#[async_trait]
impl Step for CatchUpStep {
    /// Caught up is true only for a moment, so the step always proves it again.
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        self.peer(cx).await?;
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        for slot in &self.0.slots {
            let old_major = self.publisher_node()?.major;
            migrate::run(self.node()?, &slot.database, &self.0.subscription, old_major).await?;
        }
        records::save(
            &cx.config.state_dir,
            &cx.operation,
            &self.node()?.name,
            &CatchingUp(self.replication()),
        )?;
        self.pass_mark(cx).await.map(|_| ())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        // A second mark proves that replication continues. It costs only what was written meanwhile.
        let mark = self.pass_mark(cx).await?;
        resync(cx, &self.replication()).copy_all().await?;
        let relations = self.check_relations(cx).await?;
        let caught_up = CaughtUpOutput { mark_lsn: mark.0, relations };
        Ok(Output { kind: Some(output::Kind::CaughtUp(caught_up)) })
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_slowest_slot_and_fails_for_lost_slot() {
        let wanted = |name: &str| DatabaseSlot { database: "d".into(), slot: name.into(), lsn: 0 };
        let position = |name: &str, confirmed_lsn, wal_status: &str| SlotPosition {
            slot: name.into(),
            confirmed_lsn,
            wal_status: wal_status.into(),
            ..Default::default()
        };
        let both = [wanted("a"), wanted("b")];
        let slowest =
            slowest_slot(&both, &[position("a", 9, "reserved"), position("b", 5, "extended")]).unwrap();
        assert_eq!(slowest.slot, "b");
        let is_lost = |found: &[SlotPosition]| {
            slowest_slot(&both, found).unwrap_err().is(Code::ReplicationPositionLost)
        };
        assert!(is_lost(&[position("a", 9, "reserved")]));
        assert!(is_lost(&[position("a", 9, "reserved"), position("b", 5, "lost")]));
    }
}
