//! Exactly one old node is the primary, and every other one is a healthy physical standby of it.

use super::{Check, Method, Need, Problem, Verdict, View};
use crate::check::OldView;

pub(super) const CHECK: Check = Check {
    name: "roles",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "Exactly one old node is the primary, and all others are its streaming standbys.",
    why: "Publications and slots are created on the primary, and the new cluster must be cloned from a standby of that primary.",
    hint: "Start or repair the node, or correct its entry in the fleet file.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::new();
    let known: Vec<_> = view.old.iter().filter(|node| node.facts.is_some()).collect();
    if known.is_empty() {
        return None;
    }
    for node in known.iter().filter(|node| node.server().is_none()) {
        let reason = node.facts.map(|facts| facts.connect_error.as_str()).unwrap_or_default();
        if node.spec.remote.is_some() {
            problems.push(Problem::error(subject(node), reason, super::remote::CONNECTION_HINT));
            continue;
        }
        problems.push(Problem::error(
            subject(node),
            format!(
                "could not connect to the server in {} on port {} ({reason})",
                node.spec.socket_dir, node.spec.port
            ),
            "Start the server, or correct socket_dir and port in the fleet file.",
        ));
    }
    let leaders: Vec<_> = known.iter().filter(|node| node.server().is_some_and(|s| !s.in_recovery)).collect();
    match leaders.as_slice() {
        [leader] => problems.extend(
            known.iter().filter(|node| node.spec != leader.spec).flat_map(|node| standby(node, leader, view)),
        ),
        [] if view.cluster.old.is_remote() && !problems.is_empty() => {}
        [] if known.len() == view.old.len() => problems.push(Problem::error(
            format!("cluster {}", view.cluster.name),
            "all old nodes are in recovery, so there is no primary",
            "Add the primary to the fleet file, or find out why it is down.",
        )),
        [] => {}
        several => {
            let names: Vec<&str> = several.iter().map(|node| node.spec.name.as_str()).collect();
            problems.push(Problem::error(
                format!("cluster {}", view.cluster.name),
                format!("{} are not in recovery, but only one node can be the primary", names.join(" and ")),
                "Make the others standbys again, or give each cluster its own entry in the fleet file.",
            ));
        }
    }
    for node in known.iter().filter(|node| node.spec.remote.is_none()) {
        let declared = &node.spec.data_dir;
        let actual = node.server().and_then(|server| server.settings.get("data_directory"));
        if let Some(actual) = actual.filter(|actual| *actual != declared) {
            problems.push(Problem::error(
                subject(node),
                format!(
                    "the server on this port has data directory {actual}, but the fleet file says {declared}"
                ),
                "Correct data_dir, port or socket_dir in the fleet file.",
            ));
        }
    }
    Some(problems)
}

fn standby(node: &OldView<'_>, leader: &OldView<'_>, view: &View<'_>) -> Option<Problem> {
    let (server, of) = (node.server()?, leader.server()?);
    if !server.in_recovery {
        return None;
    }
    if server.system_identifier != of.system_identifier {
        return Some(Problem::error(
            subject(node),
            format!(
                "system identifier {} differs from that of primary {} ({})",
                server.system_identifier, leader.spec.name, of.system_identifier
            ),
            "The node is a standby of another cluster. Remove it from this cluster in the fleet file.",
        ));
    }
    // Its provider decides how a read replica gets its data.
    if node.spec.remote.is_some() {
        return None;
    }
    if server.upstream_host.is_empty() {
        return Some(Problem::error(
            subject(node),
            "the node is in recovery, but is not streaming",
            "See its log for why it has no WAL receiver, or omit it from the fleet file.",
        ));
    }
    if server.timeline != of.timeline {
        return Some(Problem::error(
            subject(node),
            format!(
                "the node is on timeline {}, but the primary is on timeline {}",
                server.timeline, of.timeline
            ),
            "Let it follow the primary first, or clone it again.",
        ));
    }
    let declared = |host: &str, port: u32| {
        view.old.iter().any(|old| old.spec.address == host && u32::from(old.spec.port) == port)
    };
    (!declared(&server.upstream_host, server.upstream_port)).then(|| {
        Problem::note(
            subject(node),
            format!(
                "the node streams from {}:{}, which is not in the fleet file",
                server.upstream_host, server.upstream_port
            ),
            "No action is required if that is another address of a declared node. Otherwise, add the node.",
        )
    })
}

fn subject(node: &OldView<'_>) -> String {
    format!("node {} on {}", node.spec.name, node.spec.host)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn needs_exactly_one_running_primary() {
        let mut case = healthy();
        case.server(1).in_recovery = false;
        case.expect("roles", Error, "ledger-old-1 and ledger-old-2 are not in recovery");

        let mut case = healthy();
        case.server(0).in_recovery = true;
        case.expect("roles", Error, "there is no primary");

        let mut case = healthy();
        case.old(1).running = false;
        case.old(1).connect_error = "no such file".into();
        case.expect(
            "roles",
            Error,
            "node ledger-old-2 on db2: could not connect to the server in /var/run/postgresql on port 5432",
        );
    }

    #[test]
    fn standbys_of_something_else() {
        let mut case = healthy();
        case.server(1).system_identifier = 1;
        case.expect("roles", Error, "standby of another cluster");

        let mut case = healthy();
        case.server(1).upstream_host.clear();
        case.expect("roles", Error, "not streaming");

        let mut case = healthy();
        case.server(0).timeline = 4;
        case.expect("roles", Error, "timeline 1, but the primary is on timeline 4");

        let mut case = healthy();
        case.server(1).upstream_host = "10.9.9.9".into();
        case.expect("roles", Note, "10.9.9.9:5432");
    }

    #[test]
    fn a_server_of_another_directory() {
        let mut case = healthy();
        case.set(0, "data_directory", "/elsewhere");
        case.expect("roles", Error, "/elsewhere, but the fleet file says /var/lib/postgresql/15/ledger");
    }
}
