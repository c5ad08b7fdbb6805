//! Nothing else uses a new node's port or socket.

use super::{Check, Method, Need, Problem, Verdict, View};
use crate::check::owners::Thing;

pub(super) const CHECK: Check = Check {
    name: "ports",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "The port and socket of each new node are free.",
    why: "A server does not start if its port is in use, and another server on that port could be mistaken for the node.",
    hint: "Give the node another port in the fleet file, or stop the process that uses it.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::new();
    let mut has_facts = false;
    for node in &view.new {
        let Some(seed) = node.seed else { continue };
        has_facts = true;
        let subject = format!("node {} on {}", node.spec.name, node.spec.host);
        let server = Thing::Server { host: node.spec.host.clone(), port: node.spec.port };
        let instead = "Give the node another port in the fleet file.";
        if !seed.port_conflict.is_empty() {
            let hint = "Give the node another port in the fleet file, or stop the process that uses it.";
            problems
                .push(Problem::error(subject, seed.port_conflict.clone(), hint).removing([server], instead));
            continue;
        }
        let other_directory = node
            .seed_server()
            .and_then(|server| server.settings.get("data_directory"))
            .filter(|directory| **directory != node.spec.seed_dir);
        if let Some(directory) = other_directory {
            let message =
                format!("port {} is used by another server, with data directory {directory}", node.spec.port);
            let directory = Thing::Directory { host: node.spec.host.clone(), path: directory.clone() };
            let problem = Problem::error(
                subject,
                message,
                "Give the node another port in the fleet file, or stop that server.",
            );
            problems.push(problem.removing([server, directory], instead));
        }
    }
    has_facts.then_some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn a_taken_port() {
        let mut case = healthy();
        case.seed(0).port_conflict = "TCP port 5432 is in use".into();
        case.expect("ports", Error, "node ledger-new-1 on db3: TCP port 5432 is in use");
    }

    #[test]
    fn another_server_on_the_socket() {
        let mut case = healthy();
        case.adopt(0, 1);
        case.expect_none("ports");
        let server = case.seed(0).server.as_mut().unwrap();
        server.settings.insert("data_directory".into(), "/srv/other".into());
        case.expect("ports", Error, "another server, with data directory /srv/other");
    }
}
