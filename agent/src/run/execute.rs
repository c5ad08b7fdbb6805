//! Executes one run and records its outcome. An undo or the agent's shutdown can interrupt a run.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use pgleap_common::failpoint;
use pgleap_proto::agent::{Blocked, Done, Finished, finished};
use pgleap_proto::step::Output;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

use super::{Run, Runner, failed};
use crate::step::{Probe, Step};

/// How long the short programs of a cancelled step may take to exit.
const CANCEL_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Number of output lines to keep as evidence if the error has none.
const EVIDENCE_LINES: usize = 20;

/// Performs the step: probe, act and verify, or undo. Cancels an earlier run first.
pub(super) async fn perform(earlier: Option<Run>, step: Box<dyn Step>, cx: Context, undo: bool) -> Finished {
    if let Some(earlier) = earlier {
        cancel(earlier).await;
    }
    let result = if undo { undo_step(&*step, &cx).await } else { apply_step(&*step, &cx).await };
    match result {
        Ok(outcome) => Finished { outcome: Some(outcome) },
        // The coordinator repeats the step until the other agent has been updated.
        Err(error) if error.is(Code::AgentTooOld) => {
            Finished { outcome: Some(finished::Outcome::Blocked(Blocked::new(error.diagnostic))) }
        }
        Err(error) if error.evidence.is_empty() => {
            failed(error.with_evidence(cx.report.last_lines(EVIDENCE_LINES)))
        }
        Err(error) => failed(error),
    }
}

async fn apply_step(step: &dyn Step, cx: &Context) -> Result<finished::Outcome> {
    let done = |output: Output, already| {
        finished::Outcome::Done(Done { output: output.kind.is_some().then_some(output), already })
    };
    match step.probe(cx).await? {
        Probe::Done(output) => Ok(done(output, true)),
        Probe::Blocked(reason) => Ok(finished::Outcome::Blocked(Blocked::new(reason.diagnostic))),
        Probe::Ready => {
            let acting = failpoint::during(failpoint::step_failpoint(false, 2), &cx.step, step.act(cx));
            acting.await.with_context(|| "could not run the step")??;
            failpoint::reach_of(failpoint::step_failpoint(false, 3), &cx.step)
                .await
                .with_context(|| "could not run the step")?;
            Ok(done(step.verify(cx).await?, false))
        }
    }
}

async fn undo_step(step: &dyn Step, cx: &Context) -> Result<finished::Outcome> {
    // An earlier agent process may have started jobs, which would keep running during the undo.
    cx.jobs.stop_all().await?;
    let undoing = failpoint::during(failpoint::step_failpoint(true, 2), &cx.step, step.undo(cx));
    let context = || "could not undo the step";
    undoing.await.with_context(context)??;
    failpoint::reach_of(failpoint::step_failpoint(true, 3), &cx.step).await.with_context(context)?;
    Ok(finished::Outcome::Done(Done { output: None, already: false }))
}

/// Waits for the step to finish, records the outcome, and sends it. A cancelled run has no outcome, even if it
/// finished at that very moment: the journal belongs to the undo.
pub(super) async fn monitor(
    runner: Arc<Runner>,
    cx: Context,
    (id, undo): (u64, bool),
    task: JoinHandle<Finished>,
    sender: watch::Sender<Option<Finished>>,
) {
    let outcome = match task.await {
        Ok(outcome) => Some(outcome),
        Err(error) if error.is_cancelled() => None,
        Err(error) => Some(panicked(&cx, error)),
    };
    match outcome.as_ref().and_then(|finished| finished.outcome.as_ref()) {
        Some(finished::Outcome::Done(Done { already, .. })) => tracing::info!(already, "done"),
        Some(finished::Outcome::Blocked(blocked)) => tracing::info!("blocked: {}", blocked.reason),
        Some(finished::Outcome::Failed(failed)) => tracing::warn!("failed: {}", failed.message),
        None => tracing::info!("interrupted"),
    }
    let outcome = match outcome {
        Some(outcome) => runner.finish(&cx, id, outcome).await,
        None => None,
    };
    if outcome.is_some() {
        // Ignores the error that a test may inject here: a recorded outcome has to be sent.
        let _ = failpoint::reach_of(failpoint::step_failpoint(undo, 4), &cx.step).await;
    }
    let interrupted = || {
        let message = format!("step {} was interrupted in order to be undone or restarted", cx.step);
        failed(StepError::new(Code::StepInterrupted, message))
    };
    sender.send_replace(Some(outcome.unwrap_or_else(interrupted)));
}

fn panicked(cx: &Context, error: JoinError) -> Finished {
    let payload: Option<Box<dyn Any + Send>> = error.try_into_panic().ok();
    let text = payload.as_ref().and_then(|p| {
        p.downcast_ref::<String>().map(String::as_str).or_else(|| p.downcast_ref::<&str>().copied())
    });
    let cause = text.unwrap_or("panic without a message");
    failed(
        StepError::new(Code::StepInterrupted, format!("internal error in step {}: {cause}", cx.step))
            .with_detail("The step's changes so far remain and are checked when it is retried.")
            .with_hint("This is a bug in pgleap. Please report it.")
            .with_evidence(cx.report.last_lines(EVIDENCE_LINES)),
    )
}

/// Cancels a run so that the next one can start. When this returns, only the run's jobs and
/// [orphans](pgleap_postgres::orphans) are still active.
async fn cancel(run: Run) {
    run.report.log("pgleap", "interrupting the step in order to undo or restart it");
    interrupt(run).await;
}

/// Interrupts a run because the agent shuts down. Jobs keep running.
pub(super) async fn abandon(run: Run) {
    // Without its monitor task the run reports no outcome. Its streams end with an error, and the coordinator
    // repeats the request.
    run.monitor.abort();
    interrupt(run).await;
}

async fn interrupt(run: Run) {
    run.step.abort();
    // Always an error: the sender is dropped with the step's future and never sends a value.
    let _ = run.ended.await;
    run.in_flight.drain(CANCEL_GRACE_PERIOD).await;
}
