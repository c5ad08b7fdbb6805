//! Lets the short programs of a cancelled step finish.
//!
//! Cancelling a step drops its future at an await. Killing the program that the step waits for at that moment
//! would be dangerous. For example, a killed `pg_ctl start` has already forked a postmaster that has not
//! written its pid file yet. The undo would see no server, remove the directory, and meet the server
//! afterwards. So a step's programs run in separate tasks, and the runner waits for them after it has
//! cancelled the step and before anything else acts.

use std::future::Future;
use std::time::Duration;

use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

tokio::task_local! {
    static CURRENT: InFlight;
}

/// The short programs that one run of a step has started and that are still running. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct InFlight {
    programs: TaskTracker,
    kill: CancellationToken,
}

impl InFlight {
    /// Runs a step's future and keeps track of the programs that it starts. Does not track programs of tasks
    /// that the future spawns: these are killed with their tasks.
    pub async fn scope<F: Future>(self, future: F) -> F::Output {
        CURRENT.scope(self, future).await
    }

    /// Waits until all programs have exited. Kills those that are left after `grace`.
    pub async fn drain(&self, grace: Duration) {
        self.programs.close();
        if tokio::time::timeout(grace, self.programs.wait()).await.is_err() {
            self.kill.cancel();
            self.programs.wait().await;
        }
    }
}

/// Runs a future so that it outlives the cancellation of the step that awaits it.
pub(super) async fn uncancellable<F>(future: F) -> Result<F::Output, JoinError>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let Ok(current) = CURRENT.try_with(Clone::clone) else { return Ok(future.await) };
    let kill = current.kill.clone();
    let task = current.programs.spawn(async move {
        tokio::select! {
            output = future => Some(output),
            () = kill.cancelled() => None,
        }
    });
    match task.await {
        Ok(Some(output)) => Ok(output),
        // Only a cancelled step's programs are killed, so no caller waits for this result any more.
        Ok(None) => std::future::pending().await,
        Err(error) => Err(error),
    }
}
