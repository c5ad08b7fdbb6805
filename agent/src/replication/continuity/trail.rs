//! Advances the publisher's trailing slots to positions that every standby of the subscriber has received, and that
//! have been checked for skipped transactions.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use pgleap_common::unsplit;
use pgleap_host::fence::pause_window;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql;
use pgleap_proto::Lsn;
use pgleap_system::error::{Result, WithContext, required};
use tokio::time::Instant;

use super::publisher::Publisher;
use super::{Attachment, skips};

/// Interval between two checks for skipped transactions.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between two rounds, and so the least time by which the slots trail.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(15);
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
    of: Attachment,
    at: Instant,
    /// By slot.
    origins: HashMap<String, Lsn>,
    /// The subscriber's own WAL position after them.
    written: Lsn,
}

#[derive(Default)]
pub(super) struct Trail {
    last_check: Option<Instant>,
    last_round: Option<Instant>,
    candidate: Option<Candidate>,
    /// When each slot was last advanced, and to which position.
    advanced: HashMap<String, (Instant, Lsn)>,
}

impl Trail {
    pub async fn advance(&mut self, state_dir: &Path, operation: &str, record: &Attachment) -> Result<()> {
        let (request, node) = (&record.request, required(&record.request.node, "node")?);
        if self.last_check.is_some_and(|at| at.elapsed() < CHECK_INTERVAL) || pause_window::is_active(node) {
            return Ok(());
        }
        self.last_check = Some(Instant::now());
        skips::check(state_dir, operation, node).await?;
        if self.last_round.is_some_and(|at| at.elapsed() < ADVANCE_INTERVAL) || pause_window::is_active(node)
        {
            return Ok(());
        }
        self.last_round = Some(Instant::now());
        let (session, context) = (lease_any(node).await?, || "could not read the replication origins");
        let rows = session.fetch(ORIGINS, &[&request.subscription]).await.with_context(context)?;
        let origins = rows.iter().map(|row| Ok((row.get(0), sql::lsn(row, "lsn")?)));
        let origins: HashMap<String, Lsn> = origins.collect::<Result<_>>()?;
        let wal = session.fetch_one(WAL, &[]).await.with_context(context)?;
        session.release();
        let received = sql::lsn(&wal, "received")?;
        // Positions from before a failover or a switchover mean nothing now.
        self.candidate.take_if(|earlier| earlier.of != *record || origins.is_empty());
        let safe = self
            .candidate
            .take_if(|earlier| earlier.written <= received || earlier.at.elapsed() > STANDBY_TIMEOUT);
        let written = sql::lsn(&wal, "written")?;
        self.candidate.get_or_insert_with(|| Candidate {
            of: record.clone(),
            at: Instant::now(),
            origins,
            written,
        });
        let mut outcome = Ok(());
        let mut slots =
            Vec::from_iter(request.slots.iter().map(|slot| (self.advanced.get(&slot.slot).copied(), slot)));
        slots.sort_by_key(|(last, _)| *last);
        for (rank, (last, slot)) in
            slots.into_iter().enumerate().take_while(|_| !pause_window::is_active(node))
        {
            if let Some(origin) = safe.as_ref().and_then(|safe| safe.origins.get(&slot.slot))
                && (rank < SLOTS_PER_ROUND
                    || last.is_none_or(|(_, lsn)| origin.0.abs_diff(lsn.0) >= MIN_ADVANCE_BYTES))
            {
                self.advanced.insert(slot.slot.clone(), (Instant::now(), *origin));
                outcome = outcome.and(Publisher::of(request, slot)?.advance_trailing(*origin).await);
            }
        }
        outcome
    }
}
