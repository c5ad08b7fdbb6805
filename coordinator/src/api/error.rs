//! Refusals as gRPC statuses.

use std::fmt::Display;
use std::sync::Arc;

use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use crate::raft::ProposeError;
use pgleap_core::fleet::{self, ClusterSpec, FleetSpec};
use pgleap_core::state::{Operation, Rejection, Reply, State};

/// The most clusters that a message lists.
const MAX_LISTED: usize = 20;

/// The detail of a refusal.
pub(super) const UNCHANGED: &str = "Nothing was changed.";

pub(crate) fn precondition(error: Diagnostic) -> Status {
    error.into_status(tonic::Code::FailedPrecondition)
}

pub(crate) fn invalid(error: Diagnostic) -> Status {
    error.into_status(tonic::Code::InvalidArgument)
}

pub(crate) fn not_found(error: Diagnostic) -> Status {
    error.into_status(tonic::Code::NotFound)
}

pub(super) fn internal(error: impl Display) -> Status {
    Diagnostic::new(Code::Internal, error.to_string()).into_status(tonic::Code::Internal)
}

pub(super) fn stopping() -> Status {
    Diagnostic::new(Code::CoordinatorBusy, "the coordinator is shutting down")
        .with_hint("Use another coordinator.")
        .into_status(tonic::Code::Unavailable)
}

/// Refuses a command that needs the logical replication of PostgreSQL itself.
pub(super) fn require_native_replication(
    operation: &Operation,
    code: Code,
    what: &str,
) -> Result<(), Status> {
    if !operation.plan.uses_pglogical() {
        return Ok(());
    }
    let error = Diagnostic::new(code, format!("an upgrade from PostgreSQL 9.6 does not support {what}"));
    Err(precondition(error.with_hint("See \"PostgreSQL 9.6\" in docs/support.md.")))
}

/// The error for an operation without a traffic topology.
pub(super) fn no_plan_yet() -> Diagnostic {
    Diagnostic::new(Code::PlanTooOld, "the operation has no plan, because it has not left the queue")
}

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
    invalid(Rejection::RequestReused(request_id.to_owned()).diagnostic())
}

/// The request id, if there is one. An empty id means none.
pub(super) fn given(request_id: &str) -> Option<String> {
    (!request_id.is_empty()).then(|| request_id.to_owned())
}

/// Finds an operation by its id, or the newest operation of a cluster by the cluster's name.
pub(crate) fn find<'s>(state: &'s State, name: &str) -> Result<&'s Arc<Operation>, Status> {
    state.find(name).ok_or_else(|| {
        if spec(state).is_ok_and(|fleet| fleet.cluster(name).is_some()) {
            let message = format!("no upgrade has been started for cluster \"{name}\"");
            let hint = format!("Run \"pgleap check {name}\", and then \"pgleap start {name}\".");
            return not_found(Diagnostic::new(Code::NoOperationStarted, message).with_hint(hint));
        }
        let fleet = spec(state).ok();
        let clusters =
            fleet.iter().flat_map(|fleet| fleet.clusters.iter().map(|cluster| cluster.name.as_str()));
        let known: Vec<&str> = clusters.chain(state.operations.keys().map(|id| &**id)).collect();
        let similar = fleet::nearest(name, &known).map(|similar| format!("Did you mean \"{similar}\"?"));
        not_found(
            Diagnostic::new(Code::NoSuchOperation, format!("operation or cluster \"{name}\" does not exist"))
                .with_hint(similar.unwrap_or_default())
                .with_hint("Run \"pgleap status\" to list all."),
        )
    })
}

/// The active fleet file.
pub(super) fn spec(state: &State) -> Result<Arc<FleetSpec>, Status> {
    let fleet = state.fleet.as_ref().ok_or_else(|| {
        let error = Diagnostic::new(Code::ClusterNotInFleet, "no fleet file has been applied");
        precondition(error.with_hint("Write one, and run \"pgleap fleet apply FILE\"."))
    })?;
    fleet::parse_cached(&fleet.toml).map_err(|error| {
        precondition(
            Diagnostic::new(
                Code::ClusterNotInFleet,
                "this version of pgleap cannot use the active fleet file",
            )
            .with_detail(error.to_string())
            .with_hint("Apply a corrected fleet file."),
        )
    })
}

/// Finds a cluster in the fleet file.
pub(super) fn cluster<'f>(fleet: &'f FleetSpec, name: &str) -> Result<&'f ClusterSpec, Status> {
    fleet.cluster(name).ok_or_else(|| {
        let known: Vec<&str> = fleet.clusters.iter().map(|cluster| cluster.name.as_str()).collect();
        let hint = match fleet::nearest(name, &known) {
            Some(similar) => format!("Did you mean \"{similar}\"?"),
            // A fleet may have hundreds.
            None if known.len() > MAX_LISTED => "Run \"pgleap fleet show\" to list all clusters.".to_owned(),
            None => format!("Its clusters are: {}.", known.join(", ")),
        };
        let message = format!("the fleet file has no cluster \"{name}\"");
        not_found(Diagnostic::new(Code::ClusterNotInFleet, message).with_hint(hint))
    })
}
