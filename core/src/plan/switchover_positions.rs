//! Checks that a promoted standby had received the latest switchover, and gives the subscriber what it needs to
//! complete its own part of it.

use pgleap_proto::step::SwitchoverPositions;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::SlotAt;
use pgleap_proto::{Code, Diagnostic};

use super::{NodeReport, Plan, Primary};

/// Fails if a repair could delete rows that only the subscriber has acknowledged. `start` has the positions of the
/// latest decision, if any are known.
pub fn switchover_positions(
    start: &[SlotAt],
    publisher: &Primary,
    subscriber: &Primary,
    observed: &[NodeReport<'_>],
) -> Result<SwitchoverPositions, Diagnostic> {
    let reply = observed.iter().find(|node| node.at.what.name == publisher.node).map(|node| node.reply);
    let Some(reply) = reply.filter(|reply| reply.following.is_empty()) else {
        return Err(promoted_too_early(publisher, subscriber));
    };
    check_forks(start, &reply.origins, publisher, subscriber)?;
    Ok(SwitchoverPositions { start: start.to_vec(), delivered: reply.origins.clone() })
}

/// The publisher's origins (`delivered`) stay at the markers that the source wrote after it was fenced. A standby
/// of the source that lacks them may have accepted writes when it was promoted.
fn check_forks(
    start: &[SlotAt],
    delivered: &[SlotAt],
    publisher: &Primary,
    subscriber: &Primary,
) -> Result<(), Diagnostic> {
    for position in start {
        let marker = delivered.iter().find(|origin| origin.database == position.database && origin.lsn > 0);
        for (primary, needed) in [(publisher, Some(position)), (subscriber, marker)] {
            if primary.fork.is_some_and(|fork| needed.is_none_or(|needed| fork < needed.lsn)) {
                return Err(promoted_too_early(primary, subscriber));
            }
        }
    }
    Ok(())
}

fn promoted_too_early(promoted: &Primary, subscriber: &Primary) -> Diagnostic {
    let message = format!("{} was promoted before it had received the latest switchover", promoted.node);
    Diagnostic::new(Code::FailoverNotRepairable, message).with_detail(format!(
        "Node {} may have the only copy of some rows; recover them first.",
        subscriber.node
    ))
}

impl Plan {
    /// Adds the positions to the request that resumes replication after a failover.
    pub fn with_switchover_positions(mut self, positions: Option<&SwitchoverPositions>) -> Plan {
        for step in &mut self.steps {
            if let Some(Kind::Subscribe(subscribe)) = &mut step.action.kind
                && let Some(failover) = subscribe.failover.as_mut().filter(|failover| failover.subscribes)
            {
                failover.switchover = positions.cloned();
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_that_lacks_the_switchover_is_not_adopted() {
        let at = |lsn| [SlotAt { database: "app".into(), lsn, ..SlotAt::default() }];
        let primary = |node: &str, fork| Primary { node: node.into(), timeline: 2, fork };
        // The decision is at 500 on the target. A marker at 0 is unknown.
        for (target, source, marker, refused) in [
            (Some(500), Some(70), 70, None),
            (Some(499), None, 70, Some("target")),
            (None, Some(69), 70, Some("source")),
            (None, Some(70), 0, Some("source")),
            (Some(500), None, 0, None),
        ] {
            let (target, source) = (primary("target", target), primary("source", source));
            let error = check_forks(&at(500), &at(marker), &target, &source).err();
            let named = error.as_ref().and_then(|error| error.message.split(' ').next());
            assert_eq!(named, refused, "{target:?} {source:?}");
            assert!(check_forks(&[], &at(marker), &target, &source).is_ok(), "no switchover");
        }
    }
}
