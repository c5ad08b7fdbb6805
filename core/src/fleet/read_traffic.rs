//! The keys for moving traffic: `[[cluster.pooler]]`, `[[cluster.balancer]]` and `[cluster.traffic]`.

use super::read::{agent_of, small};
use super::section::Section;
use super::spec::HostSpec;
use super::traffic::{BalancerSpec, PoolerKind, PoolerSpec, TrafficSpec};

/// PgBouncer's own default.
const PGBOUNCER_PORT: u16 = 6432;
const DRAIN_MS: u64 = 1_000;

/// Reads one kind of pooler.
type ReadKind = fn(Section<'_, '_>) -> PoolerKind;

/// The keys of the kinds.
const KINDS: [(&str, ReadKind); 4] =
    [("pgbouncer", read_pgbouncer), ("pgcat", read_pgcat), ("pgdog", read_pgdog), ("hook", read_hook)];

pub(super) fn pooler(mut section: Section<'_, '_>, hosts: &[HostSpec]) -> PoolerSpec {
    let name = section.text("name", "\"pool1\"");
    let host = section.text("host", "\"app1\"");
    let mut kinds = Vec::new();
    for (key, read) in KINDS {
        let kind = section.section(key, None);
        if kind.exists() {
            kinds.push((key, read(kind)));
        }
    }
    let cure = "give it one of pgbouncer = { config = \"...\", socket_dir = \"...\", port = 6432, user = \"...\" }, \
                pgcat = { config = \"...\" }, pgdog = { config = \"...\" } and hook = { name = \"...\" }";
    if section.has_refused("odyssey") {
        section.fault(
            "odyssey",
            "cannot be moved: after a RELOAD, Odyssey leads only new clients to another server",
            "put a proxy between it and the leader, and declare a hook that pauses Odyssey and turns the proxy: hook = { name = \"...\" }",
        );
    } else if let [(first, _), (second, _), ..] = kinds.as_slice() {
        section.fault(second, format!("stands beside {first}, and a pooler is one of them"), cure);
    } else if kinds.is_empty() {
        section.fault("pgbouncer", "is required and missing, and so are pgcat, pgdog and hook", cure);
    }
    let kind = kinds.into_iter().next().map(|(_, kind)| kind).unwrap_or_default();
    section.finish();
    PoolerSpec { name, agent: agent_of(&host, hosts), host, kind }
}

fn read_pgbouncer(mut section: Section<'_, '_>) -> PoolerKind {
    let [old_endpoint, new_endpoint] = endpoints(&mut section);
    let kind = PoolerKind::PgBouncer {
        config: section.required_path("config", "\"/etc/pgbouncer/pgbouncer.ini\""),
        socket_dir: section.required_path("socket_dir", "\"/var/run/pgbouncer\""),
        port: section
            .optional_number("port", 1, u16::MAX.into())
            .map_or(PGBOUNCER_PORT, |n| u16::try_from(n).unwrap_or(PGBOUNCER_PORT)),
        user: section.text("user", "\"pgbouncer\""),
        old_endpoint,
        new_endpoint,
    };
    section.finish();
    kind
}

fn read_pgcat(mut section: Section<'_, '_>) -> PoolerKind {
    let [old_endpoint, new_endpoint] = endpoints(&mut section);
    let config = section.required_path("config", "\"/etc/pgcat/pgcat.toml\"");
    section.finish();
    PoolerKind::PgCat { config, old_endpoint, new_endpoint }
}

fn read_pgdog(mut section: Section<'_, '_>) -> PoolerKind {
    let [old_endpoint, new_endpoint] = endpoints(&mut section);
    let config = section.required_path("config", "\"/etc/pgdog/pgdog.toml\"");
    section.finish();
    PoolerKind::PgDog { config, old_endpoint, new_endpoint }
}

fn endpoints(section: &mut Section<'_, '_>) -> [String; 2] {
    let examples = [("old_endpoint", "\"10.0.0.100:5432\""), ("new_endpoint", "\"10.0.0.200:5432\"")];
    examples.map(|(key, example)| section.optional_text(key, example).unwrap_or_default())
}

fn read_hook(mut section: Section<'_, '_>) -> PoolerKind {
    let kind = PoolerKind::Hook {
        name: section.text("name", "\"flip-database\""),
        drain_ms: section.optional_duration_or_none_ms("drain").unwrap_or(DRAIN_MS),
    };
    section.finish();
    kind
}

pub(super) fn balancer(mut section: Section<'_, '_>, hosts: &[HostSpec]) -> BalancerSpec {
    let name = section.text("name", "\"reads\"");
    let host = section.text("host", "\"app1\"");
    let cure =
        "add haproxy = { socket = \"...\", backend = \"...\", old_servers = [...], new_servers = [...] }";
    let mut haproxy = section.section("haproxy", Some(cure));
    let balancer = BalancerSpec {
        name,
        agent: agent_of(&host, hosts),
        host,
        socket: haproxy.required_path("socket", "\"/run/haproxy/admin.sock\""),
        backend: haproxy.text("backend", "\"reads\""),
        old_servers: haproxy.list("old_servers", "[\"old2\"]"),
        new_servers: haproxy.list("new_servers", "[\"new2\"]"),
    };
    haproxy.finish();
    section.finish();
    balancer
}

pub(super) fn traffic(mut section: Section<'_, '_>) -> TrafficSpec {
    let usual = TrafficSpec::default();
    let session_pools = section.optional_choice("session_pools", &["refuse", "wait", "reconnect"]);
    let traffic = TrafficSpec {
        acquire_ms: section.optional_duration_ms("acquire").unwrap_or(usual.acquire_ms),
        hold_ms: section.optional_duration_ms("hold").unwrap_or(usual.hold_ms),
        tries: section.optional_number("tries", 1, 100).map_or(usual.tries, small),
        terminate_blockers_ms: section
            .optional_duration_or_none_ms("terminate_blockers")
            .unwrap_or(usual.terminate_blockers_ms),
        refuse_session_pools: !matches!(session_pools, Some("wait" | "reconnect")),
        close_session_pools: session_pools == Some("reconnect"),
        max_lag_bytes: section.optional_number("max_lag_bytes", 1, u64::MAX).unwrap_or(usual.max_lag_bytes),
        read_max_lag_bytes: section
            .optional_number("read_max_lag_bytes", 0, u64::MAX)
            .unwrap_or(usual.read_max_lag_bytes),
        read_max_age_ms: section
            .optional_duration_or_none_ms("read_max_age")
            .unwrap_or(usual.read_max_age_ms),
    };
    section.finish();
    traffic
}
