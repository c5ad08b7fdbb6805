//! The Patroni that creates the new nodes as a standby cluster, or already runs them as one.
//!
//! The agent reads the template and reports the errors in it. This check verifies that there is one standby
//! cluster, with exactly these nodes.

use super::{Check, Method, Need, Problem, Verdict, View, patroni_problem, seed_key};
use crate::check::NewView;
use crate::check::owners::Thing;
use pgleap_proto::Code;
use pgleap_proto::agent::PatroniSeed;

pub(super) const CHECK: Check = Check {
    name: "patroni-seed",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "Patroni can create the new nodes from the template, or the existing standby cluster consists of exactly the new nodes.",
    why: "Creating the seed with Patroni can take hours. To adopt an existing standby cluster, pgleap must stop all of its members.",
    hint: "Correct the template, the standby cluster or the fleet file as the finding says.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let Some(patroni) = view.cluster.new.patroni.as_ref().filter(|patroni| !patroni.seed_scope.is_empty())
    else {
        return view.new.iter().any(|node| node.seed.is_some()).then(Vec::new);
    };
    let adopts = view.adopts_seed();
    let mut problems = Vec::new();
    for (index, node) in view.new.iter().enumerate() {
        let facts = node.seed?.patroni_seed.as_ref();
        let Some(facts) = facts else {
            problems.push(Problem::error(
                subject(node),
                "the agent did not inspect the seed's Patroni",
                "Run the check again.",
            ));
            continue;
        };
        if adopts {
            problems.extend(adopted(view, index, node, facts, &patroni.seed_scope));
        } else {
            problems.extend(to_create(view, node, facts, &patroni.seed_scope));
        }
    }
    Some(problems)
}

fn subject(node: &NewView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

fn to_create(view: &View<'_>, node: &NewView<'_>, facts: &PatroniSeed, scope: &str) -> Vec<Problem> {
    let (host, path) = (node.spec.host.clone(), node.spec.seed_dir.clone());
    let there = [Thing::Server { host: host.clone(), port: node.spec.port }, Thing::Directory { host, path }];
    // The hint may stop the server or move its directory away, so declare both.
    let guarded = |problem: Problem| {
        problem.removing(
            there.clone(),
            "Use another port, directory or scope in the fleet file or the template.",
        )
    };
    let wrong = |message: String, hint: String| guarded(Problem::error(subject(node), message, hint));
    let mut problems: Vec<Problem> =
        facts.complaints.iter().map(|one| guarded(patroni_problem(subject(node), one))).collect();
    if facts.scope == scope {
        problems.push(wrong(
            format!("Patroni is already running (cluster \"{scope}\"), but that of the new primary is not"),
            "Make all new nodes members of that standby cluster so that pgleap adopts it, or stop this Patroni."
                .to_owned(),
        ));
    } else if !facts.scope.is_empty() {
        problems.push(wrong(
            format!("the REST API belongs to member {} of another cluster (\"{}\")", facts.member, facts.scope),
            format!("Stop it, or correct \"rest\". To adopt an existing standby cluster, set seed_scope = \"{}\".", facts.scope),
        ));
    }
    if let Some(directory) = node
        .seed
        .and_then(|seed| seed.data_dir.as_ref())
        .filter(|directory| directory.exists && !directory.empty)
    {
        problems.push(wrong(
            format!("{} {} is not empty, and no Patroni of cluster \"{scope}\" manages it", seed_key(view), directory.path),
            format!(
                "Move its contents away, or remove seed_scope so that pgleap adopts the standby in it, or start its Patroni, which is adopted if its scope is \"{scope}\"."
            ),
        ).with_code(Code::PatroniSeedDirectoryNotEmpty));
    }
    let first = view.new.first().and_then(NewView::seed_patroni).map(|first| &first.namespace);
    if first.is_some_and(|first| *first != facts.namespace) && problems.is_empty() {
        problems.push(wrong(
            format!(
                "the namespace in {} differs from that in the new primary's template, so the node would join another cluster",
                facts.template
            ),
            "Use the same namespace in the template on every new host.".to_owned(),
        ));
    }
    if facts.namespace.is_empty() && problems.is_empty() {
        problems.push(Problem::warning(
            subject(node),
            format!(
                "{} sets no namespace, so the seed's keys are stored under /service/ with those of other clusters",
                facts.template
            ),
            "Set a separate namespace in the template, for example \"namespace: /seeds/\".",
        ));
    }
    problems
}

fn adopted(
    view: &View<'_>,
    index: usize,
    node: &NewView<'_>,
    facts: &PatroniSeed,
    scope: &str,
) -> Vec<Problem> {
    let wrong = |message: String, hint: &str| Problem::error(subject(node), message, hint);
    let mismatch = |message: String, hint: &str| wrong(message, hint).with_code(Code::StandbyClusterMismatch);
    if facts.scope != scope {
        return vec![mismatch(
            format!("the node is not a member of standby cluster \"{scope}\", but the new primary is"),
            "Start its Patroni so that it joins that cluster, or stop the standby cluster and let pgleap have a new one created.",
        )];
    }
    let mut problems = Vec::new();
    if !facts.commands {
        // A standby cluster that is already running does not need the template, so errors in it do not matter.
        problems.extend(facts.complaints.iter().map(|one| patroni_problem(subject(node), one)));
    }
    let leads = matches!(facts.role.as_str(), "standby_leader" | "leader" | "primary" | "master");
    if facts.role != "standby_leader" && leads {
        problems.push(wrong(
            format!("Patroni reports role {}, so \"{scope}\" is not a standby cluster", facts.role),
            "Correct seed_scope, or make it a standby cluster of the old cluster again.",
        ));
    } else if leads != (index == 0) {
        let is = if leads { "is the standby leader, but not" } else { "is not the standby leader, but is" };
        problems.push(mismatch(
            format!("the node {is} the first new node in the fleet file"),
            "Make the first new node the standby leader (patronictl switchover), or change the order in the fleet file.",
        ));
    }
    if facts.paused {
        problems.push(mismatch(
            "Patroni is paused, so pgleap could not restore its state after a cancel".to_owned(),
            "Run \"patronictl resume\".",
        ));
    }
    if node.seed_server().is_none() {
        let key = seed_key(view);
        problems.push(wrong(
            format!("Patroni is running, but there is no server in {key} {}", node.spec.seed_dir),
            "Correct the directory or \"rest\" in the fleet file, or see Patroni's log.",
        ));
    }
    if index == 0 {
        let known = |address: &str, port: u32| {
            view.new.iter().any(|new| new.spec.address == address && u32::from(new.spec.port) == port)
        };
        let undeclared = facts.members.iter().filter(|member| !known(&member.address, member.port));
        problems.extend(undeclared.map(|member| {
            mismatch(
                format!(
                    "member {} of the standby cluster ({}:{}) is not a new node in the fleet file, and would be left behind",
                    member.name, member.address, member.port
                ),
                "Add it to the fleet file with the address that Patroni uses, or remove it from the standby cluster.",
            )
        }));
    }
    problems
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::Code;
    use pgleap_proto::agent::{Complaint, PatroniMember};
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    fn seeded() -> crate::check::testing::Case {
        healthy().handed_to_patroni().seeded_by_patroni()
    }

    #[test]
    fn passes_without_patroni_and_with_a_healthy_one() {
        healthy().expect_none("patroni-seed");
        healthy().handed_to_patroni().expect_none("patroni-seed");
        seeded().expect_none("patroni-seed");
        let adopted = seeded().adopted_from_patroni();
        adopted.expect_none("patroni-seed");
        adopted.expect_none("adoption");
        // The running Patroni is the one to adopt, not that of the new cluster.
        adopted.expect_none("patroni-new");
    }

    #[test]
    fn problems_of_a_seed_to_create() {
        let mut case = seeded();
        case.patroni_seed(1).complaints =
            vec![Complaint { what: "x is y".into(), cure: "Write z.".into(), diagnostic: None }];
        case.expect("patroni-seed", Error, "node ledger-new-2 on db4: x is y. Write z.");
        let mut case = seeded();
        case.patroni_seed(1).namespace.clear();
        case.expect(
            "patroni-seed",
            Error,
            "node ledger-new-2 on db4: the namespace in /etc/patroni/seed.yml differs",
        );
        case.patroni_seed(0).namespace.clear();
        let findings = case.findings("patroni-seed");
        assert_eq!(findings.len(), 2, "{findings:#?}");
        assert!(
            findings.iter().all(|one| one.severity() == Warning && one.message.contains("sets no namespace"))
        );
        let mut case = seeded();
        case.patroni_seed(0).scope = "other".into();
        case.expect("patroni-seed", Error, "of another cluster (\"other\")");
        let mut case = seeded();
        case.patroni_seed(1).scope = "ledger-seed".into();
        case.expect("patroni-seed", Error, "node ledger-new-2 on db4: Patroni is already running");
        let mut case = seeded();
        case.adopt(0, 1);
        case.expect("patroni-seed", Error, "\"ledger-seed\"");
        case.expect_code("patroni-seed", Code::PatroniSeedDirectoryNotEmpty);
        let mut case = seeded();
        case.seed(0).patroni_seed = None;
        case.expect("patroni-seed", Error, "did not inspect");
    }

    #[test]
    fn problems_of_a_seed_to_adopt() {
        let case = || seeded().adopted_from_patroni();
        let mut one = case();
        // The template is not needed.
        one.patroni_seed(0).complaints =
            vec![Complaint { what: "x is y".into(), cure: "Write z.".into(), diagnostic: None }];
        one.expect_none("patroni-seed");
        one.patroni_seed(0).commands = false;
        one.expect("patroni-seed", Error, "x is y. Write z.");
        let mut one = case();
        one.patroni_seed(1).scope.clear();
        one.expect("patroni-seed", Error, "node ledger-new-2 on db4: the node is not a member");
        one.expect_code("patroni-seed", Code::StandbyClusterMismatch);
        let mut one = case();
        one.patroni_seed(0).role = "primary".into();
        one.expect("patroni-seed", Error, "is not a standby cluster");
        let mut one = case();
        one.patroni_seed(1).role = "standby_leader".into();
        one.expect("patroni-seed", Error, "but not the first new node");
        let mut one = case();
        one.patroni_seed(0).paused = true;
        one.expect("patroni-seed", Error, "patronictl resume");
        let mut one = case();
        one.seed(1).running = false;
        one.expect("patroni-seed", Error, "no server in seed_dir");
        let mut one = case();
        let stranger =
            PatroniMember { name: "n9".into(), address: "10.0.0.9".into(), port: 5432, ..Default::default() };
        one.patroni_seed(0).members.push(stranger);
        one.expect("patroni-seed", Error, "member n9 of the standby cluster (10.0.0.9:5432)");
    }
}
