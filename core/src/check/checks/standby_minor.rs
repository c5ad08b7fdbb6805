//! The old major's binaries on the new hosts can replay the WAL of the old nodes.

use super::super::releases::{ReplayFault, replay_fault, shown};
use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "standby-minor",
    methods: Method::PHYSICAL,
    needs: &[Need::Agents],
    verifies: "The old version's binaries on the new hosts can replay the WAL of the old primary.",
    why: "The new nodes start as standbys of the old ones, often with newer packages. Some minor releases hang or crash when they replay WAL from an older one.",
    hint: "On the new hosts, install a minor release with the fix, or the one that the old primary runs.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let writer = view.leader_server()?.version_num;
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in &view.new {
        let Some(binaries) = node.seed.and_then(|facts| facts.binaries.as_ref()) else { continue };
        has_facts = true;
        let standby = binaries.version_num;
        let Some(ReplayFault { what, fixed }) = replay_fault(writer, standby) else { continue };
        let major = standby / 10_000;
        problems.push(Problem::warning(
            format!("{} on host {}", binaries.bin_dir, node.spec.host),
            format!(
                "a standby of PostgreSQL {} can {what} when the primary is {}",
                shown(standby),
                shown(writer)
            ),
            format!(
                "On that host, install the minor release of PostgreSQL {major} from {fixed} or later, or {}.",
                shown(writer)
            ),
        ));
    }
    has_facts.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn reports_a_newer_standby_with_a_known_bug() {
        let mut case = healthy();
        case.server(0).version_num = 150_012;
        case.expect_none("standby-minor");
        case.seed(0).binaries.as_mut().unwrap().version_num = 150_018;
        case.expect("standby-minor", Warning, "15.18 can hang when the primary is 15.12");
        case.server(0).version_num = 150_018;
        case.expect_none("standby-minor");
    }
}
