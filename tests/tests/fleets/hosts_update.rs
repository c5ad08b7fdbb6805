//! The playbook `upgrade` replaces the packages of the newest release on real hosts, during an operation and under load.
//!
//! Verifies that:
//! - during a switchover or a finish it refuses and changes nothing;
//! - so it does for only some of the operation's hosts, and so does `install` with the new packages;
//! - a load balancer that checks the agents takes no server out while they restart;
//! - no transaction fails during the update, or in the switchover, rollback and finish after it;
//! - the release's command line works throughout;
//! - a second run changes nothing;
//! - a switchover that begins after its last check does not wait for the hosts of other clusters;
//! - it updates the hosts of the playbook `prepare`, which have no inventory;
//! - the pooler follows a failover from a primary whose host is lost in the middle of the update.

use anyhow::{Context, Result, bail, ensure};
use pgleap_tests::harness::fleet_file::PoolerEntry;
use pgleap_tests::harness::postgres::APP;
use pgleap_tests::harness::{connect, eventually, skip};
use pgleap_tests::hosts::reference::{Reference, Stack};
use pgleap_tests::hosts::{AgentVars, Hosts, Inventory, Operator, Recap, STAGE_TIMEOUT, impossible};
use pgleap_tests::ledger::{self, Ledger, Record, Target};
use tokio_postgres::Config;

use crate::hosts::{DATA, fleet_file, old_cluster, upgrade};
use crate::released::releases;

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
const PASSWORD: &str = "ledger";
const MOVING: &str = "rollback or finish of ledger";
const POOLER_PORT: u16 = 6432;
const COORDINATOR_FAILPOINTS: &str = "/var/lib/pgleap/coordinator";
const AGENT_FAILPOINTS: &str = "/var/lib/pgleap/agent";

#[tokio::test(flavor = "multi_thread")]
async fn playbook_updates_the_newest_release_under_load() -> Result<()> {
    let Some(hosts) = &boot(&HOSTS).await? else { return Ok(()) };
    let settings = "health_listen = '0.0.0.0:8009'";
    let agent = |_: &_| AgentVars { settings: settings.to_owned(), ..AgentVars::default() };
    let inventory = &Inventory::write(hosts, &HOSTS, agent)?;
    let (operator, load) = ready_with_the_release(hosts, inventory).await?;

    let armed = format!("{COORDINATOR_FAILPOINTS}/switchover.armed.hold");
    on_every_host(hosts, &format!("touch {armed}"))?;
    operator.pgleap(&["switchover", "ledger", "--no-wait"])?;
    refuses(hosts, inventory.play(hosts, "upgrade", 1, &[]), MOVING).await?;
    on_every_host(hosts, &format!("rm {armed}"))?;
    until_switched(&operator).await?;
    operator.pgleap(&["reverse", "ledger"])?;

    refuses(hosts, inventory.play(hosts, "install", 1, &[]), "playbook upgrade").await?;
    refuses(hosts, inventory.play(hosts, "upgrade", 1, &["--limit", "h1,h2"]), "leaves out h3").await?;
    let balancer = Balancer::start(hosts).await?;
    let session = connect(&login(hosts, "h1", Balancer::PORT)).await?;
    upgrade(hosts, inventory, 1).await?;
    balancer.until_the_agents_respond().await?;
    session.simple_query("SELECT 1").await.context("the session through HAProxy")?;
    drop(session);
    balancer.stop_without_an_outage()?;
    let again = inventory.play(hosts, "upgrade", 1, &[]).await?;
    ensure!(again.changed == 0, "a second run changes something:\n{}", again.output);
    for (verb, writer) in [("switchover", "new"), ("reverse", "old"), ("switchover", "new")] {
        operator.pgleap(&[verb, "ledger"])?;
        ensure!(operator.operation()?["traffic"]["writer"] == writer, "{verb} has not moved the writes");
        commit_more(&load).await?;
    }

    let undoing = format!("{AGENT_FAILPOINTS}/undo.before-journal.hold");
    on_every_host(hosts, &format!("touch {undoing}"))?;
    operator.pgleap(&["finish", "ledger", "--yes", "--no-wait"])?;
    refuses(hosts, inventory.play(hosts, "upgrade", 2, &[]), MOVING).await?;
    on_every_host(hosts, &format!("rm {undoing}"))?;
    operator.pgleap(&["watch", "ledger", "--until-idle"])?;
    ensure!(operator.operation()?["state"] == "finished", "{:#}", operator.operation()?);
    let record = load.stop().await?;
    record.none_failed()?;
    verify(hosts, "h2", &record).await
}

#[tokio::test(flavor = "multi_thread")]
async fn playbook_first_restarts_the_agents_of_an_interrupted_switchover() -> Result<()> {
    let Some(hosts) = &boot(&["other", "h1", "h2", "h3"]).await? else { return Ok(()) };
    let inventory = &Inventory::write(hosts, &["h1"], |_| AgentVars::default())?;
    let (operator, load) = ready_with_the_release(hosts, inventory).await?;
    let coordinator = DelayedStop::of(hosts, "h1", "pgleap-coordinator")?;
    let agents = HOSTS.map(|host| DelayedStop::of(hosts, host, "pgleap-agent"));
    let agents = Result::<Vec<_>>::from_iter(agents)?;
    let other_agent = DelayedStop::of(hosts, "other", "pgleap-agent")?;

    let switch = async {
        coordinator.until_requested().await?;
        let decided = format!("{COORDINATOR_FAILPOINTS}/switchover.decided");
        hosts.machine("h1").ssh(&format!("touch {decided}.hold"))?;
        operator.pgleap(&["switchover", "ledger", "--no-wait"])?;
        until_exists(hosts, "h1", &format!("{decided}.held")).await?;
        coordinator.allow()?;
        agents.iter().try_for_each(DelayedStop::allow)?;
        other_agent.until_requested().await?;
        until_switched(&operator).await?;
        commit_more(&load).await?;
        other_agent.allow()
    };
    tokio::try_join!(inventory.play(hosts, "upgrade", 1, &[]), switch)?;
    verify(hosts, "h2", &load.stop().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pooler_follows_a_failover_in_the_middle_of_the_update() -> Result<()> {
    let Some(hosts) = &boot(&HOSTS).await? else { return Ok(()) };
    let inventory = &Inventory::write(hosts, &["h1"], |_| AgentVars::default())?;
    let (operator, load) = ready_with_the_release(hosts, inventory).await?;
    refuses(hosts, inventory.play(hosts, "install", 1, &["--limit", "h2"]), "playbook upgrade").await?;
    operator.pgleap(&["switchover", "ledger"])?;
    let coordinator = DelayedStop::of(hosts, "h1", "pgleap-coordinator")?;

    // The playbook does not get any further either, as if the control host were lost too.
    tokio::select! {
        played = inventory.play(hosts, "upgrade", 1, &[]) => bail!("the playbook has ended: {played:?}"),
        requested = coordinator.until_requested() => requested?,
    }
    hosts.machine("h2").ssh("systemctl stop 'pgleap-restart-*' pgleap-agent 'pgleap-postgres@*'")?;
    hosts.cut_off("h2")?;
    coordinator.allow()?;
    hosts.machine("h3").ssh("runuser -u postgres -- psql -Xc 'SELECT pg_promote()'")?;
    commit_more(&load).await?;
    verify(hosts, "h3", &load.stop().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn playbook_updates_what_prepare_has_installed() -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let fleet = &Reference::boot(Stack::Current, &[]).await?;
    let play = "ansible-playbook -i db1,db2,db3 pgleap.pgleap";
    let refusal =
        fleet.run(&format!("{play}.upgrade")).await.err().context("it has updated nothing, and succeeded")?;
    ensure!(refusal.to_string().contains("has not installed pgleap"), "{refusal}");
    fleet.run(&format!("{play}.prepare -e prepare_to=18 -e prepare_backup=false")).await?;

    let (load, packages) = (fleet.load(10.0).await?, fleet.hosts.binaries.target_dir().join("packages"));
    fleet.run(&format!("{play}.upgrade -e prepare_packages={}", packages.display())).await?;
    let current = "dpkg-query -W -f '${Version} ' pgleap pgleap-agent; \
        for unit in pgleap-agent pgleap-coordinator; do readlink /proc/$(systemctl show -P MainPID $unit)/exe; done";
    let expected = format!("{0}-2 {0}-2 /usr/bin/pgleap-agent\n/usr/bin/pgleap", env!("CARGO_PKG_VERSION"));
    for found in on_every_host(&fleet.hosts, current)? {
        ensure!(found == expected, "{found}");
    }
    let record = load.stop().await?;
    record.none_failed()?;
    ledger::verify(&record, |_| fleet.config(false)).await?.require("the old cluster")
}

/// None: the test cannot run here.
async fn boot(names: &[&str]) -> Result<Option<Hosts>> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(None);
    }
    let hosts = Hosts::boot(names).await?;
    if hosts.binaries.setting("PGLEAP_RELEASED_PACKAGES").is_none() {
        skip("the packages of the newest release are not built; run `make setup-packages`");
        return Ok(None);
    }
    Ok(Some(hosts))
}

/// Installs the newest release, and upgrades a cluster with it until it is ready for switchover. The load continues.
async fn ready_with_the_release<'h>(
    hosts: &'h Hosts,
    inventory: &Inventory,
) -> Result<(Operator<'h>, Ledger)> {
    for (unit, directory) in
        [("pgleap-coordinator", COORDINATOR_FAILPOINTS), ("pgleap-agent", AGENT_FAILPOINTS)]
    {
        on_every_host(
            hosts,
            &add_to_unit(unit, "failpoints", &format!("Environment=PGLEAP_FAILPOINTS={directory}")),
        )?;
    }
    let version = hosts.binaries.setting("PGLEAP_RELEASED_PACKAGES").context("no packages")?;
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
    Ok((operator, load))
}

async fn refuses(hosts: &Hosts, play: impl Future<Output = Result<Recap>>, reason: &str) -> Result<()> {
    let installed =
        "dpkg-query -W pgleap pgleap-agent; systemctl show -P MainPID pgleap-agent pgleap-coordinator";
    let before = on_every_host(hosts, installed)?;
    let refusal = play.await.err().with_context(|| format!("the playbook has not said: {reason}"))?;
    ensure!(refusal.to_string().contains(reason), "{refusal}");
    ensure!(on_every_host(hosts, installed)? == before, "the playbook has changed a host: {refusal}");
    Ok(())
}

async fn until_switched(operator: &Operator<'_>) -> Result<()> {
    eventually("the end of the switchover", STAGE_TIMEOUT, async || {
        let traffic = &operator.operation()?["traffic"];
        Ok((traffic["writer"] == "new" && traffic["switchover"].is_null()).then_some(()))
    })
    .await
}

async fn commit_more(load: &Ledger) -> Result<()> {
    let before = load.acknowledged();
    eventually("more commits", STAGE_TIMEOUT, async || Ok((load.acknowledged() > before + 50).then_some(())))
        .await
}

async fn verify(hosts: &Hosts, primary: &str, record: &Record) -> Result<()> {
    ledger::verify(record, |_| login(hosts, primary, 5432)).await?.require("the new primary")?;
    println!("{} commits, each exactly once; longest gap {:?}", record.acknowledged(), record.longest_gap());
    Ok(())
}

/// HAProxy on h1, with the checks that the manual gives for writes and for reads.
struct Balancer<'h> {
    hosts: &'h Hosts,
    /// How often each server had gone down at the start.
    outages: Vec<String>,
}

impl<'h> Balancer<'h> {
    const PORT: u16 = 5000;
    const SOCKET: &'static str = "/run/balancer.sock";

    async fn start(hosts: &'h Hosts) -> Result<Balancer<'h>> {
        let server = |host| format!("server {host} {}:5432 check port 8009", hosts.machine(host).address);
        hosts.machine("h1").ssh(&format!(
            "cat >/run/balancer.cfg <<EOF
global
    stats socket {}
defaults
    mode tcp
    timeout connect 5s
    timeout check 5s
    timeout client 1h
    timeout server 1h
listen writes
    bind :{}
    option httpchk GET /primary
    default-server inter 250ms fall 2 rise 1 on-marked-down shutdown-sessions
    {}
backend reads
    option httpchk GET /replica
    default-server inter 500ms
    {}
EOF
            systemd-run --quiet --unit=balancer /usr/sbin/haproxy -db -f /run/balancer.cfg",
            Self::SOCKET,
            Self::PORT,
            server("h1"),
            server("h3"),
        ))?;
        let outages = eventually("both servers to pass their checks", STAGE_TIMEOUT, async || {
            let states = Self::column(hosts, "check_status")?;
            (states == ["L7OK", "L7OK"]).then(|| Self::column(hosts, "chkdown")).transpose()
        });
        Ok(Balancer { hosts, outages: outages.await? })
    }

    fn column(hosts: &Hosts, name: &str) -> Result<Vec<String>> {
        let stat = hosts.machine("h1").ssh(&format!(
            r#"python3 -c 'import socket; s = socket.socket(socket.AF_UNIX); s.connect("{}")
s.send(b"show stat -1 4 -1\n"); print(s.makefile().read())'"#,
            Self::SOCKET
        ))?;
        let mut rows = stat.lines().filter(|line| !line.is_empty()).map(|line| line.split(','));
        let index =
            rows.next().and_then(|mut names| names.position(|one| one == name)).context("no column")?;
        Ok(rows.filter_map(|mut row| row.nth(index)).map(str::to_owned).collect())
    }

    /// Only an agent has metrics; its stand-in has none.
    async fn until_the_agents_respond(&self) -> Result<()> {
        let metrics = r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/8009; printf "GET /metrics HTTP/1.0\r\n\r\n" >&3; cat <&3'"#;
        eventually("the agents' own responses", STAGE_TIMEOUT, async || {
            let pages = on_every_host(self.hosts, metrics)?;
            Ok(pages.iter().all(|page| page.contains("pgleap_agent_info")).then_some(()))
        })
        .await
    }

    fn stop_without_an_outage(self) -> Result<()> {
        let outages = Self::column(self.hosts, "chkdown")?;
        ensure!(outages == self.outages, "servers went down {outages:?} times, not {:?}", self.outages);
        self.hosts.machine("h1").ssh("systemctl stop balancer").map(drop)
    }
}

/// A unit that keeps running when it is to be stopped, until the test allows that.
struct DelayedStop<'h> {
    hosts: &'h Hosts,
    host: &'static str,
}

impl<'h> DelayedStop<'h> {
    const REQUESTED: &'static str = "/run/stop-requested";
    const ALLOWED: &'static str = "/run/stop-allowed";

    fn of(hosts: &'h Hosts, host: &'static str, unit: &str) -> Result<DelayedStop<'h>> {
        let wait = format!("touch {}; until [ -e {} ]; do sleep 0.1; done", Self::REQUESTED, Self::ALLOWED);
        let settings = format!("TimeoutStopSec=infinity\nExecStop=+/bin/sh -c '{wait}'");
        hosts.machine(host).ssh(&add_to_unit(unit, "delay", &settings))?;
        hosts.machine(host).ssh("systemctl daemon-reload")?;
        Ok(DelayedStop { hosts, host })
    }

    async fn until_requested(&self) -> Result<()> {
        until_exists(self.hosts, self.host, Self::REQUESTED).await
    }

    fn allow(&self) -> Result<()> {
        self.hosts.machine(self.host).ssh(&format!("touch {}", Self::ALLOWED)).map(drop)
    }
}

/// The shell command that adds settings to a service.
fn add_to_unit(unit: &str, name: &str, settings: &str) -> String {
    format!(
        "install -D /dev/stdin /etc/systemd/system/{unit}.service.d/{name}.conf <<EOF\n[Service]\n{settings}\nEOF"
    )
}

async fn until_exists(hosts: &Hosts, host: &str, path: &str) -> Result<()> {
    let exists = async || Ok(hosts.machine(host).ssh(&format!("test -e {path}")).ok().map(drop));
    eventually(&format!("{path} on {host}"), STAGE_TIMEOUT, exists).await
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
