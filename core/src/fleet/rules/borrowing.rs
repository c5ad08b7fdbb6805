//! Borrowing: every new node borrows or replaces another member of the old cluster, on that member's host.

use std::collections::BTreeSet;

use pgleap_common::patroni::Address;

use super::super::reader::Reader;
use super::super::spec::{ClusterSpec, FleetSpec};
use super::new_path;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate() {
        if cluster.new.nodes.iter().any(|node| node.borrow.is_some() || node.replace.is_some())
            && let Some((n, key, message, hint)) = fault(cluster)
        {
            reader.fault(&format!("{}.{key}", new_path(c, n)), message, hint);
        }
    }
}

/// The first fault: the number of the node, its key, the message and the hint.
fn fault(cluster: &ClusterSpec) -> Option<(usize, &'static str, &'static str, &'static str)> {
    let new = &cluster.new;
    let port = |rest: &str| rest.parse::<Address>().ok().map(|address| address.port);
    let mut taken = BTreeSet::new();
    for (n, node) in new.nodes.iter().enumerate() {
        let key = if node.replace.is_some() { "replace" } else { "borrow" };
        if node.borrow.is_some() == node.replace.is_some() || n == 0 && node.borrow.is_none() {
            return Some((
                n,
                key,
                "the first new node must borrow a member, and each other one must either borrow or replace one",
                "Give each node one of these keys.",
            ));
        }
        let Some(old) = cluster.neighbor(node).filter(|old| taken.insert(&old.name)) else {
            return Some((
                n,
                key,
                "this is not an old node on the same host, or another new node uses it",
                "Name the old node on this node's host.",
            ));
        };
        if port(&node.rest).is_some_and(|own| port(&old.rest) == Some(own)) {
            return Some((
                n,
                "rest",
                "the old member has the same port, so a load balancer would find two leaders at /primary",
                "Use another port for the new cluster's REST API.",
            ));
        }
        if node.tablespaces.iter().any(|map| map.from != map.to) || !node.seed_config_file.is_empty() {
            return Some((
                n,
                key,
                "the node keeps the member's tablespaces and configuration",
                "Remove tablespaces and seed_config_file.",
            ));
        }
    }
    let borrowed = new.nodes.iter().filter(|node| node.borrow.is_some()).count();
    if cluster.is_move()
        || cluster.old.patroni.is_none()
        || new.patroni.as_ref().is_none_or(|patroni| !patroni.seed_scope.is_empty())
    {
        Some((
            0,
            "borrow",
            "this requires a newer major version, and Patroni on both clusters",
            "Add [cluster.old.patroni] and [cluster.new.patroni], without seed_scope.",
        ))
    } else if borrowed >= cluster.old.nodes.len() {
        Some((0, "borrow", "no member would remain in the old cluster", "Use replace for the primary."))
    } else if borrowed <= new.synchronous_standbys as usize {
        Some((
            0,
            "borrow",
            "the new cluster would have fewer standbys than synchronous_standbys at the switchover",
            "Borrow one member for each synchronous standby as well.",
        ))
    } else {
        None
    }
}
