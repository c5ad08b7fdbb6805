//! Decides from the agents' reports which nodes are the primaries after a failover, and gives them to the plan.
//! Whether transactions are missing is for the subscriber's agent to find out, once it has stopped the apply workers.

use pgleap_proto::node::Node;
use pgleap_proto::step::Failover;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::ObserveReply;
use pgleap_proto::{Code, Diagnostic};

use super::redirect::replace_primary;
use super::traffic::{OnHost, Side, TrafficTopology};
use super::types::{Phase, Plan};

/// The state of a node, as its agent reported it a moment ago.
#[derive(Debug, Clone)]
pub struct NodeReport<'a> {
    /// The cluster that the node belongs to.
    pub side: Side,
    /// The node.
    pub at: &'a OnHost<Node>,
    /// The agent's reply. The request named the cluster, so the reply contains its slots.
    pub reply: &'a ObserveReply,
}

/// The present primary of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Primary {
    /// Name of the node.
    pub node: String,
    /// The timeline that it writes.
    pub timeline: u32,
    /// Where its WAL departs from that of the plan's primary. `None`: it is that server, with all of its WAL.
    pub fork: Option<u64>,
}

pub(super) fn unverified(message: String) -> Diagnostic {
    Diagnostic::new(Code::FailoverUnverified, message)
}

/// The only node of a cluster that runs as a primary.
pub fn only_primary<'a>(
    topology: &TrafficTopology,
    side: Side,
    observed: &[NodeReport<'a>],
) -> Result<NodeReport<'a>, Diagnostic> {
    let is_primary = |node: &&NodeReport<'_>| node.reply.running && !node.reply.in_recovery;
    let primaries: Vec<&NodeReport<'_>> =
        observed.iter().filter(|node| node.side == side).filter(is_primary).collect();
    match primaries[..] {
        // A provider fails over behind the endpoint. It detaches a read replica that it promotes.
        [NodeReport { at, .. }] if at.what.is_remote() && at.what.name != topology.leader(side).what.name => {
            Err(unverified(format!(
                "read replica {} has been promoted, and has left the {side} cluster",
                at.what.name
            )))
        }
        [primary] => Ok(primary.clone()),
        [] => Err(unverified(format!("the {side} cluster has no reachable primary"))),
        [..] => Err(unverified(format!("the {side} cluster has more than one primary"))),
    }
}

/// Finds the primary of a cluster. `timeline` is the last known one of the plan's primary.
pub fn primary(
    topology: &TrafficTopology,
    side: Side,
    timeline: u32,
    observed: &[NodeReport<'_>],
) -> Result<Primary, Diagnostic> {
    let NodeReport { at, reply, .. } = only_primary(topology, side, observed)?;
    let (name, former) = (&at.what.name, &topology.leader(side).what.name);
    // Neither a clone nor pg_rewind preserves the slots that a server has created itself. A provider may.
    let has_own_slots = !at.what.is_remote() && reply.slots.iter().any(|slot| !slot.synced);
    if name == former && (reply.timeline == timeline || has_own_slots) {
        return Ok(Primary { node: name.clone(), timeline: reply.timeline, fork: None });
    }
    // If only its agent is unreachable, the former primary may still be serving clients.
    let is_demoted = observed.iter().any(|node| node.at.what.name == *former && node.reply.running);
    let is_receiving = |node: &NodeReport<'_>| node.side != side && !node.reply.receiving.is_empty();
    if !is_demoted && observed.iter().any(is_receiving) {
        let message = format!("the {} cluster is still connected to {former}", side.other());
        return Err(Diagnostic::new(Code::SubscriptionOnFormerPrimary, message));
    }
    // After several failovers, the first fork counts.
    let fork = reply.forks.iter().find(|fork| fork.parent == timeline).ok_or_else(|| {
        unverified(format!("cannot determine where {name} forked from timeline {timeline} of {former}"))
    })?;
    Ok(Primary { node: name.clone(), timeline: reply.timeline, fork: Some(fork.lsn) })
}

/// A change of primaries.
#[derive(Debug, Clone)]
pub struct Adoption {
    /// The old cluster's primary.
    pub old: Primary,
    /// The new cluster's primary.
    pub new: Primary,
    /// The cluster that accepts writes.
    pub writer: Side,
    /// The subscriber's former primary was known to have no differing rows. Only its agent has that record.
    pub was_equal: bool,
}

impl Adoption {
    fn of(&self, side: Side) -> &Primary {
        if side == Side::Old { &self.old } else { &self.new }
    }

    fn is_promoted(&self, topology: &TrafficTopology, side: Side) -> bool {
        topology.leader(side).what.name != self.of(side).node
    }

    fn with_primaries(&self, plan: &Plan) -> Result<Plan, String> {
        replace_primary(&replace_primary(plan, Side::Old, &self.old.node)?, Side::New, &self.new.node)
    }

    /// What the subscriptions of `side` have to know, including what is left to do for an `earlier` failover.
    fn failover(&self, topology: &TrafficTopology, side: Side, earlier: Option<Failover>) -> Failover {
        let (earlier, is_promoted) = (earlier.unwrap_or_default(), self.is_promoted(topology, side));
        let forks = self.of(side.other()).fork.into_iter().chain([earlier.fork_lsn]);
        let login = if side == Side::Old { &topology.cluster.new_login } else { &topology.cluster.old_login };
        Failover {
            subscribes: side != self.writer,
            promoted: earlier.promoted || is_promoted,
            fork_lsn: forks.filter(|lsn| *lsn > 0).min().unwrap_or(0),
            compare: earlier.compare || is_promoted && !self.was_equal,
            login: login.clone(),
            ..Failover::default()
        }
    }

    /// As [`Adoption::plan`], for an operation that has not been ready for switchover. It validates the rows and
    /// prepares reverse replication and the poolers again.
    pub fn early_plan(
        &self,
        before: &Plan,
        topology: &TrafficTopology,
        done: impl Fn(&str) -> bool,
    ) -> Result<Plan, String> {
        let (mut plan, mut reverse) = (self.with_primaries(before)?, Vec::new());
        for step in &mut plan.steps {
            match &mut step.action.kind {
                Some(Kind::Subscribe(_)) if step.phase == Phase::Route => reverse.push(step.id.clone()),
                Some(Kind::Subscribe(subscribe)) => {
                    let earlier = subscribe.failover.take().filter(|_| !done(&step.id));
                    let failover = self.failover(topology, Side::New, earlier);
                    subscribe.failover = Some(Failover { create: true, compare: false, ..failover });
                }
                // The monitors drop the former primary's slots, and guard the promoted one's disk.
                Some(Kind::KeepTraffic(keep)) => match Side::of_message(keep.side) {
                    Some(side) if !self.is_promoted(topology, side) => {}
                    Some(Side::New) if keep.leader => step.after.clone_from(&reverse),
                    _ => step.after.clear(),
                },
                Some(Kind::StagePooler(stage)) if self.is_promoted(topology, Side::Old) => {
                    stage.former_primaries.retain(|node| node.name != self.old.node);
                    stage.former_primaries.push(topology.old.what.clone());
                }
                _ => {}
            }
        }
        Ok(plan)
    }

    /// The plan with these primaries. A step that is not `done` also keeps its work for an earlier failover.
    pub fn plan(
        &self,
        before: &Plan,
        topology: &TrafficTopology,
        done: impl Fn(&str) -> bool,
    ) -> Result<Plan, String> {
        let mut plan = self.with_primaries(before)?;
        let is_promoted = |side| self.is_promoted(topology, side);
        let mut resubscribe = Vec::new();
        for step in &mut plan.steps {
            match &mut step.action.kind {
                Some(Kind::Subscribe(subscribe)) => {
                    let side = if step.phase == Phase::Route { Side::Old } else { Side::New };
                    let earlier = subscribe.failover.take().filter(|_| !done(&step.id));
                    subscribe.failover = Some(self.failover(topology, side, earlier));
                    resubscribe.extend((side != self.writer).then(|| step.id.clone()));
                }
                // Clients and health checks do not wait for the subscriber.
                Some(Kind::KeepTraffic(keep)) => {
                    let subscribes = keep.leader && keep.side != self.writer.message();
                    step.after = if subscribes { resubscribe.clone() } else { Vec::new() };
                }
                Some(Kind::StagePooler(stage)) => {
                    step.after.clear();
                    stage.writer = self.writer.message();
                    stage
                        .former_primaries
                        .retain(|node| !done(&step.id) && node.name != self.of(self.writer).node);
                    stage
                        .former_primaries
                        .extend(is_promoted(self.writer).then(|| topology.leader(self.writer).what.clone()));
                }
                _ => {}
            }
        }
        Ok(plan)
    }
}
