//! Advances the publisher's trailing slots to positions that every standby of the subscriber has received, and that
//! have been checked for skipped transactions.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::unsplit;
use pgleap_host::fence::{self, pause_window};
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql;
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_proto::step::{DatabaseSlot, Subscribe};
use pgleap_system::error::{Result, WithContext, required};
use tokio::time::Instant;

use super::publisher::Publisher;
use super::{Attachment, Successor, skips};

/// Interval between two checks for skipped transactions.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The least time by which the slots trail. Their next positions are chosen one check after a round, when heartbeats have
/// taken the origins past the new successors.
const MIN_AGE: Duration = Duration::from_secs(12);
/// How long a standby that lags or is down holds the slots back. They retain WAL on the publisher meanwhile.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(300);

/// Each advance is a login to the publisher. So a round advances this many slots, and others only by a WAL segment or more.
const SLOTS_PER_ROUND: usize = 3;
const MIN_ADVANCE_BYTES: u64 = 16 << 20;

/// That of the slowest stream.
const ORIGINS: &str = concat!(
    "SELECT ",
    unsplit!("subslotname"),
    ", (array_agg(remote_lsn ORDER BY remote_lsn))[1]::text AS lsn FROM pg_subscription s \
    JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid WHERE subenabled AND ",
    unsplit!("subname"),
    " = $1 GROUP BY 1"
);
/// A standby that is disconnected is known by its slot.
const WAL: &str = "SELECT pg_current_wal_insert_lsn()::text AS written, least(pg_current_wal_flush_lsn(), \
    (SELECT (array_agg(flush_lsn ORDER BY flush_lsn))[1] FROM pg_stat_replication JOIN pg_stat_activity USING (pid) \
      WHERE datid IS NULL), \
    (SELECT (array_agg(restart_lsn ORDER BY restart_lsn))[1] FROM pg_replication_slots \
      WHERE slot_type = 'physical'))::text AS received";

/// The subscriptions' positions at one moment.
struct Candidate {
    at: Instant,
    /// By slot.
    origins: HashMap<String, Lsn>,
    /// The subscriber's own WAL position after them.
    written: Lsn,
}

/// A slot's turn in a round.
#[derive(Clone, Copy)]
struct Turn {
    at: Instant,
    /// The position to which the slot may be moved.
    safe: Lsn,
    /// Much WAL has been applied since the previous turn.
    is_busy: bool,
    was_busy: bool,
}

impl Turn {
    fn after(last: Option<Turn>, safe: Lsn) -> Turn {
        Turn {
            at: Instant::now(),
            safe,
            is_busy: last.is_some_and(|last| safe.0.abs_diff(last.safe.0) >= MIN_ADVANCE_BYTES),
            was_busy: last.is_some_and(|last| last.is_busy),
        }
    }

    /// An advance would read the start of a burst again, so that is left to the first successor. Later turns do not wait,
    /// because there may never be one.
    fn awaits_successor(self) -> bool {
        self.is_busy && !self.was_busy
    }
}

#[derive(Default)]
pub(super) struct Trail {
    last_check: Option<Instant>,
    of: Option<Attachment>,
    candidate: Option<Candidate>,
    /// The last one of each slot.
    turns: HashMap<String, Turn>,
    successors: HashMap<String, Successor>,
    /// The publisher's, once it is known.
    version: Option<PgVersion>,
}

impl Trail {
    pub async fn advance(&mut self, state_dir: &Path, operation: &str, record: &Attachment) -> Result<()> {
        let (request, node) = (&record.request, required(&record.request.node, "node")?);
        // Positions from before a failover mean nothing now.
        if self.of.as_ref() != Some(record) {
            *self = Trail { of: Some(record.clone()), ..Trail::default() };
        }
        if pause_window::is_active(node) {
            // The fence would have to terminate their sessions.
            self.drop_successors();
        }
        if self.last_check.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) || pause_window::is_active(node) {
            return Ok(());
        }
        // A failed check stays due, so that the task keeps failing and the status shows it.
        skips::check(state_dir, operation, node).await?;
        self.last_check = Some(Instant::now());
        if self.candidate.as_ref().is_some_and(|it| it.at.elapsed() < MIN_AGE)
            || pause_window::is_active(node)
        {
            return Ok(());
        }
        let (session, context) = (lease_any(node).await?, || "could not read the replication origins");
        let rows = session
            .fetch(&readable(&session, ORIGINS), &[&request.subscription])
            .await
            .with_context(context)?;
        let origins = rows.iter().map(|row| Ok((row.get(0), sql::lsn(row, "lsn")?)));
        let origins: HashMap<String, Lsn> = origins.collect::<Result<_>>()?;
        let wal = session.fetch_one(WAL, &[]).await.with_context(context)?;
        session.release();
        let received = sql::lsn(&wal, "received")?;
        // The same after a switchover.
        if origins.is_empty() {
            self.candidate = None;
            self.drop_successors();
        }
        let is_safe = |it: &mut Candidate| it.written <= received || it.at.elapsed() > STANDBY_TIMEOUT;
        let Some(safe) = self.candidate.take_if(is_safe) else {
            let written = sql::lsn(&wal, "written")?;
            self.candidate.get_or_insert_with(|| Candidate { at: Instant::now(), origins, written });
            return Ok(());
        };
        let mut outcome = Ok(());
        let mut slots =
            Vec::from_iter(request.slots.iter().map(|slot| (self.turns.get(&slot.slot).copied(), slot)));
        slots.sort_by_key(|(last, _)| last.map(|turn| turn.at));
        for (rank, (last, slot)) in
            slots.into_iter().enumerate().take_while(|_| !pause_window::is_active(node))
        {
            let Some(&origin) = safe.origins.get(&slot.slot) else { continue };
            let turn = Turn::after(last, origin);
            if rank < SLOTS_PER_ROUND || turn.is_busy || last.is_none() {
                self.turns.insert(slot.slot.clone(), turn);
                outcome = outcome.and(self.move_slot(request, slot, turn).await);
            }
        }
        self.last_check = Some(Instant::now());
        outcome
    }

    pub fn drop_successors(&mut self) {
        self.successors.clear();
    }

    async fn move_slot(&mut self, request: &Subscribe, slot: &DatabaseSlot, turn: Turn) -> Result<()> {
        let version = match self.version {
            Some(version) => version,
            None => *self.version.insert(Publisher::of(request, slot)?.version().await?),
        };
        // Otherwise there are no trailing slots.
        if !version.has(Feature::SlotCopies)
            || self.successors.get(&slot.slot).is_some_and(|next| next.confirmed > turn.safe)
        {
            return Ok(());
        }
        if let Some(next) = self.successors.remove(&slot.slot) {
            // A check must not find the slot missing.
            let _held = fence::hold_skip_check(required(&request.node, "node")?).await;
            next.replace().await?;
        } else if !turn.awaits_successor() {
            Publisher::of(request, slot)?.advance_trailing(turn.safe).await?;
        }
        if turn.is_busy
            && let Some(next) = Successor::create(request, slot).await?
        {
            self.successors.insert(slot.slot.clone(), next);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_turn_of_a_burst_awaits_a_successor() {
        let mut last = None;
        let waits = [100, 101, 200, 300, 400, 401, 500].map(|megabytes: u64| {
            let turn = Turn::after(last, Lsn(megabytes << 20));
            last = Some(turn);
            turn.awaits_successor()
        });
        assert_eq!(waits, [false, false, true, false, false, false, true]);
    }
}
