//! Confirm (the call Seal): the last check of the source before the decision. After it, only a coordinator
//! may lift the fence; the agent may not.

use std::time::Duration;

use futures::future::{try_join, try_join_all};
use pgleap_common::units::count;
use pgleap_host::fence;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{SealReply, SealRequest};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio::time::Instant;

use super::prepare::Source;
use super::sessions::{Database, Watch, check_none_prepared, flushed};
use super::{Call, RETRY_HINT, slots};

pub(super) async fn run(call: &Call, source: &Source, request: SealRequest) -> Result<SealReply> {
    let mut watch = Watch::start();
    let limit = Wait::quick(Duration::from_millis(request.timeout_ms));
    let Some((deadline, fenced)) = &source.fenced else {
        return Err(StepError::unspecified(format!(
            "cannot confirm the fence of node {} because it was not fenced in this attempt",
            source.view.node().name
        )));
    };
    if fenced.lsn != request.lsn {
        return Err(StepError::new(Code::Internal, "the request and the fence have different WAL positions")
            .with_detail("This is a bug in pgleap."));
    }
    let _held = pgleap_host::fence::hold(source.view.node()).await;
    check_time(source, *deadline)?;
    check_no_clients(source).await?;
    check_slots_drained(source, Lsn(request.lsn), limit).await?;
    if request.refuse_unlogged_rows {
        let databases = source.sessions.0.iter().zip(&source.unlogged);
        try_join_all(
            databases.map(|(database, unlogged)| unlogged.refuse_rows(database, !fenced.changes.is_empty())),
        )
        .await?;
    }
    watch.lap("checked");
    let mut record = call.records.read(&call.token.operation)?.filter(|record| record.is_of(&call.token));
    let Some(record) = &mut record else {
        return Err(StepError::new(
            Code::AttemptExpired,
            format!("the fence of node {} was lifted during this attempt", source.view.node().name),
        )
        .with_hint(RETRY_HINT));
    };
    // Comes last: the task that would lift the fence waits until this call has ended, and then finds the
    // fence sealed.
    check_time(source, *deadline)?;
    (record.sealed, record.lsn) = (true, request.lsn);
    call.records.write(record)?;
    watch.lap("sealed");
    pgleap_common::failpoint::reach("side.sealed").await.with_context(|| "could not confirm the fence")?;
    Ok(SealReply { timings: watch.timings() })
}

fn check_time(source: &Source, deadline: Instant) -> Result<()> {
    if Instant::now() < deadline {
        return Ok(());
    }
    Err(StepError::new(
        Code::AttemptExpired,
        format!("the time limit for fencing node {} without a decision has expired", source.view.node().name),
    )
    .with_hint(RETRY_HINT))
}

/// Counts the pgoutput messages Insert, Update, Delete and Truncate. Others (Begin, Commit, Relation,
/// Message) change no rows.
const REMAINING_CHANGES: &str = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL, \
    VARIADIC $2::text[]) WHERE chr(get_byte(data, 0)) IN ('I', 'U', 'D', 'T')";

/// Checks that the slots are confirmed up to the last write, and hold no more changes of rows.
async fn check_slots_drained(source: &Source, lsn: Lsn, limit: Wait) -> Result<()> {
    // A slot that is confirmed up to the end of WAL holds nothing. The others have to be read.
    let end = flushed(source.sessions.any()?).await?;
    let slots = loop {
        let slots = slots::find_all(&source.view, &source.sessions).await?;
        if let Some(slot) = slots.iter().find(|slot| slot.confirmed < lsn) {
            return Err(StepError::new(
                Code::AttemptExpired,
                format!(
                    "replication slot \"{}\" is confirmed only up to {} instead of {lsn}",
                    slot.name, slot.confirmed
                ),
            )
            .with_detail("The subscriber did not report its position in time.")
            .with_hint(RETRY_HINT));
        }
        // A walsender notifies its worker of the remaining WAL. That wakes the worker, which exits, and then
        // the slot can be read.
        let used = slots
            .iter()
            .filter(|slot| slot.confirmed < end)
            .find_map(|slot| Some((&slot.name, slot.active_pid?)));
        let Some((name, pid)) = used else { break slots };
        if !limit.again().await {
            return Err(StepError::timeout(
                Code::PauseLimitExceeded,
                format!("replication slot \"{name}\" is still in use by process {pid}"),
            )
            .with_detail("The subscriber is still replicating."));
        }
    };
    let behind = source.sessions.0.iter().zip(slots).filter(|(_, slot)| slot.confirmed < end);
    try_join_all(behind.map(|(database, slot)| check_slot_empty(source, database, slot.name))).await.map(drop)
}

async fn check_slot_empty(source: &Source, database: &Database, name: String) -> Result<()> {
    let options = super::local_writes::options_for(&source.view, true);
    let row = database.session.fetch_one(REMAINING_CHANGES, &[&name, &options]).await;
    let changes: i64 =
        row.with_context(|| format!("could not read the changes in replication slot \"{name}\""))?.get(0);
    if changes == 0 {
        return Ok(());
    }
    Err(StepError::new(
        Code::WritesBehindFence,
        format!(
            "database \"{}\" of node {} was written to while it was fenced",
            database.facts.database,
            source.view.node().name
        ),
    )
    .with_detail(format!(
        "{} in replication slot \"{name}\".",
        count(changes, "change remains", "changes remain")
    ))
    .with_hint(
        "Stop whatever writes inside the server, such as a scheduler or a superuser on the local socket. \
         Then retry the switchover.",
    ))
}

/// Checks that the fence is active and belongs to this operation, that no client is connected, and that no
/// open or prepared transaction can still commit.
async fn check_no_clients(source: &Source) -> Result<()> {
    let session = source.sessions.any()?;
    // In this order, since a session that prepares a transaction may end right afterwards.
    let sessions =
        async { Ok((fence::activity(session).await?, check_none_prepared(&source.view, session).await?)) };
    let (state, (all, ())) = try_join(fence::state_by(session), sessions).await?;
    if !state.is_fenced()
        || state.operation() != Some(source.token.operation.as_str())
        || source.fence.has_lost_file()?
    {
        return Err(StepError::new(
            Code::AttemptFenceOverwritten,
            format!("the fence of node {} changed during the switchover", source.view.node().name),
        )
        .with_detail(format!("The node is {}.", state.describe()))
        .with_hint(match session.is_remote() {
            true => "Stop whatever alters the databases or their privileges, then retry the switchover.",
            false => "Stop whatever writes the client authentication file, then retry the switchover.",
        }));
    }
    // A superuser on the local socket, or one who connects as the node's own Patroni does, is the operator
    // or one of the operator's probes. Such a session may stay as long as it has written nothing.
    let operator = |row: &fence::Activity| {
        row.kind == "client backend"
            && (row.local && row.user == source.view.node().superuser
                || row.comes_as_own_patroni(source.fence.kept()))
            && !row.has_xid
    };
    // The subscriber's agent reads and advances the slots with the subscription's login, which the fence admits.
    let other_agent = |row: &fence::Activity| {
        row.application == "pgleap" && source.fence.kept().logins.contains(&row.user) && !row.has_xid
    };
    let reader = |row: &fence::Activity| source.fence.admits_readers() && !row.has_xid;
    let idle_worker = |row: &fence::Activity| {
        !matches!(row.kind.as_str(), "client backend" | "walsender" | "parallel worker")
            && !row.has_xid
            && !fence::schedulers::is_job(&row.kind, &row.application)
    };
    let left = |row: &&fence::Activity| {
        !row.may_stay(source.fence.kept(), &all)
            && !operator(row)
            && !other_agent(row)
            && !reader(row)
            // It has to pass the fence, which has terminated every older session.
            && !row.is_logging_in()
            && !idle_worker(row)
            && !row.is_slot_sync(&all)
    };
    let left: Vec<String> = all.values().filter(left).map(fence::Activity::describe).collect();
    match left.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(
            Code::SessionsNotTerminated,
            format!("node {} is fenced, but {first} is still connected", source.view.node().name),
        )
        .with_hint("Terminate the session with pg_terminate_backend(), then retry the switchover.")
        .with_evidence(left)),
    }
}
