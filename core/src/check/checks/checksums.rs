//! Data checksums agree on all nodes.

use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "checksums",
    methods: Method::ALL,
    needs: &[Need::AgentsToPass, Need::OldHosts],
    verifies: "All nodes have the same data checksum setting. It also reports if checksums are disabled.",
    why: "pg_upgrade requires the same checksum setting on both clusters. The new cluster inherits the setting of the node it is cloned from.",
    hint: "If a node differs, stop it and run pg_checksums, or clone it again. If checksums are disabled everywhere, no action is required; enable_checksums in the fleet file enables them on the new cluster.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let leader = view.leader()?.facts?.control.as_ref()?;
    let shown = |version: u32| if version == 0 { "off" } else { "on" };
    let old = view.old.iter().filter_map(|n| Some((&n.spec.name, n.facts?.control.as_ref()?)));
    let seeds = view.new.iter().filter_map(|n| Some((&n.spec.name, n.seed?.control.as_ref()?)));
    let has_hints =
        view.leader()?.server().is_some_and(|server| super::setting(server, "wal_log_hints") == "on");
    let are_enabled_early = view.cluster.new.enable_checksums
        && has_hints
        && seeds.clone().all(|(_, control)| control.data_checksum_version > 0);
    let seeds = seeds.filter(|_| !are_enabled_early);
    let mut problems = Vec::new();
    for (name, control) in old.chain(seeds) {
        if control.data_checksum_version != leader.data_checksum_version {
            problems.push(Problem::error(
                format!("node {name}"),
                format!(
                    "data checksums are {} on this node, but {} on the old primary",
                    shown(control.data_checksum_version),
                    shown(leader.data_checksum_version)
                ),
                "Stop the node and run pg_checksums, or clone it again.",
            ));
        }
    }
    if leader.data_checksum_version == 0 && !view.cluster.new.enable_checksums {
        problems.push(Problem::note(
            format!("cluster {}", view.cluster.name),
            "data checksums are off, and will stay off on the new cluster",
            "To enable them on the new cluster, add enable_checksums = true to [cluster.new].",
        ));
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn one_node_differs() {
        let mut case = healthy();
        case.old(1).control.as_mut().unwrap().data_checksum_version = 0;
        case.expect("checksums", Error, "node ledger-old-2: data checksums are off");
    }

    #[test]
    fn off_everywhere() {
        let mut case = healthy();
        for node in 0..2 {
            case.old(node).control.as_mut().unwrap().data_checksum_version = 0;
        }
        case.expect("checksums", Note, "stay off");
    }
}
