//! Commits of the old cluster never wait for a new node.

use pgleap_common::quote::ident;
use pgleap_proto::agent::ServerFacts;

use super::{Check, Method, Need, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "synchronous",
    methods: Method::ALL,
    needs: &[Need::AgentsToPass],
    verifies: "No new node or subscription matches synchronous_standby_names of the old primary.",
    why: "New standbys and subscriptions are stopped during the upgrade. If they counted as synchronous standbys, every commit on the old cluster would wait for them, or be confirmed although a failover loses it.",
    hint: "List only the old standbys in synchronous_standby_names, by name.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let names = setting(server, "synchronous_standby_names");
    let subject = format!("node {} on {}", leader.spec.name, leader.spec.host);
    let listed: Vec<String> = words(names);
    let new = view.new.iter().map(|node| node.spec.name.as_str());
    let clash = new.into_iter().find(|name| listed.iter().any(|word| word.eq_ignore_ascii_case(name)));
    let problem = if let Some(name) = clash {
        Some(Problem::error(
            subject,
            format!("synchronous_standby_names = {names} includes the new node {name}"),
            "Remove it from the setting, or rename the new node.",
        ))
    } else if listed.iter().any(|word| word == "*") {
        Some(Problem::error(
            subject,
            format!(
                "synchronous_standby_names = {names} lets a subscription confirm commits that no standby has"
            ),
            format!("Replace * by the names of the old standbys{}, and reload.", standby_names(server)),
        ))
    } else {
        None
    };
    Some(problem.into_iter().collect())
}

/// Those that are connected, as the setting takes them.
fn standby_names(server: &ServerFacts) -> String {
    let names = Vec::from_iter(server.standbys.iter().map(|standby| ident(&standby.application_name)));
    if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) }
}

/// The names in `ANY 1 (a, "b")`, `FIRST 2 (a)`, `a, b` or `*`. The result also contains keywords and
/// numbers, which do no harm.
fn words(names: &str) -> Vec<String> {
    let separator = |c: char| c.is_whitespace() || matches!(c, ',' | '(' | ')');
    names
        .split(separator)
        .map(|word| word.trim_matches('"').to_owned())
        .filter(|word| !word.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn a_star_or_a_new_node() {
        let mut case = healthy();
        case.set(0, "synchronous_standby_names", "FIRST 1 (\"ledger-old-2\")");
        case.expect_none("synchronous");
        case.set(0, "synchronous_standby_names", "*");
        case.expect("synchronous", Error, "that no standby has");
        case.set(0, "synchronous_standby_names", "ANY 1 (\"ledger-new-1\", x)");
        case.expect("synchronous", Error, "the new node ledger-new-1");
    }
}
