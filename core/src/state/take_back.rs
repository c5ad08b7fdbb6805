//! PURE: reverts a decision if the target's host is given up and the target never let clients in. No other
//! command but the decision changes the write owner.

use super::Reply;
use super::operation::Operation;
use super::rejection::Rejection;
use super::switchover::{current, refused};
use super::traffic::{Side, Stage};
use super::transition::{EntryContext, note};
use crate::plan::TrafficTopology;

/// Gives the writes back to the side that had them. Clients have lost nothing: the target is gone and never
/// let any of them in.
pub(super) fn take_back(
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
        _ if switchover.led => "clients were let in by then, and may have written there",
        _ if switchover.token.term != term => "another coordinator leads by now",
        Some(topology) if !lost(topology, to) => "its host is not given up (`pgleap abandon`)",
        Some(topology) if lost(topology, from) => "the host it came from is given up, too",
        Some(_) => "",
        None => "the plan cannot move traffic",
    };
    if !why.is_empty() {
        return Err(refused(operation, &format!("the decision for the {to} cluster stands: {why}")));
    }
    let host = topology.map(|topology| topology.leader(to).host.clone()).unwrap_or_default();
    let reason = format!(
        "host {host}, on which the {to} cluster was to take the writes, was given up, and let no client in as far as anybody can see: the \
         {from} cluster, which had everything up to then, takes them again"
    );
    let switchover = current(operation, Stage::Decided, attempt)?;
    switchover.stage = Stage::Undoing;
    switchover.again = false;
    switchover.positions.clear();
    switchover.reason.clone_from(&reason);
    switchover.evidence = evidence.to_vec();
    operation.traffic.writer = from;
    let told: Vec<&str> =
        std::iter::once(reason.as_str()).chain(evidence.iter().map(String::as_str)).collect();
    note(operation, entry, "", "decision-taken-back", &told.join("\n"));
    Ok(Reply::Accepted)
}
