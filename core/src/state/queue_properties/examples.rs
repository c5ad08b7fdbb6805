//! Histories made by hand: waves, holds and rollouts.

use super::super::rollout::WaveWait;
use super::*;
use crate::state::samples::reason;

/// Three waves without limits: a canary, a second cluster, and two others. Each cluster has hosts of its own.
fn waves(soak_hours: u64) -> World {
    let hosts = (0..CLUSTERS).map(|n| [n, n]).collect();
    let mut world = World::new(Setup { hosts, operations: None, per_rack: None, windows: false });
    let operations: Vec<NewOperation> = (0..4).map(|n| world.new_operation(n)).collect();
    let wave = |ids: &[NewOperation]| Wave {
        operations: ids.iter().map(|one| one.id.clone()).collect(),
        soak_ms: soak_hours * 3_600_000,
    };
    let waves = vec![wave(&operations[..1]), wave(&operations[1..2]), wave(&operations[2..])];
    let rollout = Some(NewRollout { id: "r".into(), waves });
    world.apply(Command::Queue { operations, rollout, generation: 1, accept_warnings: false }).unwrap();
    world
}

impl World {
    fn next(&self) -> Vec<String> {
        self.state.admissible(self.at()).operations
    }

    fn run_until_ready(&mut self, id: &str) {
        self.admit(id.to_owned()).unwrap();
        self.run(id);
        assert_eq!(self.state.operations[id].status, Status::Ready);
    }

    fn front(&self) -> Option<WaveWait> {
        self.state.rollouts["r"].front(&self.state.operations, self.at()).wait
    }
}

#[test]
fn a_stopped_canary_stops_the_rest_until_it_is_retried_to_success() {
    let mut world = waves(0);
    assert_eq!(world.next(), ["c0-1"]);
    world.admit("c0-1".into()).unwrap();
    assert_eq!(world.front(), Some(WaveWait::InProgress(1)));
    world.step("c0-1", false);
    assert_eq!(world.front(), Some(WaveWait::Failed(vec!["c0-1".into()])));
    assert_eq!(world.next(), Vec::<String>::new());
    let refused = world.admit("c1-2".into()).unwrap_err().to_string();
    assert!(refused.contains("c0-1 failed") && refused.contains("pgleap proceed r"), "{refused}");
    world.apply(Command::Retry { operation: "c0-1".into() }).unwrap();
    assert_eq!(world.next(), Vec::<String>::new());
    world.run("c0-1");
    assert_eq!(world.next(), ["c1-2"]);
    // A canary that is disturbed after it was ready stops what has not started, whichever wave it is in.
    world.run_until_ready("c1-2");
    assert_eq!(world.next(), ["c2-3", "c3-4"]);
    world.admit("c2-3".into()).unwrap();
    let disturbed = Command::Disturbed {
        operation: "c0-1".into(),
        reason: reason("failed over"),
        evidence: Vec::new(),
        failover: true,
    };
    world.apply(disturbed).unwrap();
    assert_eq!(world.next(), Vec::<String>::new());
    world.apply(Command::Retry { operation: "c0-1".into() }).unwrap();
    assert_eq!(world.next(), ["c3-4"]);
}

#[test]
fn proceed_accepts_only_the_current_failures() {
    let mut world = waves(0);
    world.admit("c0-1".into()).unwrap();
    let refused = world.apply(Command::Proceed { name: "r".into() }).unwrap_err().to_string();
    assert!(refused.contains("not yet ready"), "{refused}");
    world.apply(Command::Cancel { operation: "c0-1".into() }).unwrap();
    assert_eq!(world.next(), Vec::<String>::new());
    world.apply(Command::Proceed { name: "r".into() }).unwrap();
    assert_eq!(world.next(), ["c1-2"]);
    world.admit("c1-2".into()).unwrap();
    world.step("c1-2", false);
    assert_eq!(world.front(), Some(WaveWait::Failed(vec!["c1-2".into()])));
}

#[test]
fn new_operation_replaces_a_cancelled_one_in_its_wave() {
    let mut world = waves(0);
    world.apply(Command::Cancel { operation: "c0-1".into() }).unwrap();
    assert_eq!(world.front(), Some(WaveWait::Failed(vec!["c0-1".into()])));
    world.attempt(&Try::One { cluster: 0 });
    assert_eq!(world.front(), Some(WaveWait::InProgress(1)));
    let [again] = &world.next()[..] else { panic!("{:?}", world.next()) };
    world.run_until_ready(&again.clone());
    assert_eq!(world.next(), ["c1-2"]);
}

#[test]
fn a_wave_soaks_and_proceed_cuts_it_short() {
    let mut world = waves(24);
    world.run_until_ready("c0-1");
    let until = Timestamp::from_second(24 * HOUR).unwrap();
    assert_eq!(world.front(), Some(WaveWait::Soaks(until)));
    let next = world.state.admissible(world.at());
    assert_eq!((next.operations.len(), next.again), (0, Some(until)));
    world.now = 24 * HOUR;
    world.run_until_ready("c1-2");
    assert_eq!(world.next(), Vec::<String>::new());
    // A hold comes first: proceed lifts it, and nothing else.
    world.apply(Command::Hold { name: "r".into(), at: None }).unwrap();
    world.apply(Command::Proceed { name: "r".into() }).unwrap();
    assert_eq!(world.next(), Vec::<String>::new());
    world.apply(Command::Proceed { name: "r".into() }).unwrap();
    assert_eq!(world.next(), ["c2-3", "c3-4"]);
}

#[test]
fn hold_blocks_the_next_step_but_not_a_rollback() {
    let mut world = waves(0);
    world.admit("c0-1".into()).unwrap();
    world.apply(Command::Hold { name: "c0-1".into(), at: Some(Phase::Convert) }).unwrap();
    assert!(world.state.operations["c0-1"].held().is_none(), "it only holds later");
    world.run("c0-1");
    let operation = &world.state.operations["c0-1"];
    assert_eq!((operation.phase(), &operation.status), (Some(Phase::Convert), &Status::Running));
    assert!(operation.held().is_some());
    let refused = world.apply(Command::Hold { name: "c0-1".into(), at: Some(Phase::Seed) }).unwrap_err();
    assert!(refused.to_string().contains("phase has already started"), "{refused}");
    world.apply(Command::Proceed { name: "c0-1".into() }).unwrap();
    world.run("c0-1");
    world.apply(Command::Hold { name: "c0-1".into(), at: None }).unwrap();
    let begin = |to| Command::BeginSwitchover { operation: "c0-1".into(), to, accepted: Vec::new() };
    let refused = world.apply(begin(Side::New)).unwrap_err().to_string();
    assert!(refused.contains("held by test") && refused.contains("pgleap proceed c0"), "{refused}");
    world.apply(Command::Proceed { name: "c0-1".into() }).unwrap();
    world.apply(begin(Side::New)).unwrap();
    world.end_switchover("c0-1");
    // Rollback is never held.
    world.apply(Command::Hold { name: "c0-1".into(), at: None }).unwrap();
    world.apply(begin(Side::Old)).unwrap();
    world.end_switchover("c0-1");
    world.apply(Command::Cancel { operation: "c0-1".into() }).unwrap();
    let refused = world.apply(Command::Hold { name: "c0-1".into(), at: None }).unwrap_err().to_string();
    assert!(refused.contains("cannot hold"), "{refused}");
    world.run("c0-1");
    assert_eq!(world.state.operations["c0-1"].status, Status::Cancelled);
}

#[test]
fn held_switchover_ends_with_its_attempt() {
    let mut world = waves(0);
    world.run_until_ready("c0-1");
    let operation = || "c0-1".to_owned();
    let begin = Command::BeginSwitchover { operation: operation(), to: Side::New, accepted: Vec::new() };
    world.apply(begin).unwrap();
    let Reply::Started { attempt, .. } =
        world.apply(Command::SwitchoverStarted { operation: operation() }).unwrap()
    else {
        panic!()
    };
    world.apply(Command::Hold { name: operation(), at: None }).unwrap();
    let (reason, evidence) = (reason("a transaction blocked the pause"), Vec::new());
    let failed = Command::SwitchoverFailed { operation: operation(), attempt, reason, evidence, again: true };
    world.apply(failed).unwrap();
    world.apply(Command::SwitchoverUndone { operation: operation(), attempt, waited_us: None }).unwrap();
    let traffic = &world.state.operations["c0-1"].traffic;
    assert_eq!((traffic.writer, traffic.switchover.is_none()), (Side::Old, true));
    assert_eq!(world.state.operations["c0-1"].status, Status::Ready);
}

#[test]
fn a_conversion_is_not_left_between_slots_and_subscriptions() {
    let mut world = waves(0);
    world.admit("c0-1".into()).unwrap();
    // Up to the end of convert; then the window closes.
    (0..3).for_each(|_| assert!(world.step("c0-1", true)));
    let policy = Policy {
        windows: vec![Window {
            clusters: Vec::new(),
            days: [true; 7],
            from: 60,
            to: 120,
            zone: Zone { name: "UTC".into(), offset: 0, changes: Vec::new() },
        }],
        ..Policy::default()
    };
    let keeps = (0..4).map(|n| format!("c{n}")).collect();
    let fleet = Command::ApplyFleet { toml: String::new(), generation: 2, keeps, policy };
    world.apply(fleet).unwrap();
    while world.step("c0-1", true) {}
    assert_eq!(world.state.operations["c0-1"].phase(), Some(Phase::Route));
    world.now = HOUR;
    world.run("c0-1");
    assert_eq!(world.state.operations["c0-1"].status, Status::Ready);
}

#[test]
fn cancelling_a_rollout_cancels_queued_operations() {
    let mut world = waves(0);
    world.admit("c0-1".into()).unwrap();
    world.apply(Command::Cancel { operation: "r".into() }).unwrap();
    assert_eq!(world.queued(), Vec::<String>::new());
    assert_eq!(world.state.operations["c0-1"].status, Status::Running);
    assert!(world.apply(Command::Cancel { operation: "r".into() }).is_err());
}

#[test]
fn shared_host_delays_no_operation() {
    let hosts = (0..CLUSTERS).map(|n| [0, n + 1]).collect();
    let mut world = World::new(Setup { hosts, operations: None, per_rack: None, windows: false });
    let start = |world: &World, cluster: usize, shared: &[&str]| {
        let plan = Arc::unwrap_or_clone(world.plan(cluster))
            .for_log(shared.iter().map(|&host| host.into()).collect());
        Command::StartOperation { id: format!("c{cluster}-1"), plan: plan.into(), generation: 1 }
    };
    world.apply(start(&world, 0, &[])).unwrap();
    let unshared = world.apply(start(&world, 1, &[]));
    assert!(matches!(unshared, Err(Rejection::HostBusy { .. })), "{unshared:?}");
    world.apply(start(&world, 1, &["h0"])).unwrap();
    assert_eq!(State::restore(&world.state.snapshot().unwrap()).unwrap(), world.state);
}
