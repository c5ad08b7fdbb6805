//! Operations with remote nodes, and storage format 16.

use super::*;
use crate::check::testing::of_file;
use crate::fleet::samples::{LEDGER, REMOTE};

/// The log version of the start, and the state once the operation is ready.
fn ready(fleet: &str) -> (u32, State) {
    let case = of_file(fleet);
    let built = crate::plan::build(&case.cluster, &case.facts, "c-1", "pgleap_0123ab").unwrap();
    let plan = plan("c", built.for_log(Default::default()).steps);
    let start = envelope(1, Command::StartOperation { id: "c-1".into(), plan, generation: 0 });
    let mut state = State::default();
    state.apply(position(1), &Envelope::decode(&start.encode().unwrap()).unwrap()).unwrap();
    run_to_rest(&mut state, "c-1");
    assert_eq!(state.operations["c-1"].status, Status::Ready);
    (start.command.version(), state)
}

#[test]
fn only_remote_nodes_need_format_16() {
    for (fleet, is_remote) in [(REMOTE, true), (LEDGER, false)] {
        let (version, state) = ready(fleet);
        let snapshot = String::from_utf8(state.snapshot().unwrap()).unwrap();
        // Without its fields, the snapshot is one that format 15 wrote.
        let signs = [version > 17, snapshot.starts_with("{\"version\":14,"), snapshot.contains("\"remote")];
        assert_eq!(signs, [is_remote; 3]);
        assert_eq!(State::restore(snapshot.as_bytes()).unwrap(), state);
    }
}

#[test]
fn a_remote_cluster_cannot_be_decommissioned() {
    let (_, state) = ready(REMOTE);
    for decommission in [true, false] {
        let finish = Command::Finish { operation: "c-1".into(), decommission, takeover: Default::default() };
        assert_eq!(state.operations["c-1"].preview(&finish).is_err(), decommission);
    }
}
