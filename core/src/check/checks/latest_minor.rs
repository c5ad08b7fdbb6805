//! Both clusters run the latest minor releases that this version of pgleap knows.

use super::super::releases::{newest, shown};
use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "latest-minor",
    methods: Method::ALL,
    needs: &[Need::AgentsToPass],
    verifies: "Both clusters run recent minor releases.",
    why: "Older minor releases have bugs that lose changes: a checkpoint can invalidate slots (fixed in February 2026), and parallel apply can skip transactions after a worker fails (fixed in 16.12, 17.8 and 18.2).",
    hint: "Update to the latest minor release before the upgrade, if possible. Use minor releases of the same date for both clusters.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    let mut compare = |subject: String, version: u32| {
        if let Some(latest) = newest(version / 10_000).filter(|latest| version > 0 && version < *latest) {
            // One minor behind is normal: the newest releases are weeks old, and distributions take their
            // time.
            if latest - version > 1 {
                problems.push(Problem::note(
                    subject,
                    format!(
                        "PostgreSQL {} is not the latest known minor release ({})",
                        shown(version),
                        shown(latest)
                    ),
                    "Update it before the upgrade. Use minor releases of the same date for both clusters.",
                ));
            }
        }
    };
    compare(format!("cluster {}", view.cluster.name), server.version_num);
    for node in &view.new {
        if let Some(binaries) = node.node.and_then(|facts| facts.binaries.as_ref()) {
            compare(format!("{} on host {}", binaries.bin_dir, node.spec.host), binaries.version_num);
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn far_behind_is_noted() {
        let mut case = healthy();
        case.server(0).version_num = 150_015;
        case.expect("latest-minor", Note, "15.15 is not the latest known minor release (15.20)");
        case.server(0).version_num = 150_099;
        case.expect_none("latest-minor");
    }
}
