//! Decides whether an operation can continue after a failover. The coordinator observes
//! every node again, and [`pgleap_core::plan`] evaluates. The caller proposes the resulting command.

use std::sync::Arc;

use futures::future::join_all;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ObserveReply, ObserveRequest};
use pgleap_proto::{Code, Diagnostic};

use super::agent_handshake::Handshake;
use super::agents::Agents;
use super::task::TaskContext;
use crate::raft::Raft;
use pgleap_core::plan::{
    Adoption, NodeReport, OnHost, Primary, Side, TrafficTopology, check_no_gap, only_primary, primary,
    redirect, switchover_positions,
};
use pgleap_core::state::{Command, Operation, Readiness, Status, StepState};

/// Whether an operation can continue after a failover.
#[derive(Debug)]
pub enum FailoverVerdict {
    /// It continues with the primaries that the text names. The command records that.
    Continues(String, Command),
    /// Not known yet; with the reason.
    Unclear(Diagnostic),
    /// It cannot continue; with the reason.
    Lost(Diagnostic),
}

/// Shows in the status why a failover is not adopted, once two polls in a row have failed. A single one may have met
/// a change of roles or of the operation.
pub(super) struct AdoptionReport<'c> {
    context: &'c TaskContext,
    has_failed: bool,
}

impl<'c> AdoptionReport<'c> {
    pub(super) fn new(context: &'c TaskContext) -> Self {
        context.live.traffic(&context.operation, |now| now.adoption_error = None);
        AdoptionReport { context, has_failed: false }
    }

    /// Takes the result of one poll.
    pub(super) fn record(&mut self, operation: &Operation, error: Option<Diagnostic>) {
        let is_confirmed = std::mem::replace(&mut self.has_failed, error.is_some());
        let error = error.filter(|_| is_confirmed).map(|error| (operation.status_since, error));
        self.context.live.traffic(&operation.id, |now| now.adoption_error = error);
    }
}

/// The state of every node of an operation, as just observed. Nodes whose agent is unreachable are missing.
#[derive(Debug)]
pub struct Observations(Vec<(Side, OnHost<Node>, ObserveReply)>);

impl Observations {
    pub(super) fn reports(&self) -> Vec<NodeReport<'_>> {
        self.0.iter().map(|(side, at, reply)| NodeReport { side: *side, at, reply }).collect()
    }

    /// Whether `operation` can continue. `None`: there is no failover after which it could. See [`Adoption`] for
    /// `was_equal`.
    pub fn failover_verdict(&self, operation: &Operation, was_equal: bool) -> Option<FailoverVerdict> {
        let topology = operation.plan.traffic_topology().filter(|_| !operation.plan.uses_pglogical())?;
        let seen = self.reports();
        let failed_over =
            |side| seen.iter().any(|node| node.side == side && has_changed_role(operation, &topology, node));
        let [old, new] = [Side::Old, Side::New].map(failed_over);
        if !operation.may_adopt() || !(old || new) {
            return None;
        }
        if operation.readiness() == Readiness::Reached || operation.plan.repairs_gaps() {
            return Some(
                adopt(operation, &topology, &seen, was_equal).unwrap_or_else(FailoverVerdict::Unclear),
            );
        }
        if new || !operation.plan.has_failover_slots() || operation.status == Status::Running {
            return None;
        }
        Some(continue_without_gap(operation, &topology, &seen).unwrap_or_else(|why| match why.code() {
            Some(Code::FailoverSlotMissing | Code::SubscriberAhead) => FailoverVerdict::Lost(why),
            _ => FailoverVerdict::Unclear(why),
        }))
    }
}

/// Continues an operation that cannot repair a gap, after a failover of the old cluster.
fn continue_without_gap(
    operation: &Operation,
    topology: &TrafficTopology,
    seen: &[NodeReport<'_>],
) -> Result<FailoverVerdict, Diagnostic> {
    let primary = primary(topology, Side::Old, operation.timeline(Side::Old), seen)?;
    let evidence = check_no_gap(topology, &primary, seen)?;
    let Primary { node, timeline, .. } = primary;
    let plan = Arc::new(redirect(&operation.plan, &node).map_err(Diagnostic::unspecified)?);
    let reason = format!(
        "node \"{node}\" is the primary of the old cluster, on timeline {timeline}, and the new cluster replicates from it"
    );
    let operation = operation.id.clone();
    Ok(FailoverVerdict::Continues(node, Command::Redirected { operation, plan, timeline, reason, evidence }))
}

/// Whether a node has another role than in the plan, or is a primary on another timeline than the log knows.
pub(super) fn has_changed_role(
    operation: &Operation,
    topology: &TrafficTopology,
    node: &NodeReport<'_>,
) -> bool {
    let is_planned = topology.leader(node.side).what.name == node.at.what.name;
    let known = operation.timeline(node.side);
    node.reply.running
        && operation.may_fail_over(node.side)
        && (is_planned == node.reply.in_recovery || is_planned && known > 0 && node.reply.timeline != known)
}

fn adopt(
    operation: &Operation,
    topology: &TrafficTopology,
    seen: &[NodeReport<'_>],
    was_equal: bool,
) -> Result<FailoverVerdict, Diagnostic> {
    let readiness = operation.readiness();
    let find = |side| match (side, readiness) {
        (Side::New, Readiness::NotYet) => early_new_primary(operation, topology, seen),
        _ => primary(topology, side, operation.timeline(side), seen),
    };
    let writer = operation.traffic.writer;
    let start = &operation.traffic.positions;
    let positions = match switchover_positions(start, &find(writer)?, &find(writer.other())?, seen) {
        Ok(positions) => (operation.traffic.count == 0 || !start.is_empty()).then_some(positions),
        Err(why) => return Ok(FailoverVerdict::Lost(why)),
    };
    // The former primary's idle slots were the only record of local writes.
    let was_equal = was_equal && !pgleap_core::deletions::may_have_own_rows(operation);
    let adoption = Adoption { old: find(Side::Old)?, new: find(Side::New)?, writer, was_equal };
    let done = |step: &str| operation.steps.get(step).is_some_and(|record| record.state == StepState::Done);
    let plan = match readiness {
        Readiness::NotYet => adoption.early_plan(&operation.plan, topology, done),
        Readiness::Reached => adoption
            .plan(&operation.plan, topology, done)
            .map(|plan| plan.with_switchover_positions(positions.as_ref())),
    };
    let plan = Arc::new(plan.map_err(Diagnostic::unspecified)?);
    let is_primary =
        |node: &&NodeReport<'_>| [&adoption.old.node, &adoption.new.node].contains(&&node.at.what.name);
    if let Some(node) =
        seen.iter().filter(is_primary).find(|node| operation.abandoned.contains(&node.at.host))
    {
        let message = format!("primary {} is on the abandoned host \"{}\"", node.at.what.name, node.at.host);
        return Err(Diagnostic::new(Code::FailoverUnverified, message));
    }
    let changes = [(Side::Old, &adoption.old), (Side::New, &adoption.new)].into_iter();
    let changes = changes.filter(|(side, primary)| primary.timeline != operation.timeline(*side)).map(
        |(side, primary)| {
            format!(
                "node \"{}\" is the primary of the {side} cluster, on timeline {}",
                primary.node, primary.timeline
            )
        },
    );
    let reason = changes.collect::<Vec<_>>().join("; ");
    let (operation, timelines) = (operation.id.clone(), [adoption.old.timeline, adoption.new.timeline]);
    Ok(FailoverVerdict::Continues(
        reason.clone(),
        Command::FailoverAdopted {
            operation,
            plan,
            writer,
            timelines,
            readiness,
            awaits_steps: false,
            reason,
        },
    ))
}

/// The new cluster's primary while nothing replicates from it, so that its fork does not matter.
fn early_new_primary(
    operation: &Operation,
    topology: &TrafficTopology,
    seen: &[NodeReport<'_>],
) -> Result<Primary, Diagnostic> {
    if operation.may_fail_over(Side::New) {
        let NodeReport { at, reply, .. } = only_primary(topology, Side::New, seen)?;
        return Ok(Primary { node: at.what.name.clone(), timeline: reply.timeline, fork: None });
    }
    Ok(Primary { node: topology.new.what.name.clone(), timeline: 0, fork: None })
}

/// Asks every node for its state now.
pub async fn observe_all_nodes(
    raft: &Raft,
    agents: &Agents,
    by: &str,
    operation: &str,
    topology: &TrafficTopology,
) -> Observations {
    let handshake = Handshake { raft, agents, by };
    let observe = async |side: Side, at: &OnHost<Node>| {
        let request = ObserveRequest {
            operation: operation.to_owned(),
            node: Some(at.what.clone()),
            cluster: Some(topology.cluster.clone()),
            side: side.message(),
            read_ddl: false,
        };
        let reply = handshake.observe(at, request).await?;
        Some((side, at.clone(), reply))
    };
    let observations = join_all(topology.nodes.iter().map(|(side, at)| observe(*side, at))).await;
    Observations(observations.into_iter().flatten().collect())
}
