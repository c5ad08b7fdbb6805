//! Reverts a decision if the target's host is abandoned and the target never accepted connections. Apart from
//! the decision, no other command changes the write owner.

use pgleap_proto::{Code, Diagnostic};

use super::Reply;
use super::operation::Operation;
use super::reason::Reason;
use super::rejection::Rejection;
use super::switchover::{current, wrong_state};
use super::traffic::{Side, Stage};
use super::transition::{EntryContext, note_error};
use crate::plan::TrafficTopology;

/// Makes the source the write owner again. No write is lost: the target is gone and never accepted a client.
pub(super) fn revert_decision(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    evidence: &[String],
) -> Result<Reply, Rejection> {
    let term = entry.position.term;
    let topology = operation.plan.traffic_topology();
    let switchover = current(operation, Stage::Decided, attempt)?.clone();
    let (to, from) = (switchover.to, switchover.to.other());
    let lost =
        |topology: &TrafficTopology, side: Side| operation.abandoned.contains(&topology.leader(side).host);
    let why = match &topology {
        _ if switchover.led => "it has accepted connections, and clients may have written there",
        _ if switchover.token.term != term => "another coordinator has become the leader",
        Some(topology) if !lost(topology, to) => "its host has not been abandoned with \"pgleap abandon\"",
        Some(topology) if lost(topology, from) => "the host of the source is abandoned too",
        Some(_) => "",
        None => "the plan does not support switchover",
    };
    if !why.is_empty() {
        return Err(wrong_state(
            operation,
            &format!("cannot revert the switchover to the {to} cluster: {why}"),
        ));
    }
    let host = topology.map(|topology| topology.leader(to).host.clone()).unwrap_or_default();
    let reason = Diagnostic::new(
        Code::DecisionReverted,
        format!("the switchover to the {to} cluster was reverted because its host \"{host}\" was abandoned"),
    )
    .with_detail(format!(
        "As far as can be determined, it accepted no client connection. The {from} cluster has all data up to \
         that point and accepts writes again."
    ));
    let reason = Reason::from(reason);
    let switchover = current(operation, Stage::Decided, attempt)?;
    switchover.stage = Stage::Undoing;
    switchover.again = false;
    switchover.positions.clear();
    switchover.reason.clone_from(&reason);
    switchover.evidence = evidence.to_vec();
    operation.traffic.writer = from;
    note_error(operation, entry, "", "decision-taken-back", &reason, evidence);
    Ok(Reply::Accepted)
}
