//! Whether the operation would survive a failover of the old cluster. Since 17 standbys keep copies of the
//! slots if they are set up for it. Without them, a failover leaves a gap.

use pgleap_proto::agent::ServerFacts;

use super::{Check, Problem, Verdict, View, setting};
use crate::check::FAILOVER_SLOTS;
use crate::check::OldView;

pub(super) const CHECK: Check = Check {
    name: "failover-slots",
    verifies: "The operation would survive a failover of the old cluster.",
    why: "After a failover of the old cluster, the operation can continue without a repair only if the promoted node has copies of the logical slots and all changes that the new cluster has applied.",
    hint: "On PostgreSQL 17 or later, enable slot synchronization on the standbys and set synchronized_standby_slots. On earlier versions, avoid planned failovers during the operation.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let standbys: Vec<(&OldView<'_>, &ServerFacts)> = view
        .old
        .iter()
        .filter(|node| node.spec != leader.spec)
        .filter_map(|node| Some((node, node.server().filter(|server| server.in_recovery)?)))
        .collect();
    if standbys.is_empty() {
        return Some(Vec::new());
    }
    if view.cluster.old.version < FAILOVER_SLOTS {
        return Some(vec![Problem::note(
            format!("cluster {}", view.cluster.name),
            format!(
                "logical slots do not survive a failover before PostgreSQL {FAILOVER_SLOTS}: if the old cluster fails over, all tables are compared and those that differ are copied again; until the operation is ready for switchover, it must start over"
            ),
            "Avoid planned failovers of the old cluster during the operation.",
        )]);
    }
    let mut problems: Vec<Problem> =
        standbys.iter().flat_map(|(node, server)| standby(node, server)).collect();
    problems.extend(ahead(leader, server, &standbys));
    Some(problems)
}

/// The settings that keep a standby from copying slots (`slotsync.c`, `ValidateSlotSyncParams`).
fn standby(node: &OldView<'_>, server: &ServerFacts) -> Option<Problem> {
    let mut missing = Vec::new();
    if setting(server, "sync_replication_slots") != "on" {
        missing.push("sync_replication_slots is off");
    }
    if setting(server, "hot_standby_feedback") != "on" {
        missing.push("hot_standby_feedback is off");
    }
    if setting(server, "primary_slot_name").is_empty() {
        missing.push("primary_slot_name is empty");
    }
    if !server.upstream_names_database {
        missing.push("primary_conninfo has no dbname");
    }
    (!missing.is_empty()).then(|| {
        Problem::warning(
            subject(node),
            format!(
                "the standby does not synchronize slots ({}): if it is promoted, tables must be copied again, or the operation must start over",
                missing.join(", ")
            ),
            "Change these settings and reload, or accept the risk. Under Patroni, set sync_replication_slots and hot_standby_feedback in the dynamic configuration; Patroni sets the others.",
        )
    })
}

/// Warns unless `synchronized_standby_slots` names the standbys' slots. Without that the new cluster may
/// receive changes that a standby lacks, and is ahead of that standby after its promotion.
fn ahead(
    leader: &OldView<'_>,
    server: &ServerFacts,
    standbys: &[(&OldView<'_>, &ServerFacts)],
) -> Option<Problem> {
    let named = setting(server, "synchronized_standby_slots");
    let named: Vec<&str> = named.split(',').map(|name| name.trim().trim_matches('"')).collect();
    let slot = |server: &ServerFacts| setting(server, "primary_slot_name").to_owned();
    let missing: Vec<String> = standbys
        .iter()
        .map(|(_, server)| slot(server))
        .filter(|slot| !slot.is_empty() && !named.contains(&slot.as_str()))
        .collect();
    (!missing.is_empty()).then(|| {
        Problem::note(
            subject(leader),
            format!(
                "synchronized_standby_slots does not include {}: after a failover, the new cluster may be ahead of the promoted node, and tables must then be copied again, or the operation must start over",
                missing.join(", ")
            ),
            "On each node, list the slots of the other standbys that can be promoted (under Patroni, in each member's own file). While one of them is down, replication to the new cluster waits for it.",
        )
    })
}

fn subject(node: &OldView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::{Case, healthy};
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    /// An old cluster of major 17 with everything that surviving a failover needs.
    fn ready() -> Case {
        let mut case = healthy();
        case.cluster.old.version = 17;
        for (name, value) in [
            ("sync_replication_slots", "on"),
            ("hot_standby_feedback", "on"),
            ("primary_slot_name", "ledger_old_2"),
        ] {
            case.set(1, name, value);
        }
        case.set(0, "synchronized_standby_slots", "\"ledger_old_2\", other");
        case.server(1).upstream_names_database = true;
        case
    }

    #[test]
    fn reports_each_missing_setting() {
        ready().expect_none("failover-slots");
        for (name, expected) in [
            ("sync_replication_slots", "sync_replication_slots is off"),
            ("hot_standby_feedback", "hot_standby_feedback is off"),
            ("primary_slot_name", "primary_slot_name is empty"),
        ] {
            let mut case = ready();
            case.set(1, name, if name == "primary_slot_name" { "" } else { "off" });
            case.expect(
                "failover-slots",
                Warning,
                &format!("node ledger-old-2 on db2: the standby does not synchronize slots ({expected})"),
            );
        }
        let mut case = ready();
        case.server(1).upstream_names_database = false;
        case.expect("failover-slots", Warning, "dbname");
    }

    #[test]
    fn reports_a_primary_that_does_not_wait_for_its_standbys() {
        let mut case = ready();
        case.set(0, "synchronized_standby_slots", "other");
        case.expect("failover-slots", Note, "does not include ledger_old_2");
    }

    #[test]
    fn reports_that_failover_slots_need_17() {
        healthy().expect("failover-slots", Note, "before PostgreSQL 17");
        let mut case = healthy();
        case.cluster.old.nodes.truncate(1);
        case.expect_none("failover-slots");
    }
}
