//! The first line of the status.

use pgleap_core::state::{Operation, Status};
use pgleap_proto::Next;
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::fleet::suggestion::Subcommand;

use super::unknown_status::is_monitored;
use crate::driver::TrafficNow;

/// An outage comes before a stop, and that before any other problem.
pub(super) fn add(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    let outage = outage(operation, now);
    if let Some(outage) =
        outage.as_ref().filter(|_| operation.status == Status::Ready && !status.needs_attention)
    {
        status.reason.clone_from(outage);
        let next = Next::run(Subcommand::Status, &operation.plan.cluster);
        status.suggest(next.remark("after starting that server, or a failover"));
    }
    let stop =
        || matches!(operation.status, Status::Stopped(_)).then(|| format!("stopped: {}", status.reason));
    let problem = || status.problems.iter().find(|one| one.needs_attention).map(|one| one.message.clone());
    status.headline = outage.or_else(stop).or_else(problem).unwrap_or_default();
}

fn outage(operation: &Operation, now: &TrafficNow) -> Option<String> {
    let topology = operation.plan.traffic_topology().filter(|_| is_monitored(operation))?;
    let writer = operation.traffic.writer;
    let observed = |name: &str| now.nodes.get(name)?.as_ref().ok();
    let name = &topology.leader(writer).what.name;
    let state = if observed(name)?.running { "is a standby" } else { "is stopped or does not respond" };
    let mut nodes = topology
        .nodes
        .iter()
        .filter(|(side, _)| *side == writer)
        .filter_map(|(_, at)| observed(&at.what.name));
    nodes
        .all(|node| !node.running || node.in_recovery)
        .then(|| format!("no server accepts writes: {name}, the primary of the {writer} cluster, {state}"))
}
