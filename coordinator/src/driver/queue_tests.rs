//! The driver with hundreds of operations: an operation that did not change costs nothing. Also measurements
//! to run by hand.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use pgleap_common::tls::Role;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::desired_tasks::desired_tasks;
use super::{Agents, Driver, Live};
use crate::raft::{Raft, RaftThread, View};
use crate::testing::{FakeAgent, Pki, open_raft};
use pgleap_core::fleet::{Limits, Policy};
use pgleap_core::plan::{Plan, PlannedStep};
use pgleap_core::state::samples::{done, end_step, envelope, plan, start_step, step};
use pgleap_core::state::{Command, NewOperation, Position, Reply, State, Status, Verb, runnable};

/// A driver that gets its views from the test. Its tasks never run.
struct ByHand {
    driver: Driver,
    raft: Raft,
    state: State,
    _thread: RaftThread,
    _data: tempfile::TempDir,
    _pki: Pki,
}

impl ByHand {
    fn new() -> ByHand {
        let (pki, data) = (Pki::new(), tempfile::tempdir().unwrap());
        let (raft, thread) = open_raft(&data.path().join("data"));
        let agents = Arc::new(Agents::new(pki.identity(Role::Coordinator, "c1"), raft.clone()));
        let driver = Driver::new(raft.clone(), agents, Arc::new(Live::default()), "c1");
        ByHand { driver, raft, state: State::default(), _thread: thread, _data: data, _pki: pki }
    }

    fn apply(&mut self, command: Command) -> Reply {
        let index = self.state.applied + 1;
        self.state.apply(Position { index, term: 1 }, &envelope(index, command)).unwrap()
    }

    fn reconcile(&mut self) {
        let view = View { state: Arc::new(self.state.clone()), leading: Some(1), ..self.raft.latest() };
        self.driver.reconcile(&view, Timestamp::UNIX_EPOCH, false);
    }

    fn begin(&mut self, n: usize, steps: usize) {
        self.apply(Command::StartOperation {
            id: format!("c{n}-1"),
            plan: chain(n, steps, "127.0.0.1:1"),
            generation: 0,
        });
    }
}

/// A plan whose steps follow each other, on a host of its own.
fn chain(n: usize, steps: usize, agent: &str) -> Arc<Plan> {
    let steps: Vec<PlannedStep> = (0..steps)
        .map(|s| {
            let before = s.checked_sub(1).map(|s| format!("seed.step/{s}"));
            let after: Vec<&str> = before.iter().map(String::as_str).collect();
            step(&format!("seed.step/{s}"), &format!("h{n}"), agent, &after)
        })
        .collect();
    plan(&format!("c{n}"), steps)
}

#[tokio::test]
async fn unchanged_operation_is_skipped() {
    let mut hand = ByHand::new();
    (0..3).for_each(|n| hand.begin(n, 2));
    hand.reconcile();
    assert_eq!(hand.driver.tasks.len(), 6, "each has a step, and the watch for other releases");
    let state = hand.state.clone();
    assert_eq!(hand.driver.changed(&state, true), BTreeSet::new());
    assert!(!hand.driver.queue.stale);
    hand.apply(start_step("c1-1", "seed.step/0", Verb::Do));
    let state = hand.state.clone();
    assert_eq!(hand.driver.changed(&state, false), ["c1-1".to_owned()].into());
    // A step lets no queued operation start; the end of an operation does.
    assert!(!hand.driver.queue.stale);
    hand.reconcile();
    hand.apply(Command::Cancel { operation: "c2-1".into() });
    hand.reconcile();
    assert_eq!(hand.driver.known.len(), 2);
}

#[tokio::test]
async fn admissible_operations_follow_the_state() {
    let mut hand = ByHand::new();
    let limits = Limits { operations: Some(1), per_rack: None };
    let policy = Policy { limits, ..Policy::default() };
    hand.apply(Command::ApplyFleet { toml: String::new(), generation: 1, keeps: Vec::new(), policy });
    for n in 0..3 {
        let hosts = [format!("h{n}")].into();
        let (id, cluster) = (format!("c{n}-1"), format!("c{n}"));
        let operations =
            vec![NewOperation { id, cluster, old_major: 15, new_major: 18, hosts, rehearsal: false }];
        hand.apply(Command::Queue { operations, rollout: None, generation: 1, accept_warnings: false });
    }
    hand.reconcile();
    let turn = |hand: &ByHand| hand.driver.queue.turn.iter().cloned().collect::<Vec<_>>();
    assert_eq!((turn(&hand), hand.driver.tasks.len()), (vec!["c0-1".to_owned()], 1));
    let admit = |n: usize| Command::Admit {
        operation: format!("c{n}-1"),
        plan: chain(n, 1, "127.0.0.1:1"),
        generation: 1,
    };
    hand.apply(admit(0));
    hand.reconcile();
    assert_eq!(turn(&hand), Vec::<String>::new());
    hand.apply(Command::Hold { name: "c1-1".into(), at: None });
    hand.apply(Command::Cancel { operation: "c0-1".into() });
    hand.reconcile();
    assert_eq!(turn(&hand), ["c2-1"]);
    hand.apply(Command::Proceed { name: "c1-1".into() });
    hand.reconcile();
    assert_eq!(turn(&hand), ["c1-1"]);
    let policy = Policy::default();
    let keeps = vec!["c1".into(), "c2".into()];
    hand.apply(Command::ApplyFleet { toml: String::new(), generation: 2, keeps, policy });
    hand.reconcile();
    assert_eq!(turn(&hand), ["c1-1", "c2-1"]);
}

fn size(name: &str, usual: usize) -> usize {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// `cargo test -p pgleap-coordinator --lib queue_tests -- --ignored --nocapture`, with OPERATIONS and STEPS.
#[tokio::test]
#[ignore = "a measurement: what the driver itself takes for every change of many operations"]
#[allow(clippy::print_stdout)]
async fn measure_the_driver_alone() {
    let (operations, steps) = (size("OPERATIONS", 300), size("STEPS", 40));
    let mut hand = ByHand::new();
    (0..operations).for_each(|n| hand.begin(n, steps));
    let (mut views, mut reconciling, mut all, mut looks) = (0, 0, 0, 0);
    for _ in 0..steps {
        for n in 0..operations {
            let operation = format!("c{n}-1");
            let next = runnable(&hand.state.operations[&operation]).remove(0);
            let (step, verb) = (next.id, next.verb);
            let started = hand.apply(start_step(&operation, &step, verb));
            let Reply::Started { attempt, .. } = started else { panic!() };
            reconciling += cpu(|| hand.reconcile());
            hand.apply(end_step(&operation, &step, attempt, done()));
            reconciling += cpu(|| hand.reconcile());
            views += 2;
            // What it would be to evaluate every operation at every change.
            if n % 50 == 0 {
                let wanted = |operation| desired_tasks(&hand.state, operation, false, Timestamp::UNIX_EPOCH);
                all += cpu(|| drop(hand.state.active().map(|one| wanted(one)).collect::<Vec<_>>()));
                looks += 1;
            }
        }
    }
    println!(
        "{operations} operations of {steps} steps, {views} views: {} us a view; looking at all of them: {} us",
        reconciling / views / 1000,
        all / looks / 1000
    );
}

/// Processor time that this thread needs, in nanoseconds. Other load on the machine does not count.
fn cpu(work: impl FnOnce()) -> u64 {
    let spent = || {
        let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        stat.split(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let before = spent();
    work();
    spent() - before
}

/// Measures the same from end to end: log with its fsyncs, mutual TLS, an agent for each operation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement: many operations with an agent each"]
#[allow(clippy::print_stdout)]
async fn measure_many_operations() {
    let (operations, steps) = (size("OPERATIONS", 300), size("STEPS", 40));
    let (pki, data) = (Pki::new(), tempfile::tempdir().unwrap());
    let mut plans = Vec::new();
    for n in 0..operations {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = format!("h{n}");
        let address = FakeAgent::new(&host).serve(&pki.identity(Role::Agent, &host), listener);
        plans.push(chain(n, steps, &address.to_string()));
    }
    let (raft, mut thread) = open_raft(&data.path().join("data"));
    let agents = Arc::new(Agents::new(pki.identity(Role::Coordinator, "c1"), raft.clone()));
    let driver = Driver::new(raft.clone(), agents, Arc::new(Live::default()), "c1");
    let stop = CancellationToken::new();
    let driving = tokio::spawn(driver.run(stop.clone()));
    let since = Instant::now();
    for (n, plan) in plans.into_iter().enumerate() {
        let command = Command::StartOperation { id: format!("c{n}-1"), plan, generation: 0 };
        raft.propose("operator test", None, command).await.unwrap();
    }
    let mut view = raft.watch();
    let done = |view: &View| {
        view.state.operations.len() == operations
            && view.state.operations.values().all(|operation| operation.status == Status::Ready)
    };
    view.wait_for(done).await.unwrap();
    let took = since.elapsed().as_secs_f64();
    let entries = raft.latest().state.applied;
    println!(
        "{operations} operations of {steps} steps: {took:.1} s, {:.0} steps a second, {entries} entries",
        (operations * steps) as f64 / took
    );
    stop.cancel();
    driving.await.unwrap();
    raft.stop();
    thread.ended().await.unwrap();
}
