//! A rollback window in which direct clients, exporters and backups keep working, and after which the installer still
//! owns the cluster.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{connect, eventually};
use pgleap_tests::hosts::STAGE_TIMEOUT;
use pgleap_tests::hosts::reference::{MEMBERS, Service, Stack};
use pgleap_tests::ledger::{self, Ledger, Target};

use super::{Journey, NEW, OLD, PROBE_INTERVAL};

/// The exporter, and its twin.
const EXPORTERS: [u16; 2] = [9187, 9287];

impl Journey<'_> {
    pub(super) async fn window(&self, [prepare, switchover, finish, _]: [&str; 4]) -> Result<()> {
        let (fleet, config) = (self.fleet, self.fleet.service(Service::DirectWrites));
        let direct =
            Ledger::start(vec![Target::new("etl", config.clone())], ledger::Options::light(10.0)).await?;
        let step = |what: &str| println!("{:.0?}: {what}", direct.elapsed());
        fleet.back_up(&self.member(OLD, "Leader")?)?;
        self.check_changes_nothing(prepare).await?;
        self.command(prepare, 15).await?;
        self.exporters_watch([15, 18]).await?;

        if fleet.stack == Stack::Pigsty {
            step("new database");
            self.template1_stays_usable().await?;
        }

        step("switchover");
        self.without_failures(switchover, 18).await?;
        self.exporters_watch([18, 15]).await?;
        for verb in ["reload", "restart"] {
            step(verb);
            self.command(&format!("ssh db1 systemctl {verb} haproxy"), 18).await?;
        }
        step("reload without the agent");
        self.command("ssh db1 'systemctl stop pgleap-agent && systemctl restart haproxy'", 18).await?;
        self.command("ssh db1 systemctl start pgleap-agent", 18).await?;
        self.ready(0, "reverse").await?;
        step("failover of the new cluster");
        self.fail_over(NEW, 18).await?;
        self.ready(1, "reverse").await?;
        step("no old leader");
        let former = self.member(OLD, "Leader")?;
        self.without_old_leader().await?;
        let leader =
            eventually("an old leader", STAGE_TIMEOUT, async || self.member(OLD, "Leader").map(Some)).await?;
        self.ready(1 + usize::from(leader != former), "reverse").await?;
        step("backup");
        self.scheduled_backup(finish).await?;
        step("reverse");
        self.without_failures("pgleap reverse SHOP", 15).await?;
        self.exporters_watch([15, 18]).await?;
        step("switchover");
        self.without_failures(switchover, 18).await?;
        step("finish");
        let printed = self.finish(finish).await?;
        ensure!(printed.contains("every member has passed its tests"), "{printed}");
        let variables = if fleet.stack == Stack::Pigsty {
            "set pg_version: 18\n"
        } else {
            "set postgresql_version: 18, "
        };
        ensure!(printed.contains(variables), "{printed}");
        self.exporters_watch([18]).await?;
        step("finished");

        let record = direct.stop().await?;
        println!("direct writers waited (when, how long): {:.1?}", record.stalls(PROBE_INTERVAL));
        ledger::verify(&record, |_| config.clone()).await?.require("the direct service")?;
        self.leftover_needs_attention().await
    }

    /// It has the installer's tables, but no data.
    async fn template1_stays_usable(&self) -> Result<()> {
        let fleet = self.fleet;
        fleet.sql("db1", "template1", "ALTER TABLE monitor.heartbeat ADD lsn int")?;
        let refused = fleet.run("pgleap switchover shop --dry-run").await;
        ensure!(
            refused.as_ref().is_err_and(|error| error.to_string().contains("template1 has got")),
            "{refused:?}"
        );
        fleet.sql("db1", "template1", "ALTER TABLE monitor.heartbeat DROP lsn")?;
        fleet.sql("db1", "postgres", "CREATE DATABASE later")?;
        self.ready(0, "switchover").await
    }

    /// It also has to find an error and a warning that different phases would report.
    async fn check_changes_nothing(&self, prepare: &str) -> Result<()> {
        let (fleet, host) = (self.fleet, self.fleet.hosts.machine("db2"));
        let state = || {
            let files = "find /etc /usr/bin /usr/local /var/cache /var/lib /data -maxdepth 3 ! -path '/var/lib/etcd/*' \
                ! -path '/var/lib/systemd/*' ! -path '/var/lib/postgresql/*/*' ! -name '.pgpass*' 2>/dev/null | sort; \
                cat /etc/pgbouncer/* /var/lib/dpkg/status | sha256sum; systemctl list-units --plain --no-legend 'pgleap*'";
            let roles = fleet.sql("db1", "postgres", "SELECT count(*) FROM pg_auth_members")?;
            Ok::<_, anyhow::Error>(
                MEMBERS
                    .map(|name| fleet.hosts.machine(name).ssh(files))
                    .into_iter()
                    .collect::<Result<String>>()?
                    + &roles,
            )
        };
        fleet.sql("db1", "shop", "CREATE TABLE keyless (a int)")?;
        host.ssh("chown root /etc/pgbouncer/pgbouncer.ini")?;
        let before = state()?;
        let printed =
            fleet.run(&format!("{prepare} --check")).await.err().context("--check has passed")?.to_string();
        let screen = printed.rsplit_once("Show the result]").context("the result")?.1;
        println!("{screen}");
        let is_complete =
            ["must own /etc/pgbouncer/pgbouncer.ini", "keyless"].iter().all(|text| screen.contains(text));
        ensure!(is_complete && screen.lines().count() < 40, "{printed}");
        let after = state()?;
        let changed = |a: &str, b: &str| {
            Vec::from_iter(a.lines().filter(|line| !b.lines().any(|other| other == *line)).map(str::to_owned))
        };
        ensure!(
            after == before,
            "--check has added {:?}, and removed {:?}",
            changed(&after, &before),
            changed(&before, &after)
        );
        let plan = fleet
            .run(&format!("cat {}/../control/.config/pgleap/shop-plan.md", fleet.programs().display()))
            .await?;
        for text in [
            "on port 5436 | Follows",
            "pgleap-haproxy.socket",
            "pg_read_all_data",
            "    ALTER TABLE public.keyless",
            "## Forecast",
            "## Rollback",
        ] {
            ensure!(plan.contains(text) && !plan.contains("secret"), "{text}: {plan}");
        }
        host.ssh("chown postgres /etc/pgbouncer/pgbouncer.ini")?;
        fleet.sql("db1", "shop", "DROP TABLE keyless").map(drop)
    }

    /// On every host, so also on those of both primaries.
    async fn exporters_watch<const N: usize>(&self, majors: [u32; N]) -> Result<()> {
        eventually("the exporters", STAGE_TIMEOUT / 5, async || {
            for (host, (port, major)) in MEMBERS.iter().flat_map(|host| EXPORTERS.iter().zip(majors).map(move |one| (host, one))) {
                let scrape = format!("exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; grep -E '^pg_(up|static)' <&3");
                let metrics = self.fleet.hosts.machine(host).ssh(&scrape)?;
                ensure!(metrics.contains("pg_up 1") && metrics.contains(&format!("short_version=\"{major}.")), "{host}:{port}: {metrics}");
            }
            Ok(Some(()))
        })
        .await
    }

    /// The leaders are on different hosts, and the old one's server is down.
    async fn without_old_leader(&self) -> Result<()> {
        let leader = self.fleet.hosts.machine(&self.member(OLD, "Leader")?);
        leader.ssh(&format!(
            "{OLD} pause --wait && runuser -u postgres -- /usr/lib/postgresql/15/bin/pg_ctl stop -D {}",
            self.fleet.old_data_dir()
        ))?;
        let moved = "journalctl -u pgleap-agent | grep -E 'set server (Shop-)?primary/.* check-port 8009'";
        eventually("checks of the new cluster", STAGE_TIMEOUT / 5, async || {
            self.fleet.hosts.machine("db1").ssh(moved).map(Some)
        })
        .await?;
        let write = async |service| {
            connect(&self.fleet.service(service))
                .await?
                .batch_execute("SELECT txid_current()")
                .await
                .context("a write")
        };
        eventually("writes without an old leader", STAGE_TIMEOUT / 5, async || {
            write(Service::Writes).await.and(write(Service::DirectWrites).await).map(Some)
        })
        .await?;
        self.command(&format!("ssh db3 {OLD} resume --wait"), 18).await.map(drop)
    }

    /// With a repository on each host, the new leader has no backup before its schedule has run.
    async fn scheduled_backup(&self, finish: &str) -> Result<()> {
        let (fleet, name) = (self.fleet, self.member(NEW, "Leader")?);
        let leader = fleet.hosts.machine(&name);
        let count = || {
            Ok::<_, anyhow::Error>(
                leader
                    .ssh("runuser -u postgres -- /etc/pgleap/new/pgbackrest info")?
                    .matches("full backup:")
                    .count(),
            )
        };
        let before = count()?;
        if fleet.stack == Stack::Pigsty {
            let refused = fleet.run(finish).await;
            ensure!(
                refused.as_ref().is_err_and(|error| error.to_string().contains("has no backup")),
                "{refused:?}"
            );
            leader.ssh("grep '^00 01 29 02 ' /etc/cron.d/pgleap-backup | sed 's/^00 01 29 02/* * * */' >/etc/cron.d/now")?;
        } else {
            leader.ssh(
                "systemctl is-active pgleap-backup-0.timer && systemctl start pgleap-backup-0.service",
            )?;
        }
        eventually("the scheduled backup", STAGE_TIMEOUT, async || Ok((count()? > before).then_some(())))
            .await?;
        leader.ssh("rm -f /etc/cron.d/now")?;
        let line = format!("pgleap status shop | grep 'backup .*v18-{name} ended .* ago'");
        eventually("its age", STAGE_TIMEOUT / 5, async || fleet.run(&line).await.map(Some)).await.map(drop)
    }

    async fn leftover_needs_attention(&self) -> Result<()> {
        for (change, is_left) in [
            ("ln -s /usr/lib/postgresql/15/bin/psql /usr/local/bin/", true),
            ("rm /usr/local/bin/psql", false),
        ] {
            self.fleet.hosts.machine("db3").ssh(change)?;
            eventually("the tests of the members", STAGE_TIMEOUT / 5, async || {
                let status = self.fleet.run("pgleap status Shop").await?;
                ensure!(
                    ["needs attention", "/usr/local/bin/psql"]
                        .iter()
                        .all(|text| status.contains(text) == is_left),
                    "{status}"
                );
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Each repository keeps two full backups. Those from before the finish replace no old one. The old backup is on the
    /// first host, whose repository the leader shares, except in Pigsty's layout.
    pub(super) fn old_backups_expire(&self, leader: &str) -> Result<()> {
        let (first, job) = (self.fleet.hosts.machine("db1"), "pgbackrest-expire-shop-15");
        let is_shared = self.fleet.stack != Stack::Pigsty || leader == "db1";
        let old =
            if self.fleet.stack == Stack::Pigsty { "/data/backups/Shop-15/backup" } else { "/mnt/shared" };
        let left = || {
            first.ssh(&format!(
                "systemctl start {job} && ls -d {old}/backup/*/*F /etc/systemd/system/{job}.timer /var/lib/{job} | wc -l"
            ))
        };
        let empty = format!("systemctl start {job} && ! test -e /var/lib/{job}");
        if self.fleet.stack == Stack::Pigsty {
            self.fleet
                .hosts
                .machine("db3")
                .ssh(&empty)
                .context("the timer of a repository without backups")?;
        }
        for backups in 0..2 {
            ensure!(left()? == "3", "the old backup has expired after {backups} new ones");
            self.fleet.back_up(leader)?;
        }
        ensure!(left()? == if is_shared { "0" } else { "3" }, "the old backup after two new ones");
        Ok(())
    }
}
