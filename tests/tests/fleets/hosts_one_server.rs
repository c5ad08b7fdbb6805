//! The README's commands for one server, from the packages, on a host with systemd and a cluster of Debian's tools.

use anyhow::{Context, Result, ensure};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::{Binaries, eventually, skip};
use pgleap_tests::hosts::{Hosts, impossible};

/// Its databases need more workers than the default, and `pgbench_history` has no key.
const CLUSTER: &str = "pg_createcluster 15 main -o unix_socket_directories=/var/run/postgresql,/tmp; cd /etc/postgresql/15/main; \
    printf 'work_mem = 9MB\\nold_snapshot_threshold = -1\\n' >conf.d/own.conf; echo 'OWN = 1' >>environment; pg_ctlcluster 15 main start; \
    runuser -u postgres -- sh -c 'pgbench -i; for name in a b c d; do createdb $name; done'";
const SETTINGS: &str = "cd /; runuser -u postgres -- psql -h /tmp -p 5432 -XAt -c 'SHOW cluster_name' -c 'SHOW max_worker_processes' \
    -c 'SHOW work_mem' -c 'SHOW shared_buffers' | xargs";

#[tokio::test(flavor = "multi_thread")]
async fn readme_commands_work_as_written() -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let (mut hosts, binaries) = (Hosts::boot(&["h1"]).await?, Binaries::find()?);
    let host = hosts.machine("h1");
    for name in ["pgleap", "pgleap-agent"] {
        let package =
            binaries.target_dir().join(format!("packages/{name}_{}-1_amd64.deb", env!("CARGO_PKG_VERSION")));
        host.copy(&package, &format!("/root/{name}.deb"))?;
    }
    host.ssh(&format!(
        "set -e; dpkg -i /root/*.deb; ln -s {}/.. /usr/lib/postgresql/18; {CLUSTER}",
        binaries.postgres("18")?.display()
    ))?;
    let section =
        include_str!("../../../README.md").split_once("**Upgrade one server**").context("the section")?.1;
    for line in section.split("```").nth(1).context("the commands")?.trim().lines() {
        println!("$ {line}\n{}", hosts.machine("h1").ssh(&format!("exec 2>&1; {line}"))?);
        if line.starts_with("pgleap switchover") {
            clients_follow(&mut hosts, line).await?;
        }
    }
    let host = hosts.machine("h1");
    // pg_ctlcluster keeps probing the server for about two seconds after it has started.
    eventually("the new server's unit to be active", TIMEOUT, async || {
        host.ssh("systemctl is-active postgresql@18-main").map(Some)
    })
    .await?;
    host.ssh("! ls /etc/systemd/system/pgleap* && grep -q switchover pgleap-main-*-audit.json")?;
    let left = host.ssh("ls -d /etc/pgleap /var/lib/pgleap/* /root/.config/pgleap; systemctl is-active pgleap-agent pgleap-coordinator; true")?;
    ensure!(Vec::from_iter(left.split_whitespace()) == ["inactive"; 2], "{left}");
    let query = "cd /; runuser -u postgres -- /usr/lib/postgresql/15/bin/psql -p 5432 -XAtc \"SELECT left(version(), 13), count(*) FROM pgbench_accounts\"";
    ensure!(host.ssh(query)?.trim() == "PostgreSQL 18|100000");
    let (settings, listed) = (host.ssh(SETTINGS)?, host.ssh("runuser -u nobody -- pg_lsclusters -h 18")?);
    ensure!(settings == "18/main 8 9MB 128MB" && listed.contains("main 5432"), "{settings}: {listed}");
    host.ssh(
        "set -e; cd /etc/postgresql/18/main; grep OWN environment; grep 'ready to accept' /var/log/postgresql/postgresql-18-main.log; \
         sed -i s/9MB/7MB/ conf.d/own.conf; pg_conftool 18 main set shared_buffers 200MB; sync",
    )?;
    hosts.power_off("h1")?;
    hosts.power_on("h1").await?;
    let found = eventually("the new server to start at boot", TIMEOUT, || async {
        hosts.machine("h1").ssh(query).map(Some)
    })
    .await?;
    ensure!(found.trim() == "PostgreSQL 18|100000", "{found}");
    let settings = hosts.machine("h1").ssh(SETTINGS)?;
    ensure!(settings == "18/main 8 7MB 200MB", "{settings}");
    Ok(())
}

/// After a switchover: through a rollback, a killed agent, a reboot and a stopped server.
async fn clients_follow(hosts: &mut Hosts, switchover: &str) -> Result<()> {
    let until = async |hosts: &Hosts, line: &str| {
        eventually(line, TIMEOUT, async || hosts.machine("h1").ssh(line).map(Some)).await
    };
    let write = |major| {
        format!(
            "cd /; runuser -u postgres -- /usr/lib/postgresql/15/bin/psql -h /tmp -p 5432 -XAtc 'UPDATE pgbench_branches SET bbalance = bbalance + 1 RETURNING version()' \
         | grep 'SQL {major}' && systemctl status postgresql@{major}-main | grep {major}/bin/postgres"
        )
    };
    let host = hosts.machine("h1");
    host.ssh(&write(18))?;
    println!("{}", host.ssh("pgleap reverse main")?);
    host.ssh(&write(15))?;
    let stopped =
        "timeout 100 tail -s 0.01 -f --pid=$(head -n 1 /var/lib/postgresql/15/main/postmaster.pid) /dev/null";
    host.ssh(&format!("({stopped}; systemctl kill -s KILL pgleap-agent) & {switchover}"))?;
    host.ssh(&format!("{} && sync", write(18)))?;
    hosts.power_off("h1")?;
    hosts.power_on("h1").await?;
    until(hosts, &write(18)).await?;
    until(hosts, "systemctl stop postgresql@18-main; pgleap status main | grep -A 3 'clients are DOWN' | grep 'pg_ctlcluster 18 main start'").await?;
    hosts.machine("h1").ssh("systemctl restart pgleap-agent")?;
    until(hosts, &write(18)).await?;
    until(hosts, "cd /; runuser -u postgres -- psql -p 5433 -XAtc 'SELECT left(version(), 13), bbalance FROM pgbench_branches' | grep -x 'PostgreSQL 15|5'").await.map(drop)
}
