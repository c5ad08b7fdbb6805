//! Patroni can still connect to its own server when clients are kept out: over TCP, or over the unix socket
//! as a superuser.

use super::{Check, Problem, Verdict, View, without_patroni};

pub(super) const CHECK: Check = Check {
    name: "patroni-sessions",
    why: "A Patroni that is kept out together with the clients takes its server for dead. Agents before this one let it in by the unix socket only.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.old.patroni.is_none() {
        return without_patroni(view);
    }
    let superuser = &view.cluster.old.superuser;
    let mut problems = Vec::new();
    let mut seen = false;
    for node in &view.old {
        for session in node.server().into_iter().flat_map(|server| &server.patroni_sessions) {
            seen = true;
            let is_usual = session.client_addr.is_empty() && session.user == *superuser;
            if session.let_in || is_usual {
                continue;
            }
            let way = match session.client_addr.as_str() {
                "" => String::new(),
                address => format!(" over TCP, from {address}"),
            };
            problems.push(Problem::error(
                format!("node {} on {}", node.spec.name, node.spec.host),
                format!(
                    "its Patroni connects as \"{}\"{way}, and the agent's fence would keep it out",
                    session.user
                ),
                "upgrade pgleap-agent on that host and restart it; Patroni's role has to be a superuser",
            ));
        }
    }
    seen.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn a_fence_has_to_let_it_in() {
        healthy().expect_none("patroni-sessions");
        let mut case = healthy().under_patroni();
        case.expect_none("patroni-sessions");
        case.server(1).patroni_sessions[0].client_addr = "127.0.0.1".into();
        // An agent of before.
        case.expect("patroni-sessions", Error, "node ledger-old-2 on db2: its Patroni connects as");
        case.server(1).patroni_sessions[0].let_in = true;
        case.server(1).patroni_sessions[0].user = "patroni".into();
        case.expect_none("patroni-sessions");
        case.server(0).patroni_sessions[0].user = "patroni".into();
        case.expect("patroni-sessions", Error, "connects as \"patroni\"");
    }
}
