//! Operations with remote nodes.

use super::*;
use crate::check::testing::of_file;
use crate::fleet::samples::REMOTE;

fn ready() -> State {
    let case = of_file(REMOTE);
    let built = crate::plan::build(&case.cluster, &case.facts, "c-1", "pgleap_0123ab").unwrap();
    let plan = plan("c", built.for_log(Default::default()).steps);
    let start = envelope(1, Command::StartOperation { id: "c-1".into(), plan, generation: 0 });
    let mut state = State::default();
    state.apply(position(1), &Envelope::decode(&start.encode().unwrap()).unwrap()).unwrap();
    run_to_rest(&mut state, "c-1");
    assert_eq!(state.operations["c-1"].status, Status::Ready);
    state
}

#[test]
fn a_snapshot_keeps_remote_nodes() {
    let state = ready();
    assert_eq!(State::restore(&state.snapshot().unwrap()).unwrap(), state);
}

#[test]
fn a_remote_cluster_cannot_be_decommissioned() {
    let state = ready();
    for decommission in [true, false] {
        let finish = Command::Finish { operation: "c-1".into(), decommission, takeover: Default::default() };
        assert_eq!(state.operations["c-1"].preview(&finish).is_err(), decommission);
    }
}
