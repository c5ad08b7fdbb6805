//! Software other than Patroni that distributes a cluster or fails it over.

use super::{Check, Method, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "cluster-managers",
    methods: Method::ALL,
    needs: &[],
    verifies: "The cluster is not distributed by Citus, and neither repmgr nor pg_auto_failover manages it.",
    why: "pgleap replicates one primary, and hands the new cluster over only to Patroni.",
    hint: "Follow the hint of the finding.",
    run,
};

/// What pg_auto_failover calls its slots. Only its monitor has the extension.
const AUTO_FAILOVER_SLOT: &str = "pgautofailover_standby_";

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let subject = format!("cluster {}", view.cluster.name);
    let has = |extension: &str| {
        let mut preloaded = setting(server, "shared_preload_libraries").split(',');
        preloaded.any(|library| library.trim().trim_matches('"') == extension)
            || server.databases.iter().flat_map(|db| &db.extensions).any(|one| one.name == extension)
    };
    let mut problems = Vec::new();
    if has("citus") {
        problems.push(Problem::error(
            &subject,
            "the server runs Citus, whose other nodes would not follow a switchover",
            "Upgrade it as the manual of Citus describes. If Citus is unused, drop the extension and remove it from shared_preload_libraries.",
        ));
    }
    let has_slot = server.slots.iter().any(|slot| slot.name.starts_with(AUTO_FAILOVER_SLOT));
    for (manager, is_used) in
        [("repmgr", has("repmgr")), ("pg_auto_failover", has_slot || has("pgautofailover"))]
    {
        problems.extend(is_used.then(|| {
            Problem::warning(
                &subject,
                format!("{manager} manages the old cluster, and will not fail the new one over"),
                format!("Until you have registered the new nodes with {manager}, promote a new standby yourself if its primary fails."),
            )
        }));
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::{ExtensionFacts, SlotFacts};
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    use crate::check::testing::healthy;

    #[test]
    fn citus_is_refused_and_failover_managers_are_named() {
        for (name, severity, text) in [("citus", Error, "Citus"), ("repmgr", Warning, "repmgr manages")] {
            let mut case = healthy();
            case.database("app").extensions.push(ExtensionFacts { name: name.into(), ..Default::default() });
            case.expect("cluster-managers", severity, text);
            let mut case = healthy();
            case.set(0, "shared_preload_libraries", &format!("pg_stat_statements, {name}"));
            case.expect("cluster-managers", severity, text);
        }
        let mut case = healthy();
        case.server(0)
            .slots
            .push(SlotFacts { name: "pgautofailover_standby_2".into(), ..Default::default() });
        case.expect("cluster-managers", Warning, "pg_auto_failover manages");
    }
}
