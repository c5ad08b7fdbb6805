//! Moving traffic: the time limits of a switchover fit together, no pooler or balancer is declared twice, and
//! every balancer has a server on both sides.

use std::collections::BTreeMap;

use super::super::reader::Reader;
use super::super::spec::FleetSpec;
use super::super::traffic::PoolerKind;
use super::hosts::is_endpoint;
use super::{balancer_path, pooler_path};

/// After the pause is acquired, the rest of a switchover needs at least this long on a busy machine.
const REST_MS: u64 = 1_000;
/// Clients give up after minutes (PgBouncer's `query_wait_timeout` is 120 s). Holding them for longer would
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
            reader.fault(&key, message, format!("write at most {} s", HOLD_MAX_MS / 1000));
        } else if traffic.hold_ms < traffic.acquire_ms.saturating_add(REST_MS) {
            let message = format!(
                "{} ms leave no room for anything after the {} ms in which the pause may be acquired",
                traffic.hold_ms, traffic.acquire_ms
            );
            reader.fault(
                &key,
                message,
                format!("write at least {} ms", traffic.acquire_ms.saturating_add(REST_MS)),
            );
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
                    reader.fault(&key, "names no server", "name the backend's servers of this side");
                }
            }
            if let Some(both) = balancer.old_servers.iter().find(|name| balancer.new_servers.contains(name)) {
                let message = format!("\"{both}\" is also one of old_servers");
                reader.fault(&format!("{path}.new_servers"), message, "a server belongs to one side");
            }
        }
    }
}

/// A pooler reaches either both leaders by an endpoint, or none.
fn endpoints(reader: &Reader<'_>, path: &str, [old_endpoint, new_endpoint]: [&str; 2]) {
    let fault = |key: &str, message: String, cure: &str| {
        let key = format!("{path}.{key}");
        if !reader.is_faulty(&key) {
            reader.fault(&key, message, cure);
        }
    };
    let sides = [("old_endpoint", old_endpoint), ("new_endpoint", new_endpoint)];
    for ((key, own), (other, theirs)) in [(sides[0], sides[1]), (sides[1], sides[0])] {
        if !own.is_empty() && !is_endpoint(own) {
            fault(
                key,
                format!("\"{own}\" is no address"),
                "write host:port, as the pooler's entries name it",
            );
        } else if own.is_empty() && !theirs.is_empty() {
            fault(
                key,
                format!("is missing beside {other}"),
                "name what leads to this side's leader, host:port",
            );
        }
    }
    if !old_endpoint.is_empty() && old_endpoint == new_endpoint {
        let message = "is that of the old side, too, so a switchover could not tell them apart".to_owned();
        fault("new_endpoint", message, "give each side an address or a port of its own");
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
        let message = format!("the same one on host {host} is declared already on {}", reader.line(other));
        reader.fault(&key, message, "declare each process once");
    } else {
        seen.insert((host, process), key);
    }
}
