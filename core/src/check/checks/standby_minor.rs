//! The old major's binaries on the new hosts can replay the WAL of the old nodes.

use super::super::releases::{ReplayFault, replay_fault, shown};
use super::{Check, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "standby-minor",
    why: "The new nodes begin as standbys of the old ones, mostly with newer packages. Some minors hang or crash when they replay WAL that an \
          older one has written.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let writer = view.leader_server()?.version_num;
    let mut problems = Vec::new();
    let mut seen = false;
    for node in &view.new {
        let Some(binaries) = node.seed.and_then(|facts| facts.binaries.as_ref()) else { continue };
        seen = true;
        let standby = binaries.version_num;
        let Some(ReplayFault { what, fixed }) = replay_fault(writer, standby) else { continue };
        let major = standby / 10_000;
        problems.push(Problem::warning(
            format!("{} on host {}", binaries.bin_dir, node.spec.host),
            format!("a standby of PostgreSQL {} can {what} when the primary is {}", shown(standby), shown(writer)),
            format!("install the minor of PostgreSQL {major} that was released on {fixed} or a later one there, or {}", shown(writer)),
        ));
    }
    seen.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn a_newer_standby_with_a_fault_is_told() {
        let mut case = healthy();
        case.server(0).version_num = 150_012;
        case.expect_none("standby-minor");
        case.seed(0).binaries.as_mut().unwrap().version_num = 150_018;
        case.expect("standby-minor", Warning, "15.18 can hang when the primary is 15.12");
        case.server(0).version_num = 150_018;
        case.expect_none("standby-minor");
    }
}
