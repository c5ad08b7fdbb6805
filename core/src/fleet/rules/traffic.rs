//! Moving traffic: the time limits of a switchover fit together, no pooler or balancer is declared twice, and
//! every balancer has a server in both clusters.

use std::collections::BTreeMap;

use super::super::reader::Reader;
use super::super::spec::{ClusterSpec, FleetSpec};
use super::super::traffic::{PoolerKind, PoolerSpec};
use super::hosts::is_endpoint;
use super::{balancer_path, pooler_path};

/// After the pause is acquired, the rest of a switchover needs at least this long on a busy machine.
const MIN_HOLD_AFTER_ACQUIRE_MS: u64 = 1_000;
/// Clients time out after minutes (PgBouncer's `query_wait_timeout` is 120 s). Holding them for longer would
/// be an outage.
const HOLD_MAX_MS: u64 = 110_000;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    // Compare the hooks and balancers of all clusters: two switchovers must not meet in one process.
    let mut processes: BTreeMap<(&str, String), String> = BTreeMap::new();
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let traffic = &cluster.traffic;
        let key = format!("cluster[{c}].traffic.hold");
        if traffic.hold_ms > HOLD_MAX_MS {
            let message = format!("clients would wait up to {} s", traffic.hold_ms / 1000);
            reader.fault(&key, message, format!("Use at most \"{}s\".", HOLD_MAX_MS / 1000));
        } else if traffic.hold_ms < traffic.acquire_ms.saturating_add(MIN_HOLD_AFTER_ACQUIRE_MS) {
            let message = format!(
                "{} ms is too short, because acquiring the pause alone may take {} ms",
                traffic.hold_ms, traffic.acquire_ms
            );
            let least = traffic.acquire_ms.saturating_add(MIN_HOLD_AFTER_ACQUIRE_MS);
            let hint = match least <= HOLD_MAX_MS {
                true => format!("Use at least \"{least}ms\", or lower acquire."),
                false => format!(
                    "Lower acquire. It must be at least {MIN_HOLD_AFTER_ACQUIRE_MS} ms shorter than hold."
                ),
            };
            reader.fault(&key, message, hint);
        }
        let is_one_server = matches!((&cluster.old.nodes[..], &cluster.new.nodes[..]), ([old], [new]) if (&old.host, &old.address) == (&new.host, &new.address));
        if cluster.new.swap_ports
            && !(is_one_server && cluster.old.patroni.is_none() && cluster.new.patroni.is_none())
        {
            let message = "requires one old and one new node with the same host and address, without Patroni";
            reader.fault(&format!("cluster[{c}].new.swap_ports"), message, "Remove it.");
        }
        for (n, service) in cluster.services.iter().enumerate() {
            let key = format!("cluster[{c}].service[{n}].node");
            if cluster.old.nodes.iter().all(|node| node.name != service.node) && !reader.is_faulty(&key) {
                reader.fault(&key, "there is no such old node", "Use the name of a [[cluster.old.node]].");
            }
        }
        for (n, pooler) in cluster.poolers.iter().enumerate() {
            let path = pooler_path(c, n);
            let (key, process) = match &pooler.kind {
                // One process may serve the clients of several clusters: its agent moves those of one at a time.
                PoolerKind::PgBouncer { socket_dir, port, .. } => {
                    (format!("{path}.pgbouncer.socket_dir"), format!("{} {socket_dir}:{port}", cluster.name))
                }
                PoolerKind::PgCat { config, .. } | PoolerKind::PgDog { config, .. } => {
                    let key = format!("{path}.{}.config", pooler.kind.key());
                    (key, format!("{} {config}", cluster.name))
                }
                PoolerKind::Hook { name, .. } => (format!("{path}.hook.name"), format!("hook {name}")),
            };
            once(&mut processes, reader, &pooler.host, process, key);
            endpoints(reader, &format!("{path}.{}", pooler.kind.key()), pooler.kind.endpoints());
            if let PoolerKind::PgBouncer { remote_auth_user: user, .. } = &pooler.kind
                && !user.is_empty()
                && (pooler.member().is_none() || user.contains(char::is_control))
            {
                let key = format!("{path}.pgbouncer.remote_auth_user");
                reader.fault(
                    &key,
                    "must be the name of a role, and requires member",
                    "Correct or remove it.",
                );
            }
            if let Some((message, hint)) = member_fault(cluster, pooler) {
                reader.fault(&format!("{path}.pgbouncer.member"), message, hint);
            }
        }
        for (n, balancer) in cluster.balancers.iter().enumerate() {
            let path = format!("{}.haproxy", balancer_path(c, n));
            let process = format!("{} {}", balancer.socket, balancer.backend);
            once(&mut processes, reader, &balancer.host, process, format!("{path}.backend"));
            for (key, servers) in
                [("old_servers", &balancer.old_servers), ("new_servers", &balancer.new_servers)]
            {
                let key = format!("{path}.{key}");
                if servers.is_empty() && !balancer.backend.is_empty() {
                    reader.fault(
                        &key,
                        "no server is listed",
                        "List the backend's servers that belong to this cluster.",
                    );
                }
            }
            if let Some(both) = balancer.old_servers.iter().find(|name| balancer.new_servers.contains(name)) {
                let message = format!("\"{both}\" is also in old_servers");
                reader.fault(
                    &format!("{path}.new_servers"),
                    message,
                    "List each server for only one cluster.",
                );
            }
        }
    }
}

fn member_fault(cluster: &ClusterSpec, pooler: &PoolerSpec) -> Option<(&'static str, &'static str)> {
    let name = pooler.member()?;
    Some(if !cluster.old.nodes.iter().any(|node| node.name == name && node.host == pooler.host) {
        ("there is no such old node on the pooler's host", "Use the name of a [[cluster.old.node]].")
    } else if pooler.kind.endpoints() != ["", ""] {
        ("cannot be combined with endpoints", "Remove old_endpoint and new_endpoint.")
    } else if cluster.old.patroni.is_none() || cluster.new.patroni.is_none() {
        ("Patroni must manage both clusters", "Add [cluster.old.patroni] and [cluster.new.patroni].")
    } else if cluster.borrows() && !cluster.has_takeover() {
        (
            "a borrowed or replaced member would leave its pooler without a role",
            "Set takeover in [cluster.new.patroni], or run the new nodes side by side.",
        )
    } else {
        return None;
    })
}

/// A pooler reaches either both primaries by an endpoint, or none.
fn endpoints(reader: &Reader<'_>, path: &str, [old_endpoint, new_endpoint]: [&str; 2]) {
    let fault = |key: &str, message: String, hint: &str| {
        let key = format!("{path}.{key}");
        if !reader.is_faulty(&key) {
            reader.fault(&key, message, hint);
        }
    };
    let sides = [("old_endpoint", old_endpoint), ("new_endpoint", new_endpoint)];
    for ((key, own), (other, theirs)) in [(sides[0], sides[1]), (sides[1], sides[0])] {
        if !own.is_empty() && !is_endpoint(own) {
            fault(
                key,
                format!("invalid address \"{own}\""),
                "Use host:port, as in the pooler's database entries.",
            );
        } else if own.is_empty() && !theirs.is_empty() {
            fault(
                key,
                format!("the key is required together with {other}"),
                "Specify the host:port that leads to this cluster's primary.",
            );
        }
    }
    if !old_endpoint.is_empty() && old_endpoint == new_endpoint {
        let message =
            "the value equals old_endpoint, so a switchover could not tell the clusters apart".to_owned();
        fault("new_endpoint", message, "Give each cluster its own address or port.");
    }
}

fn once<'s>(
    seen: &mut BTreeMap<(&'s str, String), String>,
    reader: &Reader<'_>,
    host: &'s str,
    process: String,
    key: String,
) {
    if host.is_empty() || reader.is_faulty(&key) {
        return;
    }
    if let Some(other) = seen.get(&(host, process.clone())) {
        let message =
            format!("the same process on host {host} is already declared on {}", reader.line(other));
        reader.fault(&key, message, "Declare each process only once.");
    } else {
        seen.insert((host, process), key);
    }
}
