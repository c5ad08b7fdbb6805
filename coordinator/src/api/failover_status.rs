//! Adds to the status which failovers would leave a gap because slots are missing. A gap is repaired automatically,
//! so this neither needs attention nor blocks a switchover. A failover that cannot be adopted needs attention.

use pgleap_core::plan::Side;
use pgleap_core::state::Operation;
use pgleap_proto::fleet::{FollowerProblem, OperationStatus};
use pgleap_proto::traffic::{ObserveReply, SlotState};
use pgleap_proto::{Code, Diagnostic};

use crate::driver::TrafficNow;

pub(super) fn add(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    let Some(topology) = operation.plan.traffic_topology().filter(|_| operation.is_upgrading()) else {
        return;
    };
    let writer = operation.traffic.writer;
    let nodes: Vec<(Side, &str)> =
        topology.nodes.iter().map(|(side, at)| (*side, at.what.name.as_str())).collect();
    status.problems.extend(problems(writer, &topology.leader(writer).what.name, &nodes, now));
    if let Some((_, error)) = now.adoption_error.as_ref().filter(|(at, _)| *at == operation.status_since) {
        add_adoption_error(status, error.clone());
    }
}

fn add_adoption_error(status: &mut OperationStatus, error: Diagnostic) {
    let mut error = error.or_code(Code::FailoverNotAdopted).context("cannot continue after a failover");
    if error.hint.is_empty() {
        error =
            error.with_hint("Make sure that each cluster has one primary, and that its agent is running.");
    }
    status.needs_attention = true;
    status.problems.push(FollowerProblem {
        kind: "failover".to_owned(),
        code: error.code.clone(),
        message: error.message.clone(),
        evidence: error.detail.lines().map(str::to_owned).collect(),
        cure: error.hint.clone(),
        needs_attention: true,
        ..FollowerProblem::default()
    });
    if status.reason.is_empty() {
        status.reason = error.to_string();
        status.diagnostic = Some(error);
    }
}

fn problems(writer: Side, primary: &str, nodes: &[(Side, &str)], now: &TrafficNow) -> Vec<FollowerProblem> {
    let problem = |message: String, hint: &str| FollowerProblem {
        kind: "failover".to_owned(),
        code: Code::FailoverUnprotected.to_string(),
        message,
        cure: hint.to_owned(),
        ..FollowerProblem::default()
    };
    let (subscriber, mut found) = (writer.other(), Vec::new());
    if let Some(kept) = now.wal.get(primary).filter(|kept| kept.unknown.is_empty())
        && let Some(reason) = kept.trailing_failure.lines().next()
        && nodes.iter().filter(|(side, _)| *side == subscriber).count() > 1
    {
        found.push(problem(
            format!("a failover of the {subscriber} cluster may leave a gap, because {primary} cannot keep trailing slots: {reason}"),
            "Fix the cause, and the agent creates the slots. Before PostgreSQL 12 there are none, and tables are compared after such a failover.",
        ));
    }
    let observed = |name: &str| now.nodes.get(name).and_then(|reply| reply.as_ref().ok());
    let Some(publisher) = observed(primary).filter(|reply| !reply.in_recovery) else { return found };
    for (side, name) in nodes {
        if *side == writer && observed(name).is_some_and(|standby| lacks_copies(publisher, standby)) {
            found.push(problem(
                format!("a failover to {name} would leave a gap, because it has not synchronized the slots of {primary}"),
                "The first synchronization can take a few minutes. Otherwise see that standby's server log, and check sync_replication_slots, hot_standby_feedback, primary_slot_name, and dbname in primary_conninfo.",
            ));
        }
    }
    found
}

/// A reply without a writer may come from an agent that has not read the slots.
fn lacks_copies(publisher: &ObserveReply, standby: &ObserveReply) -> bool {
    let has_copy = |slot: &SlotState| {
        standby
            .slots
            .iter()
            .any(|copy| copy.slot == slot.slot && copy.synced && !copy.temporary && !copy.lost)
    };
    standby.in_recovery
        && Side::of_message(standby.writer).is_some()
        && publisher.slots.iter().any(|slot| slot.failover && !has_copy(slot))
}

#[cfg(test)]
mod tests {
    use pgleap_proto::traffic::KeptWal;

    use super::*;

    const NODES: [(Side, &str); 4] =
        [(Side::Old, "o1"), (Side::Old, "o2"), (Side::New, "n1"), (Side::New, "n2")];

    #[test]
    fn missing_trailing_slots_are_reported_if_the_subscriber_has_standbys() {
        let mut now = TrafficNow::default();
        now.wal.insert("o1".into(), KeptWal::default());
        assert!(problems(Side::Old, "o1", &NODES, &now).is_empty());
        now.wal.insert("o1".into(), KeptWal { trailing_failure: "no room".into(), ..KeptWal::default() });
        let found = problems(Side::Old, "o1", &NODES, &now);
        assert!(found.len() == 1 && found[0].message.ends_with("no room"), "{found:?}");
        assert!(problems(Side::Old, "o1", &NODES[..3], &now).is_empty());
    }

    #[test]
    fn standby_without_usable_copies_of_failover_slots_is_reported() {
        let copy =
            |synced, temporary, lost| vec![SlotState { synced, temporary, lost, ..SlotState::default() }];
        for (case, failover, slots, reported) in [
            ("synchronized", true, copy(true, false, false), 0),
            ("before 17", false, Vec::new(), 0),
            ("missing", true, Vec::new(), 1),
            ("its own", true, copy(false, false, false), 1),
            ("temporary", true, copy(true, true, false), 1),
            ("invalid", true, copy(true, false, true), 1),
        ] {
            let reply = |in_recovery, slots| ObserveReply {
                in_recovery,
                slots,
                writer: Side::Old.message(),
                ..ObserveReply::default()
            };
            let mut now = TrafficNow::default();
            now.nodes
                .insert("o1".into(), Ok(reply(false, vec![SlotState { failover, ..SlotState::default() }])));
            now.nodes.insert("o2".into(), Ok(reply(true, slots)));
            now.nodes.insert("n2".into(), Ok(reply(true, Vec::new())));
            assert_eq!(problems(Side::Old, "o1", &NODES, &now).len(), reported, "{case}");
        }
    }
}
