//! Takes one run from its start to its recorded outcome. A run can be cut off in two ways: by an undo, and by
//! the end of the agent.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use pgleap_common::failpoint;
use pgleap_proto::agent::{Blocked, Done, Finished, finished};
use pgleap_proto::step::Output;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

use super::{Run, Runner, failed};
use crate::context::Context;
use crate::error::{Result, StepError, WithContext};
use crate::reporting::redact::redacted;
use crate::step::{Probe, Step};

/// How long the short programs of a cancelled step may take to end by themselves.
const GRACE: Duration = Duration::from_secs(10);
/// Number of output lines to keep as evidence if the error has none.
const EVIDENCE: usize = 20;

/// Performs the step: probe, act and verify, or undo. Cuts off an earlier run first.
pub(super) async fn perform(earlier: Option<Run>, step: Box<dyn Step>, cx: Context, undo: bool) -> Finished {
    if let Some(earlier) = earlier {
        cancel(earlier).await;
    }
    let result = if undo { take_back(&*step, &cx).await } else { bring_about(&*step, &cx).await };
    match result {
        Ok(outcome) => Finished { outcome: Some(outcome) },
        Err(StepError { message, evidence, .. }) => {
            let evidence = if evidence.is_empty() { cx.report.last_lines(EVIDENCE) } else { evidence };
            failed(message, evidence)
        }
    }
}

async fn bring_about(step: &dyn Step, cx: &Context) -> Result<finished::Outcome> {
    let done = |output: Output, already| {
        finished::Outcome::Done(Done { output: output.kind.is_some().then_some(output), already })
    };
    match step.probe(cx).await? {
        Probe::Done(output) => Ok(done(output, true)),
        Probe::Blocked(reason) => Ok(finished::Outcome::Blocked(Blocked { reason })),
        Probe::Ready => {
            let acting = failpoint::during(failpoint::step_failpoint(false, 2), &cx.step, step.act(cx));
            acting.await.with_context(|| "acting")??;
            failpoint::reach_of(failpoint::step_failpoint(false, 3), &cx.step)
                .await
                .with_context(|| "acting")?;
            Ok(done(step.verify(cx).await?, false))
        }
    }
}

async fn take_back(step: &dyn Step, cx: &Context) -> Result<finished::Outcome> {
    // An earlier agent process may have started jobs, which would go on acting during the undo.
    cx.jobs.stop_all().await?;
    let undoing = failpoint::during(failpoint::step_failpoint(true, 2), &cx.step, step.undo(cx));
    undoing.await.with_context(|| "undoing")??;
    failpoint::reach_of(failpoint::step_failpoint(true, 3), &cx.step).await.with_context(|| "undoing")?;
    Ok(finished::Outcome::Done(Done { output: None, already: false }))
}

/// Waits for the step's end, records the outcome, and sends it. A run that was cut off has no outcome, even
/// if it ended at that very moment: the journal belongs to the undo.
pub(super) async fn conduct(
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
        Some(finished::Outcome::Blocked(why)) => tracing::info!("blocked: {}", why.reason),
        Some(finished::Outcome::Failed(why)) => tracing::warn!("failed: {}", redacted(&why.message)),
        None => tracing::info!("cut off"),
    }
    let outcome = match outcome {
        Some(outcome) => runner.finish(&cx, id, outcome).await,
        None => None,
    };
    if outcome.is_some() {
        // Ignores the error that a test may inject here: a recorded outcome has to be sent.
        let _ = failpoint::reach_of(failpoint::step_failpoint(undo, 4), &cx.step).await;
    }
    let cut_off = || failed(format!("step {} was cut off, because it is to be undone", cx.step), Vec::new());
    sender.send_replace(Some(outcome.unwrap_or_else(cut_off)));
}

fn panicked(cx: &Context, error: JoinError) -> Finished {
    let payload: Option<Box<dyn Any + Send>> = error.try_into_panic().ok();
    let text = payload.as_ref().and_then(|p| {
        p.downcast_ref::<String>().map(String::as_str).or_else(|| p.downcast_ref::<&str>().copied())
    });
    failed(
        format!(
            "step {} broke off by a defect in pgleap ({}); what it had done stays and is looked at when the step is \
             started again; please report it",
            cx.step,
            text.unwrap_or("panic without a message")
        ),
        cx.report.last_lines(EVIDENCE),
    )
}

/// Cuts a run off, so that its undo can begin. When this returns, nothing of the run acts any more except
/// jobs, which the undo stops.
async fn cancel(run: Run) {
    run.report.log("pgleap", "cut off: the step is to be undone");
    end(run).await;
}

/// Cuts a run off because the agent ends. Jobs go on.
pub(super) async fn abandon(run: Run) {
    // Without its conductor the run reports no outcome. Its streams end with an error, and the coordinator
    // asks again.
    run.conductor.abort();
    end(run).await;
}

async fn end(run: Run) {
    run.step.abort();
    // Always an error: the sender is dropped with the step's future, and nobody sends a value.
    let _ = run.ended.await;
    run.in_flight.drain(GRACE).await;
}
