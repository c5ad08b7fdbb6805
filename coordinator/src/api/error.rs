//! Refusals as gRPC statuses: the code is for programs, the message for people.

use std::sync::Arc;

use tonic::Status;

use pgleap_core::fleet::{self, ClusterSpec, FleetSpec};
use crate::raft::ProposeError;
use pgleap_core::state::{Operation, Rejection, Reply, State};

/// The most clusters that a message lists.
const MOST_NAMED: usize = 20;

/// Turns a refusal of the log or of the state into a status.
pub(super) fn refused(error: ProposeError) -> Status {
    error.into()
}

/// The operation that a reply names. Another kind of reply means that an earlier request of another kind used
/// the same request id.
pub(super) fn operation_of(reply: Reply, request_id: &str) -> Result<String, Status> {
    match reply {
        Reply::Operation { id } => Ok(id),
        _ => Err(reused(request_id)),
    }
}

/// The refusal of a request id that another request has used.
pub(super) fn reused(request_id: &str) -> Status {
    Status::invalid_argument(Rejection::RequestReused(request_id.to_owned()).to_string())
}

/// The request id, if there is one. An empty id means none.
pub(super) fn given(request_id: &str) -> Option<String> {
    (!request_id.is_empty()).then(|| request_id.to_owned())
}

/// Finds an operation by its id, or the newest operation of a cluster by the cluster's name.
pub(super) fn find<'s>(state: &'s State, name: &str) -> Result<&'s Arc<Operation>, Status> {
    state.find(name).ok_or_else(|| {
        if spec(state).is_ok_and(|fleet| fleet.cluster(name).is_some()) {
            return Status::not_found(format!(
                "cluster {name} is in the fleet file, and there was no operation of it yet; next: `pgleap check {name}`, then \
                 `pgleap start {name}`"
            ));
        }
        let fleet = spec(state).ok();
        let clusters = fleet.iter().flat_map(|fleet| fleet.clusters.iter().map(|cluster| cluster.name.as_str()));
        let known: Vec<&str> = clusters.chain(state.operations.keys().map(|id| &**id)).collect();
        let meant = fleet::nearest(name, &known).map(|meant| format!("; did you mean {meant}?")).unwrap_or_default();
        Status::not_found(format!(
            "there is no operation {name}, and none of a cluster called so{meant}; see `pgleap status` for all"
        ))
    })
}

/// The fleet file in force.
pub(super) fn spec(state: &State) -> Result<Arc<FleetSpec>, Status> {
    let fleet = state.fleet.as_ref().ok_or_else(|| {
        Status::failed_precondition("there is no fleet file yet; write one and `pgleap fleet apply FILE`")
    })?;
    fleet::in_force(&fleet.toml).map_err(|error| {
        Status::failed_precondition(format!(
            "{error}\nThis version of pgleap cannot use it; apply a corrected one"
        ))
    })
}

/// Finds a cluster in the fleet file.
pub(super) fn cluster<'f>(fleet: &'f FleetSpec, name: &str) -> Result<&'f ClusterSpec, Status> {
    fleet.cluster(name).ok_or_else(|| {
        let known: Vec<&str> = fleet.clusters.iter().map(|cluster| cluster.name.as_str()).collect();
        let cure = match fleet::nearest(name, &known) {
            Some(meant) => format!("did you mean {meant}?"),
            // A fleet may have hundreds.
            None if known.len() > MOST_NAMED => "`pgleap fleet show` has all".to_owned(),
            None => format!("it has: {}", known.join(", ")),
        };
        Status::not_found(format!("the fleet file has no cluster \"{name}\"; {cure}"))
    })
}
