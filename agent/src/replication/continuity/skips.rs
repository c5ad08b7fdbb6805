//! Finds transactions that were skipped by moving a slot or an origin. Neither can be moved while an apply worker is
//! connected, so only the interval in which the worker has changed needs [a check](super::commits).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use pgleap_common::statements::schema_of;
use pgleap_common::unsplit;
use pgleap_host::state::records::{self, Record};
use pgleap_postgres::ddl;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use serde::{Deserialize, Serialize};

use super::Attachment;
use super::commits::{self, Verdict};
use super::publisher::Publisher;
use super::span::Missed;

/// The origins are flushed, so that a crash cannot set them back.
const ORIGINS: &str = concat!(
    "SELECT ",
    unsplit!("subslotname"),
    ", subenabled, s.oid, wal::text, \
    pg_replication_origin_progress(roname, true)::text AS origin \
    FROM pg_current_wal_flush_lsn() AS wal, pg_subscription s JOIN pg_replication_origin ON roname = 'pg_' || s.oid \
    WHERE subname::text = $1 AND subslotname IS NOT NULL"
);
/// A worker that has received something holds both its slot and its origin.
const WORKERS: &str = "SELECT subid, pid, extract(epoch FROM backend_start)::bigint \
    FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) WHERE relid IS NULL AND received_lsn IS NOT NULL";

/// The positions may be forgotten or updated during a check.
static SAVING: Mutex<()> = Mutex::new(());

/// How far one subscription has been checked.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Position {
    /// The process ID and start time of the connected worker.
    worker: Option<(i32, i64)>,
    /// In the publisher's WAL.
    origin: u64,
    /// In the subscriber's WAL, before the commits of all later transactions.
    wal: u64,
    unfinished: Option<Unfinished>,
}

/// An interval of the publisher's WAL whose check has failed. It does not grow while the same worker runs.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Unfinished {
    worker: Option<(i32, i64)>,
    from: u64,
    to: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Checked {
    /// The positions mean nothing after a failover.
    of: Attachment,
    by_slot: BTreeMap<String, Position>,
}

impl Record for Checked {
    const DIRECTORY: &'static str = "checked-positions";
}

/// Forgets the positions, before pgleap itself moves the origins.
pub fn forget(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    let _saving = SAVING.lock().unwrap_or_else(PoisonError::into_inner);
    records::remove::<Checked>(state_dir, operation, &node.name)
}

/// Saves a record with other databases, and keeps the positions except that of a `recreated` slot.
pub(super) fn update(
    state_dir: &Path,
    operation: &str,
    (before, after): (&Attachment, &Attachment),
    recreated: Option<&str>,
) -> Result<()> {
    let node = &required(&after.request.node, "node")?.name;
    let _saving = SAVING.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(Checked { mut by_slot, .. }) =
        records::load::<Checked>(state_dir, operation, node)?.filter(|it| it.of == *before)
    {
        by_slot.retain(|slot, _| Some(slot.as_str()) != recreated);
        records::save(state_dir, operation, node, &Checked { of: after.clone(), by_slot })?;
    }
    records::save(state_dir, operation, node, after)
}

/// Records a gap, and fails, if a transaction was skipped since the last check. Otherwise returns the worker of each
/// subscription: the result holds for as long as they run.
pub async fn check(state_dir: &Path, operation: &str, node: &Node) -> Result<Vec<Option<i32>>> {
    let _checking = pgleap_host::fence::hold_skip_check(node).await;
    let attachment = || records::load::<Attachment>(state_dir, operation, &node.name);
    let stored = || records::load::<Checked>(state_dir, operation, &node.name);
    let Some(of) = attachment()? else { return Ok(Vec::new()) };
    let (session, context) = (lease_any(node).await?, || "could not read the replication origins");
    // In this order: a worker that still runs has reached the origin, and `forget` precedes a moved origin.
    let origins = session
        .fetch(&readable(&session, ORIGINS), &[&of.request.subscription])
        .await
        .with_context(context)?;
    let workers = session.fetch(WORKERS, &[]).await.with_context(context)?;
    session.release();
    if super::remote::has_failed_over(&of).await? {
        return Err(StepError::new(Code::ReplicationGap, format!("node {} has failed over", node.name))
            .with_hint("Wait until its tables have been compared and repaired."));
    }
    let before = stored()?;
    let mut by_slot = before.clone().filter(|it| it.of == of).map(|it| it.by_slot).unwrap_or_default();
    let (mut outcome, mut pids) = (Ok(()), Vec::new());
    for slot in &of.request.slots {
        let Some(row) = origins.iter().find(|row| row.get::<_, &str>(0) == slot.slot) else { continue };
        let worker = workers.iter().find(|worker| worker.get::<_, u32>(0) == row.get::<_, u32>(2));
        let worker: Option<(i32, i64)> = worker.map(|worker| (worker.get(1), worker.get(2)));
        let now = Position {
            worker,
            origin: sql::lsn(row, "origin")?.0,
            wal: sql::lsn(row, "wal")?.0,
            unfinished: None,
        };
        pids.push(worker.map(|(pid, _)| pid));
        if !row.get::<_, bool>(1) && !by_slot.contains_key(&slot.slot) {
            continue;
        }
        let last = by_slot.entry(slot.slot.clone()).or_insert(now);
        let now = Position { origin: now.origin.max(last.origin), ..now };
        let is_continuous = if worker.is_some() { worker == last.worker } else { now.origin == last.origin };
        if is_continuous && last.unfinished.is_none() {
            *last = now;
        } else if outcome.is_ok() {
            outcome = check_interval(&of, slot, last, now).await;
        }
    }
    let after = Checked { of, by_slot };
    let is_changed = !after.by_slot.is_empty() && before.as_ref() != Some(&after);
    let _saving = SAVING.lock().unwrap_or_else(PoisonError::into_inner);
    if is_changed && stored()? == before && attachment()?.as_ref() == Some(&after.of) {
        records::save(state_dir, operation, &node.name, &after)?;
    }
    outcome.map(|()| pids)
}

/// Moves `last` past the interval once it is found complete or is recorded as a gap.
async fn check_interval(
    of: &Attachment,
    slot: &DatabaseSlot,
    last: &mut Position,
    mut now: Position,
) -> Result<()> {
    let slots = Publisher::of(&of.request, slot)?.slots().await?;
    // The worker may have started past a transaction, and have applied nothing since.
    if let Some(main) = slots.main.filter(|_| now.worker.is_some()) {
        now.origin = now.origin.max(main.confirmed);
    }
    let retained = slots.trailing.map(|trailing| trailing.confirmed.max(last.origin));
    let from = last.unfinished.map(|earlier| earlier.from).or(retained);
    let Some((session, from)) = connect(of, slot).await?.zip(from) else {
        tracing::info!(database = slot.database, "only heartbeats verify this restart of the apply worker");
        *last = now;
        return Ok(());
    };
    let same = last.unfinished.filter(|earlier| now.worker.is_some() && earlier.worker == now.worker);
    let to = same.map_or(now.origin, |earlier| earlier.to);
    let verdict = if from >= to {
        Verdict::Complete
    } else if retained.is_some_and(|retained| retained <= from) {
        last.unfinished = Some(Unfinished { worker: now.worker, from, to });
        let compared =
            commits::compare(of, slot, &session, (Lsn(from), Lsn(to)), Lsn(last.wal), slots.copies).await;
        compared.map_err(|error| error.context("could not check for skipped transactions"))?
    } else {
        Verdict::Unknown
    };
    let reason = match verdict {
        Verdict::Complete => {
            *last = now;
            return Ok(());
        }
        Verdict::Missing(lsn) => format!("the transaction that ends at {lsn} was not applied"),
        Verdict::Unknown => {
            "the WAL around a restart of the apply worker was removed before its check".to_owned()
        }
    };
    Missed::after(Lsn(last.origin)).record(&session, schema_of(&of.request.subscription), &reason).await?;
    *last = now;
    Err(StepError::new(
        Code::ReplicationGap,
        format!("replication of database \"{}\" has a gap", slot.database),
    )
    .with_detail(format!("Rows may differ, because {reason}."))
    .with_hint("Wait until its tables have been compared and repaired."))
}

/// Records a gap if the slot has passed the `origin` of a subscription that has not started yet.
pub async fn check_start(cx: &Context, node: &Node, slot: &DatabaseSlot, origin: Lsn) -> Result<()> {
    let Some(of) = records::load::<Attachment>(&cx.config.state_dir, &cx.operation, &node.name)? else {
        return Ok(());
    };
    let Some(session) = connect(&of, slot).await? else { return Ok(()) };
    let slots = Publisher::of(&of.request, slot)?.slots().await?;
    if slots.main.is_some_and(|main| main.confirmed > origin.0) {
        let reason = "the replication slot was advanced before the subscription started";
        Missed::after(origin).record(&session, schema_of(&of.request.subscription), reason).await?;
        cx.report
            .log("pgleap", format!("rows in database \"{}\" may differ, because {reason}", slot.database));
    }
    Ok(())
}

/// `None`: the database has no function to record a gap.
async fn connect(of: &Attachment, slot: &DatabaseSlot) -> Result<Option<Session>> {
    let session = sql::connect(required(&of.request.node, "node")?, &slot.database).await?;
    Ok(ddl::has_functions(&session, schema_of(&of.request.subscription)).await?.then_some(session))
}
