//! The Patroni that will take over the new cluster: each new node has its own, configured for it, and none of
//! them runs yet.
//!
//! The agent reads each member's file and reports the errors in it. This check covers what members must not
//! share, and the settings that the dynamic configuration will produce: Patroni uses its own small defaults
//! for settings that are missing there.

use std::collections::BTreeMap;

use pgleap_proto::Code;
use pgleap_proto::agent::PatroniToCome;

use super::{Check, Method, Need, Problem, Verdict, View, number, patroni_problem};
use crate::check::NewView;
use crate::check::owners::Thing;

pub(super) const CHECK: Check = Check {
    name: "patroni-new",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "Each new node has a suitable Patroni configuration, and its Patroni is not running yet.",
    why: "An error in the new cluster's Patroni configuration would otherwise appear hours later, after the cluster is upgraded.",
    hint: "Correct the member's configuration file as the finding says, and leave Patroni stopped until pgleap starts it.",
    run,
};

/// Settings that Patroni takes only from the dynamic configuration, each with its default if it is missing
/// there (Patroni's `ConfigHandler.CMDLINE_OPTIONS`).
const DEFAULTS: [(&str, i64); 6] = [
    ("max_connections", 100),
    ("max_wal_senders", 10),
    ("max_replication_slots", 10),
    ("max_worker_processes", 8),
    ("max_locks_per_transaction", 64),
    ("max_prepared_transactions", 0),
];

fn run(view: &View<'_>) -> Verdict {
    let Some(patroni) = &view.cluster.new.patroni else {
        return view.new.iter().any(|node| node.node.is_some()).then(Vec::new);
    };
    let mut problems = Vec::new();
    let mut names: BTreeMap<&str, &str> = BTreeMap::new();
    for node in view.new.iter().chain(&view.later) {
        let facts = node.node?.patroni_to_come.as_ref()?;
        let wrong = |message: String, hint: String| Problem::error(subject(node), message, hint);
        problems.extend(facts.complaints.iter().map(|one| patroni_problem(subject(node), one)));
        // If the seed's Patroni runs there, pgleap stops it first, and patroni-seed checks it.
        let seed = node.seed_patroni().is_some_and(|seed| seed.scope == patroni.seed_scope);
        if !facts.running.is_empty() && !seed {
            let problem = wrong(
                format!(
                    "Patroni is already running ({}); pgleap starts it after the server is upgraded",
                    facts.running
                ),
                format!(
                    "Stop it, and make sure that the DCS has no keys of cluster \"{}\" (patronictl remove {}).",
                    patroni.scope, patroni.scope
                ),
            ).with_code(Code::PatroniAlreadyRunning);
            let server = Thing::Server { host: node.spec.host.clone(), port: node.spec.port };
            problems.push(problem.removing([server], "Give the new cluster its own members and scope."));
        }
        if let Some(other) = names.insert(&facts.member, &node.spec.name).filter(|_| !facts.member.is_empty())
        {
            problems.push(wrong(
                format!(
                    "{} uses the member name \"{}\", which node {other} also uses",
                    facts.config, facts.member
                ),
                "Give each member its own name.".to_owned(),
            ));
        }
    }
    let leader = view.new.first()?;
    problems.extend(settings(view, leader, leader.node?.patroni_to_come.as_ref()?));
    Some(problems)
}

fn subject(node: &NewView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

/// Checks the settings in the primary's file, from which Patroni makes the dynamic configuration.
fn settings(view: &View<'_>, leader: &NewView<'_>, facts: &PatroniToCome) -> Vec<Problem> {
    // If the member's name is missing, the agent could not read the file.
    let Some(old) = view.leader_server().filter(|_| !facts.member.is_empty()) else { return Vec::new() };
    let mut problems = Vec::new();
    let found = facts.parameters.get("wal_level").map_or("replica", String::as_str);
    if found != "logical" {
        problems.push(Problem::error(
            subject(leader),
            format!(
                "Patroni would start the new cluster with wal_level = {found}, which does not allow logical slots"
            ),
            format!("Add \"wal_level: logical\" to bootstrap.dcs.postgresql.parameters in {}.", facts.config),
        ).with_code(Code::PatroniFileMismatch));
    }
    for (name, default) in DEFAULTS {
        let set = facts.parameters.get(name).map_or(Some(default), |value| value.parse().ok());
        if let (Some(new), Some(before)) = (set, number(old, name))
            && new < before
        {
            let whose = if facts.parameters.contains_key(name) { "" } else { " (its default)" };
            problems.push(Problem::warning(
                subject(leader),
                format!("Patroni would start the new cluster with {name} = {new}{whose}, but the old primary has {before}"),
                format!("Set {name} in bootstrap.dcs.postgresql.parameters in {}.", facts.config),
            ).with_code(Code::PatroniFileMismatch));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::Code;
    use pgleap_proto::agent::Complaint;
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    #[test]
    fn passes_without_patroni_and_with_a_healthy_one() {
        healthy().expect_none("patroni-new");
        healthy().handed_to_patroni().expect_none("patroni-new");
    }

    #[test]
    fn reports_what_the_agents_found() {
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(1).complaints =
            vec![Complaint { what: "scope is x".into(), cure: "Write y.".into(), diagnostic: None }];
        case.expect("patroni-new", Error, "node ledger-new-2 on db4: scope is x. Write y.");
        case.patroni_to_come(1).complaints[0].diagnostic =
            Some(pgleap_proto::Diagnostic::new(Code::PatroniCommandMissing, "no command"));
        case.expect_code("patroni-new", Code::PatroniCommandMissing);
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(0).running = "cluster ledger18".into();
        case.expect("patroni-new", Error, "(cluster ledger18)");
        case.expect_code("patroni-new", Code::PatroniAlreadyRunning);
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(1).member = case.patroni_to_come(0).member.clone();
        case.expect(
            "patroni-new",
            Error,
            "node ledger-new-2 on db4: /etc/patroni/ledger18.yml uses the member name",
        );
    }

    #[test]
    fn reports_settings_that_patroni_would_lower() {
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(0).parameters.remove("wal_level");
        case.expect("patroni-new", Error, "wal_level = replica");
        case.expect_code("patroni-new", Code::PatroniFileMismatch);
        // Another member's file makes no configuration.
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(1).parameters.clear();
        case.expect_none("patroni-new");
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(0).parameters.remove("max_replication_slots");
        case.expect(
            "patroni-new",
            Warning,
            "max_replication_slots = 10 (its default), but the old primary has 20",
        );
        let mut case = healthy().handed_to_patroni();
        case.patroni_to_come(0).parameters.insert("max_wal_senders".into(), "12".into());
        case.expect("patroni-new", Warning, "max_wal_senders = 12, but the old primary has 20");
    }
}
