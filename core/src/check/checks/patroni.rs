//! Patroni runs the old cluster exactly where the fleet file says so, and reports the same about its members
//! as their servers do.

use super::{Check, Method, Need, Problem, Verdict, View, without_patroni};
use crate::check::OldView;
use pgleap_proto::Code;

pub(super) const CHECK: Check = Check {
    name: "patroni",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "The fleet file declares Patroni if it manages the old cluster, and each member's REST API is reachable and belongs to that member.",
    why: "Patroni drops unknown slots and overwrites fences unless pgleap can change its configuration.",
    hint: "Correct [cluster.old.patroni] and \"rest\" in the fleet file, or [[patroni]] in agent.toml. Patroni must be version 3.0 or later.",
    run,
};

/// The oldest major of Patroni whose REST API and dynamic configuration pgleap can read.
const OLDEST_PATRONI_MAJOR: u32 = 3;

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::new();
    for node in &view.old {
        match &view.cluster.old.patroni {
            None => problems.extend(undeclared(node)),
            Some(patroni) => problems.extend(declared(node, &patroni.scope)?),
        }
    }
    without_patroni(view).map(|_| problems)
}

fn subject(node: &OldView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

fn undeclared(node: &OldView<'_>) -> Option<Problem> {
    let found = !node.server()?.patroni_sessions.is_empty();
    found.then(|| {
        Problem::error(
            subject(node),
            "Patroni is connected to the server, but the fleet file does not declare it",
            "Add [cluster.old.patroni] with its scope, and \"rest\" to each old node. \"pgleap fleet import\" generates them.",
            ).with_code(Code::PatroniUndeclared)
    })
}

fn declared(node: &OldView<'_>, scope: &str) -> Option<Vec<Problem>> {
    let patroni = node.facts?.patroni.as_ref()?;
    let error = |code: Code, message: String, hint: &str| {
        Some(vec![Problem::error(subject(node), message, hint).with_code(code)])
    };
    if !patroni.error.is_empty() {
        return error(
            Code::PatroniUnreachable,
            format!("could not query Patroni: {}", patroni.error),
            "Correct \"rest\" in the fleet file, or give the agent the credentials for the REST API ([[patroni]] in agent.toml).",
        );
    }
    if patroni.scope != scope {
        return error(
            Code::WrongPatroni,
            format!("the REST API belongs to cluster \"{}\", not to \"{scope}\"", patroni.scope),
            "Correct \"scope\" or \"rest\" in the fleet file.",
        );
    }
    let major = patroni.version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < OLDEST_PATRONI_MAJOR) {
        return error(
            Code::PatroniTooOld,
            format!(
                "Patroni {} is not supported; pgleap requires {OLDEST_PATRONI_MAJOR}.0 or later",
                patroni.version
            ),
            "Upgrade Patroni, one member at a time.",
        );
    }
    let leads = matches!(patroni.role.as_str(), "primary" | "master" | "leader");
    let (is_leader, other) = match node.server() {
        Some(server) => (!server.in_recovery, server.in_recovery == leads),
        None => (false, false),
    };
    if other {
        let is = if is_leader { "accepts writes" } else { "is in recovery" };
        return error(
            Code::WrongPatroni,
            format!(
                "the REST API belongs to another member: it reports role {}, but the server {is}",
                patroni.role
            ),
            "Correct \"rest\" in the fleet file.",
        );
    }
    Some(Vec::new())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::Code;
    use pgleap_proto::agent::PatroniSession;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn passes_without_patroni_and_with_a_healthy_one() {
        healthy().expect_none("patroni");
        healthy().under_patroni().expect_none("patroni");
    }

    #[test]
    fn undeclared_patroni() {
        let mut case = healthy();
        case.server(1).patroni_sessions =
            vec![PatroniSession { user: "postgres".into(), ..Default::default() }];
        case.expect("patroni", Error, "node ledger-old-2 on db2: Patroni is connected");
        case.expect_code("patroni", Code::PatroniUndeclared);
    }

    #[test]
    fn unreachable_or_wrong_patroni() {
        let mut case = healthy().under_patroni();
        case.patroni(1).error = "connection refused".into();
        case.expect("patroni", Error, "connection refused");
        case.expect_code("patroni", Code::PatroniUnreachable);
        let mut case = healthy().under_patroni();
        case.patroni(0).scope = "other".into();
        case.expect("patroni", Error, "cluster \"other\"");
        case.expect_code("patroni", Code::WrongPatroni);
        let mut case = healthy().under_patroni();
        case.patroni(0).version = "2.1.7".into();
        case.expect("patroni", Error, "2.1.7");
        case.expect_code("patroni", Code::PatroniTooOld);
        let mut case = healthy().under_patroni();
        case.patroni(1).role = "primary".into();
        case.expect("patroni", Error, "role primary, but the server is in recovery");
        case.expect_code("patroni", Code::WrongPatroni);
        let mut case = healthy().under_patroni();
        case.patroni(0).role = "master".into();
        case.expect_none("patroni");
    }
}
