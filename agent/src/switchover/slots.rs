//! Manages the slots on a primary from which the other cluster replicates. While this cluster accepts no
//! writes, nothing reads from them. The agent then keeps advancing them, so that they never send changes back
//! to the cluster they came from.

use std::path::Path;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use pgleap_common::pg_version::Feature;
use pgleap_host::fence;
use pgleap_postgres::slots::{self, Slot};
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Cluster, Side, SlotAt, StrayRows};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use super::sessions::{Database, Sessions, flushed, make_durable};
use super::slot_reader::{self, ATTEMPT_TIMEOUT, Blocked, Followed, IdleSlot};
use super::{bypass, local_writes, own_subscriptions, reconcile, running_transactions, standbys};
use crate::replication::continuity::skips;
use crate::replication::view::View;

/// Returns the slot of a database. Fails if the slot is missing, is of the wrong kind, or has lost WAL that
/// it needs.
pub(super) async fn find(view: &View, database: &Database) -> Result<Slot> {
    check(view, database, slots::find(&database.session, view.own_slot(&database.facts)).await?)
}

/// As [`find`], for all databases in one query. Returns the slot of the slowest stream, if there are several.
pub(super) async fn find_all(view: &View, sessions: &Sessions) -> Result<Vec<Slot>> {
    let names: Vec<&str> = sessions.0.iter().map(|database| view.own_slot(&database.facts)).collect();
    let found = slots::find_all(sessions.any()?, &names).await?;
    let of = |(database, name): (&Database, &&str)| {
        check(view, database, found.iter().find(|slot| slot.name == **name).cloned())
            .map(|own| own.slowest(&found).clone())
    };
    sessions.0.iter().zip(&names).map(of).collect()
}

fn check(view: &View, database: &Database, found: Option<Slot>) -> Result<Slot> {
    let (name, node) = (view.own_slot(&database.facts), &view.node().name);
    let unusable = |problem: String| {
        StepError::new(Code::AttemptSlotLost, format!("replication slot \"{name}\" on node {node} {problem}"))
            .with_detail("The other cluster cannot replicate from this node.")
            .with_hint(
                "If the old cluster accepts writes, cancel the operation and start it again. Otherwise a \
                 rollback is no longer possible; finish the operation.",
            )
    };
    let slot = found.ok_or_else(|| unusable("does not exist".to_owned()))?;
    if !slot.logical
        || slot.plugin != slots::plugin(view.node())
        || slot.temporary
        || slot.database != database.facts.database
    {
        return Err(unusable(format!(
            "is not the one that pgleap created for database \"{}\"",
            database.facts.database
        )));
    }
    if slot.is_lost() {
        return Err(unusable(format!("has lost required WAL (wal_status {})", slot.wal_status)));
    }
    Ok(slot)
}

/// How much new WAL one statement checks, or as much as it has to read again if that is more.
const STEP_BYTES: u64 = 64 << 20;
/// In the background, known local writes are counted again after this multiple of the time that the count took.
const RECOUNT_FACTOR: u32 = 20;
/// Longest time that a statement may run while the node is locked, including every wait in the server.
const LOCKED_STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of [`advance_idle`].
#[derive(Debug, Default)]
pub struct Idle {
    /// The positions of the slots.
    pub positions: Vec<SlotAt>,
    /// Local writes on this cluster. The slots that contain them stay before these rows.
    pub local_rows: Vec<StrayRows>,
}

/// Advances the idle slots of a primary that accepts no writes to its current position, but stops before
/// local writes. It runs between switchovers, and clients do not wait for it. If the fence lacks its
/// lock in the databases, this also closes them.
///
/// No slot is advanced unless the node is fenced and replicates in every database. A skipped change could
/// otherwise be a client's write that the other cluster lacks.
pub async fn advance_idle(cluster: &Cluster, node: &Node, side: Side) -> Result<Idle> {
    advance_all(cluster, node, side, Count::Now, None).await
}

/// As [`advance_idle`], but the number of local writes in a slot that is known to have some may be outdated.
pub(crate) async fn advance_in_background(
    cluster: &Cluster,
    node: &Node,
    side: Side,
    state_dir: &Path,
) -> Result<Idle> {
    advance_all(cluster, node, side, Count::WhenDue, Some(state_dir)).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Count {
    Now,
    WhenDue,
}

async fn advance_all(
    cluster: &Cluster,
    node: &Node,
    side: Side,
    count: Count,
    state_dir: Option<&Path>,
) -> Result<Idle> {
    let view = View::new(cluster.clone(), side.into())?;
    if view.node() != node {
        return Err(StepError::unspecified(format!(
            "cannot advance the replication slots of node {}",
            node.name
        ))
        .with_detail(format!(
            "Slots are advanced only on the primary of a cluster, which is node {}.",
            view.node().name
        )));
    }
    // Connects before it takes the lock, since connecting takes too long for others to wait.
    let sessions = Sessions::open(&view).await?;
    if has_bypass(&view, &sessions).await {
        running_transactions::note_before(node, sessions.any()?).await?;
    }
    sessions.limit(LOCKED_STATEMENT_TIMEOUT).await?;
    let position = {
        let _held = pgleap_host::fence::hold(node).await;
        check_subscribes(&view, &sessions).await?;
        view.close_databases(sessions.any()?).await?;
        check_fenced(&view, sessions.any()?).await?;
        // Flushes first: the position then is the end of a record, and not just how far a page was written.
        make_durable(sessions.any()?, "position").await?
    };
    if let Some(state_dir) = state_dir.filter(|_| node.is_remote()) {
        // It reads the node's commits from these slots.
        Box::pin(skips::check(state_dir, &cluster.operation, node)).await?;
    }
    standbys::wait(&view, &sessions, position).await?;
    // Each database decodes all of the WAL. Together they must leave processors to the apply workers.
    let concurrency = std::thread::available_parallelism().map_or(1, |cores| usize::from(cores).div_ceil(2));
    let mut idle = Idle::default();
    for databases in sessions.0.chunks(concurrency) {
        let reached = loop {
            let locked = databases.iter().zip(lock_idle(&view, &sessions, databases).await?);
            let steps = locked.map(|(database, slot)| advance_step(&view, database, slot, position, count));
            let each = try_join_all(steps).await?;
            if each.iter().all(|(at, stopped_by)| at.lsn >= position.0 || stopped_by.is_some()) {
                break each;
            }
        };
        for (at, local_rows) in reached {
            idle.positions.push(at);
            idle.local_rows.extend(local_rows.unwrap_or_default());
        }
    }
    Ok(idle)
}

/// Locks slots while they are idle. No switchover completes until they are unlocked. The node is not locked meanwhile,
/// because reading a slot has no time limit.
async fn lock_idle(
    view: &View,
    sessions: &Sessions,
    databases: &[Database],
) -> Result<Vec<OwnedMutexGuard<IdleSlot>>> {
    let slots = Vec::from_iter(databases.iter().map(|database| slot_reader::of(view, database)));
    loop {
        for slot in &slots {
            drop(slot.lock().await);
        }
        let _held = fence::hold(view.node()).await;
        check_idle(view, sessions).await?;
        if let Ok(locked) = slots.iter().map(|slot| slot.clone().try_lock_owned()).collect() {
            return Ok(locked);
        }
    }
}

/// Checks that this primary is a fenced subscriber, so that only replication can have written to it.
pub(super) async fn check_idle(view: &View, sessions: &Sessions) -> Result<()> {
    check_subscribes(view, sessions).await?;
    check_fenced(view, sessions.any()?).await
}

/// Checks that this primary replicates in every database. A fence alone does not prove that: in the middle of
/// a switchover the source is fenced, too, and its slots hold changes that the target has yet to apply.
async fn check_subscribes(view: &View, sessions: &Sessions) -> Result<()> {
    let own = own_subscriptions::find_all(view, sessions).await?;
    if let Some(at) = own.iter().position(|found| !found.enabled) {
        return Err(StepError::new(
            Code::ReverseSlotsInvalid,
            format!(
                "cannot advance the replication slots of node {} because they are not idle",
                view.node().name
            ),
        )
        .with_detail(format!(
            "Its subscription \"{}\" in database \"{}\" is disabled.",
            view.subscription(),
            sessions.0[at].facts.database
        )));
    }
    Ok(())
}

/// Moves one slot towards a position, and only past replicated changes. If the slot has to stay where it is, also
/// returns the local writes that follow.
async fn advance_step(
    view: &View,
    database: &Database,
    mut idle: OwnedMutexGuard<IdleSlot>,
    position: Lsn,
    count: Count,
) -> Result<(SlotAt, Option<Vec<StrayRows>>)> {
    let followed = idle.follow(view, database, position, true).await?;
    let Slot { name, confirmed, restart, .. } = find(view, database).await?;
    let mut at = SlotAt { database: database.facts.database.clone(), slot: name, lsn: confirmed.0 };
    if confirmed < position
        && let IdleSlot { bypass: Some(bypass), blocked: None, .. } = &mut *idle
        && confirmed >= bypass.suspect_until
    {
        if !bypass.is_due(database).await? && count == Count::WhenDue {
            return Ok((at, Some(Vec::new())));
        }
        let started = Instant::now();
        database.limit(Duration::ZERO).await?;
        if bypass::has_no_local_writes(view, database, position).await {
            at = advance_one(view, database, position).await?;
            bypass.rest_after(started);
            database.limit(LOCKED_STATEMENT_TIMEOUT).await?;
            return Ok((at, None));
        }
        bypass.suspect_until = position;
    }
    let end = match (&idle.blocked, followed) {
        _ if confirmed >= position => return Ok((at, None)),
        (Some(known), _) if count == Count::WhenDue && Instant::now() < known.next_count => {
            return Ok((at, Some(known.rows.clone())));
        }
        (Some(known), _) => known.end,
        (None, Followed::Suspect(commit)) => Lsn(commit.max(confirmed).0.saturating_add(STEP_BYTES)),
        (None, _) => Lsn(confirmed.0.saturating_add(STEP_BYTES.max(confirmed.since(restart)))),
    };
    let next = position.min(end);
    let started = Instant::now();
    database.limit(Duration::ZERO).await?;
    let mut rows = local_writes::count(view, database, confirmed, next).await?;
    idle.blocked = None;
    if rows.is_empty() {
        at = advance_one(view, database, next).await?;
    } else if let Some(delivered) = skip_delivered(view, database).await? {
        at = delivered;
        rows.clear();
    } else {
        let next_count = started + started.elapsed() * RECOUNT_FACTOR;
        idle.blocked = Some(Blocked { confirmed, end, rows: rows.clone(), next_count });
    }
    database.limit(LOCKED_STATEMENT_TIMEOUT).await?;
    Ok((at, Some(rows).filter(|rows| !rows.is_empty())))
}

async fn has_bypass(view: &View, sessions: &Sessions) -> bool {
    for database in &sessions.0 {
        if slot_reader::of(view, database).lock().await.bypass.is_some() {
            return true;
        }
    }
    false
}

/// Gets the slots past a backlog that [`catch_up`] would take too long for. The node must not be locked.
pub(super) async fn pass_backlog(view: &View, sessions: &Sessions, side: Side) -> Result<()> {
    let session = sessions.any()?;
    let end = flushed(session).await?;
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    let is_behind = |slot: &Slot| bypass::is_worthwhile(session.version(), end.since(slot.restart));
    for _ in 0..3 {
        // The preparation reports a node that is not idle, or resumes its subscriptions.
        if !find_all(view, sessions).await.is_ok_and(|slots| slots.iter().any(is_behind))
            || check_idle(view, sessions).await.is_err()
        {
            break;
        }
        running_transactions::note_before(view.node(), session).await?;
        // It must keep the slots locked until its statements have ended, and the next attempt needs its progress.
        let (cluster, node) = (view.cluster.clone(), view.node().clone());
        let round = tokio::spawn(async move { advance_idle(&cluster, &node, side).await });
        let round = timeout_at(deadline, round).await.map_err(|_| slot_reader::unfinished(view))?;
        round.with_context(|| "could not advance the idle slots")??;
    }
    Ok(())
}

/// Has the readers bring each slot's `restart_lsn` near the end of the WAL, since every statement of a switchover starts
/// to read there. It moves to the last list of running transactions before the oldest open one, which takes two lists.
pub(super) async fn catch_up(view: &View, sessions: &Sessions, _held: &OwnedMutexGuard<()>) -> Result<()> {
    let rounds = async {
        let session = sessions.any()?;
        check_fenced(view, session).await?;
        for _ in 0..3 {
            running_transactions::note_before(view.node(), session).await?;
            let position = make_durable(session, "position").await?;
            let each = sessions.0.iter().map(|database| async move {
                slot_reader::of(view, database).lock().await.follow(view, database, position, false).await
            });
            if !try_join_all(each).await?.contains(&Followed::Reached) {
                break;
            }
        }
        Ok(())
    };
    timeout(ATTEMPT_TIMEOUT, rounds).await.map_err(|_| slot_reader::unfinished(view))?
}

/// Advances the slots past everything that was replicated, in one go. The caller holds the lock, so the node
/// cannot be opened between the check of the fence and the advance.
pub(super) async fn advance(view: &View, sessions: &Sessions, held: &OwnedMutexGuard<()>) -> Result<()> {
    let next = next(view, sessions, held).await?;
    let position = next.first().map_or(Lsn::INVALID, |at| Lsn(at.lsn));
    try_join_all(sessions.0.iter().map(|database| advance_one(view, database, position))).await.map(drop)
}

/// Returns the position after everything that was replicated. A subscriber that starts there gets no earlier
/// transaction, whatever the slot's position is (logical.c, `CreateDecodingContext`): no client has to wait
/// until the slots have advanced.
pub(super) async fn next(
    view: &View,
    sessions: &Sessions,
    held: &OwnedMutexGuard<()>,
) -> Result<Vec<SlotAt>> {
    skipping_to(view, sessions, held, make_durable(sessions.any()?, "position").await?).await
}

/// As [`next`], for a position that was read under this lock.
pub(super) async fn skipping_to(
    view: &View,
    sessions: &Sessions,
    _held: &OwnedMutexGuard<()>,
    position: Lsn,
) -> Result<Vec<SlotAt>> {
    try_join(check_fenced(view, sessions.any()?), local_writes::refuse(view, sessions, position)).await?;
    let at = |database: &Database| SlotAt {
        database: database.facts.database.clone(),
        slot: view.own_slot(&database.facts).to_owned(),
        lsn: position.0,
    };
    Ok(sessions.0.iter().map(at).collect())
}

async fn check_fenced(view: &View, session: &Session) -> Result<()> {
    let state = fence::state_by(session).await?;
    if state.is_fenced() {
        return Ok(());
    }
    Err(StepError::new(
        Code::ReverseSlotsInvalid,
        format!(
            "cannot advance the replication slots of node {} because it is {}",
            view.node().name,
            state.describe()
        ),
    )
    .with_detail("The skipped changes could include a client's write."))
}

/// The row of the marker table that holds the position of this cluster's last seal.
pub(super) fn sealed_row(side: &str) -> String {
    format!("{side}, sealed")
}

/// Records in every database the position that Seal has proved to be on the other cluster.
pub(super) async fn record_sealed(view: &View, sessions: &Sessions, sealed: Lsn) -> Result<()> {
    let each =
        sessions.0.iter().map(|one| record_sealed_in(&one.session, &view.cluster.tag, view.row(), sealed));
    try_join_all(each).await.map(drop)
}

pub(super) async fn record_sealed_in(session: &Session, schema: &str, side: &str, sealed: Lsn) -> Result<()> {
    let sql = format!(
        "INSERT INTO {}.marker VALUES ($1, clock_timestamp(), $2) \
         ON CONFLICT (side) DO UPDATE SET at = excluded.at, mark = excluded.mark",
        ident(schema)
    );
    let (row, position) = (sealed_row(side), sealed.0.cast_signed());
    let recorded = session.execute(&sql, &[&row, &position]).await;
    recorded.map(drop).with_context(|| "could not record the position of the switchover")
}

/// Moves a slot past the rows that the other cluster is known to have, if it is still before them. That
/// happens after a crash of the server, because a slot's position is written to disk only by a checkpoint.
pub(super) async fn skip_delivered(view: &View, database: &Database) -> Result<Option<SlotAt>> {
    let sealed = marker_position(view, database, &sealed_row(view.row())).await?;
    let delivered = sealed.max(reconcile::replicated_back(view, database).await?);
    if find(view, database).await?.confirmed >= delivered {
        return Ok(None);
    }
    advance_one(view, database, delivered).await.map(Some)
}

/// Returns the position in a row of the marker table, or [`Lsn::INVALID`] if there is no such row.
pub(super) async fn marker_position(view: &View, database: &Database, row: &str) -> Result<Lsn> {
    let sql = format!("SELECT mark FROM {}.marker WHERE side = $1", ident(&view.cluster.tag));
    let found = database.session.query_opt(&sql, &[&row]).await;
    let found = found
        .with_context(|| format!("could not read the marker in database \"{}\"", database.facts.database))?;
    Ok(found.map_or(Lsn::INVALID, |found| Lsn(found.get::<_, i64>(0).cast_unsigned())))
}

/// Moves one slot to a position. The caller has to [lock or release](slot_reader::of) it first.
pub(super) async fn advance_one(view: &View, database: &Database, position: Lsn) -> Result<SlotAt> {
    let name = view.own_slot(&database.facts);
    let slot = find(view, database).await?;
    let at =
        |lsn: Lsn| SlotAt { database: database.facts.database.clone(), slot: name.to_owned(), lsn: lsn.0 };
    if slot.confirmed >= position {
        return Ok(at(slot.confirmed));
    }
    let context = || {
        format!("could not advance replication slot \"{name}\" on node {} to {position}", view.node().name)
    };
    // Uses the position that was read while the node was fenced, and not one that the server finds later.
    let goal = position.to_string();
    let _held = fence::hold_idle_slot(view.node(), name).await;
    let reached = if database.session.version().has(Feature::SlotAdvance) {
        let advance = Statement::AdvanceSlot.sql(Evidence::Replicated);
        let sql = format!("SELECT end_lsn::text AS lsn FROM {advance}($1::text::name, $2::text::pg_lsn)");
        let row = database.session.fetch_one(&sql, &[&name, &goal]).await;
        sql::lsn(&row.with_context(context)?, "lsn")?
    } else {
        let consume = Statement::ConsumeSlot.sql(Evidence::Replicated);
        let sql =
            format!("SELECT count(*) FROM {consume}($1::text::name, $2::text::pg_lsn, NULL, VARIADIC $3)");
        let consumed = database.session.fetch(&sql, &[&name, &goal, &local_writes::options(view)]).await;
        consumed.with_context(context)?;
        find(view, database).await?.confirmed
    };
    if reached < position {
        return Err(StepError::new(Code::ReverseSlotsInvalid, context())
            .with_detail(format!("The slot remains at {reached}.")));
    }
    Ok(at(reached))
}
