//! Operations with `method = "snapshot"`.

use super::*;
use crate::check::testing::of_file;
use crate::deletions::{Extent, extent, list};
use crate::fleet::samples::SNAPSHOT;

fn begin() -> Gate {
    let case = of_file(SNAPSHOT);
    let built = crate::plan::build(&case.cluster, &case.facts, "c-1", "pgleap_0123ab").unwrap();
    let plan = plan("c", built.for_log(Default::default()).steps);
    let start = envelope(1, Command::StartOperation { id: "c-1".into(), plan, generation: 0 });
    let mut state = State::default();
    state.apply(position(1), &Envelope::decode(&start.encode().unwrap()).unwrap()).unwrap();
    Gate(state)
}

fn ready(writer: Side) -> Gate {
    let mut gate = begin();
    run_to_rest(&mut gate.0, "c-1");
    let mut operation = gate.operation().clone();
    operation.traffic.writer = writer;
    gate.0.operations.insert("c-1".into(), operation.into());
    gate
}

fn finish(decommission: bool, takeover: Takeover) -> Command {
    Command::Finish { operation: "c-1".into(), decommission, takeover }
}

fn is_removed(gate: &Gate) -> bool {
    gate.operation().steps["retire.remove_instance"].state == StepState::Done
}

const REMOVE: Takeover = Takeover { take_port: false, remove_old: true, is_late: false };

#[test]
fn a_snapshot_of_the_state_keeps_the_tasks_of_a_provider() {
    let Gate(state) = ready(Side::Old);
    assert_eq!(State::restore(&state.snapshot().unwrap()).unwrap(), state);
}

#[test]
fn finish_refuses_what_it_cannot_do() {
    for (writer, command, words) in [
        (Side::Old, finish(false, REMOVE), "new cluster accepts writes"),
        (Side::New, finish(true, Takeover::default()), "--remove-old"),
        (Side::New, finish(false, Takeover { take_port: true, ..REMOVE }), "does not apply"),
    ] {
        let error = ready(writer).operation().preview(&command).unwrap_err().diagnostic();
        assert!(error.to_string().contains(words), "{error}");
    }
}

#[test]
fn the_old_instance_is_deleted_only_on_request_and_through_the_gate() {
    for (is_late, expected) in [(false, Extent::Cluster), (true, Extent::Retired)] {
        let mut gate = ready(Side::New);
        if is_late {
            let plain = finish(false, Takeover::default());
            assert!(!list(&gate.operation().preview(&plain).unwrap()).concat().contains("RDS"));
            gate.apply(5, plain).unwrap();
            let undone = run_to_rest(&mut gate.0, "c-1");
            assert_eq!(undone.last().unwrap(), "seed.create_parameters");
            assert!(!undone.contains(&"convert.restore".to_owned()) && !is_removed(&gate));
        }
        let command = finish(false, Takeover { is_late, ..REMOVE });
        let after = gate.operation().preview(&command).unwrap();
        assert_eq!(extent(gate.operation(), &after), expected);
        let listed = &list(&after)[0];
        for words in ["RDS instance \"shop\" in eu-central-1", "read replicas", "\"shop-final-0123ab\""] {
            assert!(listed.contains(words), "{listed}");
        }
        gate.apply(5, command).unwrap();
        run_to_rest(&mut gate.0, "c-1");
        assert!(is_removed(&gate) && gate.operation().status == Status::Finished);
    }
}

#[test]
fn the_new_node_matters_only_once_it_runs_and_replicates() {
    let mut gate = begin();
    let mut started: Vec<String> = Vec::new();
    while let Some(StepToRun { id, verb }) = runnable(gate.operation()).into_iter().next() {
        let Ok(Reply::Started { attempt, .. }) = gate.apply(5, start_step("c-1", &id, verb)) else {
            panic!()
        };
        started.push(id.clone());
        let has_started = |step: &str| started.iter().any(|one| one == step);
        let is_done = |step: &str| has_started(step) && step != id;
        let operation = gate.operation();
        assert_eq!(operation.may_adopt(), is_done("convert.find_position"), "{id}");
        assert_eq!(operation.may_fail_over(Side::New), is_done("upgrade.resume_copy"), "{id}");

        let after = operation.preview(&Command::Cancel { operation: "c-1".into() }).unwrap();
        let is_inspected = extent(operation, &after) == Extent::Cluster;
        assert_eq!(is_inspected, has_started("replicate.enable_subscriptions"), "{id}");
        let listed = list(&after).join("\n");
        assert_eq!(listed.contains("RDS instance \"shop-18\""), has_started("convert.restore"), "{id}");
        let has_snapshot = has_started("convert.take_snapshot") && !is_done("upgrade.drop_temporary");
        assert_eq!(listed.contains("snapshot \"shop-18-pgleap-0123ab\""), has_snapshot, "{id}");
        assert!(!listed.contains("\"shop\""), "{listed}");
        gate.apply(5, end_step("c-1", &id, attempt, done())).unwrap();
    }
    assert_eq!(gate.operation().status, Status::Ready);
}
