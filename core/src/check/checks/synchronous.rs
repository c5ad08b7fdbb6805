//! Commits of the old cluster never wait for a new node.

use pgleap_common::quote::ident;
use pgleap_common::synchronous::{matches_any, words};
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
    let listed = words(names);
    let new = view.new.iter().map(|node| node.spec.name.as_str());
    let clash = new.into_iter().find(|name| listed.iter().any(|word| word.eq_ignore_ascii_case(name)));
    let problem = if let Some(name) = clash {
        Some(Problem::error(
            subject,
            format!("synchronous_standby_names = {names} includes the new node {name}"),
            "Remove it from the setting, or rename the new node.",
        ))
    } else if matches_any(names) {
        Some(Problem::error(
            subject,
            format!(
                "synchronous_standby_names = {names} lets a subscription confirm commits that no standby has"
            ),
            format!("Replace * by the names of the old standbys{}, and reload.", standby_names(server)),
        ))
    } else if leader.facts?.patroni.as_ref().is_some_and(|patroni| patroni.required_standbys > 0) {
        Some(Problem::harm(
            subject,
            "with synchronous_mode_strict, Patroni sets synchronous_standby_names = * when it has no standby, and a subscription then confirms the commits",
            "PostgreSQL cannot exclude a subscription from *. Such commits are on the other cluster, but on no standby.",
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

    #[test]
    fn strict_mode_of_patroni_needs_consent() {
        let mut case = healthy();
        case.old(0).patroni.get_or_insert_default().required_standbys = 1;
        case.expect("synchronous", Error, "synchronous_mode_strict");
    }
}
