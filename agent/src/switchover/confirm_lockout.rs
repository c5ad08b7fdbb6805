//! Seal: the last check of the source before the decision. After it, only a coordinator may lift the fence,
//! and the agent may not.

use std::time::Duration;

use futures::future::{try_join, try_join_all};
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{SealReply, SealRequest};
use tokio::time::Instant;

use super::prepare::Source;
use super::sessions::{Database, Watch, check_none_prepared, flushed};
use super::{Call, slots};
use crate::error::{Code, Result, StepError, WithContext};
use crate::fence;
use crate::pg::sql::ident;
use crate::wait::Wait;

pub(super) async fn run(call: &Call, source: &Source, request: SealRequest) -> Result<SealReply> {
    let mut watch = Watch::start();
    let limit = Wait::quick(Duration::from_millis(request.timeout_ms));
    let Some((deadline, fenced)) = &source.fenced else {
        return Err(StepError::unspecified(format!(
            "node {} was not fenced in this try, so there is nothing to seal",
            source.view.node().name
        )));
    };
    if fenced.lsn != request.lsn {
        return Err(StepError::new(
            Code::StepInterrupted,
            "the fence ended at another position; this is a defect of pgleap",
        ));
    }
    let _held = crate::fence::hold(source.view.node()).await;
    check_time(source, *deadline)?;
    nobody(source).await?;
    nothing_left(source, Lsn(request.lsn), limit).await?;
    if request.refuse_unlogged_rows {
        let databases = source.sessions.0.iter().zip(&source.unlogged);
        try_join_all(databases.map(|(database, unlogged)| unlogged.refuse_rows(database))).await?;
    }
    watch.lap("checked");
    let mut record = call.records.read(&call.token.operation)?.filter(|record| record.is_of(&call.token));
    let Some(record) = &mut record else {
        return Err(StepError::new(
            Code::AttemptExpired,
            format!(
                "the fence of node {} is no longer this try's: it was lifted meanwhile; try again",
                source.view.node().name
            ),
        ));
    };
    // Comes last: the task that would lift the fence waits until this call has ended, and then finds the
    // fence sealed.
    check_time(source, *deadline)?;
    (record.sealed, record.lsn) = (true, request.lsn);
    call.records.write(record)?;
    watch.lap("sealed");
    pgleap_common::failpoint::reach("side.sealed").await.with_context(|| "sealing")?;
    Ok(SealReply { timings: watch.timings() })
}

fn check_time(source: &Source, deadline: Instant) -> Result<()> {
    if Instant::now() < deadline {
        return Ok(());
    }
    Err(StepError::new(
        Code::AttemptExpired,
        format!(
            "the time for which node {} may be fenced without a decision is over; try again",
            source.view.node().name
        ),
    ))
}

/// Counts the pgoutput messages Insert, Update, Delete and Truncate. Others (Begin, Commit, Relation,
/// Message) change no rows.
const LEFT: &str = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL, \
    'proto_version', '1', 'publication_names', $2::text) WHERE chr(get_byte(data, 0)) IN ('I', 'U', 'D', 'T')";

/// Checks that the slots are confirmed up to the last write, and hold no more changes of rows.
async fn nothing_left(source: &Source, lsn: Lsn, limit: Wait) -> Result<()> {
    // A slot that is confirmed up to the end of WAL holds nothing. The others have to be read.
    let end = flushed(source.sessions.any()?).await?;
    let slots = loop {
        let slots = slots::find_all(&source.view, &source.sessions).await?;
        if let Some(slot) = slots.iter().find(|slot| slot.confirmed < lsn) {
            return Err(StepError::new(
                Code::AttemptExpired,
                format!(
                    "replication slot {} is confirmed up to {} only, not to {lsn}: the other side did not tell in time; try again",
                    slot.name, slot.confirmed
                ),
            ));
        }
        // A walsender tells its worker of the WAL that is left. That wakes the worker, which exits, and then the slot can be read.
        let used = slots
            .iter()
            .filter(|slot| slot.confirmed < end)
            .find_map(|slot| Some((&slot.name, slot.active_pid?)));
        let Some((name, pid)) = used else { break slots };
        if !limit.again().await {
            return Err(StepError::timeout(
                Code::PauseLimitExceeded,
                format!(
                    "replication slot {name} is still in use by process {pid}: the other side still follows"
                ),
            ));
        }
    };
    let behind = source.sessions.0.iter().zip(slots).filter(|(_, slot)| slot.confirmed < end);
    try_join_all(behind.map(|(database, _)| empty(source, database))).await.map(drop)
}

async fn empty(source: &Source, database: &Database) -> Result<()> {
    let name = source.view.own_slot(&database.facts);
    let row = database.session.fetch_one(LEFT, &[&name, &ident(source.view.publication())]).await;
    let changes: i64 =
        row.with_context(|| format!("looking what is left in replication slot {name}"))?.get(0);
    if changes == 0 {
        return Ok(());
    }
    Err(StepError::new(
        Code::WritesBehindFence,
        format!(
            "database \"{}\" of node {} was written to behind the fence: {changes} changes are left in replication slot {name}; stop \
         what writes inside the server (a scheduler, a superuser on its socket), then try again",
            database.facts.database,
            source.view.node().name
        ),
    ))
}

/// Checks that the fence is in force and belongs to this operation, that no client is connected, and that no
/// open or prepared transaction can still commit.
async fn nobody(source: &Source) -> Result<()> {
    let session = source.sessions.any()?;
    // In this order, since a session that prepares a transaction may end right afterwards.
    let sessions =
        async { Ok((fence::activity(session).await?, check_none_prepared(&source.view, session).await?)) };
    let (state, (all, ())) = try_join(fence::state_by(session), sessions).await?;
    if !state.is_fenced()
        || state.operation() != Some(source.token.operation.as_str())
        || !source.fence.is_there()?
    {
        return Err(StepError::new(
            Code::AttemptFenceOverwritten,
            format!(
                "node {} is {} in the middle of a switchover; stop what writes that file, then try again",
                source.view.node().name,
                state.describe()
            ),
        ));
    }
    // A superuser on the local socket, or one who comes as the node's own Patroni does, is the operator or
    // one of the operator's probes. Such a session may stay as long as it has written nothing.
    let operator = |row: &fence::Activity| {
        row.kind == "client backend"
            && (row.local && row.user == source.view.node().superuser
                || row.comes_as_own_patroni(source.fence.kept()))
            && !row.has_xid
    };
    let idle_worker = |row: &fence::Activity| {
        !matches!(row.kind.as_str(), "client backend" | "walsender" | "parallel worker")
            && !row.has_xid
            && !fence::schedulers::is_job(&row.kind, &row.application)
    };
    let left = |row: &&fence::Activity| {
        !row.may_stay(source.fence.kept(), &all)
            && !operator(row)
            // It has to pass the fence, which has ended every older session.
            && !row.is_logging_in()
            && !idle_worker(row)
            && !row.is_slot_sync(&all)
    };
    let left: Vec<String> = all.values().filter(left).map(fence::Activity::describe).collect();
    match left.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(
            Code::SessionsNotTerminated,
            format!(
                "node {} is fenced, but {first} is connected; end it (pg_terminate_backend), then try again",
                source.view.node().name
            ),
        )
        .with_evidence(left)),
    }
}
