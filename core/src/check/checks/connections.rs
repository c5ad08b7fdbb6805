//! pgleap's sessions fit into `max_connections`. `docs/throughput.md` lists them.

use super::{Check, Method, Need, Problem, Verdict, View, databases, number};

pub(super) const CHECK: Check = Check {
    name: "connections",
    methods: Method::ALL,
    needs: &[Need::Monitor],
    verifies: "max_connections leaves room for pgleap's sessions.",
    why: "pgleap has sessions in every database, and more of them during a switchover. Clients could be refused.",
    hint: "Increase max_connections, on the standbys first, which requires a restart. Or make the connection pools smaller.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server, databases) = (view.leader()?, view.leader_server()?, databases(view)?.len() as i64);
    let most = number(server, "max_connections")?;
    let reserved: i64 = ["superuser_reserved_connections", "reserved_connections"]
        .iter()
        .filter_map(|name| number(server, name))
        .sum();
    // The target has the most, and gets the clients while it still has them.
    let (needed, free) = (4 * databases + 10, most - reserved - server.sessions.len() as i64);
    let message = format!(
        "a switchover needs up to {needed} connections, but only {free} of max_connections = {most} are available"
    );
    Some(Vec::from_iter((free < needed).then(|| {
        Problem::warning(format!("node {} on {}", leader.spec.name, leader.spec.host), message, CHECK.hint)
    })))
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn reserved_connections_are_not_available() {
        let mut case = healthy();
        case.set(0, "max_connections", "20");
        case.set(0, "superuser_reserved_connections", "3");
        case.expect(
            "connections",
            Warning,
            "needs up to 18 connections, but only 17 of max_connections = 20",
        );
    }
}
