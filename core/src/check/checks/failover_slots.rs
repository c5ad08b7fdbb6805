//! What it takes to survive a failover of either cluster without a gap, and what a gap costs. A promoted publisher
//! needs synchronized slots (17 and later). A promoted subscriber needs trailing slots, and a login that depends
//! on the password file.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::SPARE_SLOTS;
use pgleap_common::units::bytes;
use pgleap_proto::agent::ServerFacts;

use super::{Check, Method, Need, Problem, Verdict, View, databases, few, number, setting};
use crate::check::OldView;

pub(super) const CHECK: Check = Check {
    name: "failover-slots",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts, Need::NativeReplication],
    verifies: "Neither a failover nor a restored backup would leave a gap in replication.",
    why: "The operation survives a failover of either cluster once step convert.recover_to has completed. If that leaves a gap, no switchover is possible until all tables are compared and those that differ are resynchronized.",
    hint: "Use password authentication with passfile, and leave room in max_replication_slots. On PostgreSQL 17 or later, enable slot synchronization on the standbys and set synchronized_standby_slots. On earlier versions, avoid planned failovers of the cluster that accepts writes.",
    run,
};

/// Patroni's `max_replication_slots` if the dynamic configuration has none.
const PATRONI_SLOTS: i64 = 10;

fn run(view: &View<'_>) -> Verdict {
    let (leader, server, databases) = (view.leader()?, view.leader_server()?, databases(view)?);
    let cost = format!(
        "all tables are compared (the databases have {}), and those that differ are resynchronized",
        bytes(databases.iter().map(|database| database.size_bytes).sum())
    );
    let standbys: Vec<(&OldView<'_>, &ServerFacts)> = view
        .old
        .iter()
        .filter(|node| node.spec != leader.spec)
        .filter_map(|node| Some((node, node.server().filter(|server| server.in_recovery)?)))
        .collect();
    let without_failover_slots = |side: &str| {
        Problem::note(
            format!("cluster {}", view.cluster.name),
            format!(
                "logical slots do not survive a failover before PostgreSQL 17: if the {side} cluster fails over while it accepts writes, {cost}"
            ),
            format!(
                "No setting is required, and the repair is automatic, but no switchover is possible during it. Avoid planned failovers of the {side} cluster while it accepts writes."
            ),
        )
    };
    let (mut problems, count) = (logins(view, &cost), databases.len() as i64);
    if !standbys.is_empty() {
        if !PgVersion(view.cluster.old.version).has(Feature::FailoverSlots) {
            problems.push(without_failover_slots("old"));
        } else {
            problems.extend(standbys.iter().filter_map(|(node, server)| standby(node, server, &cost)));
            // The slots would wait for a member that has left.
            problems.extend(ahead(leader, server, &standbys, &cost).filter(|_| !view.cluster.borrows()));
        }
        problems.extend(new_trailing_slots(view, count, &cost));
    }
    if view.new.len() > 1 {
        if !PgVersion(view.cluster.new.version).has(Feature::FailoverSlots) {
            problems.push(without_failover_slots("new"));
        }
        problems.extend(old_trailing_slots(leader, count, &cost));
    }
    Some(problems)
}

/// Logins that work on any copy of the subscriber. The new primary is not running yet, so only the fleet file
/// says something about the login for reverse replication.
fn logins(view: &View<'_>, cost: &str) -> Vec<Problem> {
    let cluster = view.cluster;
    let note = |cause: String, hint: String| {
        let message = format!(
            "{cause}: a restored backup or clone of the subscriber can consume the slots; after that, or after a failover of the subscriber, {cost}"
        );
        Problem::note(format!("cluster {}", cluster.name), message, hint)
    };
    let mut problems = Vec::new();
    let logins = [
        ("cluster.old.replication", &cluster.old.replication),
        ("cluster.new.replication", &cluster.new.replication),
    ];
    let keys: Vec<&str> =
        logins.iter().filter(|(_, login)| login.passfile.is_empty()).map(|(key, _)| *key).collect();
    if !keys.is_empty() {
        problems.push(note(
            format!("no passfile is set in {}", keys.join(" and ")),
            "Put the role's password in a password file on every database host, and set passfile in the fleet file, even if it is libpq's default.".to_owned(),
        ));
    }
    let trusted = view
        .new
        .iter()
        .filter(|node| node.seed.is_some_and(|seed| seed.reach.iter().any(|reach| reach.passwordless)));
    let hosts: Vec<&str> = trusted.map(|node| node.spec.host.as_str()).collect();
    if !hosts.is_empty() {
        problems.push(note(
            format!("role \"{}\" can log in from {} without a password", cluster.old.replication.user, few(&hosts)),
            "Give the role a password, and add it to the password file. Then require scram-sha-256 for the role's connections to databases in pg_hba.conf of both clusters, and reload. To keep checking client certificates, add clientcert=verify-full.".to_owned(),
        ));
    }
    problems
}

fn old_trailing_slots(leader: &OldView<'_>, databases: i64, cost: &str) -> Option<Problem> {
    let server = leader.server()?;
    let most = number(server, "max_replication_slots")?;
    let needed = server.slots.len() as i64 + 2 * databases + SPARE_SLOTS;
    (most < needed).then(|| {
        Problem::note(
            subject(leader),
            format!("max_replication_slots = {most} leaves no room for trailing slots: if the new cluster fails over before a switchover, {cost}"),
            format!("Set max_replication_slots to at least {needed} on the old nodes, which requires a restart, or drop unused slots."),
        ).needing("max_replication_slots", needed)
    })
}

fn new_trailing_slots(view: &View<'_>, databases: i64, cost: &str) -> Option<Problem> {
    let (most, place) = match &view.new.first()?.node?.patroni_to_come {
        // The agent could not read the file, which another check reports.
        Some(patroni) if patroni.member.is_empty() => return None,
        Some(patroni) => (
            patroni
                .parameters
                .get("max_replication_slots")
                .map_or(Some(PATRONI_SLOTS), |value| value.parse().ok())?,
            format!("in bootstrap.dcs.postgresql.parameters in {}", patroni.config),
        ),
        // The agent raises the inherited value to this (`upgrade/settings.rs`).
        None => (
            number(view.leader_server()?, "max_replication_slots")?.max(2 * databases + 10),
            "on the old nodes, from which the new ones inherit it. This requires a restart".to_owned(),
        ),
    };
    let needed = view.new.len() as i64 - 1 + 2 * databases + SPARE_SLOTS;
    (most < needed).then(|| {
        Problem::note(
            format!("cluster {}", view.cluster.name),
            format!("max_replication_slots = {most} on the new cluster leaves no room for trailing slots: if the old cluster fails over after a switchover, {cost}"),
            format!("Set max_replication_slots to at least {needed} {place}."),
        )
    })
}

/// The settings that keep a standby from copying slots (`slotsync.c`, `ValidateSlotSyncParams`).
fn standby(node: &OldView<'_>, server: &ServerFacts, cost: &str) -> Option<Problem> {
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
                "the standby does not synchronize slots ({}): if it is promoted, {cost}",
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
    cost: &str,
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
                "synchronized_standby_slots does not include {}: after a failover, the new cluster may be ahead of the promoted node, in which case {cost}",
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

    #[test]
    fn states_the_cost_for_each_publisher_before_17() {
        let cost = format!("all tables are compared (the databases have {})", super::bytes(2 << 30));
        let mut case = healthy();
        case.expect(
            "failover-slots",
            Note,
            &format!("old cluster fails over while it accepts writes, {cost}"),
        );
        case.cluster.old.nodes.truncate(1);
        case.cluster.new.version = 16;
        case.expect(
            "failover-slots",
            Note,
            &format!("new cluster fails over while it accepts writes, {cost}"),
        );
    }

    #[test]
    fn reports_logins_that_need_no_password_file() {
        let mut case = ready();
        case.cluster.new.replication.passfile.clear();
        case.expect("failover-slots", Note, "no passfile is set in cluster.new.replication: a restored");
        let mut case = ready();
        case.seed(1).reach[0].passwordless = true;
        case.expect("failover-slots", Note, "can log in from db4 without a password");
    }

    #[test]
    fn reports_how_many_slots_each_cluster_needs() {
        let mut case = ready();
        case.set(0, "max_replication_slots", "6");
        case.expect("failover-slots", Note, "at least 7 on the old nodes");
        case.set(0, "max_replication_slots", "7");
        case.expect_none("failover-slots");

        let mut case = ready().handed_to_patroni();
        case.patroni_to_come(0).parameters.insert("max_replication_slots".into(), "7".into());
        case.expect("failover-slots", Note, "at least 8 in bootstrap.dcs");
        case.patroni_to_come(0).parameters.insert("max_replication_slots".into(), "8".into());
        case.expect_none("failover-slots");
    }
}
