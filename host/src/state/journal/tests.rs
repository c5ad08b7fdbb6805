//! The journal's guarantees: accepted fencing tokens never decrease, even after a reopen, and outcomes persist.

use pgleap_proto::agent::{Blocked, Done, Failed, FencingToken, finished};
use pgleap_system::error::{Code, Diagnostic};
use proptest::prelude::*;

use super::*;

fn start(step: &str, term: u64, attempt: u64, undo: bool) -> Start<'_> {
    Start { operation: "c-000001", step, token: FencingToken { term, attempt }, undo }
}

fn done() -> Finished {
    Finished { outcome: Some(finished::Outcome::Done(Done { output: None, already: true })) }
}

#[test]
fn first_open_creates_private_file_with_stable_id() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let journal = Journal::open(directory.path()).unwrap();
    let id = journal.identity().journal;
    assert_eq!(id.len(), 36);
    let mode = std::fs::metadata(directory.path().join("journal.redb")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let second = Journal::open(directory.path()).unwrap_err();
    assert!(matches!(second, JournalError::InUse(_)), "{second}");
    assert!(second.diagnostic().is(Code::InvalidAgentConfiguration), "{second}");
    drop(journal);
    assert_eq!(Journal::open(directory.path()).unwrap().identity().journal, id);
}

#[test]
fn file_that_is_not_a_journal_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("journal.redb"), "not a database, but long enough to look at")
        .unwrap();
    let error = Journal::open(directory.path()).unwrap_err().diagnostic();
    assert!(error.is(Code::JournalFailure) && error.message.contains("journal.redb"), "{error}");
}

#[test]
fn same_attempt_gets_its_outcome_and_newer_attempt_runs_again() {
    let directory = tempfile::tempdir().unwrap();
    let journal = Journal::open(directory.path()).unwrap();
    assert_eq!(journal.accept(start("s", 1, 1, false)).unwrap(), Accepted::Run);
    // The first run was interrupted before it had an outcome, so the same attempt runs again.
    assert_eq!(journal.accept(start("s", 1, 1, false)).unwrap(), Accepted::Run);
    journal.finish("c-000001", "s", &done()).unwrap();
    assert_eq!(journal.step("c-000001", "s").unwrap().unwrap().state, State::Done);
    assert_eq!(journal.accept(start("s", 1, 1, false)).unwrap(), Accepted::Ended(Box::new(done())));
    assert_eq!(journal.accept(start("s", 1, 2, false)).unwrap(), Accepted::Run);
    assert_eq!(journal.step("c-000001", "s").unwrap().unwrap().outcome, None);
    journal.finish("c-000001", "s", &done()).unwrap();
    assert_eq!(journal.accept(start("s", 2, 2, false)).unwrap(), Accepted::Run, "a newer term runs again");

    assert_eq!(journal.accept(start("s", 2, 3, true)).unwrap(), Accepted::Run);
    journal.finish("c-000001", "s", &done()).unwrap();
    assert_eq!(journal.step("c-000001", "s").unwrap().unwrap().state, State::Undone);
}

#[test]
fn failure_is_stored_with_its_diagnostic_and_blocked_step_runs_again() {
    let directory = tempfile::tempdir().unwrap();
    let journal = Journal::open(directory.path()).unwrap();
    let diagnostic = Diagnostic::new(Code::CloneDiskFull, "disk full").with_detail("A.").with_hint("B.");
    let failed = Failed::new(Diagnostic { sqlstate: "53100".into(), ..diagnostic }, vec!["df".into()]);
    let failed = Finished { outcome: Some(finished::Outcome::Failed(failed)) };
    let blocked = Blocked::new(Diagnostic::unspecified("busy"));
    let blocked = Finished { outcome: Some(finished::Outcome::Blocked(blocked)) };
    journal.accept(start("s", 1, 1, false)).unwrap();
    journal.finish("c-000001", "s", &failed).unwrap();
    assert_eq!(journal.accept(start("s", 1, 1, false)).unwrap(), Accepted::Ended(Box::new(failed)));
    journal.accept(start("s", 1, 2, false)).unwrap();
    journal.finish("c-000001", "s", &blocked).unwrap();
    assert_eq!(journal.accept(start("s", 1, 2, false)).unwrap(), Accepted::Run);
}

#[test]
fn attempt_cannot_be_both_do_and_undo() {
    let directory = tempfile::tempdir().unwrap();
    let journal = Journal::open(directory.path()).unwrap();
    journal.accept(start("s", 1, 1, false)).unwrap();
    let error = journal.accept(start("s", 2, 1, true)).unwrap_err();
    assert!(matches!(error, JournalError::Refused(Refused::OtherVerb { .. })), "{error}");
}

#[test]
fn terms_belong_to_the_host_and_attempts_to_the_step() {
    let directory = tempfile::tempdir().unwrap();
    let journal = Journal::open(directory.path()).unwrap();
    journal.accept(start("a", 3, 9, false)).unwrap();
    let error = journal.accept(start("b", 2, 10, false)).unwrap_err();
    assert!(matches!(error, JournalError::Refused(Refused::OldTerm { term: 2, newest: 3, .. })), "{error}");
    journal.accept(start("b", 3, 4, false)).unwrap();
    // A coordinator that does not know its successor cannot start a step of another operation, either.
    let other = Start { operation: "d-000002", ..start("b", 2, 1, false) };
    let error = journal.accept(other).unwrap_err();
    assert!(matches!(error, JournalError::Refused(Refused::OldTerm { term: 2, newest: 3, .. })), "{error}");
    // Another group counts from the beginning.
    assert!(journal.bind_group("group").unwrap().is_ok());
    journal.forget_group().unwrap();
    journal.accept(other).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Starts arrive in any order, and the agent restarts at any time. An accepted start never has an older
    /// term than an earlier one of the operation, nor an older attempt than an earlier one of the step.
    #[test]
    fn accepted_tokens_never_decrease(
        requests in prop::collection::vec((0usize..3, 0u64..5, 0u64..6, any::<bool>(), any::<bool>(), any::<bool>()), 1..40)
    ) {
        let directory = tempfile::tempdir().unwrap();
        let mut journal = Some(Journal::open(directory.path()).unwrap());
        let (mut term, mut attempts) = (0, [0u64; 3]);
        for (index, request_term, attempt, undo, finish, reopen) in requests {
            if reopen {
                drop(journal.take());
                journal = Some(Journal::open(directory.path()).unwrap());
            }
            let journal = journal.as_ref().unwrap();
            let step = ["a", "b", "c"][index];
            let start = start(step, request_term, attempt, undo);
            let predicted = journal.check(start);
            match journal.accept(start) {
                Ok(accepted) => {
                    prop_assert_eq!(predicted.unwrap(), accepted);
                    prop_assert!(request_term >= term && attempt >= attempts[index]);
                    term = request_term;
                    attempts[index] = attempt;
                    if finish {
                        journal.finish("c-000001", step, &done()).unwrap();
                    }
                }
                Err(JournalError::Refused(refused)) => {
                    prop_assert!(predicted.is_err());
                    let old = request_term < term || attempt < attempts[index];
                    prop_assert!(old || matches!(refused, Refused::OtherVerb { .. }), "{}", refused);
                }
                Err(other) => prop_assert!(false, "{}", other),
            }
        }
    }
}

#[test]
fn finished_operation_is_removed_but_its_term_remains() {
    let directory = tempfile::tempdir().unwrap();
    let journal = Journal::open(directory.path()).unwrap();
    let of = |operation, step, term| Start { operation, ..start(step, term, 1, false) };
    for (operation, term) in [("a-1", 3), ("a-2", 7), ("a-3", 7)] {
        journal.accept(of(operation, "s", term)).unwrap();
    }
    journal.finish("a-1", "s", &done()).unwrap();
    journal.finish("a-2", "s", &done()).unwrap();
    let over = ["a-1", "a-2", "a-3", "a-9"].map(str::to_owned);
    assert_eq!(journal.forget(&over).unwrap(), ["a-1", "a-2"], "a-3 has a step in progress");
    assert_eq!(journal.operations().unwrap(), ["a-3"]);
    assert_eq!(journal.step("a-2", "s").unwrap(), None);
    journal.finish("a-3", "s", &done()).unwrap();
    assert_eq!(journal.forget(&over).unwrap(), ["a-3"]);
    assert!(matches!(journal.accept(of("b-1", "s", 6)), Err(JournalError::Refused(_))), "an older term");
    journal.accept(of("b-1", "s", 7)).unwrap();
    assert!(journal.forget(&over).unwrap().is_empty());
}
