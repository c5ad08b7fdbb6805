//! A snapshot: one agent serves all nodes with one login, and the new cluster is one that the provider can create.

use super::super::reader::Reader;
use super::super::snapshot::{OLDEST_UPGRADE_TARGET, SnapshotSpec};
use super::super::spec::{ClusterSpec, FleetSpec};
use super::{new_path, old_path};

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let Some(snapshot) = &cluster.snapshot else { continue };
        let fault = |key: &str, message: String, hint: &str| {
            reader.fault(&format!("cluster[{c}].{key}"), message, hint);
        };
        nodes(c, cluster, reader);
        let (old, new) = (cluster.old.version, cluster.new.version);
        if old > 0 && old < new && new < OLDEST_UPGRADE_TARGET {
            let message =
                format!("a snapshot can be upgraded only to PostgreSQL {OLDEST_UPGRADE_TARGET} or later");
            fault("new.version", message, "Use a later version, or method = \"copy\".");
        }
        if let Some(version) = snapshot.choices.engine_version.as_ref().filter(|_| new > 0)
            && !version.strip_prefix(&format!("{new}.")).is_some_and(is_minor)
        {
            let message = format!("\"{version}\" is not a release of PostgreSQL {new}");
            fault(
                "snapshot.engine_version",
                message,
                &format!("Use a version such as \"{new}.2\", or omit the key."),
            );
        }
        let listed = cluster.new_replicas().len();
        if snapshot.choices.read_replicas.is_some_and(|count| (count as usize) < listed) {
            let message = format!("is less than the number of new read replicas in this file ({listed})");
            fault("snapshot.read_replicas", message, "Raise the number, or remove a [[cluster.new.node]].");
        }
        if let Some(other) =
            spec.clusters.iter().take(c).find(|other| shares_target(cluster, snapshot, other))
        {
            let message = format!("\"{}\" is already the target of cluster {}", snapshot.target, other.name);
            fault("snapshot.target", message, "Give each cluster a target of its own.");
        }
    }
}

/// As `2`, or `22-rds.20240418`.
fn is_minor(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-'))
}

fn nodes(c: usize, cluster: &ClusterSpec, reader: &Reader<'_>) {
    let Some(first) = cluster.old.nodes.first() else { return };
    let old =
        cluster.old.nodes.iter().enumerate().map(|(n, node)| (old_path(c, n), &node.host, &node.remote));
    let new =
        cluster.new.nodes.iter().enumerate().map(|(n, node)| (new_path(c, n), &node.host, &node.remote));
    for (path, host, login) in old.chain(new) {
        let connection = format!("{path}.connection");
        let Some(login) = login else {
            let message = "the key is required with method = \"snapshot\"";
            reader.fault(&connection, message, "Add the connection string of the node's endpoint.");
            continue;
        };
        if !host.is_empty() && !first.host.is_empty() && *host != first.host {
            let message = format!("differs from the host of node {}", first.name);
            reader.fault(
                &format!("{path}.host"),
                message,
                "Use the host with the provider's credentials for all nodes.",
            );
        }
        // The user is empty after a fault.
        if first.remote.as_ref().is_some_and(|own| !own.user.is_empty() && own.user != login.user) {
            let message = format!("its user differs from that of node {}", first.name);
            reader.fault(
                &connection,
                message,
                "Use the same role for all nodes. The new cluster inherits it.",
            );
        }
    }
}

/// Two hosts may have the credentials of different accounts. Then the endpoints differ.
fn shares_target(cluster: &ClusterSpec, own: &SnapshotSpec, other: &ClusterSpec) -> bool {
    let is_same_account = cluster.new_leader().zip(other.new_leader()).is_some_and(|(one, other)| {
        one.host == other.host || one.address.eq_ignore_ascii_case(&other.address)
    });
    is_same_account
        && !own.target.is_empty()
        && other
            .snapshot
            .as_ref()
            .is_some_and(|other| other.region == own.region && other.target == own.target)
}
