//! The playbook `upgrade` replaces the packages of the newest release on real hosts, during an operation and under load.
//!
//! Verifies that:
//! - during a switchover it refuses and changes nothing, as does `install` with the new packages;
//! - no transaction fails during the update, or in the switchover, rollback and finish after it;
//! - the release's command line works throughout;
//! - a second run changes nothing.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::fleet_file::PoolerEntry;
use pgleap_tests::harness::postgres::APP;
use pgleap_tests::harness::{connect, eventually, skip};
use pgleap_tests::hosts::{AgentVars, Hosts, Inventory, Operator, STAGE_TIMEOUT, impossible};
use pgleap_tests::ledger::{self, Ledger, Target};
use tokio_postgres::Config;

use crate::hosts::{DATA, fleet_file, old_cluster, upgrade};
use crate::released::releases;

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const PASSWORD: &str = "ledger";
const POOLER_PORT: u16 = 6432;
const FAILPOINTS: &str = "/var/lib/pgleap/coordinator";

#[tokio::test(flavor = "multi_thread")]
async fn playbook_updates_the_newest_release_under_load() -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let hosts = &Hosts::boot(&HOSTS).await?;
    let Some(version) = hosts.binaries.setting("PGLEAP_RELEASED_PACKAGES") else {
        skip("the packages of the newest release are not built; run `make setup-releases`");
        return Ok(());
    };
    on_every_host(
        hosts,
        &format!(
            "install -D /dev/stdin /etc/systemd/system/pgleap-coordinator.service.d/failpoints.conf <<EOF\n\
             [Service]\nEnvironment=PGLEAP_FAILPOINTS={FAILPOINTS}\nEOF"
        ),
    )?;
    let inventory = &Inventory::write(hosts, &HOSTS, |_| AgentVars::default())?;
    inventory.play_version(hosts, "install", version, &[]).await?;
    let mut operator = Operator::of(hosts, inventory);
    operator.release = Some(releases()?.0);

    old_cluster(hosts)?;
    let mut file = fleet_file(hosts)?;
    file.poolers.push(application(hosts).await?);
    let path = hosts.directory.path().join("fleet.toml");
    std::fs::write(&path, file.text())?;
    let pooled = login(hosts, "h1", POOLER_PORT);
    let load = Ledger::start(vec![Target::new("postgres", pooled)], ledger::Options::light(20.0)).await?;
    operator.pgleap(&["fleet", "apply", &path.display().to_string()])?;
    operator.pgleap(&["start", "ledger", "--accept-warnings"])?;
    operator.pgleap(&["watch", "ledger", "--until-idle"])?;

    refuses_during_a_switchover(hosts, inventory, &operator).await?;
    operator.pgleap(&["reverse", "ledger"])?;
    upgrade(hosts, inventory, 1).await?;
    let again = inventory.play(hosts, "upgrade", 1, &[]).await?;
    ensure!(again.changed == 0, "a second run changes something:\n{}", again.output);

    for (verb, writer) in [("switchover", "new"), ("reverse", "old"), ("switchover", "new")] {
        operator.pgleap(&[verb, "ledger"])?;
        ensure!(operator.operation()?["traffic"]["writer"] == writer, "{verb} has not moved the writes");
        let before = load.acknowledged();
        eventually("more commits", STAGE_TIMEOUT, async || {
            Ok((load.acknowledged() > before + 50).then_some(()))
        })
        .await?;
    }
    operator.pgleap(&["finish", "ledger", "--yes"])?;
    let record = load.stop().await?;
    record.none_failed()?;
    ledger::verify(&record, |_| login(hosts, "h2", 5432)).await?.require("the new primary")?;
    println!("{} commits, each exactly once", record.acknowledged());
    Ok(())
}

async fn refuses_during_a_switchover(
    hosts: &Hosts,
    inventory: &Inventory,
    operator: &Operator<'_>,
) -> Result<()> {
    let hold = format!("{FAILPOINTS}/switchover.armed.hold");
    on_every_host(hosts, &format!("touch {hold}"))?;
    operator.pgleap(&["switchover", "ledger", "--no-wait"])?;
    let installed =
        "dpkg-query -W pgleap pgleap-agent; systemctl show -P MainPID pgleap-agent pgleap-coordinator";
    let before = on_every_host(hosts, installed)?;
    for playbook in ["upgrade", "install"] {
        let refusal = inventory.play(hosts, playbook, 1, &[]).await.err();
        let refusal = refusal.with_context(|| format!("the playbook {playbook} has succeeded"))?;
        ensure!(refusal.to_string().contains("A switchover or rollback of ledger"), "{refusal}");
        ensure!(on_every_host(hosts, installed)? == before, "the playbook {playbook} has changed a host");
    }
    on_every_host(hosts, &format!("rm {hold}"))?;
    eventually("the end of the switchover", STAGE_TIMEOUT, async || {
        let traffic = &operator.operation()?["traffic"];
        Ok((traffic["writer"] == "new" && traffic["switchover"].is_null()).then_some(()))
    })
    .await
}

fn on_every_host(hosts: &Hosts, line: &str) -> Result<Vec<String>> {
    hosts.machines.iter().map(|machine| machine.ssh(line)).collect()
}

fn login(hosts: &Hosts, host: &str, port: u16) -> Config {
    let mut config = Config::new();
    config.host(&hosts.machine(host).address).port(port).user(APP).password(PASSWORD).dbname("postgres");
    config
}

/// Replaces the direct client of the old primary by the ledger's tables and a PgBouncer.
async fn application(hosts: &Hosts) -> Result<PoolerEntry> {
    let machine = hosts.machine("h1");
    let address = &machine.address;
    let directory = format!("{DATA}/pgbouncer");
    machine.ssh(&format!(
        "set -e
        systemctl stop writer
        echo 'host all {APP} 0.0.0.0/0 scram-sha-256' >>{DATA}/15/main/pg_hba.conf
        runuser -u postgres -- psql -Xv ON_ERROR_STOP=1 -c \"CREATE ROLE {APP} LOGIN PASSWORD '{PASSWORD}'\" \\
            -c 'GRANT CREATE ON DATABASE postgres TO {APP}' -c 'SELECT pg_reload_conf()'
        mkdir {directory}; cd {directory}
        printf '\"%s\" \"%s\"\\n' {APP} '{PASSWORD}' postgres unused >users
        printf '%s\\n' 'local all postgres peer' 'host all {APP} 0.0.0.0/0 scram-sha-256' >hba
        printf '%s\\n' [databases] 'postgres = host={address} port=5432' [pgbouncer] 'listen_addr = *' \\
            'listen_port = {POOLER_PORT}' 'unix_socket_dir = /var/run/postgresql' 'pool_mode = transaction' \\
            'auth_type = hba' 'auth_hba_file = {directory}/hba' 'auth_file = {directory}/users' \\
            'admin_users = postgres' 'ignore_startup_parameters = extra_float_digits' >pgbouncer.ini
        chown -R postgres: .
        systemd-run --quiet --unit=pooler --uid=postgres /usr/sbin/pgbouncer {directory}/pgbouncer.ini"
    ))?;
    let client = eventually("the pooler", STAGE_TIMEOUT, async || {
        Ok(Some(connect(&login(hosts, "h1", POOLER_PORT)).await?))
    });
    ledger::create(&client.await?, None).await?;
    Ok(PoolerEntry {
        name: "h1".into(),
        host: "h1".into(),
        config: format!("{directory}/pgbouncer.ini"),
        socket_dir: "/var/run/postgresql".into(),
        port: POOLER_PORT,
        user: "postgres".into(),
        ..PoolerEntry::default()
    })
}
