//! The programs that the steps start are installed.

use pgleap_proto::agent::NodeFacts;

use super::{Check, Method, Need, Problem, Verdict, View, few, installations};

pub(super) const CHECK: Check = Check {
    name: "binaries",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "The PostgreSQL binaries and rsync are installed on the hosts that need them.",
    why: "A missing binary would stop the upgrade midway.",
    hint: "Install the missing package, or correct bin_dir or old_bin_dir in the fleet file.",
    run,
};

/// pgleap only inspects old nodes, and these programs suffice for that.
const OF_OLD_NODES: [&str; 2] = ["pg_controldata", "postgres"];
/// Any node may become the subscriber's primary, whose agent looks for skipped transactions with this program.
const WALDUMP: &str = "pg_waldump";

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in &view.old {
        let Some(binaries) = node.facts.and_then(|facts| facts.binaries.as_ref()) else { continue };
        has_facts = true;
        let needed = |name: &&String| OF_OLD_NODES.iter().any(|n| name.split(' ').next() == Some(n));
        let missing: Vec<&String> = binaries.missing.iter().filter(needed).collect();
        problems.extend(missing_in(&binaries.bin_dir, &node.spec.host, &missing, "cluster.old.bin_dir"));
        problems.extend(missing_waldump(node.facts, &node.spec.host));
    }
    for node in view.new.iter().chain(&view.later) {
        for (facts, key) in installations(view, node) {
            let Some(binaries) = facts.binaries.as_ref() else { continue };
            has_facts = true;
            let missing: Vec<&String> = binaries.missing.iter().filter(|name| *name != WALDUMP).collect();
            problems.extend(missing_in(
                &binaries.bin_dir,
                &node.spec.host,
                &missing,
                &format!("cluster.new.{key}"),
            ));
        }
        problems.extend(missing_waldump(node.node, &node.spec.host));
        let rsync = view.host(&node.spec.host).map(|host| host.rsync_version.is_empty());
        if rsync == Some(true) && view.new.len() > 1 && view.cluster.has_separate_seed() {
            problems.push(Problem::error(
                format!("host {}", node.spec.host),
                "rsync is not installed, but is required to relink the standbys",
                "Install the rsync package.",
            ));
        }
    }
    has_facts.then_some(problems)
}

fn missing_in(bin_dir: &str, host: &str, missing: &[&String], key: &str) -> Option<Problem> {
    (!missing.is_empty()).then(|| {
        Problem::error(
            format!("{bin_dir} on host {host}"),
            format!("missing or not executable: {}", few(missing)),
            format!("Install the PostgreSQL server package on that host, or correct {key}."),
        )
    })
}

/// If `postgres` is missing too, the error for that covers it.
fn missing_waldump(facts: Option<&NodeFacts>, host: &str) -> Option<Problem> {
    let binaries = facts?.binaries.as_ref()?;
    let lacks = |program: &str| binaries.missing.iter().any(|name| name == program);
    (lacks(WALDUMP) && !lacks("postgres")).then(|| {
        Problem::note(
            format!("{} on host {host}", binaries.bin_dir),
            format!("{WALDUMP} is missing or not executable: a restart of an apply worker there counts as a gap in replication, and no switchover is possible until all tables of its database are compared"),
            format!("Install the package that contains {WALDUMP} on that host."),
        )
    })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn missing_pg_waldump_is_a_note_on_either_cluster() {
        let mut case = healthy();
        case.seed(1).binaries.as_mut().unwrap().missing = vec!["pg_waldump".into()];
        case.expect_none("binaries");
        case.node(1).binaries.as_mut().unwrap().missing = vec!["pg_waldump".into()];
        case.expect("binaries", Note, "18/bin on host db4: pg_waldump is missing");
        let mut case = healthy();
        case.old(1).binaries.as_mut().unwrap().missing = vec!["pg_waldump".into()];
        case.expect("binaries", Note, "15/bin on host db2: pg_waldump is missing");
    }

    #[test]
    fn a_missing_program() {
        let mut case = healthy();
        case.node(0).binaries.as_mut().unwrap().missing = vec!["pg_upgrade".into()];
        case.expect(
            "binaries",
            Error,
            "/usr/lib/postgresql/18/bin on host db3: missing or not executable: pg_upgrade",
        );
    }

    #[test]
    fn old_nodes_need_little() {
        let mut case = healthy();
        case.old(0).binaries.as_mut().unwrap().missing = vec!["pg_upgrade".into(), "pg_basebackup".into()];
        case.expect_none("binaries");
        case.old(0).binaries.as_mut().unwrap().missing = vec!["postgres (it crashed)".into()];
        case.expect("binaries", Error, "cluster.old.bin_dir");
    }

    #[test]
    fn rsync_only_for_replicas() {
        let mut case = healthy();
        case.host("db4").rsync_version.clear();
        case.expect("binaries", Error, "rsync package");
        case.cluster.new.nodes.truncate(1);
        case.host("db3").rsync_version.clear();
        case.expect_none("binaries");
    }
}
