//! The old primary writes the WAL that logical decoding and a copy of its replica need.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "wal-level",
    methods: Method::ALL,
    needs: &[],
    verifies: "The old primary's WAL settings allow logical decoding and base backups from a standby.",
    why: "Before PostgreSQL 19, logical slots require wal_level = logical, and changing it requires a restart of the primary.",
    hint: "Set wal_level = logical and restart. Keep full_page_writes on, and allow pgoutput in output_plugin_libraries.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let level = setting(server, "wal_level");
    let decodes = level == "logical"
        || level == "replica" && PgVersion(view.cluster.old.version).has(Feature::DynamicWalLevel);
    let found = (!decodes).then(|| {
        Problem::error(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            format!("wal_level is {level}"),
            "Set wal_level = logical on every old node, with ALTER SYSTEM or, under Patroni, with \"patronictl edit-config\". Then restart the standbys, and either restart the primary at a quiet time or switch over to a restarted standby.",
        ).needing("wal_level", "logical")
    });
    // Otherwise this would only appear when the base backup from a standby fails.
    let copied =
        view.new.iter().any(|node| node.seed.is_none_or(|seed| seed.control.is_none() && !seed.running));
    let of_replica = view.upstream().is_some_and(|upstream| upstream.spec != leader.spec);
    let partly = (copied && of_replica && setting(server, "full_page_writes") == "off").then(|| {
        Problem::error(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            "full_page_writes is off, so a base backup cannot be taken from a standby",
            "Set it to on, reload, and run CHECKPOINT on that node. It can be turned off again once the new nodes are cloned.",
        )
    });
    // Minors know this setting since August 2026.
    let plugins =
        server.settings.get("output_plugin_libraries").filter(|allowed| !allowed.contains("pgoutput"));
    let forbidden = plugins.map(|allowed| {
        Problem::error(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            format!("output_plugin_libraries = '{allowed}' does not allow pgoutput"),
            "Add pgoutput and test_decoding to it on every old node, and reload.",
        )
    });
    Some(found.into_iter().chain(partly).chain(forbidden).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn replica_is_not_enough() {
        let mut case = healthy();
        case.set(0, "wal_level", "replica");
        case.expect("wal-level", Error, "wal_level is replica");
        case.cluster.old.version = 19;
        case.expect_none("wal-level");
        case.set(0, "output_plugin_libraries", "wal2json");
        case.expect("wal-level", Error, "does not allow pgoutput");
    }

    #[test]
    fn replicas_are_copied_with_full_pages_only() {
        let mut case = healthy();
        case.set(0, "full_page_writes", "off");
        case.expect("wal-level", Error, "full_page_writes is off");
        case.adopt(0, 1);
        case.adopt(1, 1);
        case.expect_none("wal-level");
    }
}
