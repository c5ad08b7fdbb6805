//! At the gate: adds problems that would keep the writes from moving now to the status.

use pgleap_proto::fleet::OperationStatus;

use pgleap_core::apply_health::{CONFLICTS, DDL, Follower, Kind, Problem, problems, time_to_apply};
use crate::driver::TrafficNow;
use pgleap_core::plan::Side;
use pgleap_core::state::{Operation, Status as Stands};

/// Adds the certain problems. One that needs a person replaces the reason for which the operation waits.
pub(super) fn add(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    let Some(topology) = operation.plan.traffic_topology().filter(|_| operation.status == Stands::AtGate)
    else {
        return;
    };
    let side = operation.traffic.writer.other();
    let answer =
        |side: Side| now.nodes.get(&topology.leader(side).what.name).and_then(|seen| seen.as_ref().ok());
    let Some(seen) = answer(side) else { return };
    let node = &topology.leader(side).what;
    let mut found = problems(
        Follower { cluster: &operation.plan.cluster, side, node },
        seen,
        time_to_apply(&operation.plan.traffic),
    );
    // Without its agent the write owner writes no heartbeat, so nobody can tell how old the newest applied
    // change is.
    let beats = answer(side.other()).is_some();
    found.retain(|problem| problem.certain && (beats || problem.kind != Kind::Slow));
    if let Some(first) = found.iter().find(|problem| problem.needs_attention()) {
        status.needs_attention = true;
        status.reason.clone_from(&first.message);
        status.evidence = first.evidence.iter().cloned().chain([format!("cure: {}", first.cure)]).collect();
        status.next = next(operation, &found);
    }
    status.problems = found.into_iter().map(Problem::present).collect();
}

fn next(operation: &Operation, found: &[Problem]) -> String {
    let (cluster, writer) = (&operation.plan.cluster, operation.traffic.writer);
    let verb = if writer == Side::Old { "switchover" } else { "reverse" };
    if found.iter().all(|problem| matches!(problem.kind, Kind::Conflicts | Kind::Slow)) {
        return format!("pgleap {verb} {cluster} --accept {}   (once these rows are right)", CONFLICTS);
    }
    if found
        .iter()
        .all(|problem| matches!(problem.kind, Kind::Ddl | Kind::DdlRunning | Kind::Setting | Kind::Slow))
    {
        return format!("pgleap {verb} {cluster} --accept {DDL}   (if it is not needed there)");
    }
    format!(
        "pgleap status {cluster}   (once the cause is gone, replication goes on by itself, and so can you: pgleap {verb} {cluster})"
    )
}
