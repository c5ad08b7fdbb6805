//! No setting waits for a restart.

use super::{Check, Method, Need, Problem, Verdict, View, few};

pub(super) const CHECK: Check = Check {
    name: "pending-restart",
    methods: Method::ALL,
    needs: &[Need::Monitor],
    verifies: "No setting of an old node is pending a restart.",
    why: "New nodes start from the configuration files, so they would run with settings that the old nodes do not use yet.",
    hint: "Restart the node or revert the changes before the upgrade.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    view.leader()?;
    let mut problems = Vec::new();
    for node in &view.old {
        let Some(server) = node.server().filter(|server| !server.pending_restart.is_empty()) else {
            continue;
        };
        problems.push(Problem::warning(
            format!("node {} on {}", node.spec.name, node.spec.host),
            format!("settings are pending a restart: {}", few(&server.pending_restart)),
            CHECK.hint,
        ));
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn named_with_the_settings() {
        let mut case = healthy();
        case.server(1).pending_restart = vec!["shared_buffers".into()];
        case.expect(
            "pending-restart",
            Warning,
            "node ledger-old-2 on db2: settings are pending a restart: shared_buffers",
        );
    }
}
