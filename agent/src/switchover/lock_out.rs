//! Lock out (the call Fence): fences the source, writes a mark after the clients' last write, and reads the
//! sequences once no client can call `nextval`. If no Seal call arrives in time, the agent lifts the fence.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{try_join_all, try_join5};
use pgleap_host::fence::{self, pause_window};
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{FenceReply, FenceRequest, SequencePositions};
use pgleap_system::error::{Result, StepError, WithContext, required};
use tokio::time::{Instant, sleep, sleep_until};

use super::lockout_record::{Record, Records};
use super::prepare::Source;
use super::sessions::{Watch, check_none_prepared, make_durable};
use super::{Call, Operation, handover};

/// Time between two attempts to lift a fence.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the agent waits for a stopped server to start, to open its databases after it lifted the fence.
const START_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(call: &Call, source: &mut Source, request: FenceRequest) -> Result<FenceReply> {
    if let Some((_, reply)) = &source.fenced {
        return Ok(reply.clone());
    }
    let mut watch = Watch::start();
    let _held = pgleap_host::fence::hold(source.view.node()).await;
    let hold = Duration::from_millis(request.hold_ms);
    let deadline = Instant::now() + hold;
    let until = SystemTime::now().checked_add(hold).and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let until_ms = until.map_or(0, |at| u64::try_from(at.as_millis()).unwrap_or(u64::MAX));
    call.records.write(&Record::new(&call.token, source.view.node(), until_ms))?;
    watch.lap("record");
    match fenced(call, source, &request, &mut watch).await {
        Ok(mut reply) => {
            lift_later(call.operation.clone(), call.records.clone(), call.token.clone(), deadline);
            reply.timings = watch.timings();
            source.fenced = Some((deadline, reply.clone()));
            Ok(reply)
        }
        Err(mut error) => {
            match source.fence.lift(source.sessions.any()?).await {
                Ok(notes) => {
                    error.evidence.extend(notes);
                    call.records.remove(&call.token.operation)?;
                }
                Err(lift_error) => {
                    error = error.with_detail(format!("The fence could not be lifted: {lift_error}."));
                    // Retries immediately, and repeats until the fence is lifted.
                    let now = Instant::now();
                    lift_later(call.operation.clone(), call.records.clone(), call.token.clone(), now);
                }
            }
            Err(error)
        }
    }
}

async fn fenced(
    call: &Call,
    source: &Source,
    request: &FenceRequest,
    watch: &mut Watch,
) -> Result<FenceReply> {
    let session = source.sessions.any()?;
    let (primary, limit) = (
        call.primary(&source.view, &source.sessions, &source.options),
        Duration::from_millis(request.timeout_ms),
    );
    let mut handover = required(&request.handover, "handover")?.clone();
    handover::stop(&primary, &mut handover).await?;
    let consumers: Vec<i32> =
        handover.consumers.iter().flat_map(|one| [&one.sessions[..], &[one.pid]].concat()).collect();
    let applied = source.fence.apply_sparing(session, limit, &consumers).await?;
    watch.lap("fence");
    let is_empty = handover::is_empty(&handover);
    if !is_empty {
        handover::drain(&primary, &mut handover).await?;
    }
    if !consumers.is_empty() {
        source.fence.apply(session, limit).await?;
    }
    watch.lap("handover");
    pgleap_common::failpoint::reach("side.fenced").await.with_context(|| "could not fence the node")?;
    let mark = i64::try_from(source.token.attempt).with_context(|| "invalid attempt number")?;
    // No client can write, call `nextval` or run DDL here, so the order of these five does not matter.
    let read = source.sessions.0.iter().zip(&source.schemas);
    let read = read.map(|(database, schema)| schema.read(&source.view, database));
    let prepared = check_none_prepared(&source.view, session);
    let still_empty =
        async { if is_empty { handover::drain(&primary, &mut handover).await } else { Ok(()) } };
    let code = source.sessions.0.iter().zip(&source.code).map(|(database, query)| query.read(database));
    let ((), lsn, read, (), code) =
        try_join5(prepared, marked(source, mark), try_join_all(read), still_empty, try_join_all(code))
            .await?;
    let (positions, changes): (Vec<_>, Vec<_>) = read.into_iter().unzip();
    watch.lap("mark");
    pgleap_common::failpoint::reach("side.marked").await.with_context(|| "could not fence the node")?;
    for note in applied.notes {
        tracing::warn!(node = source.view.node().name, "{note}");
    }
    let (last_values, called) = positions.into_iter().flatten().unzip();
    Ok(FenceReply {
        lsn: lsn.0,
        mark,
        terminated: applied.terminated,
        sequence_positions: Some(SequencePositions { last_values, called }),
        handover: Some(handover),
        changes: changes.into_iter().flatten().collect(),
        reaching_code: code.concat(),
        ..FenceReply::default()
    })
}

/// Writes this cluster's row in every database. Returns a position that is on the disk and after all of these
/// commits.
async fn marked(source: &Source, mark: i64) -> Result<Lsn> {
    let row = source.view.row();
    let write = source.sessions.0.iter().zip(&source.marks).map(|(database, statement)| async move {
        let context = || format!("could not update the marker in database \"{}\"", database.facts.database);
        let written = database.session.execute(statement, &[&mark, &row]).await.with_context(context)?;
        if written == 1 {
            Ok(())
        } else {
            Err(StepError::unspecified(format!("{}: {written} rows were updated instead of 1", context())))
        }
    });
    try_join_all(write).await?;
    make_durable(source.sessions.any()?, "marked").await
}

/// Lifts the fence of this fencing token at its deadline, unless it was sealed or removed by then. Repeats
/// until that works.
pub(super) fn lift_later(
    operation: Arc<Operation>,
    records: Records,
    token: FencingToken,
    deadline: Instant,
) {
    tokio::spawn(async move {
        sleep_until(deadline).await;
        loop {
            // The lock excludes a Seal call: either it has sealed the fence by now, or it will find the fence
            // gone.
            let mut source = operation.source.lock().await;
            match lift_unsealed(&records, &token).await {
                Ok(lifted) => {
                    if lifted {
                        tracing::warn!(
                            operation = token.operation,
                            "lifted the fence because no decision arrived in time"
                        );
                    }
                    if source.as_ref().is_some_and(|source| source.token == token && lifted) {
                        *source = None;
                    }
                    return;
                }
                Err(error) => {
                    tracing::error!(operation = token.operation, %error, "could not lift the fence; retrying")
                }
            }
            drop(source);
            sleep(RETRY_DELAY).await;
        }
    });
}

/// Opens the databases of a node that was stopped when the agent lifted its fence, as soon as the node runs.
/// Stops if the node is fenced again. Times out after [`START_TIMEOUT`]; then the coordinators open the node.
pub(super) fn open_when_started(node: Node, operation: String) {
    tokio::spawn(async move {
        let started = Instant::now();
        while started.elapsed() < START_TIMEOUT {
            sleep(RETRY_DELAY).await;
            if !matches!(ctl::state(&node).await, Ok(ServerState::Running { .. })) {
                continue;
            }
            let _held = pgleap_host::fence::hold(&node).await;
            match fence::open_databases(&node, &operation).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(node = node.name, %error, "could not open the databases; retrying")
                }
            }
        }
    });
}

/// Lifts the recorded fence if it belongs to this fencing token and is not sealed. The caller holds the lock
/// on the operation's source.
async fn lift_unsealed(records: &Records, token: &FencingToken) -> Result<bool> {
    match records.read(&token.operation)? {
        Some(record) if record.is_of(token) && !record.sealed => {
            let node = record.node.clone();
            let _held = pgleap_host::fence::hold(&node).await;
            for note in fence::lift(&node, &token.operation).await? {
                tracing::warn!(node = node.name, "{note}");
            }
            pause_window::extend(&node);
            if ctl::state(&node).await? == ServerState::Stopped {
                open_when_started(node, token.operation.clone());
            }
            records.remove(&token.operation)?;
            Ok(true)
        }
        _ => Ok(false),
    }
}
