//! Finds what still depends on a cluster that is to be retired.

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ForeignServer, Neighbors};

/// A node of that cluster. `None`: it could not be inspected.
pub type Report<'a> = (&'a Node, Option<&'a Neighbors>);

/// Something that stops working without that cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependent {
    /// What it is.
    pub message: String,
    /// What to do.
    pub hint: String,
}

impl std::fmt::Display for Dependent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}. {}", self.message, self.hint)
    }
}

/// The standbys and WAL receivers that are not among these nodes.
pub fn standbys(nodes: &[Report<'_>]) -> Vec<Dependent> {
    let mut receivers = Vec::new();
    for (node, found) in nodes {
        receivers
            .extend(found.iter().flat_map(|found| &found.receivers).map(|receiver| (&node.name, receiver)));
    }
    // Names need not be unique, and a node may connect from another address than its own.
    for (node, found) in
        nodes.iter().filter(|(_, found)| found.is_none_or(|found| !found.receiver_name.is_empty()))
    {
        let name = found.map_or(&node.name, |found| &found.receiver_name);
        let likeness =
            |at: &usize| (receivers[*at].1.application == *name, receivers[*at].1.address == node.address);
        let best = (0..receivers.len()).max_by_key(likeness);
        if let Some(at) = best.filter(|at| likeness(at).0 || found.is_none() && likeness(at).1) {
            receivers.remove(at);
        }
    }
    let dependent = |(node, receiver): (_, &pgleap_proto::traffic::WalReceiver)| {
        Dependent {
        message: format!(
            "standby \"{}\" at {} streams from node {node} and is not in the fleet file",
            receiver.application,
            if receiver.address.is_empty() { "the local socket" } else { &receiver.address }
        ),
        hint: "It receives no changes after \"pgleap finish\". Create it again from the other cluster before that.".into(),
    }
    };
    receivers.into_iter().map(dependent).collect()
}

/// Those of the servers that lead to one of the nodes, or nowhere, when the other cluster's `primary` uses them.
pub fn foreign_servers(servers: &[ForeignServer], nodes: &[Report<'_>], primary: &Node) -> Vec<Dependent> {
    let dependent = |server: &ForeignServer| {
        let has_port =
            |node: &Node| server.port.split(',').any(|port| port.trim().parse().unwrap_or(5432) == node.port);
        let leads_to = |node: &Node| {
            let is_local =
                |host: &str| ["", "localhost", "127.0.0.1", "::1"].contains(&host) || host.starts_with('/');
            let mut hosts = server.host.split(',').map(str::trim);
            has_port(node) && hosts.any(|host| is_local(host) || host == node.address || host == node.host)
        };
        let (node, _) = nodes.iter().find(|(node, _)| leads_to(node) && !leads_to(primary))?;
        Some(Dependent {
            message: format!(
                "foreign server \"{}\" in database \"{}\" points to node {}",
                server.name, server.database, node.name
            ),
            hint: format!(
                "After the switchover, use ALTER SERVER to set its host to {} and its port to {}.",
                primary.address, primary.port
            ),
        })
    };
    servers.iter().filter_map(dependent).collect()
}

/// The slots and subscriptions that have not moved to the other cluster, whose primary has `moved`.
pub fn left_behind(nodes: &[Report<'_>], moved: &Neighbors) -> Vec<Dependent> {
    let mut all = Vec::new();
    for (node, found) in nodes.iter().filter_map(|(node, found)| Some((&node.name, (*found)?))) {
        let has_moved = |slot: &String| moved.consumers.iter().any(|other| other.slot == *slot);
        let consumers = found.consumers.iter().filter(|one| one.pid != 0 || !has_moved(&one.slot));
        all.extend(consumers.map(|one| Dependent {
            message: format!(
                "replication slot \"{}\" on node {node} would receive no more changes",
                one.slot
            ),
            hint: "Move its consumer to the other cluster, and drop the slot.".into(),
        }));
        let subscriptions = found.subscriptions.iter().filter(|_| found.receiver_name.is_empty());
        all.extend(subscriptions.map(|one| Dependent {
            message: format!(
                "subscription \"{}\" in database \"{}\" is still on node {node}",
                one.name, one.database
            ),
            hint: "Create it on the other cluster, and set its slot_name to NONE on this node.".into(),
        }));
    }
    all
}

#[cfg(test)]
mod tests {
    use pgleap_proto::traffic::{Consumer, IncomingSubscription, WalReceiver};

    use super::*;

    fn node(number: u32, port: u32) -> Node {
        let (name, host, address) = (format!("n{number}"), format!("db{number}"), format!("10.0.0.{number}"));
        Node { name, host, address, port, ..Node::default() }
    }

    #[test]
    fn each_node_accounts_for_one_receiver() {
        let nodes = [1, 2, 3].map(|number| node(number, 5432));
        let receivers =
            [("main", "10.0.0.2"), ("main", "10.9.9.9"), ("other", "10.0.0.3"), ("barman", "10.0.0.2")].map(
                |(application, address)| WalReceiver {
                    application: application.into(),
                    address: address.into(),
                },
            );
        let primary = Neighbors { receivers: receivers.into(), ..Neighbors::default() };
        let standby = Neighbors { receiver_name: "main".into(), ..Neighbors::default() };
        let found = standbys(&[(&nodes[0], Some(&primary)), (&nodes[1], Some(&standby)), (&nodes[2], None)]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].message.contains("10.9.9.9") && found[1].message.contains("barman"), "{found:?}");
    }

    #[test]
    fn foreign_server_counts_unless_it_follows_the_primary() {
        for (host, port, new_port, expected) in [
            ("10.0.0.1", "", 5432, 1),
            ("elsewhere,db1", "5432", 5432, 1),
            ("db1", "6432", 5432, 0),
            ("elsewhere", "", 5432, 0),
            ("localhost", "", 5432, 0),
            ("", "", 5433, 1),
        ] {
            let server = ForeignServer { host: host.into(), port: port.into(), ..ForeignServer::default() };
            let found = foreign_servers(&[server], &[(&node(1, 5432), None)], &node(2, new_port));
            assert_eq!(found.len(), expected, "{host}:{port}");
        }
    }

    #[test]
    fn only_idle_copies_of_moved_slots_are_not_left_behind() {
        let slots = |slots: &[(&str, i32)]| Neighbors {
            consumers: slots
                .iter()
                .map(|&(slot, pid)| Consumer { slot: slot.into(), pid, ..Consumer::default() })
                .collect(),
            ..Neighbors::default()
        };
        let mut old = slots(&[("copy", 0), ("used", 7), ("down", 0)]);
        old.subscriptions
            .push(IncomingSubscription { name: "feed".into(), ..IncomingSubscription::default() });
        let found = left_behind(&[(&node(1, 5432), Some(&old))], &slots(&[("copy", 1), ("used", 0)]));
        let names: Vec<_> = found.iter().filter_map(|one| one.message.split('"').nth(1)).collect();
        assert_eq!(names, ["used", "down", "feed"]);
    }
}
