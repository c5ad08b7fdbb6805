//! Patroni on real hosts, set up as an operator does it: etcd on three hosts, a systemd unit on each host,
//! and a REST API with TLS and a password.
//!
//! This module writes files and starts units; the scenarios check the results.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};
use serde_json::Value;

use super::{Hosts, Machine, STAGE_TIMEOUT};
use crate::harness::{Binaries, eventually};

/// User and password of the REST API. The replication role has the same password.
const USER: &str = "rest";
const PASSWORD: &str = "secret";
/// Directory with Patroni's files on each host.
const FILES: &str = "/etc/patroni";
/// File on each host to which Patroni's callbacks write. Each line contains action, role and scope.
pub const CALLBACK_LOG: &str = "/var/lib/postgresql/callbacks";
/// Parent of the data directories on each host.
const DATA: &str = "/var/lib/postgresql";

/// Returns the directory with Patroni's executables, unless the hosts' own file system contains them.
pub(super) fn environment(binaries: &Binaries) -> Result<Option<PathBuf>> {
    let Some(bin) = binaries.setting("PGLEAP_PATRONI_BIN") else { return Ok(None) };
    Ok(Path::new(bin).parent().map(Path::to_owned))
}

/// One of the two clusters that Patroni manages. Both have a synchronous replica, and both run a callback script
/// when the leader changes.
#[derive(Debug, Clone)]
pub struct Scope {
    /// Name of the cluster in etcd.
    pub name: &'static str,
    /// Major version.
    pub major: u32,
    /// Directory of its binaries.
    pub bin_dir: String,
    /// Whether its members use IPv6 addresses for each other.
    pub ipv6: bool,
}

impl Scope {
    /// Returns the address that Patroni publishes for a member.
    pub fn address<'m>(&self, machine: &'m Machine) -> &'m str {
        if self.ipv6 { &machine.address6 } else { &machine.address }
    }

    /// Like [`Scope::address`], with a port.
    fn at(&self, machine: &Machine, port: u16) -> String {
        if self.ipv6 {
            format!("[{}]:{port}", machine.address6)
        } else {
            format!("{}:{port}", machine.address)
        }
    }

    /// Returns the URL of a member's REST API.
    pub fn rest(&self, machine: &Machine) -> String {
        format!("https://{}", self.at(machine, 8008))
    }
}

/// The certificate authority (CA) of the REST APIs.
#[derive(Debug)]
pub struct RestTls {
    ca: String,
    issuer: Issuer<'static, KeyPair>,
}

impl RestTls {
    /// Creates a new CA.
    pub fn new() -> Result<RestTls> {
        let key = KeyPair::generate()?;
        let mut params = named("Patroni")?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = params.self_signed(&key)?.pem();
        Ok(RestTls { ca, issuer: Issuer::new(params, key) })
    }

    pub(super) fn bring(&self, machine: &Machine) -> Result<()> {
        let key = KeyPair::generate()?;
        let mut params = named(&machine.name)?;
        for address in [&machine.address, &machine.address6] {
            params.subject_alt_names.push(SanType::IpAddress(address.parse()?));
        }
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        machine.put(&format!("{FILES}/ca.crt"), 0o644, &self.ca)?;
        machine.put(&format!("{FILES}/rest.crt"), 0o644, &certificate)?;
        machine.put(&format!("{FILES}/rest.key"), 0o600, &key.serialize_pem())
    }
}

/// Returns parameters with this subject. Each certificate needs its own subject: a certificate with the
/// subject of its issuer counts as self-signed.
fn named(subject: &str) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, subject);
    Ok(params)
}

/// Starts an etcd cluster of three members.
pub async fn start_etcd(hosts: &Hosts, names: [&str; 3]) -> Result<()> {
    let all: Vec<String> =
        names.iter().map(|name| format!("{name}=http://{}:2380", hosts.machine(name).address)).collect();
    for name in names {
        let machine = hosts.machine(name);
        let address = &machine.address;
        let settings = format!(
            "ETCD_NAME={name}\nETCD_DATA_DIR=/var/lib/etcd/patroni\nETCD_LISTEN_PEER_URLS=http://{address}:2380\n\
             ETCD_LISTEN_CLIENT_URLS=http://{address}:2379\nETCD_ADVERTISE_CLIENT_URLS=http://{address}:2379\n\
             ETCD_HEARTBEAT_INTERVAL=500\nETCD_ELECTION_TIMEOUT=5000\n\
             ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{address}:2380\nETCD_INITIAL_CLUSTER={}\n",
            all.join(",")
        );
        machine.put("/etc/default/etcd", 0o644, &settings)?;
        machine.ssh("systemctl enable -q etcd; systemctl restart --no-block etcd")?;
    }
    for name in names {
        let up = async || {
            let state = hosts.machine(name).ssh("systemctl is-active etcd || true")?;
            ensure!(state == "active", "{state}");
            Ok(Some(()))
        };
        eventually(&format!("etcd on {name}"), STAGE_TIMEOUT, up).await?;
    }
    Ok(())
}

/// Writes the configuration and the unit of a member. Starts nothing.
pub fn configure(
    hosts: &Hosts,
    tls: &RestTls,
    dcs_hosts: [&str; 3],
    scope: &Scope,
    host: &str,
) -> Result<()> {
    let machine = hosts.machine(host);
    tls.bring(machine)?;
    machine.put(&format!("{FILES}/password"), 0o600, PASSWORD)?;
    machine.put(
        &format!("{FILES}/callback"),
        0o755,
        &format!("#!/bin/sh\necho \"$@\" >>{CALLBACK_LOG}\n"),
    )?;
    machine.put(&format!("{FILES}/patroni.yml"), 0o600, &member(hosts, dcs_hosts, scope, machine)?)?;
    machine.put(&format!("{DATA}/.pgpass"), 0o600, &format!("*:*:*:replicator:{PASSWORD}\n"))?;
    let bin = hosts.binaries.setting("PGLEAP_PATRONI_BIN").context("no Patroni: run `make setup`")?;
    // KillMode=process as in Patroni's documentation: stopping the unit must signal only Patroni's own
    // process.
    let unit = format!(
        "[Unit]\nDescription=Patroni\nAfter=network.target etcd.service\n[Service]\nUser=postgres\n\
         ExecStart={bin}/patroni {FILES}/patroni.yml\nKillMode=process\nTimeoutSec=60\nRestart=no\n\
         [Install]\nWantedBy=multi-user.target\n"
    );
    machine.put("/etc/systemd/system/patroni.service", 0o644, &unit)?;
    machine.ssh("systemctl daemon-reload").map(drop)
}

/// Starts Patroni on a host, also for later boots, and waits until the member leads or streams.
pub async fn start(hosts: &Hosts, scope: &Scope, host: &str) -> Result<()> {
    let machine = hosts.machine(host);
    machine.ssh("systemctl enable -q --now patroni")?;
    let healthy = async || Ok(state(machine, scope)?.1.then_some(()));
    let log = || machine.ssh("journalctl -u patroni -n 40 --no-pager -o cat").unwrap_or_default();
    eventually(&format!("Patroni on {host}"), STAGE_TIMEOUT, healthy).await.with_context(log)
}

/// Returns the role that the host's member reports, and whether it is healthy.
pub fn state(machine: &Machine, scope: &Scope) -> Result<(String, bool)> {
    let response = machine.ssh(&format!(
        "python3 -c \"import ssl,urllib.request as u; \
         print(u.urlopen('{}/patroni', context=ssl.create_default_context(cafile='{FILES}/ca.crt')).read().decode())\"",
        scope.rest(machine)
    ))?;
    let response: Value = serde_json::from_str(&response)?;
    let role = response["role"].as_str().unwrap_or_default().to_owned();
    let healthy = match role.as_str() {
        "primary" => response["state"] == "running",
        _ => response["replication_state"] == "streaming",
    };
    Ok((role, healthy))
}

/// Returns the `[[patroni]]` section of `agent.toml` for this scope.
pub fn agent_settings(scope: &str) -> String {
    format!(
        "[[patroni]]\nscope = \"{scope}\"\nca = \"{FILES}/ca.crt\"\nuser = \"{USER}\"\npassword_file = \"{FILES}/password\"\n\
         config = \"{FILES}/patroni.yml\"\nstart = [\"/usr/bin/systemctl\", \"start\", \"patroni\"]\n\
         stop = [\"/usr/bin/systemctl\", \"stop\", \"patroni\"]\n"
    )
}

fn member(hosts: &Hosts, dcs_hosts: [&str; 3], scope: &Scope, machine: &Machine) -> Result<String> {
    let (major, address) = (scope.major, &machine.address);
    let net = address.rsplit_once('.').context("an address")?.0;
    let net6 = machine.address6.rsplit_once(':').context("an address")?.0;
    let endpoints: Vec<String> =
        dcs_hosts.iter().map(|name| format!("{}:2379", hosts.machine(name).address)).collect();
    let mut out = String::new();
    writeln!(out, "scope: {}\nname: {}", scope.name, machine.name)?;
    writeln!(
        out,
        "restapi:\n  listen: '{}:8008'\n  connect_address: '{}'\n  certfile: {FILES}/rest.crt\n  \
         keyfile: {FILES}/rest.key\n  cafile: {FILES}/ca.crt\n  authentication:\n    username: {USER}\n    password: {PASSWORD}\n\
         ctl:\n  cacert: {FILES}/ca.crt",
        if scope.ipv6 { "[::]" } else { "0.0.0.0" },
        scope.at(machine, 8008)
    )?;
    writeln!(out, "etcd3:\n  hosts: {}", endpoints.join(","))?;
    writeln!(
        out,
        // A long ttl keeps the leader while a busy machine pauses.
        "bootstrap:\n  dcs:\n    ttl: 120\n    loop_wait: 2\n    retry_timeout: 30\n    synchronous_mode: true\n    postgresql:\n      parameters:\n        \
         wal_level: logical\n        max_connections: 100\n        max_replication_slots: 20\n        max_wal_senders: 20\n        \
         max_worker_processes: 24\n        max_logical_replication_workers: 12\n        wal_keep_size: 128MB\n  \
         initdb:\n  - encoding: UTF8\n  - locale: C.UTF-8\n  - data-checksums\n  \
         pg_hba:\n  - local all all peer\n  - host all replicator {net}.0/24 scram-sha-256\n  \
         - host replication replicator {net}.0/24 scram-sha-256\n  - host all replicator {net6}:/64 scram-sha-256\n  \
         - host replication replicator {net6}:/64 scram-sha-256"
    )?;
    writeln!(
        out,
        "postgresql:\n  listen: '{}:5432'\n  connect_address: '{}'\n  data_dir: {DATA}/{major}/main\n  bin_dir: {}\n  \
         pgpass: {DATA}/.patroni-pgpass\n  use_unix_socket: true\n  authentication:\n    superuser:\n      username: postgres\n    \
         replication:\n      username: replicator\n      password: {PASSWORD}\n  basebackup:\n  - checkpoint: fast\n  \
         parameters:\n    unix_socket_directories: /var/run/postgresql\n  \
         callbacks:\n    on_start: {FILES}/callback\n    on_role_change: {FILES}/callback\ntags:\n  clonefrom: true",
        // Most fleets name the host's own address, which the new hosts cannot listen on.
        if scope.ipv6 { "*" } else { address },
        scope.at(machine, 5432),
        scope.bin_dir
    )?;
    Ok(out)
}
