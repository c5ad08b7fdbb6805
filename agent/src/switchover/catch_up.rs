//! Catch up (the call Settle): waits until the target has flushed every change of the source, then stops its
//! subscriptions. It also finds the position after all replicated changes, where reverse replication starts.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use futures::future::{join, try_join, try_join_all, try_join3};
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_postgres::sql;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{ProbeReply, ProbeRequest, SettleReply, SettleRequest};
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use tokio::time::{Instant, sleep, timeout};

use super::prepare::{Confirmed, Target, confirmed};
use super::sessions::{Watch, make_durable};
use super::workers::{self, Workers};
use super::{Call, counters, globals, handover, own_subscriptions, quorum, sequences, slots, tables};
use crate::replication::continuity::skips;

/// After this time without progress, the source writes another message that advances its slots, and the
/// target wakes its apply workers.
const NUDGE_INTERVAL: Duration = Duration::from_millis(50);

/// Longest wait for a new connection. Clients would wait as long for theirs.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Meanwhile, it makes sure that the target accepts a new connection.
pub(super) async fn run(call: &Call, target: &Target, request: SettleRequest) -> Result<SettleReply> {
    let limit = LOGIN_TIMEOUT.min(Duration::from_millis(request.timeout_ms));
    let login = sql::connect_within(target.view.node(), "postgres", limit);
    // Both run to completion: a statement must not be in progress when the attempt is aborted.
    let (reply, session) = join(catch_up(call, target, request), login).await;
    session.and(reply)
}

/// The call Probe. The server cannot enforce a timeout if it is frozen.
pub(super) async fn probe(target: &Target, request: ProbeRequest) -> Result<ProbeReply> {
    let limit = Duration::from_millis(request.timeout_ms);
    let what = match timeout(limit, sql::in_recovery(target.sessions.any()?)).await {
        Ok(Ok(false)) => return Ok(ProbeReply {}),
        Ok(Ok(true)) => "is a standby now".to_owned(),
        Ok(Err(error)) => format!("is unavailable: {error}"),
        Err(_) => "does not respond".to_owned(),
    };
    let message = format!("node \"{}\" {what}", target.view.node().name);
    Err(StepError::timeout(Code::AttemptPrimaryUnavailable, message))
}

async fn catch_up(call: &Call, target: &Target, request: SettleRequest) -> Result<SettleReply> {
    let mut watch = Watch::start();
    let handover = Some(required(&request.handover, "handover")?).filter(|all| !handover::is_empty(all));
    let limit = Wait::quick(Duration::from_millis(request.timeout_ms));
    let held = pgleap_host::fence::hold(target.view.node()).await;
    // Sets the timeout first in each session, so that the server cancels every later wait in time.
    let set_timeout = target.sessions.limit(Duration::from_millis(request.timeout_ms.max(1)));
    let (view, sessions, session) = (&target.view, &target.sessions, target.sessions.any()?);
    let follow = async {
        try_join(set_timeout, follow_to_mark(target, &request, limit)).await?;
        // A worker confirms applied changes only after they are on the disk, and apply workers commit
        // asynchronously.
        let (applied, running, server) = try_join3(
            make_durable(session, "settled"),
            workers::running(view, session),
            ctl::state(view.node()),
        )
        .await?;
        let woken = matches!(server, ServerState::Running { pid } if workers::wake(pid, &running));
        Ok::<_, StepError>((applied, running, woken))
    };
    // The merge runs to completion, so that it records what it has applied.
    let (followed, merged) = tokio::select! {
        both = join(follow, globals::before_mark(target)) => both,
        never = keep_nudging(target) => match never {},
    };
    let (mut applied, running, woken) = followed?;
    let has_merged = globals::after_mark(target, merged?, request.refuse_left_ddl).await?;
    watch.lap("mark");
    if let Some(handover) = handover {
        handover::receive(&call.primary(view, sessions, &target.options), &target.link, handover).await?;
        watch.lap("handover");
    }
    if has_merged || handover.is_some() {
        // A standby that has reached the position must have these changes too.
        applied = make_durable(session, "settled").await?;
    }
    if !target.checked_workers.iter().all(|worker| worker.is_some_and(|pid| running.contains(&pid))) {
        refuse_skips(&call.config.state_dir, target, limit).await?;
    }
    let stop = async {
        let source = wait_for_confirmation(target, Lsn(request.lsn), woken, limit.restarted()).await?;
        counters::catch_up(target, source.counters, limit.restarted()).await?;
        watch.lap("confirmed");
        own_subscriptions::disable(view, &target.sessions).await?;
        // A worker that could still commit is a reason to abort, so it is waited for before the decision.
        // One of pglogical does not notice that its subscription is disabled.
        let which = if view.node().pglogical { Workers::All } else { Workers::InTransaction };
        workers::end(view, session, which, limit).await?;
        workers::last_commit(session).await
    };
    // Everything is applied, and the source is fenced. So reverse replication can start after all of it.
    // Both run to completion: a disabling statement must not be in progress when the attempt is aborted.
    let (last_commit, positions) = join(stop, slots::skipping_to(view, sessions, &held, applied)).await;
    let mut positions = positions?;
    // A write that bypassed the fence has arrived meanwhile. It must not be replicated back.
    if last_commit? > applied {
        positions = slots::next(view, sessions, &held).await?;
    }
    watch.lap("disabled");
    // Last, so that a promoted standby also has the sequences and the disabled subscriptions.
    if target.needs_quorum {
        quorum::wait(view, session, limit.restarted()).await?;
        watch.lap("quorum");
    }
    pgleap_common::failpoint::reach("side.settled").await.with_context(|| "could not catch up")?;
    Ok(SettleReply { positions, timings: watch.timings() })
}

/// Waits until the source's mark has arrived in every database, and sets its sequences then. Commits are applied in
/// their order, and of several streams only the last applies the mark. So the mark arrives after every write of the
/// clients, and after a `TRUNCATE … RESTART IDENTITY`, which sets sequences back here, too.
async fn follow_to_mark(target: &Target, request: &SettleRequest, limit: Wait) -> Result<()> {
    let (row, mark) = (target.view.other_row(), request.mark);
    let positions = &sequences::positions(
        &target.sequences,
        required(&request.sequence_positions, "sequence_positions")?,
    )?;
    // One session at a time polls. All of them together would take CPU time from the apply workers.
    let turn = &tokio::sync::Mutex::new(());
    let databases = target.sessions.0.iter().zip(&target.marks).zip(&target.writers).zip(&target.left_ddl);
    let wait = databases.map(|(((database, statement), writer), left_ddl)| async move {
        let (name, mut polling) = (&database.facts.database, None);
        loop {
            let found = database.session.query_one(statement, &[&row]).await;
            let context = || format!("could not read the marker in database \"{name}\"");
            let found: i64 = found.with_context(context)?.get(0);
            if found == mark {
                drop(polling);
                let all_ran =
                    async { left_ddl.refuse(&target.view, database, !request.refuse_left_ddl).await };
                let change = request.changes.iter().find(|change| change.database == *name);
                let tables = tables::check_replicated(
                    &target.view,
                    database,
                    change.map_or(&[], |change| &change.tables),
                );
                let set = writer.settle(&target.view, database, (&target.sequences, positions), change);
                return try_join3(all_ran, tables, set).await;
            }
            if polling.is_none() {
                polling = Some(turn.lock().await);
                continue;
            }
            if !limit.again().await {
                return Err(StepError::timeout(
                    Code::PauseLimitExceeded,
                    format!(
                        "the last write of the publisher did not arrive in database \"{name}\" of node {} \
                     within {} ms",
                        target.view.node().name,
                        limit.elapsed().as_millis()
                    ),
                ));
            }
        }
    });
    try_join_all(wait).await.map(drop)
}

/// A worker has restarted since the preparation, perhaps at a later position.
async fn refuse_skips(state_dir: &Path, target: &Target, limit: Wait) -> Result<()> {
    let check = skips::check(state_dir, &target.token.operation, target.view.node());
    timeout(limit.left(), check).await.map_err(|_| {
        StepError::timeout(Code::PauseLimitExceeded, "could not check a restarted apply worker in time")
    })??;
    // A concurrent check may have recorded the gap.
    for (database, left_ddl) in target.sessions.0.iter().zip(&target.left_ddl) {
        left_ddl.refuse(&target.view, database, true).await?;
    }
    Ok(())
}

/// From PostgreSQL 16 on, a walsender misses a flush that happens between its last check and its sleep
/// (walsender.c, `WalSndWait`). No other flush follows on a fenced node, so it would sleep until its worker
/// reports, which takes up to 600 ms.
async fn keep_nudging(target: &Target) -> Infallible {
    loop {
        sleep(NUDGE_INTERVAL).await;
        if let Err(error) = confirmed(target, true).await {
            tracing::debug!(%error, "could not wake the walsenders of the publisher");
        }
    }
}

/// Waits until the source's slots confirm that everything before `lsn` is on this cluster's disk. Workers
/// that were `woken` mostly need no nudge.
async fn wait_for_confirmation(target: &Target, lsn: Lsn, woken: bool, limit: Wait) -> Result<Confirmed> {
    let (mut last_nudge, mut nudged) = (woken.then(Instant::now), false);
    loop {
        // When the source has something new to send, it also sends a keepalive. The worker answers with the
        // position that is on its disk (walsender.c, `WalSndWaitForWal`; worker.c, `LogicalRepApplyLoop`).
        // Without that, the answer takes between some milliseconds and a second.
        let nudge = last_nudge.is_none_or(|at| at.elapsed() >= NUDGE_INTERVAL);
        if nudge {
            if nudged && !target.view.node().is_remote() {
                // A reload wakes the apply workers too. It also wakes every other process, so it comes
                // last.
                let woke = target.sessions.any()?.fetch("SELECT pg_reload_conf()", &[]).await;
                woke.with_context(|| "could not wake the apply workers")?;
            }
            (last_nudge, nudged) = (Some(Instant::now()), true);
        }
        let at = confirmed(target, nudge).await?;
        if at.lowest >= lsn {
            return Ok(at);
        }
        // The answer to a nudge mostly comes sooner than the shortest sleep ends.
        if (!nudge || limit.is_over()) && !limit.again().await {
            return Err(StepError::timeout(
                Code::PauseLimitExceeded,
                format!(
                    "replication slot \"{}\" is confirmed up to {} instead of {lsn} after {} ms",
                    at.slot,
                    at.lowest,
                    limit.elapsed().as_millis()
                ),
            ));
        }
    }
}
