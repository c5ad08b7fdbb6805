//! The README's commands for a Patroni cluster, on the reference fleet, under load through HAProxy. Afterwards only the
//! version has changed.

mod window;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::postgres::{APP, PASSWORD};
use pgleap_tests::harness::{connect, eventually, skip};
use pgleap_tests::hosts::reference::{MEMBERS, Reference, Service, Stack};
use pgleap_tests::hosts::{STAGE_TIMEOUT, impossible};
use pgleap_tests::ledger::{self, Ledger};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Below PgBouncer's `client_login_timeout`.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(50);
const OLD: &str = "patronictl";
const NEW: &str = "patronictl -c /etc/pgleap/new/patroni.yml";

#[tokio::test(flavor = "multi_thread")]
async fn current_patroni_with_etcd() -> Result<()> {
    upgrade(Stack::Current, Way::Window).await
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_in_pigstys_layout() -> Result<()> {
    upgrade(Stack::Pigsty, Way::Window).await
}

#[tokio::test(flavor = "multi_thread")]
async fn debians_patroni_with_zookeeper() -> Result<()> {
    upgrade(Stack::Debian, Way::SideBySide).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_borrowed_member() -> Result<()> {
    upgrade(Stack::Current, Way::Borrow).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_new_hosts() -> Result<()> {
    upgrade(Stack::Current, Way::NewHosts).await
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_with_vip_manager() -> Result<()> {
    upgrade(Stack::Current, Way::VirtualAddress).await
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_loses_its_leader_during_the_finish() -> Result<()> {
    upgrade(Stack::Current, Way::LostLeader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_loses_its_standbys_during_the_finish() -> Result<()> {
    upgrade(Stack::Debian, Way::LostStandbys).await
}

#[derive(Clone, Copy, PartialEq)]
enum Way {
    LostLeader,
    LostStandbys,
    VirtualAddress,
    SideBySide,
    Window,
    Borrow,
    NewHosts,
}

async fn upgrade(stack: Stack, way: Way) -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let (more, members): (&[_], &[_]) =
        if way == Way::NewHosts { (&["db4"], &["db3", "db4"]) } else { (&[], &MEMBERS) };
    let fleet = &Reference::boot(stack, more).await?;
    fleet.explain(fleet.surround().await)?;
    fleet.explain(Journey { fleet, way, members, load: fleet.load(10.0).await? }.run().await)
}

struct Journey<'a> {
    fleet: &'a Reference,
    way: Way,
    /// The hosts of the new cluster.
    members: &'a [&'a str],
    load: Ledger,
}

impl Journey<'_> {
    async fn side_by_side(&self, [prepare, switchover, finish, cleanup]: [&str; 4]) -> Result<()> {
        let fleet = self.fleet;
        let printed = self.command(prepare, 15).await?;
        let control = fleet
            .run(&format!(
                "cat {}/../control/.config/pgleap/clusters/*/fleet.toml",
                fleet.programs().display()
            ))
            .await?;
        ensure!(!["-secret", ":secret"].iter().any(|end| printed.contains(end) || control.contains(end)));
        self.fail_over(OLD, 15).await?;
        self.ready(1, "switchover").await?;
        self.without_failures(switchover, 18).await?;
        self.broken_logins_are_reported().await?;
        self.fail_over(NEW, 18).await?;
        self.ready(2, "reverse").await?;
        self.without_failures("pgleap reverse shop", 15).await?;
        self.without_failures(switchover, 18).await?;
        ensure!(fleet.run(cleanup).await.is_err_and(|error| error.to_string().contains("has not ended")));
        // HAProxy disconnects the writers if the leader changes its host.
        if self.member(OLD, "Leader")? != self.member(NEW, "Leader")? {
            println!("{}", self.command(finish, 18).await?);
        } else {
            self.without_failures(finish, 18).await?;
        }
        Ok(())
    }

    async fn virtual_address(&self, [prepare, switchover, finish, _]: [&str; 4]) -> Result<()> {
        let (fleet, config) = (self.fleet, self.fleet.start_vip_manager()?);
        let write = async || {
            connect(&config).await?.batch_execute("SELECT txid_current()").await?;
            Ok(Some(()))
        };
        self.command(prepare, 15).await?;
        self.without_failures(switchover, 18).await?;
        self.fail_over(OLD, 18).await?;
        self.ready(1, "reverse").await?;
        let refused = fleet.run(finish).await;
        ensure!(
            refused.as_ref().is_err_and(|error| error.to_string().contains("vip-manager")),
            "{refused:?}"
        );
        let leader = self.member(NEW, "Leader")?;
        self.command(&format!("ssh db3 {OLD} failover --force --candidate {leader}"), 18).await?;
        self.ready(2, "reverse").await?;
        let writes = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                // A connection to a missing address would only hang.
                fleet.hosts.machine(&leader).ssh("ip address | grep secondary")?;
                write().await.context("the virtual address during the finish")?;
            }
        };
        tokio::select! {
            finished = self.without_failures(finish, 18) => finished?,
            failed = writes => return failed,
        }
        self.fail_over(OLD, 18).await?;
        eventually("the address on the next leader", STAGE_TIMEOUT, write).await?;
        fleet.hosts.machine(&leader).ssh("! ip address | grep secondary").map(drop)
    }

    /// Ends with a leader on db2 that has a WAL receiver, and changes its scope only once `/run/move` exists.
    async fn before_held_finish(&self, prepare: &str, switchover: &str) -> Result<()> {
        let fleet = self.fleet;
        // Clients use the first host's HAProxy.
        self.command(&format!("ssh db3 {OLD} failover --force --candidate db2"), 15).await?;
        self.command(prepare, 15).await?;
        self.without_failures(switchover, 18).await?;
        ensure!(self.member(NEW, "Leader")? == "db2");
        let leader = fleet.hosts.machine("db2");
        leader.ssh(
            "systemd-run -u receiver --uid postgres -p RuntimeDirectory=wal -E PGHOST=$(sed -n 5p /var/lib/postgresql/18/main/postmaster.pid) \
             /usr/lib/postgresql/18/bin/pg_receivewal -D /run/wal -U replicator \
             -p $(sed -n 4p /var/lib/postgresql/18/main/postmaster.pid)",
        )?;
        eventually("a WAL receiver", STAGE_TIMEOUT / 5, async || leader.ssh("ls /run/wal/*").map(Some))
            .await?;
        leader.ssh(
            "cd /run/systemd/system; mkdir pgleap-patroni.service.d; printf '%s\\n' [Service] TimeoutStopSec=300 \
             'ExecStop=sh -c \"until test -e /run/move; do sleep 1; done\"' >pgleap-patroni.service.d/hold.conf; systemctl daemon-reload",
        )?;
        Ok(())
    }

    fn on_leader(&self, sql: &str) -> Result<String> {
        self.fleet.hosts.machine("db2").ssh(&format!(
            "cd /var/lib/postgresql/18/main; runuser -u postgres -- /usr/lib/postgresql/18/bin/psql -XAt \
             -h $(sed -n 5p postmaster.pid) -p $(sed -n 4p postmaster.pid) -c \"{sql}\""
        ))
    }

    fn synchronous_standby(&self) -> Result<String> {
        self.on_leader("SELECT application_name FROM pg_stat_replication WHERE sync_state <> 'async'")
    }

    async fn until_synchronous(&self, host: &str) -> Result<()> {
        let is_synchronous = async || Ok((self.synchronous_standby()? == host).then_some(()));
        eventually(&format!("{host} as the synchronous standby"), STAGE_TIMEOUT / 5, is_synchronous).await
    }

    /// Returns the synchronous standby and the other one.
    async fn until_standbys_have_moved(&self) -> Result<[&str; 2]> {
        eventually("a leader whose Patroni has no standbys", STAGE_TIMEOUT, async || {
            for host in ["db1", "db3"] {
                self.fleet.hosts.machine(host).ssh("test -e /etc/patroni/patroni.yml.15")?;
            }
            let members = format!("{OLD} list -f tsv {} | tail -n +2 | wc -l", self.on_leader("SHOW cluster_name")?);
            let members = self.fleet.hosts.machine("db1").ssh(&members)?;
            let streaming = "SELECT count(*) FROM pg_stat_replication WHERE application_name ~ '^db' AND state = 'streaming'";
            Ok((members == "1" && self.on_leader(streaming)? == "2").then_some(()))
        })
        .await?;
        match self.synchronous_standby()?.as_str() {
            "db1" => Ok(["db1", "db3"]),
            "db3" => Ok(["db3", "db1"]),
            other => anyhow::bail!("commits wait for {other:?}"),
        }
    }

    fn set_streaming(&self, host: &str, is_streaming: bool) -> Result<()> {
        // The startup process would start another WAL receiver.
        let stop = "pkill -STOP -u postgres -f startup && pkill -u postgres -f walreceiver";
        self.fleet
            .hosts
            .machine(host)
            .ssh(if is_streaming { "pkill -CONT -u postgres -f startup" } else { stop })
            .map(drop)
    }

    /// Both stop streaming while the members are in two scopes, and return.
    async fn lost_standbys(&self, [prepare, switchover, finish, _]: [&str; 4]) -> Result<()> {
        let (fleet, leader) = (self.fleet, self.fleet.hosts.machine("db2"));
        self.before_held_finish(prepare, switchover).await?;
        let failure = async {
            let standbys = self.until_standbys_have_moved().await?;
            standbys.iter().try_for_each(|host| self.set_streaming(host, false))?;
            let warning = async || {
                fleet
                    .run("pgleap status shop | tr -s ' \\n' ' ' | grep 'no synchronous standby'")
                    .await
                    .map(Some)
            };
            eventually("a warning", STAGE_TIMEOUT / 2, warning).await?;
            connect(&fleet.config(false))
                .await?
                .batch_execute("SELECT pg_logical_emit_message(true, '', '')")
                .await?;
            self.set_streaming(standbys[1], true)?;
            self.until_synchronous(standbys[1]).await?;
            self.set_streaming(standbys[0], true)?;
            leader.ssh("systemctl stop receiver; touch /run/move")?;
            // The first response of the restarted leader.
            let sql =
                "SELECT current_setting('synchronous_standby_names') WHERE current_setting('port') = '5432'";
            let names = eventually("the leader's restart", STAGE_TIMEOUT, async || {
                let row = connect(&fleet.config(false)).await?.simple_query(sql).await?;
                Ok(row.iter().find_map(|message| match message {
                    tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                    _ => None,
                }))
            });
            ensure!(!names.await?.is_empty(), "clients were resumed without a synchronous standby");
            Ok(())
        };
        tokio::try_join!(fleet.run(finish), failure)?;
        self.command("pgleap events shop | grep 'stopped waiting'", 18).await.map(drop)
    }

    /// The host fails while the cluster is paused, and its members are in two scopes.
    async fn lost_leader(&self, [prepare, switchover, finish, _]: [&str; 4]) -> Result<()> {
        let (fleet, leader) = (self.fleet, self.fleet.hosts.machine("db2"));
        self.before_held_finish(prepare, switchover).await?;
        let failure = async {
            let [first, other] = self.until_standbys_have_moved().await?;
            self.set_streaming(first, false)?;
            self.until_synchronous(other).await?;
            self.set_streaming(first, true)?;
            leader.ssh("touch /run/move")?;
            fleet.hosts.cut_off("db2")?;
            let since = Instant::now();
            eventually("a write without the operator", STAGE_TIMEOUT, async || {
                let write = async {
                    connect(&fleet.config(false)).await?.batch_execute("SELECT txid_current()").await?;
                    Ok(Some(()))
                };
                tokio::time::timeout(PROBE_INTERVAL * 10, write).await?
            })
            .await?;
            println!("writes resumed after {:.0?}", since.elapsed());
            let status = fleet.run("pgleap status shop").await?;
            ensure!(status.contains("pgleap abandon"), "{status}");
            let resumed = jiff::Timestamp::now().as_second();
            fleet.hosts.reconnect("db2")?;
            let log =
                format!("journalctl -u pgleap-agent --until @{resumed} | grep -F 'lost the leader lock'");
            eventually("evidence that the former primary had stopped", STAGE_TIMEOUT / 5, async || {
                fleet.hosts.machine("db2").ssh(&log).map(Some)
            })
            .await
        };
        let (printed, failure) =
            tokio::join!(tokio::time::timeout(STAGE_TIMEOUT, fleet.run(finish)), failure);
        println!("{printed:?}");
        failure?;
        self.command("pgleap watch shop --until-idle && pgleap status shop | grep finished", 18).await?;
        Ok(())
    }

    async fn borrow(&self, [prepare, switchover, finish, _]: [&str; 4]) -> Result<()> {
        let standby = self.fleet.hosts.machine("db2");
        standby.ssh("PGPASSWORD=replication:secret psql -p 6432 -U replicator -c SELECT postgres")?;
        let refused = self.fleet.run(prepare).await;
        ensure!(
            refused.as_ref().is_err_and(|error| error.to_string().contains("would crash")),
            "{refused:?}"
        );
        standby.ssh("systemctl restart pgbouncer")?;
        self.command(&format!("{prepare} -e prepare_borrow=true -e prepare_accept_warnings=true"), 15)
            .await?;
        let switchover = format!("{switchover} --accept no-synchronous-standby");
        self.without_failures(&switchover, 18).await?;
        self.without_failures("pgleap reverse shop", 15).await?;
        self.without_failures(&switchover, 18).await?;
        for (line, reason) in [
            ("pgleap convert shop --yes", "no replica"),
            ("pgleap finish shop --yes --accept dependents,loss:redundancy", "Add --take-port"),
        ] {
            let refused = self.fleet.run(line).await;
            ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{refused:?}");
        }
        self.finish(&format!("{finish} --accept loss:redundancy")).await.map(drop)
    }

    async fn new_hosts(&self, [prepare, switchover, finish, _]: [&str; 4]) -> Result<()> {
        for host in ["db1", "db2"] {
            self.fleet.hosts.machine(host).ssh("rm /usr/lib/postgresql/18")?;
        }
        self.command(&format!("{prepare} -e prepare_new_hosts=db3,db4 -e prepare_accept_warnings=true"), 15)
            .await?;
        self.without_failures(switchover, 18).await?;
        self.fail_over(NEW, 18).await?;
        self.ready(1, "reverse").await?;
        self.finish(finish).await?;
        let left = "pgrep -c 'postgres|patroni'; cat /etc/pgbouncer/* | grep -c 'replicator\\|pgleap'; cat /var/lib/postgresql/15/main/PG_VERSION";
        let left = self.fleet.hosts.machine("db1").ssh(left)?;
        ensure!(left == "0\n0\n15", "{left}");
        Ok(())
    }

    /// Prints for how long new connections have failed.
    async fn finish(&self, line: &str) -> Result<String> {
        let probe = async |service| -> Result<String> {
            loop {
                let since = Instant::now();
                let query = async || self.fleet.reached(service).await.map(Some);
                eventually("a new connection", STAGE_TIMEOUT, query).await?;
                if since.elapsed() > PROBE_INTERVAL * 2 {
                    println!("{service:?}: a new connection took {:.1?}", since.elapsed());
                }
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        };
        let printed = tokio::select! {
            printed = self.command(line, 18) => printed,
            failed = probe(Service::Reads) => failed,
            failed = probe(Service::Writes) => failed,
            failed = probe(Service::DirectReads) => failed,
            failed = probe(Service::DirectWrites) => failed,
            failed = self.commits_stay_synchronous(), if self.way == Way::Window => failed,
        };
        printed.inspect(|printed| println!("{printed}"))
    }

    /// Watches the old port of the new leader, as a client with its address would. Returns only an error.
    async fn commits_stay_synchronous(&self) -> Result<String> {
        let mut config = tokio_postgres::Config::new();
        let leader = self.fleet.hosts.machine(&self.member(NEW, "Leader")?);
        config.host(&leader.address).port(5432).user(APP).password(PASSWORD).dbname("shop");
        let sql = "SELECT WHERE current_setting('server_version_num')::int >= 180000 AND NOT pg_is_in_recovery() \
            AND current_setting('synchronous_standby_names') = ''";
        loop {
            if let Ok(session) = connect(&config).await {
                while let Ok(rows) = session.execute(sql, &[]).await {
                    ensure!(rows == 0, "the restarted leader commits without a standby");
                    tokio::time::sleep(PROBE_INTERVAL / 20).await;
                }
            }
            tokio::time::sleep(PROBE_INTERVAL / 5).await;
        }
    }

    async fn run(self) -> Result<()> {
        let section = include_str!("../../../README.md")
            .split_once("**Upgrade a Patroni cluster**")
            .context("the section")?
            .1;
        let section = section.replace("db3", if self.way == Way::NewHosts { "db3,db4" } else { "db3" });
        let cleanup = section.split('`').find(|code| code.ends_with(".cleanup")).context("the cleanup")?;
        let lines = section.split("```").nth(1).context("the commands")?.trim().lines().chain([cleanup]);
        let commands =
            Vec::from_iter(lines.filter_map(|line| line.split('#').next())).as_slice().try_into()?;
        let (fleet, before) = (self.fleet, self.configuration()?);
        match self.way {
            Way::LostLeader => self.lost_leader(commands).await?,
            Way::LostStandbys => self.lost_standbys(commands).await?,
            Way::SideBySide => self.side_by_side(commands).await?,
            Way::Window => self.window(commands).await?,
            Way::VirtualAddress => self.virtual_address(commands).await?,
            Way::Borrow => self.borrow(commands).await?,
            Way::NewHosts => self.new_hosts(commands).await?,
        }
        fleet.hosts.machine("db1").ssh("systemctl start confd; ! systemctl is-active confd")?;
        self.command(cleanup, 18).await?;

        let after = self.configuration()?.replace("/18/", "/15/");
        ensure!(after == before, "before:\n{before}\nafter:\n{after}");
        if fleet.stack == Stack::Pigsty {
            fleet.rerun_installer()?;
        }
        let (scope, standby) =
            (fleet.scope(), self.member(OLD, "Replica").or_else(|_| self.member(OLD, "Sync Standby"))?);
        self.command(&format!("ssh db3 {OLD} reinit --force --wait {scope} {standby}"), 18).await?;
        self.fail_over(OLD, 18).await?;
        let leader = self.member(OLD, "Leader")?;
        if self.way == Way::Window {
            self.old_backups_expire(&leader)?;
            self.command("true", 18).await?;
        }
        let record = self.load.stop().await?;
        let summary = "SELECT count(*), sum(counter) FROM load.ledger";
        let rows = fleet.sql(&leader, "shop", summary)?;
        for host in self.members {
            eventually(&format!("all rows on {host}"), STAGE_TIMEOUT, async || {
                Ok((fleet.sql(host, "shop", summary)? == rows).then_some(()))
            })
            .await?;
        }
        ledger::verify(&record, |_| fleet.config(false)).await?.require("the new cluster")?;

        // Except after a window, the backup is from before the first switchover. A restore empties the spool
        // directory, to which the leader is writing.
        let host = fleet.hosts.machine(&leader);
        host.ssh(&format!(
            "cd /; runuser -u postgres -- sh -ec 'pgbackrest --stanza={scope} check; mkdir -m 700 /tmp/r; cd /tmp/r; \
             PGBACKREST_SPOOL_PATH=/tmp/spool pgbackrest --stanza={scope} --pg1-path=/tmp/r restore; echo local all all trust >pg_hba.conf; echo hot_standby=off >postgresql.conf; \
             /usr/lib/postgresql/18/bin/pg_ctl -D . -l /var/log/postgresql/restore.log -o \"-p 7000\" start'",
        ))?;
        let query = format!("/usr/lib/postgresql/15/bin/psql -p 7000 -U postgres -XAt shop -c '{summary}'");
        let restored = eventually("the restore", STAGE_TIMEOUT, async || host.ssh(&query).map(Some)).await?;
        ensure!(restored == rows, "restored {restored} instead of {rows}");
        println!("{} commits, all restored", record.acknowledged());
        Ok(())
    }

    async fn broken_logins_are_reported(&self) -> Result<()> {
        let host = self.fleet.hosts.machine(&self.member(OLD, "Leader")?);
        let pooler =
            |edit| format!("sed -i '{edit}' /etc/pgbouncer/pgbouncer.ini; systemctl reload pgbouncer");
        let balancer = |path| {
            format!(
                "sed -i '0,/OPTIONS .*/s//OPTIONS \\/{path}/' /etc/haproxy/haproxy.cfg; systemctl reload haproxy"
            )
        };
        for (change, expected) in [
            (pooler("s/secret_of/missing/"), "cannot log in"),
            (pooler("s/missing/secret_of/; 1a late = port=5432"), "no writes for late"),
            (balancer("replica"), "port 5433 reaches a read-only server"),
            (balancer("primary") + "; " + &pooler("/^late/d"), ""),
        ] {
            host.ssh(&change)?;
            eventually("the status of the logins", STAGE_TIMEOUT / 5, async || {
                let status = self.fleet.run("pgleap status shop").await?;
                ensure!(
                    status.contains(expected) && status.contains("needs attention") != expected.is_empty(),
                    "{status}"
                );
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Everything that must be the same afterwards, and anything that pgleap has left. The repair after a failover may
    /// have saved rows, which have to stay.
    fn configuration(&self) -> Result<String> {
        let files = "cat /etc/patroni/patroni.yml /etc/systemd/system/patroni.service; sha256sum /etc/haproxy/*.cfg /etc/pgbouncer/*; \
            data=$(sed -n 's/ *data_dir: //p' /etc/patroni/patroni.yml); etc=$(sed -n 's/ *config_dir: //p' /etc/patroni/patroni.yml); grep . $etc/pg_hba.conf; \
            grep -o '[a-z-]*[.]service' /proc/$(head -n 1 $data/postmaster.pid)/cgroup | head -n 1; \
            grep -ls -e 'pgleap fence' -e pgleap.pinned $etc/* $data/*; find /var/lib/pgleap -path '*/agent/saved' -prune -o '(' ! -type d -o -empty ')' -print; \
            find /etc/pgleap /usr/bin /etc/systemd/system /etc/cron.d -name '*pgleap*'; systemctl is-active confd prometheus-postgres-exporter";
        let mut all = self
            .members
            .iter()
            .map(|host| self.fleet.hosts.machine(host).ssh(files))
            .collect::<Result<Vec<_>>>()?;
        all.push(
            self.fleet.hosts.machine("db3").ssh("patronictl show-config | grep -v sync_replication_slots")?,
        );
        let sql = "SELECT current_setting('work_mem'), current_setting('cluster_name'), count(*) FROM pg_auth_members WHERE member = 'replicator'::regrole";
        all.push(self.fleet.sql("db3", "postgres", sql)?);
        Ok(all.join("\n"))
    }

    /// Afterwards, clients reach this version and commit.
    async fn command(&self, line: &str, major: i32) -> Result<String> {
        let (started, failed) = (Instant::now(), self.load.failed());
        let printed = self.fleet.run(line).await?;
        self.fleet.reaches(major, self.way != Way::Borrow || !line.starts_with("pgleap switchover")).await?;
        // A borrowed member has no standby, so the direct readers stay on those of the old cluster.
        let readers =
            if self.way == Way::Borrow && line.starts_with("pgleap switchover") { 15 } else { major };
        eventually("direct clients to reach the right nodes", STAGE_TIMEOUT / 2, async || {
            let found = [
                self.fleet.reached(Service::DirectWrites).await?,
                self.fleet.reached(Service::DirectReads).await?,
            ];
            ensure!(found == [(major, false), (readers, true)], "{found:?}");
            Ok(Some(()))
        })
        .await?;
        let before = self.load.acknowledged();
        eventually("commits", STAGE_TIMEOUT, async || {
            Ok((self.load.acknowledged() > before + 20).then_some(()))
        })
        .await?;
        println!("$ {line}: {:.0?}, {} transactions failed", started.elapsed(), self.load.failed() - failed);
        Ok(printed)
    }

    async fn without_failures(&self, line: &str, major: i32) -> Result<()> {
        let failed = self.load.failed();
        let is_done = std::cell::Cell::new(line.contains("finish"));
        // One of them is in progress during the pause of a switchover.
        let logins = async {
            loop {
                let login = async { connect(&self.fleet.config(false)).await.map(drop) };
                tokio::time::timeout(LOGIN_TIMEOUT, login).await.context("a login hangs")??;
                if is_done.get() {
                    return Ok(());
                }
                tokio::time::sleep(PROBE_INTERVAL / 20).await;
            }
        };
        let command = async { self.command(line, major).await.inspect(|_| is_done.set(true)) };
        println!("{}", tokio::try_join!(command, logins)?.0);
        ensure!(self.load.failed() == failed, "transactions failed during {line}");
        Ok(())
    }

    fn member(&self, patronictl: &str, role: &str) -> Result<String> {
        let all: Vec<serde_json::Value> = serde_json::from_str(
            &self.fleet.hosts.machine("db3").ssh(&format!("{patronictl} list -f json"))?,
        )?;
        let found =
            all.iter().find(|member| member["Role"] == role).and_then(|member| member["Member"].as_str());
        Ok(found.with_context(|| format!("no {role} in {all:?}"))?.to_owned())
    }

    async fn fail_over(&self, patronictl: &str, major: i32) -> Result<()> {
        let synchronous = || {
            eventually("a synchronous standby", STAGE_TIMEOUT, async || {
                self.member(patronictl, "Sync Standby").map(Some)
            })
        };
        let candidate = synchronous().await?;
        self.command(&format!("ssh db3 {patronictl} failover --force --candidate {candidate}"), major)
            .await?;
        synchronous().await?;
        ensure!(self.member(patronictl, "Leader")? == candidate);
        Ok(())
    }

    /// Waits until the operation has followed this many failovers, and nothing blocks the command.
    async fn ready(&self, failovers: usize, command: &str) -> Result<()> {
        eventually("the repair after a failover", STAGE_TIMEOUT, async || {
            ensure!(
                self.fleet.run("pgleap --json events shop").await?.matches("\"redirected\"").count()
                    == failovers
            );
            self.fleet
                .run(&format!("pgleap watch shop --until-idle && pgleap {command} shop --dry-run"))
                .await
                .map(|_| Some(()))
        })
        .await
    }
}
