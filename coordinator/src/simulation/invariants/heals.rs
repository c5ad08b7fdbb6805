//! When faults have ended, every operation reaches its end or its gate, no client waits in a paused pooler,
//! one side takes writes, and every member has the whole log.

use crate::simulation::world::Cluster;
use pgleap_core::state::{Operation, Side, State, Status};

/// Whether an operation only waits for a decision of its operator.
pub(in crate::simulation) fn at_rest(operation: &Operation) -> bool {
    matches!(operation.status, Status::Ready | Status::Cancelled | Status::Finished)
}

/// Checked at the end of a run, for each cluster and its write owner.
pub(in crate::simulation) fn cluster(name: &str, cluster: &Cluster, writer: Side) -> Result<(), String> {
    if let Some((pooler, state)) =
        cluster.poolers.iter().find(|(_, state)| state.paused || state.to != writer)
    {
        return Err(format!("{pooler} is {state:?} at the end, but the write owner is the {writer} cluster"));
    }
    let open = match writer {
        Side::Old => cluster.old.open,
        Side::New => cluster.new.open,
    };
    if open { Ok(()) } else { Err(format!("the {writer} side of {name} is fenced at the end")) }
}

/// Checked at the end of a run, for each member.
pub(in crate::simulation) fn member(id: u64, state: Option<&State>, expected: &State) -> Result<(), String> {
    match state {
        None => Err(format!("c{id} is down at the end")),
        Some(state) if state.applied < expected.applied => {
            Err(format!("c{id} has applied {} of {} entries at the end", state.applied, expected.applied))
        }
        Some(_) => Ok(()),
    }
}
