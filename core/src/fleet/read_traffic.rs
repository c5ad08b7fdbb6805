//! The keys for moving traffic: `[[cluster.pooler]]`, `[[cluster.balancer]]`, `[[cluster.service]]` and `[cluster.traffic]`.

use super::read::{agent_of, small};
use super::section::Section;
use super::spec::{HostSpec, OldSpec};
use super::traffic::{BalancerSpec, LagLimits, PoolerKind, PoolerSpec, ServiceSpec, TrafficSpec};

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
    let hint = "Use one of pgbouncer = { config = \"...\", socket_dir = \"...\", port = 6432, user = \"...\" }, pgcat = { config = \"...\" }, pgdog = { config = \"...\" } and hook = { name = \"...\" }.";
    if section.has_refused("odyssey") {
        section.fault(
            "odyssey",
            "cannot switch over Odyssey: after a RELOAD, it sends only new clients to another server",
            "Put a proxy between Odyssey and the primary, and declare a hook that pauses Odyssey and redirects the proxy: hook = { name = \"...\" }.",
        );
    } else if let [(first, _), (second, _), ..] = kinds.as_slice() {
        section.fault(second, format!("cannot be combined with {first}"), hint);
    } else if kinds.is_empty() {
        section.fault("pgbouncer", "one of pgbouncer, pgcat, pgdog and hook is required", hint);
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
        member: section.optional_text("member", "\"db1\"").unwrap_or_default(),
        remote_auth_user: section.optional_text("remote_auth_user", "\"replicator\"").unwrap_or_default(),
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
        drain_ms: section.optional_duration_or_none_ms("drain", "1s").unwrap_or(DRAIN_MS),
    };
    section.finish();
    kind
}

pub(super) fn balancer(mut section: Section<'_, '_>, hosts: &[HostSpec]) -> BalancerSpec {
    let name = section.text("name", "\"reads\"");
    let host = section.text("host", "\"app1\"");
    let hint =
        "Add haproxy = { socket = \"...\", backend = \"...\", old_servers = [...], new_servers = [...] }.";
    let mut haproxy = section.section("haproxy", Some(hint));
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

pub(super) fn service(mut section: Section<'_, '_>, old: &OldSpec) -> ServiceSpec {
    let modes = &["disable", "prefer", "require", "verify-ca", "verify-full"];
    let service = ServiceSpec {
        node: section.text("node", "\"db1\""),
        address: section.text("address", "\"10.0.0.100\""),
        port: small(section.number("port", 1, u16::MAX.into(), "5000")),
        database: section.optional_text("database", "\"shop\"").unwrap_or_else(|| "postgres".to_owned()),
        sslmode: section.optional_choice("sslmode", modes).unwrap_or(&old.replication.sslmode).to_owned(),
        writes: section.optional_truth("writes"),
    };
    section.finish();
    service
}

pub(super) fn traffic(mut section: Section<'_, '_>) -> TrafficSpec {
    let defaults = TrafficSpec::default();
    let session_pools = section.optional_choice("session_pools", &["refuse", "wait", "reconnect"]);
    let traffic = TrafficSpec {
        acquire_ms: section.optional_duration_ms("acquire", "2s").unwrap_or(defaults.acquire_ms),
        hold_ms: section.optional_duration_ms("hold", "15s").unwrap_or(defaults.hold_ms),
        tries: section.optional_number("tries", 1, 100).map_or(defaults.tries, small),
        terminate_blockers_ms: section
            .optional_duration_or_none_ms("terminate_blockers", "10s")
            .unwrap_or(defaults.terminate_blockers_ms),
        refuse_session_pools: !matches!(session_pools, Some("wait" | "reconnect")),
        close_session_pools: session_pools == Some("reconnect"),
        lag: lag_limits(&mut section, defaults.lag),
    };
    section.finish();
    traffic
}

/// The default of `read_max_lag_bytes` where no age limits reads.
const READ_LAG_WITHOUT_AGE: u64 = 64 << 20;

fn lag_limits(section: &mut Section<'_, '_>, defaults: LagLimits) -> LagLimits {
    let bytes = section.optional_size("max_lag_bytes", 1);
    let read_bytes = section.optional_size("read_max_lag_bytes", 0);
    let age_ms =
        section.optional_duration_or_none_ms("read_max_age", "5s").unwrap_or(defaults.read_max_age_ms);
    let default_read_bytes = if age_ms == 0 { READ_LAG_WITHOUT_AGE } else { defaults.read_max_lag_bytes };
    LagLimits {
        max_lag_bytes: bytes.unwrap_or(defaults.max_lag_bytes),
        max_lag_ms: defaults.max_lag_ms.filter(|_| bytes.is_none()),
        read_max_lag_bytes: read_bytes.unwrap_or(default_read_bytes),
        read_max_age_ms: age_ms,
    }
}
