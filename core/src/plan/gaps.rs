//! An operation that cannot repair a gap in replication continues after a failover of the old cluster only if there
//! is none. An unknown fact never counts as favorable.

use pgleap_proto::step::action::Kind;
use pgleap_proto::{Code, Diagnostic, Lsn};

use super::adoption::{NodeReport, Primary, unverified};
use super::traffic::TrafficTopology;
use super::types::{Phase, Plan};

impl Plan {
    /// Whether the old standbys can synchronize the slots that the new cluster replicates from.
    pub fn has_failover_slots(&self) -> bool {
        self.steps.iter().any(|step| match &step.action.kind {
            Some(Kind::CreateSlots(create)) => step.phase == Phase::Convert && create.failover,
            _ => false,
        })
    }
}

/// Checks that `primary` of the old cluster has every slot, and all WAL that the new cluster has applied. Returns
/// the evidence, a line for each database.
///
/// # Errors
/// [`Code::FailoverSlotMissing`] or [`Code::SubscriberAhead`] if there is a gap, and another code if that is unknown.
pub fn check_no_gap(
    topology: &TrafficTopology,
    primary: &Primary,
    observed: &[NodeReport<'_>],
) -> Result<Vec<String>, Diagnostic> {
    let reply_of = |name: &str| {
        let reply = observed.iter().find(|node| node.at.what.name == name).map(|node| node.reply);
        let reply = reply.filter(|reply| reply.running && !reply.in_recovery);
        reply.ok_or_else(|| unverified(format!("could not query primary {name}")))
    };
    let name = &primary.node;
    let publisher = reply_of(name)?;
    for wanted in topology.cluster.databases.iter().map(|database| &database.forward_slot) {
        let is_usable = publisher.slots.iter().any(|slot| {
            let is_continuous = if primary.fork.is_some() { slot.failover } else { !slot.synced };
            slot.slot == *wanted && is_continuous && !slot.temporary && !slot.lost
        });
        if !is_usable {
            let message = format!("{name} has no usable copy of slot \"{wanted}\"");
            return Err(Diagnostic::new(Code::FailoverSlotMissing, message)
                .with_hint("Check that sync_replication_slots is on."));
        }
    }
    let subscriber = reply_of(&topology.new.what.name)?;
    let mut evidence = Vec::new();
    for database in topology.cluster.databases.iter().map(|database| &database.database) {
        let origin = subscriber.origins.iter().find(|origin| origin.database == *database);
        let origin = origin.map(|origin| Lsn(origin.lsn)).ok_or_else(|| {
            unverified(format!("the applied LSN of database \"{database}\" on the new cluster is unknown"))
        })?;
        if let Some(fork) = primary.fork.map(Lsn) {
            if origin > fork {
                return Err(Diagnostic::new(Code::SubscriberAhead, format!("the new cluster is ahead of {name}"))
                    .with_detail(format!(
                        "It has applied database \"{database}\" up to {origin}, but {name} received the former \
                         primary's WAL only up to {fork}. The changes in between exist only on the new cluster."
                    ))
                    .with_hint("To prevent this, list the standbys' slots in synchronized_standby_slots."));
            }
            // The worker may still apply what it has received.
            if subscriber.receiving.contains(database) {
                let message = format!(
                    "the subscription of database \"{database}\" is still connected to the former primary"
                );
                return Err(Diagnostic::new(Code::SubscriptionOnFormerPrimary, message));
            }
        }
        evidence.push(format!("database \"{database}\": applied up to {origin}, all of which {name} has"));
    }
    Ok(evidence)
}
