//! Wakes apply workers, and terminates those of disabled subscriptions.
//!
//! The worker of such a subscription can do no harm outside a transaction: before it applies the first change
//! of one, it reads its subscription again and exits (worker.c, `begin_replication_step`). Its exit and that
//! of its walsender take several milliseconds of CPU time in each database, so a switchover defers them until
//! clients are served.

use std::time::Duration;

use pgleap_common::unsplit;
use pgleap_postgres::sql::{self, Session, TERMINATE};
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::processes;
use pgleap_system::wait::Wait;

use crate::replication::view::View;

/// How long the workers may take to exit when no client waits for that.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Which workers are meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workers {
    All,
    /// Those that could still commit something.
    InTransaction,
}

/// The workers of all databases, and those of the given processes that still run. Every transaction holds a
/// lock.
const WORKERS: &str = concat!(
    "SELECT w.pid FROM pg_stat_subscription w JOIN pg_subscription s ON s.oid = w.subid \
    WHERE ",
    unsplit!("s.subname"),
    " = $1 AND NOT s.subenabled AND w.pid IS NOT NULL AND ($2 OR w.pid IN (SELECT pid FROM pg_locks)) \
    UNION SELECT pid FROM pg_stat_activity WHERE pid = ANY ($3::int[])"
);

/// Terminates the workers, and waits until they have exited.
pub(super) async fn end(view: &View, session: &Session, which: Workers, limit: Wait) -> Result<()> {
    end_of(view.subscription(), view, session, which, limit).await
}

/// As [`end`], for any disabled subscription.
pub(super) async fn end_of(
    name: &str,
    view: &View,
    session: &Session,
    which: Workers,
    limit: Wait,
) -> Result<()> {
    let all = which == Workers::All;
    let context =
        || format!("could not terminate the workers of subscription \"{name}\" on node {}", view.node().name);
    let mut signaled = Vec::<i32>::new();
    loop {
        let rows = session
            .fetch(&readable(session, WORKERS), &[&name, &all, &signaled])
            .await
            .with_context(context)?;
        let left: Vec<i32> = rows.iter().map(|row| row.get(0)).collect();
        if left.is_empty() {
            return Ok(());
        }
        let new: Vec<i32> = left.iter().copied().filter(|pid| !signaled.contains(pid)).collect();
        if !new.is_empty() {
            session.fetch(TERMINATE, &[&new]).await.with_context(context)?;
            signaled.extend(new);
        }
        if !limit.again().await {
            return Err(StepError::timeout(Code::PauseLimitExceeded, context())
                .with_detail(format!("These processes did not exit: {left:?}.")));
        }
    }
}

const RUNNING: &str =
    concat!("SELECT pid FROM pg_stat_subscription WHERE ", unsplit!("subname"), " = $1 AND pid IS NOT NULL");

/// The workers that run now.
pub(super) async fn running(view: &View, session: &Session) -> Result<Vec<i32>> {
    let rows = session.fetch(RUNNING, &[&view.subscription()]).await;
    Ok(rows.with_context(|| "could not list the apply workers")?.iter().map(|row| row.get(0)).collect())
}

/// Wakes these workers, so that they report their flush position to the publisher (worker.c,
/// `LogicalRepApplyLoop`). Otherwise they do that after `wal_writer_delay`. Returns whether all were reached.
pub(super) fn wake(postmaster: i32, workers: &[i32]) -> bool {
    workers.iter().all(|pid| processes::child(postmaster, *pid).is_some_and(|worker| worker.wake()))
}

/// The position after the last transaction that any worker has applied.
pub(super) async fn last_commit(session: &Session) -> Result<Lsn> {
    let row = session
        .fetch_one(
            "SELECT (array_agg(local_lsn ORDER BY local_lsn DESC NULLS LAST))[1]::text AS lsn \
            FROM pg_show_replication_origin_status()",
            &[],
        )
        .await;
    sql::lsn(&row.with_context(|| "could not read the last applied position")?, "lsn")
}

/// Runs the statement of [`last_commit`], and those of [`running`] and [`end`] for no process.
pub(super) async fn warm_up(session: &Session) -> Result<()> {
    let (no_pids, context) = (Vec::<i32>::new(), || "could not prepare statements");
    last_commit(session).await?;
    session.fetch(RUNNING, &[&""]).await.with_context(context)?;
    session.fetch(&readable(session, WORKERS), &[&"", &false, &no_pids]).await.with_context(context)?;
    session.fetch(TERMINATE, &[&no_pids]).await.map(drop).with_context(context)
}

/// Keeps the workers from reading their subscriptions, and so from exiting, until [`allow_exit`]. The reload
/// that opens the node wakes them all, just when clients log in. This only saves time, so it stops at the
/// first obstacle. The server terminates a session that holds the lock for too long.
pub(super) async fn defer_exit(session: &Session) {
    if session.is_remote() || session.uses_pglogical() {
        return;
    }
    let lock = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '500ms'; LOCK pg_subscription NOWAIT";
    if let Err(error) = session.batch_execute(lock).await {
        tracing::debug!(%error, "could not defer the exit of the apply workers until clients have logged in");
    }
}

/// Ends the transaction of [`defer_exit`].
pub(super) async fn allow_exit(session: &Session) {
    if session.is_remote() || session.uses_pglogical() {
        return;
    }
    // A session that has ended holds nothing.
    let _ = session.batch_execute("ROLLBACK").await;
}
