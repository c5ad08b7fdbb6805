//! The runner, with a fake step that the test controls.
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests may fail them")]

mod fake;
mod support;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pgleap_agent::run::{RunError, Runner, Watch};
use pgleap_host::state::journal::{Journal, JournalError, State};
use pgleap_proto::agent::{Finished, Verb, finished::Outcome};
use pgleap_proto::step::action::Kind;
use pgleap_system::error::{Code, Diagnostic};

use fake::{Behaviour, Fake, World, request};
use support::until;

fn runner(state_dir: &Path, world: &Arc<World>) -> Arc<Runner> {
    let journal = Arc::new(Journal::open(state_dir).unwrap());
    runner_on(state_dir, world, journal)
}

fn runner_on(state_dir: &Path, world: &Arc<World>, journal: Arc<Journal>) -> Arc<Runner> {
    let supervisor = env!("CARGO_BIN_EXE_pgleap-agent").into();
    let config = Arc::new(fake::config(state_dir, "db1"));
    Runner::with_supervisor(config, fake::no_tls(state_dir), journal, Fake::table(world), supervisor)
}

async fn outcome(mut watch: Watch) -> Outcome {
    let ended = watch.finished.wait_for(Option::is_some);
    let Finished { outcome } =
        tokio::time::timeout(Duration::from_secs(30), ended).await.unwrap().unwrap().clone().unwrap();
    outcome.unwrap()
}

async fn run(runner: &Arc<Runner>, attempt: u64, verb: Verb) -> Outcome {
    outcome(runner.run(request("s", 1, attempt, verb)).await.unwrap()).await
}

fn already(outcome: &Outcome) -> bool {
    let Outcome::Done(done) = outcome else { panic!("not done: {outcome:?}") };
    done.already
}

fn failure(outcome: Outcome) -> Diagnostic {
    let Outcome::Failed(failed) = outcome else { panic!("not failed: {outcome:?}") };
    failed.diagnostic()
}

#[tokio::test]
async fn step_and_undo_are_idempotent() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Plain);
    let runner = runner(directory.path(), &world);
    assert!(!already(&run(&runner, 1, Verb::Do).await));
    assert!(!already(&run(&runner, 1, Verb::Do).await), "the same start gets the outcome of before");
    assert_eq!(world.calls(), ["probe", "act", "verify"]);
    assert!(already(&run(&runner, 2, Verb::Do).await), "a newer attempt probes, and finds it done");
    run(&runner, 3, Verb::Undo).await;
    run(&runner, 4, Verb::Undo).await;
    assert!(!already(&run(&runner, 5, Verb::Do).await));
    let expected = ["probe", "act", "verify", "probe", "undo", "undo", "probe", "act", "verify"];
    assert_eq!(world.calls(), expected);
}

#[tokio::test]
async fn invalid_step_request_is_refused_and_not_journaled() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Plain);
    let journal = Arc::new(Journal::open(directory.path()).unwrap());
    let runner = runner_on(directory.path(), &world, journal.clone());
    let good = request("s", 1, 1, Verb::Do);
    let mut wrong = vec![good.clone(); 7];
    wrong[0].operation = "../x".into();
    wrong[1].step = String::new();
    wrong[2].token = None;
    wrong[3].verb = 0;
    wrong[4].action = None;
    wrong[5].action = Some(Default::default());
    wrong[6].operation = "rehearsal".into();
    for request in wrong {
        assert!(matches!(runner.run(request).await.unwrap_err(), RunError::Invalid(_)));
    }
    assert_eq!(journal.step("c-000001", "s").unwrap(), None);
    assert!(world.calls().is_empty());
}

#[tokio::test]
async fn stale_fencing_token_is_refused_after_agent_restart() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Plain);
    let first = runner(directory.path(), &world);
    outcome(first.run(request("s", 2, 5, Verb::Do)).await.unwrap()).await;
    first.shut_down().await;
    drop(first);
    let next = runner(directory.path(), &world);
    let before = world.calls();
    for (term, attempt) in [(1, 9), (2, 4)] {
        let error = next.run(request("s", term, attempt, Verb::Do)).await.unwrap_err();
        assert!(matches!(error, RunError::Journal(JournalError::Refused(_))), "{error}");
    }
    assert!(already(&outcome(next.run(request("s", 3, 5, Verb::Do)).await.unwrap()).await));
    assert_eq!(world.calls().len(), before.len() + 1);
}

#[tokio::test]
async fn step_waits_for_an_agent_with_another_protocol() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::OtherProtocol);
    let runner = runner(directory.path(), &world);
    let Outcome::Blocked(blocked) = run(&runner, 1, Verb::Do).await else { panic!("not blocked") };
    assert!(blocked.diagnostic().is(Code::AgentTooOld));
    world.behave(Behaviour::Plain);
    assert!(!already(&run(&runner, 1, Verb::Do).await));
}

#[tokio::test]
async fn blocked_step_reports_reason_and_can_run_later() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Blocked);
    let runner = runner(directory.path(), &world);
    let Outcome::Blocked(blocked) = run(&runner, 1, Verb::Do).await else { panic!("not blocked") };
    assert_eq!(blocked.diagnostic, Some(fake::blocked().diagnostic));
    assert_eq!(blocked.reason, fake::blocked().to_string());
    world.behave(Behaviour::Plain);
    assert!(!already(&run(&runner, 1, Verb::Do).await));
}

#[tokio::test]
async fn panic_fails_the_step_but_not_the_agent() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Panic);
    let journal = Arc::new(Journal::open(directory.path()).unwrap());
    let runner = runner_on(directory.path(), &world, journal.clone());
    let error = failure(run(&runner, 1, Verb::Do).await);
    assert!(error.is(Code::StepInterrupted), "{error}");
    assert!(error.message.contains("the fake panics") && error.message.contains("step s"), "{error}");
    assert_eq!(journal.step("c-000001", "s").unwrap().unwrap().state, State::Failed);
    assert_eq!(failure(run(&runner, 1, Verb::Do).await), error, "journaled");
    world.behave(Behaviour::Plain);
    assert!(!already(&run(&runner, 2, Verb::Do).await));
}

#[tokio::test]
async fn failed_step_reports_its_last_log_lines() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Fail);
    let runner = runner(directory.path(), &world);
    let Outcome::Failed(failed) = run(&runner, 1, Verb::Do).await else { panic!("not failed") };
    assert_eq!(failed.diagnostic, Some(fake::failure().diagnostic));
    assert_eq!(failed.message, fake::failure().to_string());
    assert_eq!(failed.evidence, ["fake: acting"]);
}

#[tokio::test]
async fn second_caller_joins_step_and_lost_caller_does_not_stop_it() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Hold);
    let runner = runner(directory.path(), &world);
    drop(runner.run(request("s", 1, 1, Verb::Do)).await.unwrap());
    until("the step acts", || world.calls().contains(&"act")).await;
    let same = runner.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    let newer = runner.run(request("s", 2, 2, Verb::Do)).await.unwrap();
    assert!(!newer.recent.is_empty(), "a late watcher gets the earlier events");
    // The newer fencing token counts from now on.
    assert!(runner.run(request("s", 1, 2, Verb::Do)).await.is_err());
    world.release();
    assert!(!already(&outcome(same).await));
    assert!(!already(&outcome(newer).await));
    assert_eq!(world.calls(), ["probe", "act", "verify"]);
}

#[tokio::test]
async fn changed_action_restarts_running_step() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Hold);
    let runner = runner(directory.path(), &world);
    let before = runner.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    until("the step acts", || world.calls().contains(&"act")).await;
    let mut changed = request("s", 1, 2, Verb::Do);
    changed.action.as_mut().unwrap().kind = Some(Kind::CatchUp(Default::default()));
    let after = runner.run(changed).await.unwrap();
    assert!(failure(outcome(before).await).is(Code::StepInterrupted));
    until("the step acts again", || world.calls().len() == 4).await;
    world.release();
    assert!(!already(&outcome(after).await));
    assert_eq!(world.calls(), ["probe", "act", "probe", "act", "verify"]);
}

#[tokio::test]
async fn undo_interrupts_running_step_and_blocks_its_next_start() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Hold);
    let journal = Arc::new(Journal::open(directory.path()).unwrap());
    let runner = runner_on(directory.path(), &world, journal.clone());
    let doing = runner.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    until("the step acts", || world.calls().contains(&"act")).await;
    let undoing = runner.run(request("s", 1, 2, Verb::Undo)).await.unwrap();
    assert!(failure(outcome(doing).await).is(Code::StepInterrupted));
    until("the undo is held", || world.calls().contains(&"undo")).await;
    let error = runner.run(request("s", 1, 3, Verb::Do)).await.unwrap_err();
    assert!(matches!(&error, RunError::Busy(step) if step == "s"), "{error}");
    world.release();
    assert!(matches!(outcome(undoing).await, Outcome::Done(_)));
    assert_eq!(world.calls(), ["probe", "act", "undo"], "the act did not finish");
    assert_eq!(journal.step("c-000001", "s").unwrap().unwrap().state, State::Undone);
    assert!(!already(&run(&runner, 3, Verb::Do).await), "the rejected token was not used up");
}

#[tokio::test]
async fn undo_waits_for_short_program_of_interrupted_step() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Program);
    let runner = runner(directory.path(), &world);
    let _doing = runner.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    let mark = directory.path().join("program");
    until("the program runs", || mark.with_extension("begun").exists()).await;
    let undoing = runner.run(request("s", 1, 2, Verb::Undo)).await.unwrap();
    std::fs::write(mark.with_extension("release"), "").unwrap();
    assert!(matches!(outcome(undoing).await, Outcome::Done(_)));
    assert_eq!(world.calls(), ["probe", "act", "undo after the program"]);
}

#[tokio::test]
async fn undo_stops_job_of_step_even_after_agent_restart() {
    for restart in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let world = World::new(Behaviour::Job);
        let mut runner = runner(directory.path(), &world);
        let _doing = runner.run(request("s", 1, 1, Verb::Do)).await.unwrap();
        let mark = directory.path().join("job.begun");
        until("the job runs", || mark.exists()).await;
        if restart {
            runner.shut_down().await;
            assert!(matches!(
                runner.run(request("s", 1, 1, Verb::Do)).await.unwrap_err(),
                RunError::ShuttingDown
            ));
            drop(runner);
            runner = self::runner(directory.path(), &world);
        }
        assert!(matches!(run(&runner, 2, Verb::Undo).await, Outcome::Done(_)));
        assert!(world.calls().contains(&"undo after the job"), "{:?}", world.calls());
        assert!(!directory.path().join("jobs/c-000001/s").exists(), "the records of a finished step go");
    }
}

#[tokio::test]
async fn restarted_agent_joins_running_job() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Job);
    let first = runner(directory.path(), &world);
    let watch = first.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    until("the job runs", || directory.path().join("job.begun").exists()).await;
    first.shut_down().await;
    let mut finished = watch.finished;
    assert!(finished.wait_for(Option::is_some).await.is_err(), "an abandoned run has no outcome");
    drop(first);

    let next = runner(directory.path(), &world);
    let watch = next.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    std::fs::write(directory.path().join("job.release"), "").unwrap();
    assert!(!already(&outcome(watch).await));
    let runs = std::fs::read_to_string(directory.path().join("job.begun")).unwrap();
    assert_eq!(runs.lines().count(), 1);
}

#[tokio::test]
async fn concurrent_rehearsals_share_one_run_and_are_not_journaled() {
    let directory = tempfile::tempdir().unwrap();
    let world = World::new(Behaviour::Hold);
    let journal = Arc::new(Journal::open(directory.path()).unwrap());
    let runner = runner_on(directory.path(), &world, journal.clone());
    let first = runner.rehearse(fake::rehearsal("n1")).await.unwrap();
    until("it acts", || world.calls().contains(&"act")).await;
    let second = runner.rehearse(fake::rehearsal("n1")).await.unwrap();
    world.release();
    assert!(!already(&outcome(first).await));
    assert!(!already(&outcome(second).await));
    assert_eq!(world.calls(), ["probe", "act", "verify"]);
    assert_eq!(journal.step("rehearsal", "n1").unwrap(), None);
}
