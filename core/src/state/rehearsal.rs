//! A rehearsal runs every step of an upgrade, but moves no traffic until an operator converts it.

use pgleap_proto::{Code, Diagnostic};

use super::switchover::{rejected, wrong_state};
use super::transition::{EntryContext, note};
use super::{Operation, Rejection, Reply, State};

/// Rejects a command that would send clients to the new cluster.
pub(super) fn refusal(operation: &Operation) -> Rejection {
    let cluster = &operation.plan.cluster;
    let hint = format!(
        "Run \"pgleap start {cluster} --from-rehearsal\" to turn it into a real upgrade, or \
         \"pgleap cancel {cluster}\" to undo it."
    );
    let why = Diagnostic::new(Code::OnlyRehearsal, "cannot move traffic in a rehearsal");
    rejected(operation, why.with_hint(hint))
}

impl State {
    pub(super) fn convert_rehearsal(
        &mut self,
        entry: EntryContext<'_>,
        id: &str,
    ) -> Result<Reply, Rejection> {
        let operation = self.known(id)?;
        if !operation.rehearsal || !operation.is_upgrading() {
            return Err(wrong_state(operation, "it is not a rehearsal in progress"));
        }
        let operation = self.change(id)?;
        operation.rehearsal = false;
        note(operation, entry, "", "note", "the rehearsal is now a real upgrade");
        let cluster = operation.plan.cluster.clone();
        self.replace_cancelled(&cluster, id);
        Ok(Reply::Operation { id: id.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::samples::{done, end_step, envelope, plan_of_masks, start_step};
    use crate::state::{Command, NewOperation, NewRollout, Position, Side, Verb, Wave};

    fn apply(state: &mut State, command: Command) -> Result<Reply, Rejection> {
        let index = state.applied + 1;
        state.apply(Position { index, term: 1 }, &envelope(index, command))
    }

    #[test]
    fn rehearsal_moves_no_traffic_until_it_is_converted() {
        let (mut state, id) = (State::default(), || "c-1".to_owned());
        let plan = plan_of_masks("c", ["a", "b"], &[0; 3]);
        apply(&mut state, Command::StartRehearsal { id: id(), plan, generation: 0 }).unwrap();
        for (attempt, step) in [(1, "s0"), (2, "s1"), (3, "s2")] {
            apply(&mut state, start_step("c-1", step, Verb::Do)).unwrap();
            apply(&mut state, end_step("c-1", step, attempt, done())).unwrap();
        }
        let mut state = State::restore(&state.snapshot().unwrap()).unwrap();
        let moves = [
            Command::SetReads { operation: id(), percent: 1 },
            Command::BeginSwitchover { operation: id(), to: Side::New, accepted: Vec::new() },
        ];
        for command in moves.clone() {
            let error = apply(&mut state, command).unwrap_err().diagnostic();
            assert!(error.is(Code::OnlyRehearsal) && error.hint.contains("--from-rehearsal"), "{error:?}");
        }
        // A dry run needs a token.
        apply(&mut state, Command::TakeToken { operation: id() }).unwrap();
        apply(&mut state, Command::ConvertRehearsal { operation: id() }).unwrap();
        assert!(apply(&mut state, Command::ConvertRehearsal { operation: id() }).is_err());
        for command in moves {
            apply(&mut state, command).unwrap();
        }
    }

    #[test]
    fn rehearsal_does_not_replace_a_cancelled_canary() {
        let new = |id: &str, cluster: &str, rehearsal| NewOperation {
            id: id.into(),
            cluster: cluster.into(),
            old_major: 15,
            new_major: 18,
            hosts: Default::default(),
            rehearsal,
        };
        let queue = |operations, rollout| Command::Queue {
            operations,
            rollout,
            generation: 0,
            accept_warnings: false,
        };
        let wave = |id: &str| Wave { operations: vec![id.into()], soak_ms: 0 };
        let rollout = NewRollout { id: "r".into(), waves: vec![wave("a-1"), wave("b-1")] };
        let upgrades = queue(vec![new("a-1", "a", false), new("b-1", "b", false)], Some(rollout));
        let rehearsal = queue(vec![new("a-2", "a", true)], None);
        let mut state = State::default();
        for command in [upgrades, Command::Cancel { operation: "a-1".into() }, rehearsal] {
            apply(&mut state, command).unwrap();
        }
        assert_eq!(state.rollouts["r"].waves[0].operations, ["a-1"]);
        apply(&mut state, Command::ConvertRehearsal { operation: "a-2".into() }).unwrap();
        assert_eq!(state.rollouts["r"].waves[0].operations, ["a-2"]);
    }
}
