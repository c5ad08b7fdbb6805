//! Enough replication slots are free: logical ones on the old primary, and physical ones on every node from
//! which new nodes stream.

use super::{Check, Method, Problem, Verdict, View, databases, number};
use crate::check::OldView;
use pgleap_common::units::count;

pub(super) const CHECK: Check = Check {
    name: "slots",
    methods: Method::ALL,
    needs: &[],
    verifies: "Enough replication slots are available.",
    why: "Every database needs a logical slot on the old primary, and every new node needs a physical slot on its upstream node.",
    hint: "Increase max_replication_slots, which requires a restart, or drop unused slots.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, upstream) = (view.leader()?, view.upstream()?);
    let logical = databases(view)?.len() as i64;
    let same = upstream.spec == leader.spec;
    let mut problems = Vec::new();
    if view.cluster.old.is_remote() {
        return Some(Vec::from_iter(free(leader, super::remote::slots(view)?)));
    }
    problems.extend(free(leader, logical + i64::from(same)));
    if !same {
        problems.extend(free(upstream, 1));
    }
    // The new primary's seed inherits the old primary's configuration and holds a slot for each new standby.
    let replicas = view.new.len() as i64 - 1;
    let most = number(view.leader_server()?, "max_replication_slots")?;
    if replicas > most {
        problems.push(
            Problem::error(
                format!("cluster {}", view.cluster.name),
                format!(
                    "max_replication_slots = {most} is too low for {}",
                    count(replicas, "new standby", "new standbys")
                ),
                "Increase max_replication_slots on the old nodes. This requires a restart.",
            )
            .needing("max_replication_slots", replicas),
        );
    }
    Some(problems)
}

fn free(node: &OldView<'_>, needed: i64) -> Option<Problem> {
    let server = node.server()?;
    let most = number(server, "max_replication_slots")?;
    let free = most - server.slots.len() as i64;
    (free < needed).then(|| {
        Problem::error(
            format!("node {} on {}", node.spec.name, node.spec.host),
            format!("{} required, but only {free} of max_replication_slots = {most} available", count(needed, "replication slot", "replication slots")),
            "Increase max_replication_slots, which requires a restart, or drop unused slots. The slots of an operation are removed when it ends.",
        ).needing("max_replication_slots", most - free + needed)
    })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn logical_slots_of_the_leader() {
        let mut case = healthy();
        case.set(0, "max_replication_slots", "1");
        case.expect("slots", Error, "node ledger-old-1 on db1: 2 replication slots required, but only 1 of");
    }

    #[test]
    fn a_physical_slot_of_the_replica() {
        let mut case = healthy();
        case.set(1, "max_replication_slots", "0");
        case.expect("slots", Error, "node ledger-old-2 on db2: 1 replication slot required, but only 0 of");
    }

    #[test]
    fn without_a_replica_the_leader_holds_both() {
        let mut case = healthy();
        case.cluster.old.nodes.truncate(1);
        case.set(0, "max_replication_slots", "2");
        case.expect("slots", Error, "3 replication slots required");
    }
}
