//! The project's playbooks install pgleap on three real hosts over SSH. A cluster is upgraded there, while pgleap
//! itself is upgraded and one host loses power.
//!
//! Verifies that:
//! - neither a dry run nor a second run of the playbook changes anything;
//! - servers that the agent started run in their own service, and survive a restart and the removal of the agent;
//! - the journal can be filtered by operation name;
//! - after a power failure the operation waits or stops with a reason, and completes when the host returns.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::fleet_file::{FleetFile, NodeEntry, guard};
use pgleap_tests::harness::{eventually, skip};
use pgleap_tests::hosts::{AgentVars, Hosts, Inventory, Operator, STAGE_TIMEOUT, impossible};

/// Parent of the data directories on every host.
pub const DATA: &str = "/var/lib/postgresql";

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_of_real_hosts_survives_power_failure_and_pgleap_upgrade() -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let mut hosts = Hosts::boot(&["h1", "h2", "h3"]).await?;
    let inventory = Inventory::write(&hosts, &["h1", "h2", "h3"], |_| AgentVars::default())?;
    inventory.play(&hosts, "install", 1, &[]).await?;
    for machine in &hosts.machines {
        machine.ssh("systemctl is-active pgleap-agent pgleap-coordinator pgleap-postgres.socket")?;
        let key = machine.ssh("find / -xdev -name ca.key")?;
        ensure!(key.is_empty(), "the CA's key is on {}: {key}", machine.name);
    }
    println!("installed");

    let fleet = Operator::of(&hosts, &inventory);
    old_cluster(&hosts)?;
    let file = hosts.directory.path().join("fleet.toml");
    std::fs::write(&file, fleet_file(&hosts)?.text())?;
    fleet.pgleap(&["fleet", "apply", &file.display().to_string()])?;
    fleet.pgleap(&["check", "ledger"])?;
    fleet.pgleap(&["start", "ledger"])?;

    fleet.reaches("upgrade").await?;
    drop(fleet);
    println!("the upgrade is in progress; h3 loses its power");

    hosts.power_off("h3")?;
    Operator::of(&hosts, &inventory).misses(3).await?;
    hosts.power_on("h3").await?;
    println!("h3 is back");

    // The operation continues while pgleap itself is upgraded.
    upgrade(&hosts, &inventory, 2).await?;

    println!("pgleap is upgraded");
    let fleet = Operator::of(&hosts, &inventory);
    if let Some(reason) = fleet.finished().await? {
        println!("the power cut stopped it: {reason}");
    }
    fleet.equal("h1", ["h2", "h3"]).await?;
    fleet.check_journal_fields("h2")?;
    println!("the cluster is upgraded, and its nodes hold the same rows");
    outlives_the_agent(&hosts, &inventory).await
}

/// Upgrades to this revision of the current version. The daemons must then run its binaries.
pub async fn upgrade(hosts: &Hosts, inventory: &Inventory, revision: u32) -> Result<()> {
    let upgraded = inventory.play(hosts, "upgrade", revision, &[]).await?;
    ensure!(upgraded.changed > 0, "nothing was upgraded:\n{}", upgraded.output);
    let version = env!("CARGO_PKG_VERSION");
    for machine in &hosts.machines {
        let versions = machine.ssh("dpkg-query -W -f '${Version} ' pgleap pgleap-agent")?;
        ensure!(
            versions == format!("{version}-{revision} {version}-{revision}"),
            "{}: {versions}",
            machine.name
        );
        for unit in ["pgleap-agent", "pgleap-coordinator"] {
            let running = machine.ssh(&format!("/proc/$(systemctl show -P MainPID {unit})/exe --version"))?;
            ensure!(running.contains(version), "{} runs {running}", machine.name);
        }
    }
    Ok(())
}

/// Runs the playbook in check mode, for real, and again.
#[tokio::test(flavor = "multi_thread")]
async fn installation_can_be_repeated() -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let hosts = &Hosts::boot(&["h1", "h2", "h3"]).await?;
    let inventory = &Inventory::write(hosts, &["h1", "h2", "h3"], |_| AgentVars::default())?;
    inventory.play(hosts, "install", 1, &["--check"]).await?;
    for machine in &hosts.machines {
        machine
            .ssh("test ! -e /usr/bin/pgleap-agent -a ! -e /etc/pgleap")
            .context("a dry run has changed something")?;
    }
    inventory.play(hosts, "install", 1, &[]).await?;
    for more in [&[][..], &["--check"]] {
        let again = inventory.play(hosts, "install", 1, more).await?;
        ensure!(again.changed == 0, "a second run changes something:\n{}", again.output);
    }
    for machine in &hosts.machines {
        machine.ssh("systemctl is-active pgleap-agent pgleap-coordinator pgleap-postgres.socket")?;
    }
    Ok(())
}

/// The new primary, which the agent started, survives a restart and the removal of the agent.
async fn outlives_the_agent(hosts: &Hosts, inventory: &Inventory) -> Result<()> {
    let machine = hosts.machine("h2");
    let pid = || machine.ssh(&format!("head -1 {DATA}/18/main/postmaster.pid"));
    let before = pid()?;
    let unit = machine.unit_of(&before)?;
    ensure!(unit.starts_with("pgleap-postgres@"), "PostgreSQL runs in {unit}");
    machine
        .ssh("systemctl restart pgleap-agent && systemctl kill --kill-who=main --signal KILL pgleap-agent")?;
    eventually("the agent is back", STAGE_TIMEOUT, async || {
        Ok(machine.ssh("systemctl is-active pgleap-agent").ok())
    })
    .await?;
    let alive = || machine.ssh(&format!("kill -0 {before} && runuser -u postgres -- psql -XAtc 'SELECT 1'"));
    alive().context("after restart and kill of the agent")?;
    ensure!(pid()? == before, "the server was restarted");

    let (other, saved) = (hosts.machine("h1"), "/var/lib/pgleap/agent/saved/op/rows.csv");
    other.ssh(&format!("install -D /dev/null {saved}"))?;
    inventory
        .play(hosts, "uninstall", 2, &["-e", "agent_purge=true", "-e", "coordinator_purge=true"])
        .await?;
    machine.ssh("test ! -e /usr/bin/pgleap-agent -a ! -e /var/lib/pgleap/agent")?;
    ensure!(other.ssh("find /var/lib/pgleap/agent -type f")?.trim() == saved);
    alive().context("after removal of the agent")?;
    // Stopping the unit requests a fast shutdown.
    machine.ssh(&format!("systemctl stop '{unit}'"))?;
    let state = machine.ssh(&format!("{}/pg_controldata {DATA}/18/main", new_bin(hosts)?))?;
    ensure!(
        state.lines().any(|line| line.starts_with("Database cluster state") && line.ends_with("shut down")),
        "{state}"
    );
    Ok(())
}

fn new_bin(hosts: &Hosts) -> Result<String> {
    Ok(hosts.binaries.postgres("18")?.display().to_string())
}

/// Starts the packaged PostgreSQL 15 on the first host, and a client that writes continuously.
pub fn old_cluster(hosts: &Hosts) -> Result<()> {
    let address = &hosts.machine("h1").address;
    let net = address.rsplit_once('.').context("an address")?.0.to_owned();
    let bin = "/usr/lib/postgresql/15/bin";
    hosts.machine("h1").ssh(&format!(
            "set -e
            runuser -u postgres -- {bin}/initdb -D {DATA}/15/main --encoding=UTF8 --locale=C.UTF-8 --auth=peer --data-checksums >&2
            cat >>{DATA}/15/main/postgresql.conf <<'EOF'
listen_addresses = 'localhost,{address}'
wal_level = logical
max_replication_slots = 20
max_worker_processes = 24
max_logical_replication_workers = 12
wal_keep_size = '128MB'
unix_socket_directories = '/var/run/postgresql'
EOF
            cat >>{DATA}/15/main/pg_hba.conf <<'EOF'
host all replicator {net}.0/24 scram-sha-256
host replication replicator {net}.0/24 scram-sha-256
EOF
            systemd-run --quiet --unit=old-postgresql --uid=postgres {bin}/postgres -D {DATA}/15/main
            until runuser -u postgres -- psql -XAtc 'SELECT 1'; do sleep 0.2; done
            runuser -u postgres -- psql -Xv ON_ERROR_STOP=1 <<'EOF'
CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'secret';
GRANT pg_read_all_data TO replicator;
CREATE TABLE entry (id bigint PRIMARY KEY GENERATED ALWAYS AS IDENTITY, what text);
INSERT INTO entry (what) SELECT 'before' FROM generate_series(1, 1000);
EOF
            systemd-run --quiet --unit=writer --uid=postgres sh -c \\
                \"while psql -Xqc \\\"INSERT INTO entry (what) VALUES ('meanwhile')\\\"; do sleep 0.1; done\""
        ))?;
    for machine in &hosts.machines {
        machine.ssh(&format!(
                "printf '*:*:*:replicator:secret\\n' >{DATA}/.pgpass && chmod 600 {DATA}/.pgpass && chown postgres: {DATA}/.pgpass"
            ))?;
    }
    Ok(())
}

pub fn fleet_file(hosts: &Hosts) -> Result<FleetFile> {
    let node = |name: &str, host: &str, major: u32, seed: &str| NodeEntry {
        name: name.into(),
        host: host.into(),
        address: hosts.machine(host).address.clone(),
        port: 5432,
        socket_dir: "/var/run/postgresql".into(),
        data_dir: format!("{DATA}/{major}/main"),
        seed_dir: seed.into(),
        ..NodeEntry::default()
    };
    let seed = format!("{DATA}/15/main");
    let old_bin = "/usr/lib/postgresql/15/bin";
    Ok(FleetFile {
        hosts: hosts.machines.iter().map(|m| (m.name.clone(), format!("{}:7432", m.address))).collect(),
        cluster: "ledger".into(),
        old_version: 15,
        old_bin_dir: old_bin.into(),
        new_version: 18,
        new_bin_dir: new_bin(hosts)?,
        seed_bin_dir: old_bin.into(),
        passfile: format!("{DATA}/.pgpass"),
        old: vec![node("o1", "h1", 15, "")],
        new: vec![node("n1", "h2", 18, &seed), node("n2", "h3", 18, &seed)],
        guard: guard(),
        ..FleetFile::default()
    })
}
