//! Which tasks the driver should run for an operation, according to the replicated state.

use jiff::Timestamp;

use super::wal_watch::guarded_nodes;
use pgleap_core::state::{Operation, Readiness, State, Status, StepState, StepToRun, Verb, runnable};

/// What a task does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum TaskKind {
    /// The operation's turn in the queue has come: inspect, check and plan its cluster.
    Admit,
    Step(StepToRun),
    /// Run the switchover.
    Switchover,
    /// Keep the share of reads that the state requires.
    Reads,
    /// Monitor whether both primaries are still the ones that the operation knows.
    Watch,
    /// The same before the operation is first ready for switchover.
    EarlyWatch,
    /// Monitor the disk space that the operation's slots use.
    Wal,
}

/// The tasks an operation should have now.
#[derive(Debug, Default)]
pub(super) struct DesiredTasks {
    pub(super) jobs: Vec<TaskKind>,
    /// When the window opens that some steps wait for; `Timestamp::MAX` if it never does. None: no step waits
    /// for a window.
    pub(super) opens: Option<Timestamp>,
}

/// The tasks `operation` should have now. `turn`: the queued operation may be admitted.
pub(super) fn desired_tasks(
    state: &State,
    operation: &Operation,
    turn: bool,
    now: Timestamp,
) -> DesiredTasks {
    let mut desired_tasks = DesiredTasks::default();
    for step in runnable(operation) {
        match state.window_before(operation, &step, now) {
            None => desired_tasks.jobs.push(TaskKind::Step(step)),
            Some(opening) => desired_tasks.opens = Some(opening.at.unwrap_or(Timestamp::MAX)),
        }
    }
    match operation.status {
        Status::Queued if turn => desired_tasks.jobs.push(TaskKind::Admit),
        Status::Switching => desired_tasks.jobs.push(TaskKind::Switchover),
        Status::Ready => {
            let topology = operation.plan.traffic_topology();
            desired_tasks.jobs.extend(topology.as_ref().map(|_| TaskKind::Watch));
            desired_tasks
                .jobs
                .extend(topology.filter(|topology| !topology.balancers.is_empty()).map(|_| TaskKind::Reads));
        }
        _ if operation.may_adopt() => {
            let watch = match operation.readiness() {
                Readiness::NotYet => TaskKind::EarlyWatch,
                Readiness::Reached => TaskKind::Watch,
            };
            desired_tasks.jobs.extend(operation.plan.traffic_topology().map(|_| watch));
        }
        _ => {}
    }
    // WAL also piles up while the operation is stopped.
    if operation.is_upgrading() && !guarded_nodes(operation).is_empty() {
        desired_tasks.jobs.push(TaskKind::Wal);
    }
    desired_tasks
}

/// Whether `job` watches a step that is still running. A stopped operation starts nothing, but the driver
/// watches its running steps to their end.
pub(super) fn is_watching(operation: &Operation, job: &TaskKind) -> bool {
    let TaskKind::Step(StepToRun { id, verb }) = job else { return false };
    let in_progress = |verb: Verb| {
        let record = operation.steps.get(id).map(|record| &record.state);
        matches!(record, Some(StepState::Started(run)) if run.verb == verb)
    };
    matches!(operation.status, Status::Stopped(_)) && in_progress(*verb)
}
