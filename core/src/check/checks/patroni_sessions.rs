//! Patroni can still connect to its server while it is fenced, which it can as a superuser.

use super::{Check, Method, Need, Problem, Verdict, View, without_patroni};

pub(super) const CHECK: Check = Check {
    name: "patroni-sessions",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "Patroni can still connect to its server while the node is fenced.",
    why: "If the fence rejects Patroni, it considers its server dead.",
    hint: "Make Patroni's role a superuser.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.old.patroni.is_none() {
        return without_patroni(view);
    }
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in &view.old {
        for session in node.server().into_iter().flat_map(|server| &server.patroni_sessions) {
            has_facts = true;
            if session.let_in {
                continue;
            }
            let way = match session.client_addr.as_str() {
                "" => String::new(),
                address => format!(" over TCP, from {address}"),
            };
            problems.push(Problem::error(
                format!("node {} on {}", node.spec.name, node.spec.host),
                format!("Patroni connects as \"{}\"{way}, and the fence would reject it", session.user),
                CHECK.hint,
            ));
        }
    }
    has_facts.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn the_fence_must_accept_patroni() {
        healthy().expect_none("patroni-sessions");
        let mut case = healthy().under_patroni();
        case.expect_none("patroni-sessions");
        case.server(1).patroni_sessions[0].client_addr = "127.0.0.1".into();
        case.expect_none("patroni-sessions");
        case.server(1).patroni_sessions[0].let_in = false;
        case.expect("patroni-sessions", Error, "node ledger-old-2 on db2: Patroni connects as");
    }
}
