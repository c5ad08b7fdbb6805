//! The README's commands for a Patroni cluster, on the reference fleet, under load through HAProxy. Afterwards only the
//! version has changed.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{eventually, skip};
use pgleap_tests::hosts::reference::{MEMBERS, Reference, Stack};
use pgleap_tests::hosts::{STAGE_TIMEOUT, impossible};
use pgleap_tests::ledger::{self, Ledger};

const OLD: &str = "patronictl";
const NEW: &str = "patronictl -c /etc/pgleap/new/patroni.yml";

#[tokio::test(flavor = "multi_thread")]
async fn current_patroni_with_etcd() -> Result<()> {
    upgrade(Stack::Current).await
}

#[tokio::test(flavor = "multi_thread")]
async fn debians_patroni_with_zookeeper() -> Result<()> {
    upgrade(Stack::Debian).await
}

async fn upgrade(stack: Stack) -> Result<()> {
    if let Some(why) = impossible()? {
        skip(&format!("cannot create containers: {why}"));
        return Ok(());
    }
    let fleet = &Reference::boot(stack).await?;
    fleet.explain(Journey { fleet, load: fleet.load(10.0).await? }.run().await)
}

struct Journey<'a> {
    fleet: &'a Reference,
    load: Ledger,
}

impl Journey<'_> {
    async fn run(self) -> Result<()> {
        let section = include_str!("../../../README.md")
            .split_once("**Upgrade a Patroni cluster**")
            .context("the section")?
            .1;
        let commands = Vec::from_iter(section.split("```").nth(1).context("the commands")?.trim().lines());
        let [prepare, switchover, finish] = commands[..] else { anyhow::bail!("{commands:?}") };
        let cleanup = section.split('`').find(|code| code.ends_with(".cleanup")).context("the cleanup")?;
        let (fleet, before) = (self.fleet, self.configuration()?);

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
        self.command(cleanup, 18).await?;

        let after = self.configuration()?.replace("/18/", "/15/");
        ensure!(after == before, "before:\n{before}\nafter:\n{after}");
        let standby = self.member(OLD, "Replica")?;
        self.command(&format!("ssh db1 {OLD} reinit --force --wait shop {standby}"), 18).await?;
        self.fail_over(OLD, 18).await?;
        let leader = self.member(OLD, "Leader")?;
        let record = self.load.stop().await?;
        let summary = "SELECT count(*), sum(counter) FROM load.ledger";
        let rows = fleet.sql(&leader, "shop", summary)?;
        for host in MEMBERS {
            eventually(&format!("all rows on {host}"), STAGE_TIMEOUT, async || {
                Ok((fleet.sql(host, "shop", summary)? == rows).then_some(()))
            })
            .await?;
        }
        ledger::verify(&record, |_| fleet.config(false)).await?.require("the new cluster")?;

        // The backup is from before the first switchover.
        let host = fleet.hosts.machine(&leader);
        host.ssh(
            "cd /; runuser -u postgres -- sh -ec 'pgbackrest --stanza=shop check; mkdir -m 700 /tmp/r; cd /tmp/r; \
             pgbackrest --stanza=shop --pg1-path=/tmp/r restore; echo local all all trust >pg_hba.conf; echo hot_standby=off >postgresql.conf; \
             /usr/lib/postgresql/18/bin/pg_ctl -D . -l /var/log/postgresql/restore.log -o \"-p 7000\" start'",
        )?;
        let query = format!("/usr/lib/postgresql/15/bin/psql -p 7000 -U postgres -XAt shop -c '{summary}'");
        let restored = eventually("the restore", STAGE_TIMEOUT, async || host.ssh(&query).map(Some)).await?;
        ensure!(restored == rows, "restored {restored} instead of {rows}");
        println!("{} commits, all restored", record.acknowledged());
        Ok(())
    }

    async fn broken_logins_are_reported(&self) -> Result<()> {
        let host = self.fleet.hosts.machine(&self.member(OLD, "Leader")?);
        for (edit, expected) in [
            ("s/secret_of/missing/", "cannot log in"),
            ("s/missing/secret_of/; 1a late = port=5432", "no writes for late"),
            ("/^late/d", ""),
        ] {
            host.ssh(&format!("sed -i '{edit}' /etc/pgbouncer/pgbouncer.ini; systemctl reload pgbouncer"))?;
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

    /// Everything that must be the same afterwards, and anything that pgleap has left.
    fn configuration(&self) -> Result<String> {
        let files = "cat /etc/patroni/patroni.yml /etc/systemd/system/patroni.service; sha256sum /etc/haproxy/*.cfg /etc/pgbouncer/*; \
            data=$(sed -n 's/ *data_dir: //p' /etc/patroni/patroni.yml); etc=/etc${data#/var/lib}; grep . $etc/pg_hba.conf; \
            grep -o '[a-z-]*[.]service' /proc/$(head -n 1 $data/postmaster.pid)/cgroup | head -n 1; \
            grep -ls 'pgleap fence' $etc/* $data/*; ls -d /etc/pgleap /var/lib/pgleap /usr/bin/pgleap* /etc/systemd/system/pgleap*; true";
        let mut all = MEMBERS
            .iter()
            .map(|host| self.fleet.hosts.machine(host).ssh(files))
            .collect::<Result<Vec<_>>>()?;
        all.push(
            self.fleet.hosts.machine("db1").ssh("patronictl show-config | grep -v sync_replication_slots")?,
        );
        let sql = "SELECT current_setting('work_mem'), current_setting('cluster_name'), count(*) FROM pg_auth_members WHERE member = 'replicator'::regrole";
        all.push(self.fleet.sql("db1", "postgres", sql)?);
        Ok(all.join("\n"))
    }

    /// Afterwards, clients reach this version and commit.
    async fn command(&self, line: &str, major: i32) -> Result<String> {
        let (started, failed) = (Instant::now(), self.load.failed());
        let printed = self.fleet.run(line).await?;
        self.fleet.reaches(major).await?;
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
        println!("{}", self.command(line, major).await?);
        ensure!(self.load.failed() == failed, "transactions failed during {line}");
        Ok(())
    }

    fn member(&self, patronictl: &str, role: &str) -> Result<String> {
        let all: Vec<serde_json::Value> = serde_json::from_str(
            &self.fleet.hosts.machine("db1").ssh(&format!("{patronictl} list -f json"))?,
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
        self.command(&format!("ssh db1 {patronictl} failover --force --candidate {candidate}"), major)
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
