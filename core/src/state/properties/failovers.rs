//! Histories with a failover after the operation became ready for switchover.

use super::*;
use crate::plan::tests::move_plan_on_17;
use crate::plan::{Adoption, Primary};

fn ready(writer: Side) -> Gate {
    let mut gate = Gate(started(move_plan_on_17().steps));
    run_to_rest(&mut gate.0, "c-1");
    if writer == Side::New {
        let attempt = gate.begin(5, writer);
        gate.traffic(5, Kind::Decide, attempt).unwrap();
        end_switchover(&mut gate.0, "c-1");
    }
    assert_eq!(gate.operation().status, Status::Ready);
    gate
}

/// The command for a failover of the new cluster.
fn failover(gate: &Gate, to: &str, timeline: u32) -> Command {
    let (before, writer) = (&gate.operation().plan, gate.operation().traffic.writer);
    let old = Primary { node: "old-0".into(), timeline: 1, fork: None };
    let new = Primary { node: to.into(), timeline, fork: Some(200) };
    let adoption = Adoption { old, new, writer, was_equal: true };
    let plan = Arc::new(adoption.plan(before, &before.traffic_topology().unwrap(), |_| true).unwrap());
    Command::FailoverAdopted {
        operation: "c-1".into(),
        plan,
        writer,
        timelines: [1, timeline],
        reason: to.into(),
    }
}

fn failed_over(writer: Side) -> Gate {
    let mut gate = ready(writer);
    gate.apply(5, failover(&gate, "new-1", 2)).unwrap();
    gate
}

fn run(gate: &mut Gate, id: &str, outcome: Outcome) {
    let attempt = gate.start_step(id, Verb::Do);
    gate.end_step(id, attempt, outcome);
}

fn next_steps(gate: &Gate) -> Vec<String> {
    runnable(gate.operation()).into_iter().map(|step| step.id).collect()
}

fn assert_rejected(gate: &mut Gate, command: Command) {
    let before = gate.operation().clone();
    gate.apply(5, command).unwrap_err();
    assert_eq!(*gate.operation(), before);
}

fn finish() -> Command {
    Command::Finish { operation: "c-1".into(), decommission: false }
}

#[test]
fn steps_that_name_a_primary_run_again_and_standbys_may_be_late() {
    let mut gate = failed_over(Side::Old);
    assert_eq!([Side::Old, Side::New].map(|side| gate.operation().timeline(side)), [1, 2]);
    assert!(gate.operation().traffic.token > ready(Side::Old).operation().traffic.token);
    assert_rejected(&mut gate, start_step("c-1", "route.keep_traffic/new-1", Verb::Do));
    // Poolers and the write owner do not wait for the subscriber.
    for id in [
        "route.stage_pooler/pool-0",
        "route.stage_pooler/pool-1",
        "route.keep_traffic/old-0",
        "route.subscribe",
        "replicate.subscribe",
        "route.keep_traffic/new-1",
    ] {
        gate.refused(5, Kind::Begin(Side::New), 0);
        run(&mut gate, id, done());
    }
    assert_eq!(gate.operation().status, Status::Ready);
    assert_eq!(
        next_steps(&gate),
        ["old-1", "old-2", "new-0"].map(|node| format!("route.keep_traffic/{node}"))
    );
}

#[test]
fn second_failover_waits_for_the_runs_for_the_first() {
    let mut gate = failed_over(Side::Old);
    let attempt = gate.start_step("route.subscribe", Verb::Do);
    run(&mut gate, "replicate.subscribe", failed("the node has become a standby"));
    let second = failover(&gate, "new-0", 3);
    assert_rejected(&mut gate, second.clone());
    gate.end_step("route.subscribe", attempt, done());
    gate.apply(5, second).unwrap();
    run_to_rest(&mut gate.0, "c-1");
    assert_eq!(gate.operation().status, Status::Ready);
}

#[test]
fn stale_or_untimely_adoption_is_rejected() {
    let mut gate = ready(Side::Old);
    let (command, unknown_timeline) = (failover(&gate, "new-1", 2), failover(&gate, "new-1", 0));
    assert_rejected(&mut gate, unknown_timeline);
    gate.begin(5, Side::New);
    let never_ready = Gate(started(move_plan_on_17().steps));
    for mut gate in [gate, never_ready, ready(Side::New), failed_over(Side::Old)] {
        assert_rejected(&mut gate, command.clone());
    }
}

#[test]
fn finish_does_not_wait_for_the_steps_if_the_new_cluster_accepts_writes() {
    assert_rejected(&mut failed_over(Side::Old), finish());
    let mut stopped = failed_over(Side::New);
    run(&mut stopped, "route.subscribe", failed("the server is down"));
    assert!(matches!(stopped.operation().status, Status::Stopped(_)));
    for mut gate in [failed_over(Side::New), stopped] {
        gate.cancel().unwrap_err();
        gate.apply(5, finish()).unwrap();
        let undone = run_to_rest(&mut gate.0, "c-1");
        for id in ["replicate.subscribe", "route.subscribe", "route.stage_pooler/pool-0"] {
            assert!(undone.iter().any(|step| step == id), "{id}: {undone:?}");
        }
        assert_eq!(gate.operation().status, Status::Finished);
    }
}
