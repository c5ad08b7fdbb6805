//! Servers and binaries have the declared majors, and all new nodes have the same minor.

use pgleap_common::pg_version::PgVersion;

use super::super::releases::shown;
use super::{Check, Method, Need, Problem, Verdict, View, installations};

pub(super) const CHECK: Check = Check {
    name: "versions",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "Servers and binaries have the major versions in the fleet file, and all new hosts have the same minor release.",
    why: "pg_upgrade needs the binaries of both major versions on every new host. A move keeps the major version.",
    hint: "Correct \"version\" or the binary directory in the fleet file, or install the expected version.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (old, new) = (PgVersion(view.cluster.old.version), PgVersion(view.cluster.new.version));
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in &view.old {
        let Some(server) = node.server() else { continue };
        has_facts = true;
        if PgVersion::of_number(server.version_num) != old {
            problems.push(Problem::error(
                format!("node {} on {}", node.spec.name, node.spec.host),
                format!(
                    "the node runs PostgreSQL {}, but cluster.old.version is {old}",
                    shown(server.version_num)
                ),
                "Correct the version in the fleet file.",
            ));
        }
    }
    let mut minors: Vec<(u32, &str)> = Vec::new();
    for node in view.new.iter().chain(&view.later) {
        for (facts, key) in installations(view, node) {
            let major = if key == "bin_dir" { new } else { old };
            let Some(binaries) = facts.binaries.as_ref() else { continue };
            has_facts = true;
            if binaries.version_num == 0 {
                continue; // Missing binaries are another check's finding.
            }
            if PgVersion::of_number(binaries.version_num) != major {
                problems.push(Problem::error(
                    format!("{} on host {}", binaries.bin_dir, node.spec.host),
                    format!("the binaries are of PostgreSQL {}, expected {major}", binaries.version),
                    format!("Correct cluster.new.{key}, or install PostgreSQL {major}."),
                ));
            } else if key == "bin_dir" {
                minors.push((binaries.version_num, &node.spec.host));
            }
        }
    }
    if let Some((first, host)) = minors.first()
        && let Some((other, elsewhere)) = minors.iter().find(|(minor, _)| minor != first)
    {
        problems.push(Problem::warning(
            format!("cluster {}", view.cluster.name),
            format!("the new binaries are {} on {host}, but {} on {elsewhere}", shown(*first), shown(*other)),
            "Install the same minor release on every new host.",
        ));
    }
    has_facts.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    #[test]
    fn other_majors_than_declared() {
        let mut case = healthy();
        case.server(0).version_num = 140_024;
        case.expect("versions", Error, "runs PostgreSQL 14.24");

        let mut case = healthy();
        let binaries = case.node(0).binaries.as_mut().unwrap();
        (binaries.version_num, binaries.version) = (170_011, "17.11".into());
        case.expect("versions", Error, "of PostgreSQL 17.11, expected 18. Correct cluster.new.bin_dir");

        let mut case = healthy();
        case.seed(1).binaries.as_mut().unwrap().version_num = 180_006;
        case.expect("versions", Error, "cluster.new.old_bin_dir");
    }

    #[test]
    fn new_hosts_with_different_minors() {
        let mut case = healthy();
        case.node(1).binaries.as_mut().unwrap().version_num = 180_004;
        case.expect("versions", Warning, "18.6 on db3, but 18.4 on db4");
    }
}
