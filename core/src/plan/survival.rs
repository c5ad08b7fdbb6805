//! Decides from the agents' reports whether an operation survives a failover of the old cluster. It does if
//! the current primary has every slot that the new cluster replicates from, and lacks nothing that the new
//! cluster has applied. An unknown fact never counts as favorable.
//!
//! This applies only while an agent of an earlier release takes part, which cannot repair a gap.

use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::{ObserveReply, SlotState};
use pgleap_proto::{Code, Diagnostic, Lsn};

use super::adoption::only_primary;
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

/// Whether an operation survives a failover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Survival {
    /// It continues with this primary.
    Survives {
        /// The current old primary. It is the plan's primary if that has only started a new timeline.
        to: String,
        /// The timeline of that node.
        timeline: u32,
        /// Lines that prove it, one for each database.
        evidence: Vec<String>,
    },
    /// The outcome is not known yet.
    Unclear(Diagnostic),
    /// It does not survive.
    Lost(Diagnostic),
}

impl Plan {
    /// Whether the slots that the new cluster replicates from can survive a failover of the old cluster at all.
    pub fn may_survive(&self) -> bool {
        self.steps.iter().any(|step| match &step.action.kind {
            Some(Kind::CreateSlots(create)) => step.phase == Phase::Convert && create.failover,
            _ => false,
        })
    }
}

/// Evaluates the agents' reports. `timeline` is the last known timeline of the plan's old primary; 0 if it is
/// unknown.
pub fn survival(plan: &Plan, timeline: u32, observed: &[NodeReport<'_>]) -> Survival {
    let Some(topology) = plan.traffic_topology().filter(|_| plan.may_survive()) else {
        let error = Diagnostic::unspecified("the logical replication slots did not survive the failover")
            .with_detail("The standbys have no copies of the slots that the new cluster replicates from.");
        return Survival::Lost(error);
    };
    match evaluate(&topology, timeline, observed) {
        Ok(survives) => survives,
        Err(verdict) => verdict,
    }
}

fn unverified<T>(message: impl Into<String>) -> Result<T, Survival> {
    Err(Survival::Unclear(Diagnostic::new(Code::FailoverUnverified, message)))
}

fn slot_unusable<T>(message: String) -> Result<T, Survival> {
    Err(Survival::Lost(Diagnostic::new(Code::FailoverSlotMissing, message)))
}

fn evaluate(
    topology: &TrafficTopology,
    timeline: u32,
    observed: &[NodeReport<'_>],
) -> Result<Survival, Survival> {
    let primary = &only_primary(topology, Side::Old, observed).map_err(Survival::Unclear)?;
    let name = primary.at.what.name.clone();
    let former = &topology.old.what.name;
    let slots = slots(topology, primary)?;
    // The plan's primary still has the slots that it created itself. A clone or pg_rewind would not have left
    // them, so its WAL is still the same.
    let own = name == *former && slots.iter().all(|slot| !slot.synced);
    if let Some(slot) = slots.iter().find(|slot| !own && !slot.failover) {
        return slot_unusable(format!(
            "slot \"{}\" on {name} was created without the failover option",
            slot.slot
        ));
    }
    let shared_wal = if own { SharedWal::All } else { shared_wal(former, primary, timeline)? };
    let mut evidence = vec![format!("{name} has every slot")];
    evidence.extend(applied(topology, &shared_wal, &name, observed)?);
    Ok(Survival::Survives { to: name, timeline: primary.reply.timeline, evidence })
}

/// Returns the primary's forward slots, if it has all of them and they are usable.
fn slots<'s>(topology: &TrafficTopology, primary: &NodeReport<'s>) -> Result<Vec<&'s SlotState>, Survival> {
    let name = &primary.at.what.name;
    let mut slots = Vec::new();
    for database in &topology.cluster.databases {
        let wanted = &database.forward_slot;
        let Some(slot) = primary.reply.slots.iter().find(|slot| slot.slot == *wanted) else {
            let error = Diagnostic::new(
                Code::FailoverSlotMissing,
                format!("{name} has no copy of slot \"{wanted}\""),
            )
            .with_detail(format!(
                "Database \"{}\" of the new cluster replicates from this slot.",
                database.database
            ))
            .with_hint("Check that sync_replication_slots is on.");
            return Err(Survival::Lost(error));
        };
        if slot.temporary {
            return slot_unusable(format!(
                "slot \"{wanted}\" was not fully synchronized when {name} was promoted"
            ));
        }
        if slot.lost {
            return slot_unusable(format!(
                "slot \"{wanted}\" on {name} is invalidated or has lost required WAL"
            ));
        }
        slots.push(slot);
    }
    Ok(slots)
}

/// How much of the former primary's WAL the current one is known to have.
enum SharedWal {
    /// Everything that the new cluster has applied came from this node.
    All,
    /// The current primary forked from the former primary's timeline at this LSN.
    Fork(Lsn),
}

/// How much of the former primary's WAL `primary` has. Once the former primary is a standby, it can send the
/// subscriptions nothing more, because they connect only to a primary.
fn shared_wal(former: &str, primary: &NodeReport<'_>, timeline: u32) -> Result<SharedWal, Survival> {
    let name = &primary.at.what.name;
    if timeline == 0 {
        let error = Diagnostic::new(
            Code::PlanWithoutFailover,
            format!("cannot determine how much WAL {name} has received"),
        )
        .with_detail(format!("The plan does not record the timeline of {former}."));
        return Err(Survival::Lost(error));
    }
    // There may have been two failovers since. A primary that was never on that timeline has no record of it.
    let fork = primary.reply.forks.iter().find(|fork| fork.parent == timeline);
    match fork {
        Some(fork) => Ok(SharedWal::Fork(Lsn(fork.lsn))),
        None => {
            let message =
                format!("cannot determine where {name} forked from timeline {timeline} of {former}");
            let detail = format!("The history of its timeline {} has no such entry.", primary.reply.timeline);
            Err(Survival::Unclear(Diagnostic::new(Code::FailoverUnverified, message).with_detail(detail)))
        }
    }
}

/// Checks that the new cluster has applied nothing that the old primary lacks. Returns a line for each database.
fn applied(
    topology: &TrafficTopology,
    shared_wal: &SharedWal,
    primary: &str,
    observed: &[NodeReport<'_>],
) -> Result<Vec<String>, Survival> {
    let new = observed
        .iter()
        .find(|observed| observed.side == Side::New && observed.at.what.name == topology.new.what.name);
    let Some(new) = new.map(|observed| observed.reply).filter(|reply| reply.running && !reply.in_recovery)
    else {
        return unverified("could not query the primary of the new cluster for its applied LSNs");
    };
    let mut lines = Vec::new();
    for database in &topology.cluster.databases {
        let name = &database.database;
        let Some(origin) = new.origins.iter().find(|origin| origin.database == *name).map(|at| Lsn(at.lsn))
        else {
            return unverified(format!(
                "the applied LSN of database \"{name}\" on the new cluster is unknown"
            ));
        };
        let receiving = new.receiving.contains(name);
        lines.push(match shared_wal {
            SharedWal::All => format!("database \"{name}\": applied up to {origin}, all of it from {primary}"),
            SharedWal::Fork(fork) if origin > *fork => {
                let error = Diagnostic::new(Code::SubscriberAhead, format!("the new cluster is ahead of {primary}"))
                    .with_detail(format!(
                        "It has applied database \"{name}\" up to {origin}, but {primary} received the former \
                         primary's WAL only up to {fork}. The changes in between exist only on the new cluster."
                    ))
                    .with_hint("To prevent this, list the standbys' slots in synchronized_standby_slots.");
                return Err(Survival::Lost(error));
            }
            SharedWal::Fork(_) if receiving => {
                let message = format!("the subscription of database \"{name}\" is still connected to the former primary");
                return Err(Survival::Unclear(Diagnostic::new(Code::SubscriptionOnFormerPrimary, message)));
            }
            SharedWal::Fork(fork) => {
                format!("database \"{name}\": applied up to {origin}, and {primary} has all WAL up to {fork}")
            }
        });
    }
    Ok(lines)
}

#[cfg(test)]
#[path = "survival_tests.rs"]
mod tests;
