//! Creates a logical slot in every database of the old primary, after its publication. Then it writes a WAL
//! record after all of them, so that recovery has a record before which it can stop, even on an idle server.
//!
//! A slot's LSN is the end of the record that made its snapshot consistent. It equals the slot's confirmed
//! position until the slot is first read (logical.c, `DecodingContextFindStartpoint`), so the step reads it
//! from there.
//!
//! On PostgreSQL 9.6 that record follows a restore point, at which recovery stops.

mod blockers;

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::SlotName;
use pgleap_common::statements;
use pgleap_postgres::slots::{self, Slot};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::step::{CreateSlots, DatabaseSlot, Output, SlotsOutput, output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio::time::{Instant, interval};

use crate::replication::wal_guard::{self, OwnSlot};
use crate::step::{Probe, Step};

/// How often the step logs which transactions it waits for.
const BLOCKER_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The name of the WAL file begins with the timeline that the server writes.
const POSITION_QUERY: &str = "SELECT pg_current_wal_flush_lsn()::text AS lsn, \
    ('x' || substr(pg_walfile_name(pg_current_wal_flush_lsn()), 1, 8))::bit(32)::int AS timeline";

/// The name of the restore point at which a node recovers to `target`, the highest LSN of the slots, if its version
/// cannot stop at an LSN. Every restore point of this name follows all slots, so it does not matter that a repeated
/// step creates another one. Slots that are created again have another LSN.
pub(super) fn restore_point(node: &Node, target: Lsn) -> Option<String> {
    (!PgVersion(node.major).has(Feature::RecoveryTargetLsn)).then(|| format!("pgleap_{:016x}", target.0))
}

/// See [`CreateSlots`].
pub struct CreateSlotsStep(pub CreateSlots);

/// The state of the slot with the requested name.
#[derive(Debug, PartialEq, Eq)]
enum SlotState {
    Missing,
    /// An earlier run has created the slot, and it has not been read yet.
    Complete(Lsn),
    /// An earlier run has started to create the slot. Its server process still waits, but the agent that
    /// started it is gone.
    Unfinished(i32),
}

impl CreateSlotsStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    /// The slots, as the WAL guard records them. The agent creates the trailing slots that the record names.
    fn own(&self) -> Vec<OwnSlot> {
        let trailing = self.0.slots.iter().filter(|_| self.0.trailing_slots).map(OwnSlot::trailing);
        self.0.slots.iter().map(OwnSlot::from).chain(trailing).collect()
    }

    async fn primary(&self) -> Result<Session> {
        let node = self.node()?;
        let session = sql::connect_any(node).await?;
        if sql::in_recovery(&session).await? {
            return Err(crate::step::not_primary(node, "create logical replication slots", false));
        }
        Ok(session)
    }

    async fn slot_state(&self, session: &Session, wanted: &DatabaseSlot) -> Result<SlotState> {
        let Some(slot) = slots::find(session, &wanted.slot).await? else { return Ok(SlotState::Missing) };
        if let Some(pid) = slot.active_pid {
            let sql = "SELECT application_name = 'pgleap' AND query LIKE '%pg_create_logical_replication_slot%' \
                       AND state = 'active' FROM pg_stat_activity WHERE pid = $1";
            let row =
                session.query_opt(sql, &[&pid]).await.with_context(|| "could not read pg_stat_activity")?;
            if row.is_some_and(|row| row.get(0)) {
                return Ok(SlotState::Unfinished(pid));
            }
        }
        reusable_lsn(&slot, wanted, slots::plugin(self.node()?), self.0.failover)
            .map(SlotState::Complete)
            .map_err(|why| {
                StepError::new(
                    Code::DuplicateObject,
                    format!("replication slot \"{}\" already exists and cannot be used", wanted.slot),
                )
                .with_detail(why)
                .with_hint(
                    "Drop the slot and retry, or cancel the operation and start a new one, which uses \
                     different names.",
                )
            })
    }

    /// Returns the timeline and all slots with their LSNs, if every slot exists and a record follows them.
    async fn all(&self, session: &Session) -> Result<Option<SlotsOutput>> {
        let mut complete = Vec::new();
        for wanted in &self.0.slots {
            match self.slot_state(session, wanted).await? {
                SlotState::Complete(lsn) => complete.push(DatabaseSlot { lsn: lsn.0, ..wanted.clone() }),
                _ => return Ok(None),
            }
        }
        let highest = Lsn(complete.iter().map(|slot| slot.lsn).max().unwrap_or(0));
        let row = session
            .query_one(POSITION_QUERY, &[])
            .await
            .with_context(|| "could not read the WAL position")?;
        let timeline = row.get::<_, i32>("timeline").cast_unsigned();
        let flushed = sql::lsn(&row, "lsn")?;
        Ok((flushed > highest).then_some(SlotsOutput { slots: complete, timeline }))
    }

    /// Creates the restore point, if recovery needs one. It is on disk when this function returns.
    async fn create_restore_point(&self, primary: &Session) -> Result<()> {
        let mut highest = Lsn::INVALID;
        for wanted in &self.0.slots {
            if let SlotState::Complete(lsn) = self.slot_state(primary, wanted).await? {
                highest = highest.max(lsn);
            }
        }
        let Some(name) = restore_point(self.node()?, highest) else { return Ok(()) };
        let sql = format!(
            "BEGIN; SET LOCAL synchronous_commit = local; SELECT pg_create_restore_point('{name}'); {}; COMMIT",
            statements::END_SLOTS
        );
        primary
            .batch_execute(&sql)
            .await
            .with_context(|| format!("could not create restore point \"{name}\""))
    }

    /// Whether recovery needs a restore point. No view shows whether an earlier run has created it.
    fn needs_restore_point(&self) -> Result<bool> {
        Ok(restore_point(self.node()?, Lsn::INVALID).is_some())
    }

    async fn create_all(&self, cx: &Context, primary: &Session) -> Result<()> {
        let deadline = Instant::now() + Duration::from_millis(self.0.timeout_ms);
        let total = self.0.slots.len() as u64;
        for (done, wanted) in self.0.slots.iter().enumerate() {
            cx.report.progress(done as u64, total, "databases", format!("creating slot {}", wanted.slot));
            match self.slot_state(primary, wanted).await? {
                SlotState::Complete(_) => continue,
                SlotState::Unfinished(pid) => self.terminate_unfinished(cx, primary, wanted, pid).await?,
                SlotState::Missing => {}
            }
            // The creation may have succeeded just before the backend was terminated.
            if self.slot_state(primary, wanted).await? == SlotState::Missing {
                self.create(cx, primary, (done as u64, wanted), deadline).await?;
            }
        }
        cx.report.progress(total, total, "databases", "");
        Ok(())
    }

    async fn terminate_unfinished(
        &self,
        cx: &Context,
        primary: &Session,
        wanted: &DatabaseSlot,
        pid: i32,
    ) -> Result<()> {
        cx.report.log(
            "pgleap",
            format!(
                "terminating process {pid}, which an earlier run started to create slot \"{}\"",
                wanted.slot
            ),
        );
        let terminated = primary.execute("SELECT pg_terminate_backend($1)", &[&pid]).await;
        terminated.with_context(|| format!("could not terminate process {pid}"))?;
        let wait = Wait::of(Duration::from_secs(30));
        while slots::find(primary, &wanted.slot).await?.is_some_and(|slot| slot.active_pid == Some(pid)) {
            if !wait.again().await {
                return Err(StepError::new(
                    Code::SlotInUse,
                    format!(
                        "replication slot \"{}\" is active for process {pid}, which did not exit",
                        wanted.slot
                    ),
                )
                .with_hint("Terminate the process, then retry."));
            }
        }
        Ok(())
    }

    async fn create(
        &self,
        cx: &Context,
        primary: &Session,
        (done, wanted): (u64, &DatabaseSlot),
        deadline: Instant,
    ) -> Result<()> {
        let session = sql::connect(self.node()?, &wanted.database).await?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        // If this agent dies, the server itself ends the wait.
        let guard = remaining.as_millis() as u64 + 10_000;
        let pid: i32 = {
            let row = session
                .query_one(
                    "SELECT pg_backend_pid(), set_config('statement_timeout', $1, false)",
                    &[&guard.to_string()],
                )
                .await;
            row.with_context(|| "could not prepare the session that creates the slot")?.get(0)
        };
        let creation =
            SlotName::Database(&wanted.slot).create_with(slots::plugin(self.node()?), self.0.failover);
        let create = session.query_one(&creation, &[]);
        tokio::pin!(create);
        let mut tick = interval(BLOCKER_LOG_INTERVAL);
        tick.tick().await;
        let started = Instant::now();
        let row = loop {
            tokio::select! {
                created = &mut create => break created.with_context(|| {
                    format!("could not create slot \"{}\" in database \"{}\"", wanted.slot, wanted.database)
                })?,
                () = tokio::time::sleep_until(deadline) => {
                    let waited = blockers::read(primary, pid).await.unwrap_or_default();
                    // The server drops a slot whose creation was cancelled (slot.c, RS_EPHEMERAL).
                    session.cancel().await;
                    let _ = create.await;
                    return Err(blockers::timed_out(wanted, self.0.timeout_ms, &waited));
                }
                _ = tick.tick() => {
                    let waited = blockers::read(primary, pid).await?;
                    blockers::log_blockers(cx, wanted, started.elapsed(), &waited);
                    if let Some(waits) = blockers::waits_for(wanted, &waited) {
                        cx.report.delayed(done, self.0.slots.len() as u64, "databases", waits);
                    }
                }
            }
        };
        let lsn = sql::lsn(&row, "lsn")?;
        cx.report.log(
            "pgleap",
            format!(
                "created replication slot \"{}\" in database \"{}\" at {lsn}",
                wanted.slot, wanted.database
            ),
        );
        Ok(())
    }
}

/// The LSN of a slot that an earlier run created, if the slot has not been used since.
fn reusable_lsn(
    slot: &Slot,
    wanted: &DatabaseSlot,
    plugin: &str,
    failover: bool,
) -> std::result::Result<Lsn, String> {
    if !slot.logical || slot.plugin != plugin || slot.temporary {
        return Err(format!("It is not a persistent logical slot that uses {plugin}."));
    }
    if failover && !slot.failover {
        return Err("It was created without failover, so it is not synchronized to standbys.".to_owned());
    }
    if slot.database != wanted.database {
        return Err(format!("It belongs to database \"{}\", not \"{}\".", slot.database, wanted.database));
    }
    if let Some(pid) = slot.active_pid {
        return Err(format!("It is active for process {pid}."));
    }
    if slot.is_lost() || !slot.confirmed.is_valid() {
        return Err(format!(
            "The WAL that it needs has been or is about to be removed (wal_status is \"{}\").",
            slot.wal_status
        ));
    }
    Ok(slot.confirmed)
}

#[async_trait]
impl Step for CreateSlotsStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let primary = self.primary().await?;
        if let Some(slots) = self.all(&primary).await?
            && !self.needs_restore_point()?
            && wal_guard::remembers(cx, self.node()?, &self.own())?
        {
            return Ok(Probe::Done(Output { kind: Some(output::Kind::Slots(slots)) }));
        }
        let mut missing = 0;
        for wanted in &self.0.slots {
            missing += usize::from(self.slot_state(&primary, wanted).await? == SlotState::Missing);
        }
        slots::check_free(&primary, missing).await?;
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let primary = self.primary().await?;
        wal_guard::remember(cx, self.node()?, &self.own())?;
        if let Err(error) = self.create_all(cx, &primary).await {
            // An unread slot retains WAL and old catalog rows, so none is left while the operation is
            // stopped.
            for wanted in &self.0.slots {
                if matches!(self.slot_state(&primary, wanted).await, Ok(SlotState::Complete(_))) {
                    slots::drop(&primary, &wanted.slot, Evidence::Scratch).await?;
                    cx.report.log(
                        "pgleap",
                        format!("dropped replication slot \"{}\" after the failure", wanted.slot),
                    );
                }
            }
            return Err(error);
        }
        if self.needs_restore_point()? {
            return self.create_restore_point(&primary).await;
        }
        let emit = primary.query_one(statements::END_SLOTS, &[]).await;
        emit.with_context(|| "could not write the WAL record that marks the recovery target")?;
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let primary = self.primary().await?;
        // With synchronous_commit = off the server flushes the message a moment later (wal_writer_delay).
        let wait = Wait::of(Duration::from_secs(30));
        loop {
            if let Some(slots) = self.all(&primary).await? {
                return Ok(Output { kind: Some(output::Kind::Slots(slots)) });
            }
            if !wait.again().await {
                return Err(StepError::new(
                    Code::SlotDroppedDuringStep,
                    format!("could not verify the replication slots on node {}", self.node()?.name),
                )
                .with_detail("A slot is missing, or no WAL was flushed after the slots were created.")
                .with_hint("Retry the operation."));
            }
        }
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        if crate::step::is_gone(cx, node).await? {
            return wal_guard::forget(cx, node, &self.own());
        }
        // Also works on a former primary that is a standby since a failover: slots belong to the server,
        // whatever its role.
        let server = sql::connect_any(node).await?;
        // Trailing slots are created under the same lock.
        let _held = pgleap_host::fence::hold(node).await;
        for wanted in &self.0.slots {
            slots::drop(&server, &SlotName::Trailing(&wanted.slot).to_string(), Evidence::Scratch).await?;
            let Some(slot) = slots::find(&server, &wanted.slot).await? else { continue };
            // A standby's copy disappears with the primary's slot, and cannot be dropped before.
            if slot.synced && sql::in_recovery(&server).await? {
                continue;
            }
            // The slot does not belong to pgleap, and the probe has refused it. pgleap must not drop it.
            if !slot.logical || slot.plugin != slots::plugin(node) || slot.database != wanted.database {
                continue;
            }
            slots::drop(&server, &wanted.slot, Evidence::Command).await?;
            cx.report.log("pgleap", format!("dropped replication slot \"{}\"", wanted.slot));
        }
        wal_guard::forget(cx, node, &self.own())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot() -> Slot {
        Slot {
            name: "pgleap_abc_5".into(),
            logical: true,
            plugin: "pgoutput".into(),
            database: "app".into(),
            temporary: false,
            active_pid: None,
            restart: Lsn(90),
            confirmed: Lsn(100),
            wal_status: "reserved".into(),
            failover: true,
            synced: false,
        }
    }

    #[test]
    fn only_own_unread_slot_is_reused() {
        let wanted = DatabaseSlot { database: "app".into(), slot: "pgleap_abc_5".into(), lsn: 0 };
        assert_eq!(reusable_lsn(&slot(), &wanted, "pgoutput", true), Ok(Lsn(100)));
        let before_17 = Slot { failover: false, ..slot() };
        assert_eq!(reusable_lsn(&before_17, &wanted, "pgoutput", false), Ok(Lsn(100)));
        assert!(reusable_lsn(&before_17, &wanted, "pgoutput", true).is_err());
        for wrong in [
            Slot { logical: false, ..slot() },
            Slot { plugin: "test_decoding".into(), ..slot() },
            Slot { database: "other".into(), ..slot() },
            Slot { active_pid: Some(7), ..slot() },
            Slot { wal_status: "lost".into(), ..slot() },
            Slot { wal_status: "unreserved".into(), ..slot() },
            Slot { confirmed: Lsn(0), ..slot() },
        ] {
            assert!(reusable_lsn(&wrong, &wanted, "pgoutput", true).is_err(), "{wrong:?}");
        }
    }
}
