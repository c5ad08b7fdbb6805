//! Properties of the state machine, checked over random histories.
//!
//! | property | where |
//! | --- | --- |
//! | a step starts only when all its `after` are done | `check_start` |
//! | attempts only grow | `check_attempts` |
//! | a refused command changes nothing but the audit log | `history` |
//! | every request of an operator is in the audit log, accepted or refused | `check_audit` |
//! | a snapshot and the rest of the log give the same state as the whole log | `a_snapshot_anywhere_changes_nothing` |
//! | cancel undoes every started step, last first | `cancel_undoes_steps_in_reverse_order` |
//! | only a decision changes the write owner, at most one for each switchover, in the term of its attempt; it is reverted only if the target never opened | `check_write_owner` |
//! | an aborted attempt is never decided | `write_owner_changes_only_by_valid_decisions` |
//! | finish undoes the steps that the plan marks, last first, and nothing else | `finish_undoes_the_marked_steps` |
//! | after any history, retry and correct agents make the operation ready for switchover | `operation_can_always_become_ready` |

mod checks;
mod databases;
mod examples;
mod failovers;
mod migrate;
mod play;
mod remote;
mod same_host;
mod snapshot;
mod tries;

use std::sync::Arc;

use proptest::prelude::*;

use super::samples::{done, end_step, envelope, failed, movable, plan, plan_of_masks, start_step, step};
use super::*;
use crate::plan::Finish;
use checks::{check_attempts, check_audit, check_exclusive, check_start, check_write_owner};
use play::{Gate, can_be_cancelled, end_switchover, position, run_to_rest, started};
use tries::{Kind, Try, any_kind, any_try, command, traffic};

/// Builds the log of a random history and checks the invariants at every entry.
fn history(masks: &[u16], tries: &[Try]) -> (Vec<Envelope>, State) {
    let mut state = State::default();
    let mut log = Vec::new();
    let often = |attempt: &Try| if matches!(attempt, Try::ToGate { .. }) { 2 * masks.len() } else { 1 };
    let tries = tries.iter().flat_map(|attempt| std::iter::repeat_n(attempt, often(attempt)));
    for attempt in tries {
        let Some(command) = command(&state, masks, attempt) else { continue };
        let index = log.len() as u64 + 1;
        let envelope = envelope(index, command);
        let before = state.clone();
        let result = state.apply(position(index), &envelope);
        log.push(envelope.clone());
        match &result {
            Err(_) => assert_eq!(unchanged(&state, &before), before),
            Ok(reply) => check_start(&before, &envelope.command, position(index), reply),
        }
        check_audit(&before, &state, &envelope, result.is_ok());
        check_attempts(&before, &state, &envelope.command);
        check_write_owner(&before, &state, &envelope.command, position(index));
        check_exclusive(&state);
    }
    (log, state)
}

/// `after` without the differences to `before` that a refusal may make.
pub(super) fn unchanged(after: &State, before: &State) -> State {
    State { applied: before.applied, audit: before.audit.clone(), ..after.clone() }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn a_snapshot_anywhere_changes_nothing(
        masks in prop::collection::vec(any::<u16>(), 1..8),
        tries in prop::collection::vec(any_try(), 0..120),
        cut in any::<prop::sample::Index>(),
    ) {
        let (log, whole) = history(&masks, &tries);
        let cut = cut.index(log.len() + 1);
        let mut replayed = State::default();
        for (i, entry) in log.iter().enumerate() {
            if i == cut {
                replayed = State::restore(&replayed.snapshot().unwrap()).unwrap();
            }
            let bytes = entry.encode().unwrap();
            let _ = replayed.apply(position(i as u64 + 1), &Envelope::decode(&bytes).unwrap());
        }
        prop_assert_eq!(replayed, whole);
    }

    #[test]
    fn cancel_undoes_steps_in_reverse_order(
        masks in prop::collection::vec(any::<u16>(), 1..8),
        tries in prop::collection::vec(any_try(), 0..80),
    ) {
        let (_, mut state) = history(&masks, &tries);
        let ids: Vec<String> = state.active().map(|operation| operation.id.clone()).collect();
        for operation in ids {
            if !can_be_cancelled(&mut state, &operation) {
                continue;
            }
            let mut expected: Vec<String> =
                state.operations[&operation].touched().map(|(id, _)| id.to_owned()).collect();
            expected.reverse();
            let index = state.applied + 1;
            let command = match &state.operations[&operation].status {
                Status::Cancelling => None,
                Status::Stopped(stop) if stop.cancelling => Some(Command::Retry { operation: operation.clone() }),
                _ => Some(Command::Cancel { operation: operation.clone() }),
            };
            if let Some(command) = command {
                state.apply(position(index), &envelope(index, command)).unwrap();
            }
            prop_assert_eq!(run_to_rest(&mut state, &operation), expected);
            prop_assert_eq!(&state.operations[&operation].status, &Status::Cancelled);
        }
    }

    /// Starts when the operation is ready for switchover. Coordinators of changing terms propose commands in
    /// any order.
    #[test]
    fn write_owner_changes_only_by_valid_decisions(
        tries in prop::collection::vec((any_kind(), prop::bool::weighted(0.1), prop::bool::weighted(0.15)), 0..60),
    ) {
        let mut gate = Gate::new();
        let mut term = 5;
        let mut ruled_out = std::collections::BTreeSet::new();
        for (what, stale, elected) in tries {
            term += u64::from(elected);
            if matches!(what, Kind::Finish | Kind::Disturbed | Kind::Redirected) {
                continue;
            }
            let before = gate.0.clone();
            let attempt = before.operations["c-1"].traffic.token.attempt.saturating_sub(u64::from(stale));
            let command = traffic("c-1".into(), what, attempt);
            let index = before.applied + 1;
            let done = gate.apply(term, command.clone()).is_ok();
            check_write_owner(&before, &gate.0, &command, Position { index, term });
            match what {
                Kind::Failed(_) if done => prop_assert!(ruled_out.insert(attempt)),
                Kind::Decide if done => prop_assert!(!ruled_out.contains(&attempt), "{attempt} was ruled out"),
                _ if !done => prop_assert_eq!(&unchanged(&gate.0, &before), &before),
                _ => {}
            }
        }
    }

    #[test]
    fn finish_undoes_the_marked_steps(
        masks in prop::collection::vec(any::<u16>(), 3..8),
        tries in prop::collection::vec(any_try(), 0..80),
    ) {
        let (_, mut state) = history(&masks, &tries);
        let ids: Vec<String> = state.active().map(|operation| operation.id.clone()).collect();
        for operation in ids {
            end_switchover(&mut state, &operation);
            if state.operations[&operation].status != Status::Ready {
                continue;
            }
            let plan = state.operations[&operation].plan.clone();
            let known = state.operations[&operation].clone();
            let marked = plan.steps.iter().rev().filter(|step| step.finish == Finish::TakeBack);
            // Nothing is undone on a host that was abandoned during a switchover.
            let marked = marked.filter(|step| !known.abandoned.contains(&step.host));
            let expected: Vec<String> = marked.map(|step| step.id.clone()).collect();
            let index = state.applied + 1;
            let finish = Command::Finish { operation: operation.clone(), takeover: Default::default(), decommission: false };
            state.apply(position(index), &envelope(index, finish)).unwrap();
            prop_assert_eq!(run_to_rest(&mut state, &operation), expected);
            prop_assert_eq!(&state.operations[&operation].status, &Status::Finished);
            prop_assert!(!state.operations[&operation].is_active());
        }
    }

    #[test]
    fn operation_can_always_become_ready(
        masks in prop::collection::vec(any::<u16>(), 1..8),
        tries in prop::collection::vec(any_try(), 0..80),
    ) {
        let (_, mut state) = history(&masks, &tries);
        let ids: Vec<String> = state.active().map(|operation| operation.id.clone()).collect();
        for operation in ids {
            if let Status::Stopped(_) = &state.operations[&operation].status {
                let index = state.applied + 1;
                let retry = Command::Retry { operation: operation.clone() };
                state.apply(position(index), &envelope(index, retry)).unwrap();
            }
            run_to_rest(&mut state, &operation);
            end_switchover(&mut state, &operation);
            let status = &state.operations[&operation].status;
            prop_assert!(matches!(status, Status::Ready | Status::Cancelled | Status::Finished), "{:?}", status);
        }
    }
}
