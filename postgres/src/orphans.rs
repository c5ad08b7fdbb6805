//! Terminates the sessions that earlier runs of a step have left behind.
//!
//! A backend completes its statement even if the step was interrupted or the agent was killed. It could commit after
//! the undo has found nothing to remove. So each session of a step holds an advisory lock as a label, and a run
//! terminates the orphans with that label before it uses a server.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgleap_system::context::Context;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::types::Type;

use crate::ServerId;
use crate::sql::{Session, TERMINATE};

const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Any user can take such a lock, and hence the test of the role.
const LABELLED: &str = "SELECT pid, objid::int FROM pg_locks JOIN pg_stat_activity USING (pid) \
    WHERE locktype = 'advisory' AND classid::int = $1 AND objsubid = 2 AND usename = session_user";

tokio::task_local! {
    static RUN: Run;
}

/// The sessions that this process still uses. Pooled sessions and snapshots outlive the run that opened them.
static OWNED: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

fn owned() -> MutexGuard<'static, BTreeSet<i32>> {
    OWNED.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Run {
    /// The first key of the lock. It is the same for all runs of a step.
    step: i32,
    cleared: Mutex<BTreeSet<ServerId>>,
}

/// The second key of the lock. It is random, so that no user can take the lock first.
pub(crate) struct Label(i32);

impl Drop for Label {
    fn drop(&mut self) {
        owned().remove(&self.0);
    }
}

/// Runs a step or its undo. Sessions of tasks that the future spawns get no label.
pub fn scope<F: Future>(cx: &Context, future: F) -> impl Future<Output = F::Output> + use<F> {
    let name = format!("{}/{}/{}", cx.config.host, cx.operation, cx.step);
    let [a, b, c, d, ..] = *blake3::hash(name.as_bytes()).as_bytes();
    RUN.scope(Run { step: i32::from_le_bytes([a, b, c, d]), cleared: Mutex::default() }, future)
}

/// Labels a new session, if it belongs to a step. Returns when the server has no orphan of that step.
pub(crate) async fn label(session: &Session, server: ServerId) -> Result<Option<Label>> {
    let state =
        |run: &Run| (run.step, run.cleared.lock().unwrap_or_else(PoisonError::into_inner).contains(&server));
    let Ok((step, is_cleared)) = RUN.try_with(state) else { return Ok(None) };
    if !is_cleared {
        terminate(session, step).await?;
        RUN.with(|run| run.cleared.lock().unwrap_or_else(PoisonError::into_inner).insert(server));
    }
    let label = Label(rand::random());
    owned().insert(label.0);
    let keys = [(&step as _, Type::INT4), (&label.0 as _, Type::INT4)];
    let locked = session.query_typed("SELECT pg_advisory_lock_shared($1, $2)", &keys).await;
    locked.with_context(|| "could not label the session").map(|_| Some(label))
}

async fn terminate(session: &Session, step: i32) -> Result<()> {
    let (wait, context) =
        (Wait::quick(EXIT_TIMEOUT), || "could not terminate the sessions of an earlier attempt");
    loop {
        let rows = session.query_typed(LABELLED, &[(&step, Type::INT4)]).await.with_context(context)?;
        let orphans = rows.iter().filter(|row| !owned().contains(&row.get(1)));
        let pids: Vec<i32> = orphans.map(|row| row.get(0)).collect();
        let Some(pid) = pids.first() else { return Ok(()) };
        session.execute(TERMINATE, &[&pids]).await.with_context(context)?;
        if !wait.again().await {
            return Err(StepError::unspecified(format!("process {pid} does not exit"))
                .context(context())
                .with_hint("Retry when it has exited."));
        }
    }
}
