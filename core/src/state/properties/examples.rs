//! Histories made by hand: requests, plans, and every possible course of a switchover.

use pgleap_proto::Code;

use super::*;
use crate::state::samples::reason;

#[test]
fn a_repeated_request_is_one_request() {
    let mut state = State::default();
    let plan = plan("c", vec![step("a", "h", "x:1", &[])]);
    for (index, id) in [(1, "c-1"), (2, "c-2")] {
        let start = Command::StartOperation { id: id.into(), plan: Arc::clone(&plan), generation: 0 };
        let envelope = Envelope { request_id: Some("r".into()), ..envelope(index, start) };
        let reply = state.apply(position(index), &envelope).unwrap();
        assert_eq!(reply, Reply::Operation { id: "c-1".into() });
    }
    assert_eq!(state.operations.len(), 1);
}

#[test]
fn plan_with_a_forward_dependency_is_rejected() {
    let mut state = State::default();
    let plan = plan("c", vec![step("a", "h", "x:1", &["b"]), step("b", "h", "x:1", &[])]);
    let start = Command::StartOperation { id: "c-1".into(), plan, generation: 0 };
    assert!(matches!(state.apply(position(1), &envelope(1, start)), Err(Rejection::BadPlan(_))));
}

#[test]
fn retrying_a_blocked_step_records_no_events() {
    let mut state = started(vec![step("a", "h", "x:1", &[])]);
    let mut index = 1;
    for attempt in 1..5 {
        for command in [
            start_step("c-1", "a", Verb::Do),
            Command::StepBlocked {
                operation: "c-1".into(),
                step: "a".into(),
                attempt,
                reason: reason("busy"),
            },
        ] {
            index += 1;
            state.apply(position(index), &envelope(index, command)).unwrap();
        }
    }
    let kinds: Vec<&str> = state.operations["c-1"].events.iter().map(|event| event.kind.as_str()).collect();
    assert_eq!(kinds, ["operation-started", "started", "blocked"]);
}

#[test]
fn decision_after_the_failure_of_its_attempt_is_rejected() {
    let mut gate = Gate::new();
    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Failed(true), attempt).unwrap();
    let refused = gate.refused(5, Kind::Decide, attempt);
    assert!(refused.message.contains("is not trying"), "{refused}");
    gate.traffic(5, Kind::Undone, attempt).unwrap();
    assert_eq!(gate.operation().traffic.switchover.as_ref().unwrap().stage, Stage::Waiting);
    let next = gate.start(5);
    gate.refused(5, Kind::Decide, attempt);
    gate.traffic(5, Kind::Decide, next).unwrap();
    gate.refused(5, Kind::Decide, next);
    assert_eq!((gate.operation().traffic.writer, gate.operation().traffic.count), (Side::New, 1));
}

#[test]
fn a_decision_of_another_term_is_refused() {
    let mut gate = Gate::new();
    let attempt = gate.begin(5, Side::New);
    // Proposed by the coordinator of term 5, and committed after all by that of term 6.
    let refused = gate.refused(6, Kind::Decide, attempt);
    assert!(refused.message.contains("term 5 in term 6"), "{refused}");
    // The coordinator that takes over finds an undecided attempt and aborts it.
    let taken = gate.start(6);
    gate.refused(6, Kind::Decide, attempt);
    gate.refused(6, Kind::Decide, taken);
    gate.traffic(6, Kind::Undone, taken).unwrap();
    let traffic = &gate.operation().traffic;
    assert_eq!(
        (traffic.writer, traffic.reads, gate.operation().status.clone()),
        (Side::Old, 0, Status::Ready)
    );
    assert!(!traffic.last.as_ref().unwrap().decided);
}

#[test]
fn a_decision_outlives_its_coordinator() {
    let mut gate = Gate::new();
    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    let taken = gate.start(6);
    gate.refused(6, Kind::Done, attempt);
    gate.refused(6, Kind::Failed(false), taken);
    assert!(gate.cancel().unwrap_err().diagnostic().message.contains("is decided"));
    gate.traffic(6, Kind::Done, taken).unwrap();
    assert_eq!((gate.operation().traffic.writer, gate.operation().traffic.reads), (Side::New, 100));
    assert!(gate.refused(6, Kind::Begin(Side::New), 0).is(Code::AlreadySwitched));
    assert!(gate.cancel().unwrap_err().diagnostic().hint.contains("pgleap finish"));
    gate.begin(6, Side::Old);
}

#[test]
fn finish_works_although_reverse_replication_never_starts() {
    let mut gate = Gate::new();
    let attempt = gate.begin(5, Side::New);
    gate.refused(5, Kind::Served, attempt);
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    assert!(
        gate.refused(5, Kind::Finish, 0).message.contains("switchover is in progress"),
        "clients may wait"
    );
    gate.traffic(5, Kind::Served, attempt).unwrap();
    gate.traffic(5, Kind::Served, attempt).unwrap();
    gate.traffic(5, Kind::Finish, 0).unwrap();
    let operation = gate.operation();
    assert_eq!((operation.traffic.writer, operation.status.clone()), (Side::New, Status::Finishing));
    assert!(operation.traffic.switchover.is_none() && operation.traffic.last.as_ref().unwrap().decided);
    gate.refused(5, Kind::Done, attempt);
}

#[test]
fn last_failed_attempt_restores_the_share_of_reads() {
    let mut gate = Gate::new();
    gate.traffic(5, Kind::Reads, 0).unwrap();
    let mut attempt = gate.begin(5, Side::New);
    let mut tries = 1;
    loop {
        assert_eq!(gate.operation().traffic.reads, 100);
        gate.traffic(5, Kind::Failed(true), attempt).unwrap();
        gate.traffic(5, Kind::Undone, attempt).unwrap();
        if gate.operation().status == Status::Ready {
            break;
        }
        attempt = gate.start(5);
        tries += 1;
    }
    assert_eq!(tries, gate.operation().plan.traffic.tries);
    assert_eq!((gate.operation().traffic.reads, gate.operation().traffic.writer), (50, Side::Old));
}

#[test]
fn cancel_between_attempts_aborts_only_the_switchover() {
    let mut gate = Gate::new();
    let attempt = gate.begin(5, Side::New);
    assert!(gate.cancel().unwrap_err().diagnostic().is(Code::AttemptInProgress));
    gate.traffic(5, Kind::Failed(true), attempt).unwrap();
    gate.traffic(5, Kind::Undone, attempt).unwrap();
    gate.cancel().unwrap();
    assert_eq!(gate.operation().status, Status::Ready);
    let reason = &gate.operation().traffic.last.as_ref().unwrap().reason;
    assert!(reason.text().contains("by test") && reason.text().ends_with(": it broke"), "{reason}");
    // While the attempt is being aborted, only further attempts are dropped.
    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Failed(true), attempt).unwrap();
    gate.cancel().unwrap();
    assert_eq!(gate.operation().status, Status::Switching);
    gate.traffic(5, Kind::Undone, attempt).unwrap();
    assert_eq!(gate.operation().status, Status::Ready);
    gate.cancel().unwrap();
    assert_eq!(gate.operation().status, Status::Cancelling);
}

#[test]
fn plan_without_routing_rejects_traffic_commands() {
    let mut state = started(vec![step("a", "h", "x:1", &[])]);
    run_to_rest(&mut state, "c-1");
    for what in [Kind::Begin(Side::New), Kind::Finish] {
        let index = state.applied + 1;
        let refused =
            state.apply(position(index), &envelope(index, traffic("c-1".into(), what, 0))).unwrap_err();
        assert!(refused.to_string().contains("no route phase"), "{refused}");
    }
}

#[test]
fn retired_cluster_is_stopped_only_on_request_and_last() {
    for (writer, decommission, ends) in
        [(Side::New, true, true), (Side::New, false, false), (Side::Old, true, false)]
    {
        let mut state = started(plan_of_masks("c", ["h", "g"], &[0; 5]).steps.clone());
        run_to_rest(&mut state, "c-1");
        let mut gate = Gate(state);
        if writer == Side::New {
            let attempt = gate.begin(5, Side::New);
            gate.traffic(5, Kind::Decide, attempt).unwrap();
            gate.traffic(5, Kind::Done, attempt).unwrap();
        }
        gate.apply(
            5,
            Command::Finish { operation: "c-1".into(), takeover: Default::default(), decommission },
        )
        .unwrap();
        let undone = run_to_rest(&mut gate.0, "c-1");
        assert_eq!(undone, ["s4", "s3", "s2"]);
        assert_eq!(gate.operation().status, Status::Finished);
        let ended = gate.operation().steps["s0"].state == StepState::Done;
        assert_eq!(ended, ends, "{writer} {decommission}");
    }
}

/// Without `is_late`, a second `finish --remove-old` has nobody's consent.
#[test]
fn only_a_late_finish_reopens_a_finished_operation() {
    let mut steps = Gate::new().operation().plan.steps.clone();
    for (id, finish) in [("stop", Finish::StopNew), ("port", Finish::TakePort), ("remove", Finish::RemoveOld)]
    {
        steps.push(crate::plan::PlannedStep { finish, ..step(id, "h", "h:1", &[]) });
    }
    let mut gate = Gate(started(steps));
    run_to_rest(&mut gate.0, "c-1");
    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    gate.traffic(5, Kind::Done, attempt).unwrap();
    let late = r#"true, "is_late": true"#;
    for (remove, is_accepted, is_removed) in
        [("false", true, false), ("true", false, false), (late, true, true), (late, false, true)]
    {
        let entry = format!(
            r#"{{"kind": "finish", "operation": "c-1", "decommission": false, "takeover": {{"take_port": false, "remove_old": {remove}}}}}"#
        );
        let command: Command = serde_json::from_str(&entry).unwrap();
        assert_eq!(gate.apply(5, command).is_ok(), is_accepted);
        run_to_rest(&mut gate.0, "c-1");
        gate.0 = State::restore(&gate.0.snapshot().unwrap()).unwrap();
        assert_eq!(gate.operation().steps["remove"].state == StepState::Done, is_removed, "{remove}");
    }
}

/// A host of the retired cluster is permanently lost. That must not block `finish --decommission`,
/// whatever had run on the host.
#[test]
fn abandoned_host_does_not_block_decommission() {
    for begun in [false, true] {
        let mut gate = Gate(started(plan_of_masks("c", ["h", "g"], &[0; 5]).steps.clone()));
        run_to_rest(&mut gate.0, "c-1");
        let attempt = gate.begin(5, Side::New);
        gate.traffic(5, Kind::Decide, attempt).unwrap();
        gate.traffic(5, Kind::Done, attempt).unwrap();
        gate.apply(
            5,
            Command::Finish { operation: "c-1".into(), takeover: Default::default(), decommission: true },
        )
        .unwrap();
        // Undone on both hosts, and the step that stops the old cluster is about to start, or has started.
        while let Some(StepToRun { id: step, verb: verb @ Verb::Undo }) = runnable(gate.operation()).pop() {
            let attempt = gate.start_step(&step, verb);
            gate.end_step(&step, attempt, done());
        }
        if begun {
            gate.start_step("s0", Verb::Do);
        }
        assert_eq!(gate.operation().status, Status::Finishing);
        gate.apply(5, Command::Abandon { operation: "c-1".into(), host: "h".into() }).unwrap();
        assert_eq!(gate.operation().status, Status::Finished, "begun {begun}");
        let reported = gate
            .operation()
            .events
            .iter()
            .any(|event| event.message.contains("s0 (its server is not stopped)"));
        assert!(reported, "begun {begun}");
    }
}

#[test]
fn abandoned_host_does_not_block_cancel_and_its_leftovers_are_listed() {
    let steps =
        || vec![step("a", "h", "x:1", &[]), step("b", "g", "x:2", &["a"]), step("c", "h", "x:1", &["b"])];
    let mut gate = Gate(started(steps()));
    run_to_rest(&mut gate.0, "c-1");
    let abandon = |host: &str| Command::Abandon { operation: "c-1".into(), host: host.into() };
    let early = gate.apply(5, abandon("g")).unwrap_err();
    assert!(early.diagnostic().is(Code::HostStillNeeded), "{early}");
    gate.apply(5, Command::Cancel { operation: "c-1".into() }).unwrap();
    let unknown = gate.apply(5, abandon("elsewhere")).unwrap_err();
    assert!(
        unknown.diagnostic().is(Code::NothingToAbandon) && unknown.to_string().contains("elsewhere"),
        "{unknown}"
    );
    gate.apply(5, abandon("g")).unwrap();
    assert_eq!(
        gate.operation().events.iter().next_back().unwrap().message,
        "host g; not undone there: b (undo b)"
    );
    gate.apply(5, abandon("g")).unwrap_err();
    assert_eq!(run_to_rest(&mut gate.0, "c-1"), ["c", "a"]);
    assert_eq!(gate.operation().status, Status::Cancelled);
}

#[test]
fn decision_for_a_lost_host_is_reverted_unless_it_opened() {
    let mut gate = Gate::new();
    assert!(gate.refused(5, Kind::GiveUp, 0).is(Code::HostStillNeeded), "ready for switchover");
    let attempt = gate.begin(5, Side::New);
    assert!(gate.refused(5, Kind::GiveUp, 0).is(Code::AbandonDuringAttempt));
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    assert!(
        gate.refused(5, Kind::TakeBack, attempt).message.contains("not been abandoned"),
        "without consent"
    );
    gate.traffic(5, Kind::GiveUp, 0).unwrap();
    assert_eq!(gate.operation().traffic.writer, Side::New, "consent alone moves nothing");
    assert!(gate.refused(6, Kind::TakeBack, attempt).message.contains("another coordinator"));
    let attempt = gate.start(6);
    gate.traffic(6, Kind::TakeBack, attempt).unwrap();
    gate.refused(6, Kind::TakeBack, attempt);
    gate.refused(6, Kind::Led, attempt);
    gate.traffic(6, Kind::Undone, attempt).unwrap();
    let operation = gate.operation();
    assert_eq!((operation.traffic.writer, operation.status.clone()), (Side::Old, Status::Ready));
    let last = operation.traffic.last.clone().unwrap();
    assert!(
        !last.decided
            && last.reason.is(Code::DecisionReverted)
            && last.reason.text().contains("\"g\"")
            && last.evidence == ["not there"],
        "{last:#?}"
    );
    assert!(operation.events.iter().any(|event| event.kind == "decision-taken-back"));
    let refused = gate.refused(6, Kind::Begin(Side::New), 0);
    assert!(refused.is(Code::PrimaryHostAbandoned) && refused.hint.contains("pgleap cancel"), "{refused}");
    gate.cancel().unwrap();

    let mut gate = Gate::new();
    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    gate.traffic(5, Kind::Led, attempt).unwrap();
    gate.traffic(5, Kind::GiveUp, 0).unwrap();
    assert!(gate.refused(5, Kind::TakeBack, attempt).message.contains("may have written"));
}

#[test]
fn agent_notes_are_recorded_once() {
    let mut gate = Gate::new();
    let mut attempt = gate.begin(5, Side::New);
    for _ in 0..2 {
        gate.traffic(5, Kind::Noted, attempt).unwrap();
        gate.traffic(5, Kind::Noted, attempt).unwrap();
        gate.traffic(5, Kind::Failed(true), attempt).unwrap();
        gate.refused(5, Kind::Noted, attempt);
        gate.traffic(5, Kind::Undone, attempt).unwrap();
        attempt = gate.start(5);
    }
    let reported: Vec<_> = gate.operation().events.iter().filter(|event| event.kind == "note").collect();
    assert_eq!(reported.len(), 1);
    assert_eq!(reported[0].message, "noted once");
}

/// An operation that is ready for switchover, with the plan of a move within major 17.
fn ready_move() -> (Gate, Arc<Plan>) {
    let plan = Arc::new(crate::plan::tests::move_plan_on_17());
    let mut gate = Gate(started(plan.steps.clone()));
    run_to_rest(&mut gate.0, "c-1");
    assert_eq!(gate.operation().status, Status::Ready);
    let plan = gate.operation().plan.clone();
    (gate, plan)
}

fn redirected(plan: &Plan, to: &str) -> Command {
    let plan = Arc::new(crate::plan::redirect(plan, to).unwrap());
    let (reason, evidence) = (format!("{to} leads"), vec!["nothing is missing".into()]);
    Command::Redirected { operation: "c-1".into(), plan, timeline: 7, reason, evidence }
}

#[test]
fn steps_that_name_the_primary_are_redone_after_a_failover() {
    let (mut gate, plan) = ready_move();
    gate.traffic(5, Kind::Reads, 0).unwrap();
    let token = gate.operation().traffic.token;
    gate.apply(5, redirected(&plan, "old-1")).unwrap();
    let operation = gate.operation();
    assert_eq!((&operation.status, operation.traffic.reads), (&Status::Running, 0));
    assert!(operation.traffic.token > token, "what is on its way to a balancer is void");
    assert_eq!(
        (operation.timeline(Side::Old), operation.plan.traffic_topology().unwrap().old.what.name.as_str()),
        (7, "old-1")
    );
    let open = operation.steps.iter().filter(|(_, record)| record.state == StepState::Pending);
    let open: Vec<&str> =
        open.map(|(id, _)| id.split('/').next().unwrap()).filter(|id| !id.starts_with("retire")).collect();
    let mut kinds = open.clone();
    kinds.dedup();
    assert_eq!(
        kinds,
        [
            "replicate.catch_up",
            "replicate.enable_subscriptions",
            "replicate.subscribe",
            "route.keep_traffic",
            "route.stage_balancer",
            "route.stage_pooler"
        ]
    );
    assert_eq!(open.iter().filter(|id| **id == "route.keep_traffic").count(), 5);
    let next: Vec<String> = runnable(operation).into_iter().map(|step| step.id).collect();
    assert!(
        next.contains(&"replicate.subscribe".to_owned()) && !next.contains(&"replicate.catch_up".to_owned()),
        "{next:?}"
    );
    assert!(
        operation
            .events
            .iter()
            .any(|event| event.kind == "redirected" && event.message.contains("nothing is missing"))
    );
    run_to_rest(&mut gate.0, "c-1");
    assert_eq!(gate.operation().status, Status::Ready);
    // Slots are undone where they are now, and so is everything that was pending for a while.
    gate.apply(5, redirected(&plan, "old-2")).unwrap();
    gate.cancel().unwrap();
    let undone = run_to_rest(&mut gate.0, "c-1");
    assert!(undone.contains(&"route.keep_traffic/old-1".to_owned()), "{undone:?}");
    assert_eq!(gate.operation().plan.step("convert.create_slots").unwrap().host, "o2");
    assert_eq!(gate.operation().status, Status::Cancelled);
}

#[test]
fn redirect_to_another_primary_is_accepted_only_where_it_is_safe() {
    let (mut gate, plan) = ready_move();
    let refused = |gate: &mut Gate, command| gate.apply(5, command).unwrap_err().to_string();
    let mut other = crate::plan::redirect(&plan, "old-1").unwrap();
    other.steps.swap(0, 1);
    let command = Command::Redirected {
        operation: "c-1".into(),
        plan: Arc::new(other),
        timeline: 7,
        reason: String::new(),
        evidence: Vec::new(),
    };
    assert!(refused(&mut gate, command).contains("invalid plan"));

    // A running operation has to stop first, with no step in progress.
    let (step, other) = ("replicate.subscribe", "route.keep_traffic/old-0");
    gate.apply(5, redirected(&plan, "old-1")).unwrap();
    let (first, second) = (gate.start_step(step, Verb::Do), gate.start_step(other, Verb::Do));
    assert!(refused(&mut gate, redirected(&plan, "old-2")).contains("cannot adopt"));
    gate.end_step(step, first, failed("old-1 is a standby"));
    assert!(refused(&mut gate, redirected(&plan, "old-2")).contains("is in progress"));
    gate.end_step(other, second, failed("old-1 is a standby"));
    gate.apply(5, redirected(&plan, "old-2")).unwrap();
    run_to_rest(&mut gate.0, "c-1");

    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    gate.traffic(5, Kind::Done, attempt).unwrap();
    assert!(refused(&mut gate, redirected(&plan, "old-1")).contains("new cluster accepts writes"));

    let mut early = Gate(started(plan.steps.clone()));
    let attempt = early.start_step(&plan.steps[0].id, Verb::Do);
    early.end_step(&plan.steps[0].id, attempt, failed("old-1 is a standby"));
    assert!(refused(&mut early, redirected(&plan, "old-1")).contains("not promoted yet"));
}

#[test]
fn host_of_a_former_primary_is_not_waited_for_and_is_updated_when_it_is_back() {
    let (mut gate, plan) = ready_move();
    gate.apply(5, redirected(&plan, "old-1")).unwrap();
    let late = "route.keep_traffic/old-0";
    // Its agent does not answer, so that its step is not even started.
    while gate.operation().status == Status::Running {
        let next = runnable(gate.operation())
            .into_iter()
            .find(|step| step.id != late)
            .expect("the host is waited for");
        let attempt = gate.start_step(&next.id, Verb::Do);
        gate.end_step(&next.id, attempt, done());
    }
    assert_eq!(gate.operation().status, Status::Ready);
    assert_eq!(runnable(gate.operation()), [StepToRun { id: late.into(), verb: Verb::Do }]);
    let attempt = gate.begin(5, Side::New);
    gate.traffic(5, Kind::Decide, attempt).unwrap();
    gate.apply(5, start_step("c-1", late, Verb::Do)).unwrap_err();
    gate.traffic(5, Kind::Done, attempt).unwrap();
    let attempt = gate.start_step(late, Verb::Do);
    gate.end_step(late, attempt, done());
    assert_eq!((&gate.operation().status, runnable(gate.operation())), (&Status::Ready, Vec::new()));
}
