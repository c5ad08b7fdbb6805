//! Decides from the agents' reports which nodes are the primaries after a failover, and gives them to the plan of
//! an operation that has been ready for switchover. Whether transactions are missing is for the subscriber's agent
//! to find out, once it has stopped the apply workers.

use pgleap_proto::step::Failover;
use pgleap_proto::step::action::Kind;
use pgleap_proto::{Code, Diagnostic};

use super::redirect::replace_primary;
use super::survival::NodeReport;
use super::traffic::{Side, TrafficTopology};
use super::types::{Phase, Plan};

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

fn unverified(message: String) -> Diagnostic {
    Diagnostic::new(Code::FailoverUnverified, message)
}

/// Finds the primary of a cluster. `timeline` is the last known one of the plan's primary.
pub fn primary(
    topology: &TrafficTopology,
    side: Side,
    timeline: u32,
    observed: &[NodeReport<'_>],
) -> Result<Primary, Diagnostic> {
    let is_primary = |node: &&NodeReport<'_>| node.reply.running && !node.reply.in_recovery;
    let primaries: Vec<&NodeReport<'_>> =
        observed.iter().filter(|node| node.side == side).filter(is_primary).collect();
    let (name, reply) = match primaries[..] {
        [primary] => (&primary.at.what.name, primary.reply),
        [] => return Err(unverified(format!("the {side} cluster has no reachable primary"))),
        [..] => return Err(unverified(format!("the {side} cluster has more than one primary"))),
    };
    let former = &topology.leader(side).what.name;
    // Neither a clone nor pg_rewind preserves the slots that a server has created itself.
    let has_own_slots = reply.slots.iter().any(|slot| !slot.synced);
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

    /// The plan with these primaries. A step that is not `done` also keeps its work for an earlier failover.
    pub fn plan(
        &self,
        before: &Plan,
        topology: &TrafficTopology,
        done: impl Fn(&str) -> bool,
    ) -> Result<Plan, String> {
        let plan = replace_primary(before, Side::Old, &self.old.node)?;
        let mut plan = replace_primary(&plan, Side::New, &self.new.node)?;
        let is_promoted = |side| topology.leader(side).what.name != self.of(side).node;
        let mut resubscribe = Vec::new();
        for step in &mut plan.steps {
            match &mut step.action.kind {
                Some(Kind::Subscribe(subscribe)) => {
                    let side = if step.phase == Phase::Route { Side::Old } else { Side::New };
                    let earlier = subscribe.failover.take().filter(|_| !done(&step.id)).unwrap_or_default();
                    let forks = self.of(side.other()).fork.into_iter().chain([earlier.fork_lsn]);
                    let login = if side == Side::Old {
                        &topology.cluster.new_login
                    } else {
                        &topology.cluster.old_login
                    };
                    subscribe.failover = Some(Failover {
                        subscribes: side != self.writer,
                        promoted: earlier.promoted || is_promoted(side),
                        fork_lsn: forks.filter(|lsn| *lsn > 0).min().unwrap_or(0),
                        compare: earlier.compare || is_promoted(side) && !self.was_equal,
                        login: login.clone(),
                    });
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
