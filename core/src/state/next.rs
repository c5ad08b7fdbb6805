//! Which steps should be running now. The driver starts them; the state rejects any other start.

use super::command::Verb;
use super::operation::{Operation, Status, StepState};
use crate::plan::PlannedStep;

/// A step that should be running.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StepToRun {
    /// Step id.
    pub id: String,
    /// Do or undo.
    pub verb: Verb,
}

/// The steps that should be running now, including those already started: a new leader starts those again,
/// with a higher attempt.
///
/// * While the operation runs: every step that is not done, if all steps in its `after` are done or [not
///   waited for](Operation::may_be_late) and no hold keeps it. These run in parallel.
/// * While it is cancelled: the last step that was started and is not undone, one at a time. Steps that never
///   started are left alone.
/// * While it is finished: the same, but only for steps that `finish` undoes. Then the steps that stop the
///   retired cluster.
pub fn runnable(operation: &Operation) -> Vec<StepToRun> {
    match operation.status {
        Status::Running => {
            let ready = operation.plan.steps.iter().filter(|step| is_ready(operation, step));
            ready.map(|step| StepToRun { id: step.id.clone(), verb: Verb::Do }).collect()
        }
        Status::Cancelling => {
            let last = operation.touched().next_back();
            last.map(|(id, _)| StepToRun { id: id.to_owned(), verb: Verb::Undo }).into_iter().collect()
        }
        Status::Finishing => {
            let step = |id: &str, verb| StepToRun { id: id.to_owned(), verb };
            match operation.to_finish().next_back() {
                Some(last) => vec![step(last, Verb::Undo)],
                None => operation.next_to_retire().into_iter().map(|id| step(id, Verb::Do)).collect(),
            }
        }
        // Once it is ready for switchover, only steps run that the operation did not wait for.
        Status::Ready => {
            let in_progress = |step: &PlannedStep| {
                let state = operation.steps.get(&step.id).map(|record| &record.state);
                matches!(state, Some(StepState::Started(run)) if run.verb == Verb::Do)
            };
            let routes = &operation.traffic.routes;
            let late =
                operation.plan.steps.iter().filter(|step| operation.may_be_late(step) || in_progress(step));
            late.filter(|step| !operation.skips(step) && !routes.contains_key(&step.id))
                .map(|step| StepToRun { id: step.id.clone(), verb: Verb::Do })
                .chain(routes.iter().map(|(id, verb)| StepToRun { id: id.clone(), verb: *verb }))
                .collect()
        }
        Status::Queued | Status::Stopped(_) | Status::Switching | Status::Cancelled | Status::Finished => {
            Vec::new()
        }
    }
}

fn is_ready(operation: &Operation, step: &PlannedStep) -> bool {
    let state = |id: &str| operation.steps.get(id).map(|record| &record.state);
    let open = !matches!(state(&step.id), None | Some(StepState::Done | StepState::Undone));
    open && !operation.is_held_back(step)
        && !operation.skips(step)
        && step.finish.ends().is_none()
        && step.after.iter().all(|id| {
            let late = || operation.plan.step(id).is_some_and(|step| operation.may_be_late(step));
            state(id) == Some(&StepState::Done) || late()
        })
}
