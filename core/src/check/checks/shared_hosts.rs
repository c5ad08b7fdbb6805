//! Old and new nodes that run side by side.

use pgleap_common::units::bytes;

use super::{Check, Method, Need, Problem, Verdict, View, number};

pub(super) const CHECK: Check = Check {
    name: "shared-hosts",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "No host runs a node of each cluster.",
    why: "Nodes on one host share its memory and disks, and fail together.",
    hint: "Make sure that each host has the resources for two servers. Put the new primary beside an old standby.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (cluster, leader) = (view.cluster, view.leader()?);
    let mut problems = Vec::new();
    if cluster.borrows() || cluster.new.nodes.iter().all(|node| cluster.neighbor(node).is_none()) {
        return Some(problems);
    }
    let server = leader.server()?;
    let buffers = number(server, "shared_buffers").unwrap_or(0) * number(server, "block_size").unwrap_or(0);
    problems.push(Problem::note(
        format!("cluster {}", cluster.name),
        format!(
            "each new node needs another {} of shared buffers beside an old node",
            bytes(buffers.unsigned_abs())
        ),
        "Check the free memory and huge pages of these hosts.",
    ));
    if view.new.len() > 1 && cluster.new_leader()?.host == leader.spec.host {
        problems.push(Problem::note(
            format!("host {}", leader.spec.host),
            "the host runs both primaries: it has the load of the upgrade, and its loss causes two failovers",
            "List a new node on another host first.",
        ));
    }
    Some(problems)
}
