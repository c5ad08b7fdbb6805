//! The next command to type, by the state of an operation. Problems that the status adds may replace it.

use pgleap_core::deletions::has_stopped_with;
use pgleap_core::state::{Operation, Side, Status};
use pgleap_proto::fleet::suggestion::Subcommand::{
    self, Cancel, Convert, Evidence, Finish, Retry, Reverse, Start, Switchover, Watch,
};
use pgleap_proto::{Code, Next};

const OR_UNDO: &str = "or undo everything";
const OR_AFTER_FAILBACK: &str = "or, once the former primary is primary again";

pub(super) fn of(operation: &Operation) -> Next {
    let id = &operation.id;
    let cluster = &operation.plan.cluster;
    let has_moved = operation.traffic.writer == Side::New;
    match &operation.status {
        Status::Queued | Status::Running | Status::Cancelling | Status::Switching | Status::Finishing => {
            Next::run(Watch, id)
        }
        Status::Stopped(_) if has_stopped_with(operation, Code::LocalWrites) => {
            match operation.plan.uses_pglogical() {
                true => Next::run(Evidence, cluster).or("once the rows are resolved", Retry, id),
                false => Next::run(Retry, id).options("--carry"),
            }
        }
        Status::Stopped(stop) if stop.failover && has_moved => {
            Next::run(Finish, cluster).or(OR_AFTER_FAILBACK, Retry, id)
        }
        Status::Stopped(stop) if stop.cancelling || stop.finishing || has_moved => Next::run(Retry, id),
        Status::Stopped(stop) if stop.failover => Next::run(Cancel, id).or(OR_AFTER_FAILBACK, Retry, id),
        Status::Stopped(_) => Next::run(Retry, id).or(OR_UNDO, Cancel, id),
        Status::Ready => when_ready(operation),
        Status::Finished => Next::default(),
        Status::Cancelled => Next::run(Start, cluster),
    }
}

fn when_ready(operation: &Operation) -> Next {
    let Operation { id, plan, .. } = operation;
    let cluster = &plan.cluster;
    let Some(topology) = plan.traffic_topology() else {
        return Next::run(Cancel, id).remark("undoes everything; its plan does not support a switchover");
    };
    if plan.steps.iter().any(|step| operation.is_converting(step)) {
        Next::run(Watch, id).remark("a member is being converted")
    } else if operation.convertible().next().is_some() && !operation.conversion_strands_readers() {
        let convert = Next::run(Convert, cluster).remark("gives the new cluster a standby");
        convert.or("or roll back", Reverse, cluster)
    } else if operation.rehearsal {
        Next::run(Cancel, id).or("or make it a real upgrade", Start, cluster).options("--from-rehearsal")
    } else if operation.traffic.writer == Side::Old {
        Next::run(Switchover, cluster).or(OR_UNDO, Cancel, id)
    } else {
        let takes_port = topology.swaps_ports() || plan.replaces_members() && plan.is_on_same_hosts();
        let finish = Next::run(Finish, cluster).options(if takes_port { "--take-port" } else { "" });
        finish.or("or roll back to the old cluster", Reverse, cluster)
    }
}

/// Instead of a switchover that would be refused.
pub(super) fn when_blocked(operation: &Operation) -> Next {
    let cluster = &operation.plan.cluster;
    Next::run(Subcommand::Status, cluster)
        .remark("resolve or accept the blockers")
        .or("then", Switchover, cluster)
        .or(OR_UNDO, Cancel, &operation.id)
}

/// For a problem whose hint says what to do.
pub(super) fn after_fixing(cluster: &str) -> Next {
    Next::run(Subcommand::Status, cluster).remark("after fixing the cause")
}
