//! Histories with a failover.

use super::*;
use crate::plan::tests::move_plan_on_17;
use crate::plan::{Adoption, Primary};
use crate::state::Readiness;

pub(super) fn ready(writer: Side) -> Gate {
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
pub(super) fn failover(gate: &Gate, to: &str, timeline: u32) -> Command {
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
        readiness: Readiness::Reached,
        awaits_steps: false,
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

pub(super) fn next_steps(gate: &Gate) -> Vec<String> {
    runnable(gate.operation()).into_iter().map(|step| step.id).collect()
}

pub(super) fn assert_rejected(gate: &mut Gate, command: Command) {
    let before = gate.operation().clone();
    gate.apply(5, command).unwrap_err();
    assert_eq!(*gate.operation(), before);
}

fn finish() -> Command {
    Command::Finish { operation: "c-1".into(), takeover: Default::default(), decommission: false }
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
fn second_failover_restarts_running_steps() {
    let mut gate = failed_over(Side::Old);
    gate.start_step("route.subscribe", Verb::Do);
    gate.apply(5, failover(&gate, "new-0", 3)).unwrap();
    assert_eq!(gate.operation().steps["route.subscribe"].state, StepState::Pending);
    run_to_rest(&mut gate.0, "c-1");
    assert_eq!(gate.operation().status, Status::Ready);
}

#[test]
fn lost_pooler_host_can_be_abandoned_after_a_failover() {
    const LOST: &str = "route.stage_pooler/pool-0";
    let mut gate = failed_over(Side::New);
    while let Some(id) = next_steps(&gate).into_iter().find(|id| id != LOST) {
        run(&mut gate, &id, done());
    }
    assert_eq!(gate.operation().status, Status::Running);
    let [primary, pooler] = ["route.subscribe", LOST].map(|id| Command::Abandon {
        operation: "c-1".into(),
        host: gate.operation().plan.step(id).unwrap().host.clone(),
    });
    assert_rejected(&mut gate, primary);
    gate.apply(5, pooler).unwrap();
    assert_eq!((&gate.operation().status, next_steps(&gate)), (&Status::Ready, Vec::new()));
}

/// The command for a failover of `side` to its second node, before the operation is ready for switchover.
fn early_failover(operation: &Operation, side: Side) -> Command {
    let [old, new] = [Side::Old, Side::New].map(|of| Primary {
        node: format!("{of}-{}", u8::from(of == side)),
        timeline: if of == side { 2 } else { operation.may_fail_over(of).into() },
        fork: (of == side).then_some(200),
    });
    let (timelines, writer, before) = ([old.timeline, new.timeline], Side::Old, &operation.plan);
    let adoption = Adoption { old, new, writer, was_equal: false };
    let plan = Arc::new(adoption.early_plan(before, &before.traffic_topology().unwrap(), |_| false).unwrap());
    Command::FailoverAdopted {
        operation: "c-1".into(),
        plan,
        writer,
        timelines,
        readiness: Readiness::NotYet,
        awaits_steps: false,
        reason: String::new(),
    }
}

#[test]
fn failover_during_any_step_after_the_conversion_needs_nothing_from_the_former_primary() {
    let (mut upgrade, mut is_converted) = (Gate(started(move_plan_on_17().steps)), false);
    while let Some(current) = next_steps(&upgrade).first() {
        let attempt = upgrade.start_step(current, Verb::Do);
        for side in [Side::Old, Side::New].into_iter().filter(|side| upgrade.operation().may_fail_over(*side))
        {
            let (mut gate, command) = (Gate(upgrade.0.clone()), early_failover(upgrade.operation(), side));
            assert_eq!(gate.apply(5, command).is_ok(), is_converted, "{side} at {current}");
            if !is_converted {
                continue;
            }
            assert_rejected(&mut gate, finish());
            let lost = upgrade.operation().plan.traffic_topology().unwrap().leader(side).host.clone();
            let (plan, mut ran) = (gate.operation().plan.clone(), Vec::new());
            while let Some(id) = next_steps(&gate).into_iter().find(|id| plan.step(id).unwrap().host != lost)
            {
                run(&mut gate, &id, done());
                ran.push(id);
            }
            assert_eq!(gate.operation().status, Status::Ready, "{side} at {current}");
            assert_eq!(next_steps(&gate), [format!("route.keep_traffic/{side}-0")]);
            let mut expected = vec!["replicate.subscribe", "replicate.validate", "route.create_slots"];
            if side == Side::New {
                expected.splice(..0, ["upgrade.fence_node", "upgrade.refresh_collations"]);
            }
            ran.retain(|id| expected.contains(&id.as_str()));
            assert_eq!(ran, expected, "{side} at {current}");
        }
        upgrade.end_step(current, attempt, done());
        is_converted |= current == "convert.recover_to";
    }
    assert!(is_converted && upgrade.operation().may_fail_over(Side::New));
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

#[test]
fn changed_lag_limits_reach_the_standbys_and_survive_a_failover() {
    let mut gate = ready(Side::New);
    let stale = failover(&gate, "new-1", 2);
    let plan = gate.operation().plan.clone();
    let limits = crate::fleet::LagLimits { read_max_age_ms: 7, ..plan.traffic.lag };
    let steps = plan.steps.iter().filter(|step| step.is_route()).cloned().collect();
    let change =
        crate::state::RouteChange { steps, shared_hosts: Default::default(), lag_limits: Some(limits) };
    let command = Command::ChangeRoutes { operation: "c-1".into(), change: Box::new(change) };
    gate.apply(5, command).unwrap();
    let mut next = next_steps(&gate);
    next.sort();
    assert_eq!(next, ["new-1", "old-1", "old-2"].map(|node| format!("route.keep_traffic/{node}")));
    // A standby that is down does not delay a rollback.
    Gate(gate.0.clone()).begin(5, Side::Old);
    assert_rejected(&mut gate, stale);
    gate.apply(5, failover(&gate, "new-1", 2)).unwrap();
    assert_eq!(gate.operation().plan.traffic.lag, limits);
    for step in &gate.operation().plan.steps {
        if let Some(pgleap_proto::step::action::Kind::KeepTraffic(keep)) = &step.action.kind {
            assert_eq!(keep.max_lag_ms, 7, "{}", step.id);
        }
    }
}
