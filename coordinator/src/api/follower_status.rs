//! Adds replication problems to the status of an operation that is ready for switchover, or stopped then.

use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::{Code, Diagnostic, Next};

use super::unknown_status::is_monitored;
use crate::driver::TrafficNow;
use pgleap_core::apply_health::{
    CONFLICTS, DDL, Follower, Kind, Problem, of_condition, problems, resync_options, time_to_apply,
};
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::{Operation, Status as Lifecycle};

/// Adds the certain problems. One that needs the operator replaces the reason for which the operation waits.
pub(super) fn add(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    let Some(topology) = operation.plan.traffic_topology().filter(|_| is_monitored(operation)) else {
        return;
    };
    let found = certain_problems(operation, &topology, now);
    let first = found.iter().find(|problem| problem.needs_attention());
    status.needs_attention |= first.is_some();
    if let Some(first) = first.filter(|_| operation.status == Lifecycle::Ready) {
        status.reason.clone_from(&first.message);
        status.diagnostic = Some(Diagnostic::new(first.code, &first.message));
        status.evidence = first.evidence.iter().cloned().chain([format!("hint: {}", first.hint)]).collect();
        if !operation.rehearsal {
            status.suggest(next(operation, &found));
        }
    }
    status.problems = found.into_iter().map(Problem::present).collect();
}

/// The problems that the driver's monitor has observed, without those that may be transient.
pub(super) fn certain_problems(
    operation: &Operation,
    topology: &TrafficTopology,
    now: &TrafficNow,
) -> Vec<Problem> {
    let side = operation.traffic.writer.other();
    let observation =
        |side: Side| now.nodes.get(&topology.leader(side).what.name).and_then(|reply| reply.as_ref().ok());
    let Some(subscriber) = observation(side) else { return Vec::new() };
    let follower = Follower { cluster: &operation.plan.cluster, side, node: &topology.leader(side).what };
    let mut found = problems(follower, subscriber, time_to_apply(&operation.plan.traffic));
    // The publisher's agent writes the heartbeat. Without it, the age of the newest applied change is unknown.
    let has_heartbeat = observation(side.other()).is_some();
    let of_publisher = observation(side.other())
        .into_iter()
        .filter(|reply| !reply.fenced)
        .flat_map(|reply| &reply.conditions);
    found.extend(of_publisher.map(|condition| of_condition(follower, condition)));
    found.retain(|problem| problem.certain && (has_heartbeat || problem.kind != Kind::Slow));
    found
}

fn next(operation: &Operation, found: &[Problem]) -> Next {
    let cluster = &operation.plan.cluster;
    let switch =
        if operation.traffic.writer == Side::Old { Subcommand::Switchover } else { Subcommand::Reverse };
    let accept = |value: &str| Next::run(switch, cluster).options(&format!("--accept {value}"));
    if let Some(failed) = found.iter().find(|problem| problem.code == Code::TableResyncFailed) {
        let options = resync_options(&failed.database, &failed.subject);
        return Next::run(Subcommand::Resync, cluster).options(&options).remark("after fixing the cause");
    }
    if found.iter().all(|problem| matches!(problem.kind, Kind::Conflicts | Kind::Slow)) {
        return accept(CONFLICTS).remark("after repairing these rows");
    }
    if found
        .iter()
        .all(|problem| matches!(problem.kind, Kind::Ddl | Kind::DdlRunning | Kind::Setting | Kind::Slow))
    {
        return accept(DDL).remark("if it is not needed there");
    }
    let status = Next::run(Subcommand::Status, cluster);
    status.remark("replication resumes when the cause is fixed").or("then", switch, cluster)
}
