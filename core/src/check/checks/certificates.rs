//! Connections between hosts verify the server's certificate if it has one.

use pgleap_proto::node::Conninfo;

use super::{Check, Method, Need, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "certificates",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "Replication connections verify the server's certificate if TLS is enabled.",
    why: "All replicated data crosses the network. Without certificate verification, a man in the middle can read and change it.",
    hint: "Add sslrootcert = \"FILE\" to the replication login in the fleet file. The CA file must exist on every host of the cluster.",
    run,
};

/// Whether the login neither names a CA nor declines TLS.
pub(crate) fn leaves_verification_open(login: &Conninfo) -> bool {
    login.sslrootcert.is_empty() && ["", "prefer", "require"].contains(&login.sslmode.as_str())
}

/// Whether the old primary has TLS, and replication runs between hosts that have agents.
fn is_needed(view: &View<'_>) -> bool {
    let (old, new) = (&view.cluster.old, &view.cluster.new);
    let is_apart = old.nodes.iter().any(|node| new.nodes.iter().any(|other| other.host != node.host));
    is_apart
        && !old.is_remote()
        && !new.is_remote()
        && view.leader_server().is_some_and(|server| setting(server, "ssl") == "on")
}

/// The old nodes that their agents cannot vouch for, with the reasons. Each may become the publisher.
fn unverifiable<'a>(view: &'a View<'_>) -> impl Iterator<Item = (String, &'a str)> {
    view.old.iter().filter_map(|node| {
        let why =
            if setting(node.server()?, "ssl") == "on" { &node.facts?.unverifiable } else { "TLS is off" };
        (!why.is_empty()).then(|| (format!("node {} on {}", node.spec.name, node.spec.host), why))
    })
}

/// Whether the plan has the agents exchange the servers' certificates.
pub(crate) fn can_be_pinned(view: &View<'_>) -> bool {
    is_needed(view) && unverifiable(view).next().is_none()
}

fn run(view: &View<'_>) -> Verdict {
    let login = view.cluster.reach_old(view.leader()?.spec);
    if !is_needed(view) || !leaves_verification_open(&login) {
        return Some(Vec::new());
    }
    let hint = format!(
        "Give it a valid certificate, name its root CA in ssl_ca_file, and reload it. Or: {}",
        CHECK.hint
    );
    let harm =
        |(at, why)| Problem::harm(at, format!("other hosts cannot verify the server: {why}"), hint.clone());
    Some(unverifiable(view).map(harm).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn only_a_server_that_cannot_be_verified_is_refused() {
        let mut case = healthy();
        case.cluster.old.replication.sslmode.clear();
        case.expect_none("certificates");
        case.set(0, "ssl", "on");
        case.expect("certificates", Error, "TLS is off");
        (0..case.cluster.old.nodes.len()).for_each(|node| case.set(node, "ssl", "on"));
        case.expect_none("certificates");
    }
}
