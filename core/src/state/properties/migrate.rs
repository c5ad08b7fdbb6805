//! Log entries and snapshots in the forms that [`crate::state::migrate`] converts.

use pgleap_proto::{Code, Diagnostic};
use serde_json::{Value, json};

use super::failovers::{assert_rejected, failover, ready};
use super::*;
use crate::deletions::{has_stopped_with, may_have_own_rows};

const AT: &str = "2026-01-01T00:00:00Z";

fn decode(command: Value) -> Command {
    let entry = json!({ "version": 3, "at": AT, "by": "test", "command": command });
    Envelope::decode(entry.to_string().as_bytes()).unwrap().command
}

/// Reads a snapshot of release 0.1 whose operation has these fields.
fn restore(fields: Value) -> Arc<Operation> {
    let mut operation = json!({
        "id": "c-1", "status": "running", "steps": {}, "next_attempt": 9, "events": [],
        "plan": { "cluster": "c", "old_major": 15, "new_major": 18, "tag": "pgleap_aaaaaa", "steps": [] },
        "started_at": AT, "started_by": "test", "status_since": AT, "doubted": null, "abandoned": [],
    });
    operation.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let mut state = json!(State::default());
    state["operations"]["c-1"] = operation;
    let state = State::restore(json!({ "version": 3, "state": state }).to_string().as_bytes()).unwrap();
    assert_eq!(State::restore(&state.snapshot().unwrap()).unwrap(), state);
    state.operations["c-1"].clone()
}

fn stored_event(kind: &str, message: &str) -> Value {
    json!({ "index": 1, "at": AT, "by": "test", "step": "", "kind": kind, "message": message })
}

/// The same error as releases 0.1 and 0.2 stored it, and as 0.3 and 0.4 did: the text, what is beside it, and what
/// they mean.
fn stored_errors() -> [(String, Option<Diagnostic>, Reason); 2] {
    let error = Diagnostic::new(Code::ServerDown, "node n1 is down").with_hint("Start it.");
    let text = error.to_string();
    [(text.clone(), None, Diagnostic::unspecified(&text).into()), (text, Some(error.clone()), error.into())]
}

fn beside(mut record: Value, diagnostic: Option<&Diagnostic>) -> Value {
    if let Some(diagnostic) = diagnostic {
        record["diagnostic"] = json!(diagnostic);
    }
    record
}

#[test]
fn errors_in_entries_become_diagnostics() {
    for (text, diagnostic, expected) in stored_errors() {
        for kind in ["step-blocked", "switchover-failed", "disturbed", "slots-released", "not-ready"] {
            let command = json!({
                "kind": kind, "operation": "c-1", "step": "s", "attempt": 1, "reason": text, "evidence": [],
                "again": true, "failover": false,
            });
            assert_eq!(
                json!(decode(beside(command, diagnostic.as_ref())))["reason"],
                json!(expected),
                "{kind}"
            );
        }
        let failed = beside(json!({ "message": text, "evidence": ["line"] }), diagnostic.as_ref());
        let command = json!({
            "kind": "step-finished", "operation": "c-1", "step": "s", "attempt": 1, "agent": null,
            "outcome": { "failed": failed },
        });
        let outcome = Outcome::Failed { message: expected, evidence: vec!["line".into()] };
        assert_eq!(decode(command), end_step("c-1", "s", 1, outcome));
    }
}

#[test]
fn errors_in_snapshots_become_diagnostics() {
    for (text, diagnostic, expected) in stored_errors() {
        let error = |record| beside(record, diagnostic.as_ref());
        let run = |blocked| json!({ "verb": "do", "attempt": 1, "term": 1, "at": AT, "blocked": blocked });
        let stop = error(json!({ "step": null, "reason": text, "evidence": [], "cancelling": false }));
        let last = error(json!({
            "to": "new", "decided": false, "at": AT, "by": "test", "tries": 1, "reason": text, "evidence": [],
            "pause_us": null, "timings": [],
        }));
        let operation = restore(json!({
            "status": { "stopped": stop },
            "doubted": stop,
            "steps": {
                "blocked": { "state": { "started": error(run(Some(&text))) } },
                "failed": { "state": { "failed": error(json!({ "verb": "undo", "message": text })) } },
                "working": { "state": { "started": run(None) } },
            },
            "traffic": { "last": last, "earlier": [last] },
            "events": [
                error(stored_event("failed", &text)),
                error(stored_event("try-failed", &format!("{text}\nevidence"))),
            ],
        }));

        let Status::Stopped(stop) = &operation.status else { panic!("{:?}", operation.status) };
        assert_eq!(stop.reason, expected);
        assert_eq!(operation.doubted.as_ref(), Some(stop));
        assert_eq!(operation.traffic.last.as_ref().unwrap().reason, expected);
        assert_eq!(operation.traffic.earlier[0].reason, expected);
        let of_steps = operation.steps.values().map(|record| match &record.state {
            StepState::Started(run) => run.blocked.as_ref(),
            StepState::Failed { message, .. } => Some(message),
            other => panic!("{other:?}"),
        });
        assert_eq!(Vec::from_iter(of_steps), [Some(&expected), Some(&expected), None]);
        for event in operation.events.iter() {
            assert_eq!(event.diagnostic(), Some(expected.diagnostic()), "{}", event.kind);
        }
    }
}

#[test]
fn texts_of_release_0_2_remain_signs_of_own_rows() {
    for (text, code) in [
        (
            "2 rows of t were written on n1, the leader of the new cluster, while it follows the old one, where they are",
            Code::LocalWrites,
        ),
        (
            "n1, the leader of the new cluster, let clients in although the old cluster takes the writes: its client",
            Code::FenceRestored,
        ),
        (
            "n1, the leader of the new cluster, is to follow the old cluster, but pg_cron launches jobs in it, which no \
             fence keeps out (cron.launch_active_jobs = off)",
            Code::SubscriberSchedulerEnabled,
        ),
        (
            "o1 was the leader of the old cluster and is a standby now; the new cluster is ahead: it has applied \
             database \"app\" up to 0/5001, and o2 took from the former leader what lies before 0/5000",
            Code::SubscriberAhead,
        ),
    ] {
        let stop = json!({ "step": null, "reason": text, "evidence": [], "cancelling": false });
        let restored =
            restore(json!({ "status": { "stopped": stop }, "events": [stored_event("disturbed", text)] }));
        let mut gate = Gate::new();
        let command = json!({ "kind": "disturbed", "operation": "c-1", "reason": text, "evidence": [], "failover": false });
        gate.apply(5, decode(command)).unwrap();
        for operation in [&*restored, gate.operation()] {
            assert!(has_stopped_with(operation, code) && may_have_own_rows(operation), "{text}");
        }
    }
    let text = "2 rows of table t in database \"app\" were written on node n1 itself while it followed, and are not on";
    assert!(may_have_own_rows(&restore(json!({ "events": [stored_event("try-failed", text)] }))));
    assert!(!may_have_own_rows(&restore(json!({ "events": [stored_event("try-failed", "it broke")] }))));
}

#[test]
fn switchover_of_release_0_1_keeps_its_attempt_and_its_consent() {
    let token = json!({ "term": 2, "attempt": 8 });
    let operation = restore(json!({
        "status": "switching",
        "events": [stored_event("switchover", "writes are to go to the new cluster; accepted: reads, ddl:1")],
        "traffic": {
            "writer": "old", "reads": 0, "ticket": token, "last": null, "count": 0, "finish": null, "timeline": 0,
            "switchover": {
                "to": "new", "stage": "trying", "tries": 1, "most": 3, "ticket": token, "by": "test", "at": AT,
                "reason": "", "evidence": [], "again": false, "positions": [], "led": false, "notes": [],
                "served": false, "reads_before": 0, "reads_may_stay": true,
            },
        },
    }));
    let switchover = operation.traffic.switchover.as_ref().unwrap();
    assert!(switchover.tried == 8 && switchover.reason.is_empty(), "{switchover:?}");
    assert_eq!(operation.events.iter().next().unwrap().accepted, ["reads", "ddl:1"]);
    assert!(!operation.has_adopted());
}

#[test]
fn completed_steps_keep_their_remarks() {
    let events = ["", "already done", "2 indexes were rebuilt"].map(|message| stored_event("done", message));
    let operation = restore(json!({ "events": events }));
    assert_eq!(Vec::from_iter(operation.events.iter().map(|event| event.has_remark)), [false, false, true]);
}

#[test]
fn failovers_of_format_6_keep_their_meaning() {
    let in_format_6 = |command: Command| {
        let mut command = json!(command);
        command.as_object_mut().unwrap().retain(|key, _| key != "readiness" && key != "awaits_steps");
        decode(command)
    };
    let mut gate = ready(Side::Old);
    gate.apply(5, in_format_6(failover(&gate, "new-1", 2))).unwrap();
    let attempt = gate.start_step("route.subscribe", Verb::Do);

    let mut state = json!(gate.0);
    state["operations"]["c-1"]["traffic"].as_object_mut().unwrap().remove("adopted").unwrap();
    assert_eq!(
        State::restore(json!({ "version": 5, "state": state }).to_string().as_bytes()).unwrap(),
        gate.0
    );

    let second = in_format_6(failover(&gate, "new-0", 3));
    assert_rejected(&mut gate, second.clone());
    gate.end_step("route.subscribe", attempt, done());
    gate.apply(5, second).unwrap();
    run_to_rest(&mut gate.0, "c-1");
    assert_eq!(gate.operation().status, Status::Ready);
}

fn remove_later_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, value| match name.as_str() {
                "adopted" if value.is_null() => false,
                "durability" | "former_primaries" | "new_timeline" | "rehearsal" | "trailing_slots" => false,
                "has_changed_limits" | "old_timeline" | "pglogical" | "remote" | "routes" | "swaps_port" => {
                    false
                }
                // Older fields have the same names, but other types.
                "failover" => value.is_boolean(),
                "writer" => value.is_string(),
                _ => true,
            });
            fields.values_mut().for_each(remove_later_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_later_fields),
        _ => {}
    }
}

fn in_format_5(bytes: &[u8], version: u32) -> String {
    let mut value: Value = serde_json::from_slice(bytes).unwrap();
    remove_later_fields(&mut value);
    value["version"] = version.into();
    value.to_string()
}

#[test]
fn plan_of_release_0_2_opens_whole_from_snapshot_and_log() {
    let run = |start: &Envelope| {
        let mut state = State::default();
        state.apply(position(1), start).unwrap();
        run_to_rest(&mut state, "c-1");
        state
    };
    let plan = plan("c", crate::plan::tests::move_plan_on_17().steps);
    let start = envelope(1, Command::StartOperation { id: "c-1".into(), plan, generation: 0 });
    let entry = in_format_5(&start.encode().unwrap(), 7);
    let snapshot = in_format_5(&run(&start).snapshot().unwrap(), 4);

    let restored = State::restore(snapshot.as_bytes()).unwrap();
    assert_eq!(in_format_5(&restored.snapshot().unwrap(), 4), snapshot);
    assert_eq!(restored, run(&Envelope::decode(entry.as_bytes()).unwrap()));
    let operation = &restored.operations["c-1"];
    assert!(operation.status == Status::Ready && !operation.has_adopted() && !operation.rehearsal);
    assert!(!operation.plan.repairs_gaps());
}

#[test]
fn snapshot_of_a_later_version_is_rejected() {
    let error = State::restore(br#"{"version":99,"state":null}"#).unwrap_err();
    assert!(error.diagnostic().is(Code::LogTooNew), "{error}");
}
