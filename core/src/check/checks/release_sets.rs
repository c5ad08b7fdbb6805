//! The old server's release set is not newer than that of the new binaries.

use super::super::releases::{date, knows_column_options, release, shown};
use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "release-sets",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "The minor release of the new binaries is not older than that of the old server, by release date.",
    why: "Catalogs written by a later minor release may not restore into a new major version that was released earlier. pg_upgrade --check does not detect this.",
    hint: "Install a minor release of the new version from the same date as the old server's, or later.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let old = view.leader_server()?.version_num;
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in &view.new {
        let Some(binaries) = node.node.and_then(|facts| facts.binaries.as_ref()) else { continue };
        has_facts = true;
        let new = binaries.version_num;
        let (Some(of_old), Some(of_new)) = (release(old), release(new)) else { continue };
        if of_new.set >= of_old.set || new == 0 {
            continue;
        }
        let subject = format!("{} on host {}", binaries.bin_dir, node.spec.host);
        let since = date(of_old.set).map_or(String::new(), |date| format!(" of {date}"));
        let message =
            format!("PostgreSQL {} was released before the old server's {}{since}", shown(new), shown(old));
        let hint = format!(
            "Install the minor release of PostgreSQL {} that was published with {}, or a later one.",
            new / 10_000,
            shown(old)
        );
        problems.push(
            if of_old.known && of_new.known && knows_column_options(of_old) && !knows_column_options(of_new) {
                Problem::error(subject, message, hint)
            } else {
                let rehearsed =
                    " The schema restore of \"pgleap check\" shows whether this schema is affected.";
                let rehearsed = if view.cluster.is_move() { "" } else { rehearsed };
                Problem::warning(subject, message, format!("{hint}{rehearsed}"))
            },
        );
    }
    has_facts.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    #[test]
    fn a_security_minor_ahead_of_the_new_binaries_is_refused() {
        let mut case = healthy();
        case.cluster.new.nodes.truncate(1);
        case.server(0).version_num = 150_020;
        case.expect(
            "release-sets",
            Error,
            "PostgreSQL 18.6 was released before the old server's 15.20 of 2026-11-12",
        );
    }

    #[test]
    fn any_other_skew_is_a_warning() {
        let mut case = healthy();
        case.cluster.new.nodes.truncate(1);
        case.node(0).binaries.as_mut().unwrap().version_num = 180_003;
        case.expect("release-sets", Warning, "schema restore");
        case.server(0).version_num = 150_030;
        case.expect("release-sets", Warning, "15.30");
    }

    #[test]
    fn unknown_major_is_not_checked() {
        let mut case = healthy();
        case.node(0).binaries.as_mut().unwrap().version_num = 190_000;
        case.expect_none("release-sets");
    }
}
