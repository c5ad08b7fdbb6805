//! Which tasks the driver should run for an operation, according to the replicated state.

use jiff::Timestamp;
use pgleap_proto::states::DatabaseState;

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
    /// Collect the results and events of the agents' background tasks.
    AgentTasks,
    /// Notice agents of another release.
    Releases,
    /// Notice new, renamed and dropped databases.
    WatchDatabases,
    /// Take a pending database to its next state. A change of any field restarts the task.
    Database {
        slot: String,
        name: String,
        state: &'static str,
        has_subscriber: bool,
    },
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
    let (databases, has_subscriber) =
        (&operation.traffic.databases, super::databases::has_subscriber(operation));
    for one in databases.pending.iter().filter(|one| one.state.is_changing() && operation.is_upgrading()) {
        if has_subscriber || one.state == DatabaseState::Removing {
            let (slot, name, state) =
                (one.database.forward_slot.clone(), one.name().to_owned(), one.state.as_str());
            desired_tasks.jobs.push(TaskKind::Database { slot, name, state, has_subscriber });
        }
    }
    match operation.status {
        Status::Queued if turn => desired_tasks.jobs.push(TaskKind::Admit),
        Status::Switching if databases.in_progress().next().is_some() => {}
        Status::Switching => desired_tasks.jobs.push(TaskKind::Switchover),
        Status::Ready => {
            desired_tasks.jobs.extend(operation.plan.changes_databases().then_some(TaskKind::WatchDatabases));
            let topology = operation.plan.traffic_topology();
            desired_tasks.jobs.extend(topology.as_ref().map(|_| TaskKind::Watch));
            desired_tasks.jobs.extend(
                topology
                    .filter(|topology| !topology.balancers.is_empty() && operation.traffic.routes.is_empty())
                    .map(|_| TaskKind::Reads),
            );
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
    if operation.is_taking_ports()
        || desired_tasks
            .jobs
            .iter()
            .any(|job| matches!(job, TaskKind::Wal | TaskKind::Watch | TaskKind::EarlyWatch))
    {
        desired_tasks.jobs.push(TaskKind::AgentTasks);
    }
    if operation.is_active() && !operation.plan.steps.is_empty() {
        desired_tasks.jobs.push(TaskKind::Releases);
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
