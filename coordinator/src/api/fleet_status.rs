//! The status of many operations: counts, rollouts with their waves, and what operations wait for. Also how a
//! single operation relates to the others.

use std::collections::BTreeMap;

use jiff::Timestamp;
use pgleap_common::units;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{FleetSummary, OperationStatus, RolloutStatus, StateCount, Waiting, WaveStatus};
use pgleap_proto::states::{OperationState, RolloutState, StepState, WaveState};
use pgleap_proto::{Code, Diagnostic, Next};

use crate::driver::LiveStatus;
use pgleap_core::state::rollout::WaveWait;
use pgleap_core::state::{Admission, Operation, Rollout, State, Status as Lifecycle, Wait, runnable};

/// How many clusters are named for each reason to wait.
const MAX_NAMED: usize = 5;

/// Adds how an operation relates to the others: its rollout, its hold, and what its turn or its next phase
/// waits for.
pub(super) fn place(
    status: &mut OperationStatus,
    state: &State,
    operation: &Operation,
    admission: &Admission<'_>,
    (live, now): (LiveStatus, Timestamp),
) {
    let cluster = &operation.plan.cluster;
    let rollout = operation.place.rollout.as_ref().and_then(|rollout| state.rollouts.get(rollout));
    if let Some(rollout) = rollout {
        status.rollout.clone_from(&rollout.id);
        status.wave = rollout.wave_of(&operation.id).map_or(0, |n| count(n + 1));
    }
    if let Some(hold) = operation.place.hold.as_ref().filter(|_| !is_ending(operation)) {
        let at = hold.at.map_or_else(String::new, |phase| format!(" before phase {phase}"));
        status.held = format!("held{at} by {} since {:.0}", hold.by, hold.since);
    }
    status.idle = match operation.status {
        Lifecycle::Running => operation.held().is_some() && runnable(operation).is_empty(),
        Lifecycle::Ready => !operation.plan.steps.iter().any(|step| operation.is_converting(step)),
        Lifecycle::Stopped(_) => true,
        _ => !operation.is_active(),
    };
    if operation.status == Lifecycle::Queued {
        let wait = admission.wait(state, operation);
        status.idle = matches!(wait, Some(Wait::Held { .. } | Wait::Wave { why: WaveWait::Failed(_), .. }));
        status.suggest(match &wait {
            Some(Wait::Held { name, .. }) => Next::run(Subcommand::Proceed, name),
            _ => Next::run(Subcommand::Watch, &operation.id).or("or cancel it", Subcommand::Cancel, cluster),
        });
        status.diagnostic = wait.map(|wait| wait.diagnostic()).or(live.waiting);
        let starting = || "starting: the cluster is being checked".to_owned();
        status.reason = status.diagnostic.as_ref().map_or_else(starting, Diagnostic::to_string);
    } else if operation.held().is_some() {
        describe_hold(status, operation);
    } else if let Some(opening) = window_opening(state, operation, now) {
        status.reason = format!("the next phase starts when the maintenance window opens: {opening}");
        status.diagnostic = Some(Diagnostic::new(Code::PhaseWaitsForWindow, &status.reason));
    }
}

fn is_ending(operation: &Operation) -> bool {
    matches!(operation.status, Lifecycle::Cancelling | Lifecycle::Finishing) || !operation.is_active()
}

fn describe_hold(status: &mut OperationStatus, operation: &Operation) {
    let cluster = &operation.plan.cluster;
    let proceed = Next::run(Subcommand::Proceed, cluster);
    match operation.status {
        Lifecycle::Running => {
            let in_progress =
                status.steps.iter().filter(|step| !step.is(StepState::Pending) && !step.is(StepState::Done));
            let rest = match in_progress.count() {
                0 => "no step is in progress".to_owned(),
                steps => {
                    format!("{} in progress and will complete", units::count(steps, "step is", "steps are"))
                }
            };
            let retains = operation.retains().map(|what| format!("; {what}")).unwrap_or_default();
            status.reason = format!("{}; {rest}{retains}", status.held);
            status.diagnostic = Some(Diagnostic::new(Code::OnHold, &status.reason));
            status.suggest(proceed.or("or undo everything", Subcommand::Cancel, cluster));
        }
        Lifecycle::Ready => {
            status.reason = format!("{}; {}", status.reason, status.held);
            let code = status.diagnostic.as_ref().and_then(Diagnostic::code).unwrap_or(Code::OnHold);
            status.diagnostic = Some(Diagnostic::new(code, &status.reason));
            status.suggest(proceed);
        }
        // The reason to stop is more urgent than the hold, which has its own line.
        _ => {}
    }
}

/// When the maintenance window opens, if every next step of the operation waits for it.
fn window_opening(state: &State, operation: &Operation, now: Timestamp) -> Option<String> {
    let next = runnable(operation);
    let openings =
        next.iter().map(|step| state.window_before(operation, step, now)).collect::<Option<Vec<_>>>()?;
    openings.into_iter().next().map(|opening| opening.shown)
}

/// Sums up all operations shown in a few lines.
pub(super) fn summary(
    state: &State,
    shown: &[OperationStatus],
    admission: &Admission<'_>,
    now: Timestamp,
) -> FleetSummary {
    let mut reasons: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for operation in shown.iter().filter(|one| !one.reason.is_empty() && !one.is(OperationState::Cancelled)) {
        // Operations that are ready for switchover wait only for the operator, so they are listed only if held.
        if !operation.is(OperationState::Waiting) || !operation.held.is_empty() {
            reasons.entry(&operation.reason).or_default().push(&operation.cluster);
        }
    }
    let mut waiting: Vec<Waiting> = reasons
        .into_iter()
        .map(|(reason, clusters)| Waiting {
            reason: reason.to_owned(),
            count: count(clusters.len()),
            clusters: clusters.iter().take(MAX_NAMED).map(|cluster| (*cluster).to_owned()).collect(),
        })
        .collect();
    waiting.sort_by_key(|waiting| std::cmp::Reverse(waiting.count));
    let of_shown = |rollout: &&Rollout| shown.iter().any(|operation| operation.rollout == rollout.id);
    let rollouts = state.rollouts.values().map(AsRef::as_ref).filter(of_shown);
    FleetSummary {
        states: counts(shown.iter().filter_map(OperationStatus::state)),
        working: admission.working(),
        limit: state.policy().limits.operations.unwrap_or_default(),
        rollouts: rollouts.map(|rollout| present(state, rollout, now)).collect(),
        waiting,
    }
}

fn present(state: &State, rollout: &Rollout, now: Timestamp) -> RolloutStatus {
    let front = rollout.front(&state.operations, now);
    let failed = rollout.failed(&state.operations);
    let of = rollout.waves.len();
    let id = &rollout.id;
    let operations = rollout.waves.iter().flat_map(|wave| &wave.operations);
    let unfinished = operations
        .filter_map(|id| state.operations.get(id))
        .filter(|operation| operation.status == Lifecycle::Queued || operation.counts())
        .count();
    let wave = front.open + 1;
    let (name, reason, next) = match (&rollout.hold, &front.wait) {
        (Some(hold), _) => {
            let reason = format!("held by {} since {:.0}", hold.by, hold.since);
            (RolloutState::Held, reason, Next::run(Subcommand::Proceed, id))
        }
        (None, Some(WaveWait::Failed(_))) => {
            let first = failed.first().map_or("", String::as_str);
            let names = failed.iter().take(MAX_NAMED).cloned().collect::<Vec<_>>().join(", ");
            let retry = match state.operations.get(first).map(|operation| &operation.status) {
                Some(Lifecycle::Cancelled) => {
                    let cluster = state.operations.get(first).map_or("", |operation| &operation.plan.cluster);
                    Next::run(Subcommand::Start, cluster)
                }
                _ => Next::run(Subcommand::Retry, first),
            };
            (
                RolloutState::Stopped,
                format!("wave {wave} of {of} failed: {names}; later waves do not start"),
                retry.or("or continue with the next wave", Subcommand::Proceed, id),
            )
        }
        (None, Some(WaveWait::InProgress(number))) => {
            let operations = units::count(*number, "operation", "operations");
            (
                RolloutState::Running,
                format!("wave {wave} of {of} has {operations} in progress"),
                Next::default(),
            )
        }
        (None, Some(WaveWait::Soaks(until))) => (
            RolloutState::Running,
            format!("wave {wave} of {of} soaks until {until:.0}"),
            Next::run(Subcommand::Hold, id).remark("to stop here").or(
                "or skip the soak time",
                Subcommand::Proceed,
                id,
            ),
        ),
        (None, None) if unfinished > 0 => (RolloutState::Running, String::new(), Next::default()),
        (None, None) => (RolloutState::Done, String::new(), Next::default()),
    };
    let waves = (0..).zip(&rollout.waves).map(|(n, wave): (usize, _)| WaveStatus {
        state: match n.cmp(&front.open) {
            std::cmp::Ordering::Less => WaveState::Passed,
            std::cmp::Ordering::Equal => WaveState::Open,
            std::cmp::Ordering::Greater => WaveState::Waiting,
        }
        .into(),
        total: count(wave.operations.len()),
        states: counts(wave.operations.iter().filter_map(|id| Some(state.operations.get(id)?.state()))),
    });
    let mut status = RolloutStatus {
        rollout: id.clone(),
        started_at: rollout.started_at.to_string(),
        started_by: rollout.started_by.clone(),
        state: name.into(),
        reason,
        waves: waves.collect(),
        ..RolloutStatus::default()
    };
    status.suggest(next);
    status
}

fn counts(states: impl Iterator<Item = OperationState> + Clone) -> Vec<StateCount> {
    let counts = OperationState::ALL.iter().map(|&state| StateCount {
        state: state.into(),
        count: count(states.clone().filter(|one| *one == state).count()),
    });
    counts.filter(|counted| counted.count > 0).collect()
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
