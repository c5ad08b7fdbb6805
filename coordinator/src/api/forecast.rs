//! Estimates when an operation will be ready for switchover, from the phases of the previous one.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use pgleap_proto::fleet::{OperationStatus, PhaseTime};
use pgleap_proto::states::OperationState;

use pgleap_core::plan::Phase;
use pgleap_core::state::{Operation, State};

/// The phases of the newest other operation of the same cluster, between the same major versions, that became
/// ready for switchover, such as a rehearsal. Empty: there was none, or its first events were discarded.
pub(super) fn last_time(state: &State, operation: &Operation) -> Vec<PhaseTime> {
    let (plan, id) = (&operation.plan, &operation.id);
    let same = state.operations.values().filter(|other| {
        other.id != *id
            && other.started_at < operation.started_at
            && other.plan.cluster == plan.cluster
            && (other.plan.old_major, other.plan.new_major) == (plan.old_major, plan.new_major)
    });
    let mut known: Vec<(Timestamp, Vec<PhaseTime>)> =
        same.filter_map(|other| Some((other.started_at, phase_times(other)?))).collect();
    known.sort_by_key(|(at, _)| *at);
    known.pop().map(|(_, phases)| phases).unwrap_or_default()
}

/// Seconds until the operation is ready for switchover, estimated from the previous one.
pub fn seconds_left(operation: &OperationStatus) -> Option<f64> {
    let complete = |name: &str| operation.phases.iter().any(|phase| phase.name == name && phase.complete);
    let spent = |name: &str| {
        operation.phases.iter().find(|phase| phase.name == name).map_or(0.0, |phase| phase.seconds)
    };
    let open = operation.last_time.iter().filter(|phase| !complete(&phase.name));
    let left: Vec<f64> = open.map(|phase| (phase.seconds - spent(&phase.name)).max(0.0)).collect();
    (operation.is(OperationState::Running) && !left.is_empty()).then(|| left.iter().sum())
}

/// Reads the events, because the records of steps change when the steps are undone.
fn phase_times(operation: &Operation) -> Option<Vec<PhaseTime>> {
    let before_switchover = operation.plan.steps.iter().filter(|step| step.finish.ends().is_none());
    let phase_of: BTreeMap<&str, Phase> =
        before_switchover.map(|step| (step.id.as_str(), step.phase)).collect();
    let mut open: BTreeSet<&str> = phase_of.keys().copied().collect();
    let mut times: BTreeMap<Phase, (Timestamp, Timestamp)> = BTreeMap::new();
    for event in operation.events.iter().take_while(|event| event.kind != "undoing") {
        let Some(phase) = phase_of.get(event.step.as_str()) else { continue };
        let (began, ended) = times.entry(*phase).or_insert((event.at, event.at));
        (*began, *ended) = ((*began).min(event.at), (*ended).max(event.at));
        if event.kind == "done" {
            open.remove(event.step.as_str());
        }
    }
    let phases = times.into_iter().map(|(phase, (began, ended))| PhaseTime {
        name: phase.to_string(),
        seconds: super::status::between(began, ended),
        complete: true,
    });
    open.is_empty().then(|| phases.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_core::plan::{Finish, PlannedStep};
    use pgleap_core::state::samples::{done, end_step, envelope, plan, start_step, step};
    use pgleap_core::state::{Command, Position, Verb};

    fn apply(state: &mut State, commands: Vec<Command>) {
        for command in commands {
            let index = state.applied + 1;
            state.apply(Position { index, term: 1 }, &envelope(index, command)).unwrap();
        }
    }

    #[test]
    fn only_an_operation_that_became_ready_gives_an_estimate() {
        let retire = || PlannedStep { finish: Finish::RemoveOld, ..step("retire.c", "h1", "h1:1", &[]) };
        let steps =
            || vec![step("seed.a", "h1", "h1:1", &[]), step("seed.b", "h1", "h1:1", &["seed.a"]), retire()];
        let begin =
            |id: &str| Command::StartOperation { id: id.into(), plan: plan("c", steps()), generation: 0 };
        let mut state = State::default();
        let run = |id: &str, step: &str, attempt| {
            [start_step(id, step, Verb::Do), end_step(id, step, attempt, done())]
        };
        apply(&mut state, [vec![begin("c-1")], run("c-1", "seed.a", 1).into()].concat());
        let cancel = |id: &str| Command::Cancel { operation: id.into() };
        let undo = |id: &str, step: &str, attempt| {
            [start_step(id, step, Verb::Undo), end_step(id, step, attempt, done())]
        };
        apply(&mut state, [vec![cancel("c-1")], undo("c-1", "seed.a", 2).into()].concat());
        apply(&mut state, vec![begin("c-2")]);
        assert_eq!(last_time(&state, &state.operations["c-2"]), [], "the first one never became ready");

        apply(&mut state, [run("c-2", "seed.a", 1), run("c-2", "seed.b", 2)].concat());
        let rest = [undo("c-2", "seed.b", 3), undo("c-2", "seed.a", 4)].concat();
        apply(&mut state, [vec![cancel("c-2")], rest, vec![begin("c-3")]].concat());
        let seed = PhaseTime { name: "seed".into(), seconds: 3.0, complete: true };
        assert_eq!(last_time(&state, &state.operations["c-3"]), [seed]);
    }
}
