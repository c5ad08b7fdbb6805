//! A Patroni cluster with a PgBouncer on each member, behind an HAProxy that pgleap does not know.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::member_poolers::MemberPoolers;
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::harness::{Server, eventually, pooler, postgres};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{ACCEPT, Side, verb};
use serde_json::json;
use tokio_postgres::SimpleQueryMessage;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Installed {
    clients: MemberPoolers,
    scenario: Scenario,
    original: Vec<String>,
    /// The new cluster can archive once this directory exists.
    archive: PathBuf,
}

impl Installed {
    /// The new nodes are beside these old ones. Session pooling uses Debian's PgBouncer.
    async fn ready(beside: &[&str], pool_mode: &str) -> Result<Installed> {
        let patroni =
            PatroniOptions { hba: Hba::File, unix_socket: true, password: true, ..PatroniOptions::steady() };
        let mut options =
            patroni_fleets::options(beside.len(), PatroniOptions { controlled: true, ..patroni.clone() });
        let fleet = &mut options.fleet;
        (fleet.traffic, fleet.new_patroni, fleet.shares_sockets) = (None, Some(patroni.for_new()), true);
        (fleet.beside, fleet.new_nodes) =
            beside.iter().zip(1..).map(|(old, n)| (old.to_string(), format!("n{n}"))).unzip();
        fleet
            .old
            .settings
            .extend([("archive_mode".into(), "on".into()), ("archive_command".into(), "true old".into())]);
        let mut scenario = Scenario::begin(options).await?;
        let archive = scenario.fleet.base.join("archive");
        for member in &scenario.patroni(Side::New)?.members {
            let text = std::fs::read_to_string(&member.config)?;
            std::fs::write(
                &member.config,
                text.replace("true old", &format!("test -d {}", archive.display())),
            )?;
        }
        let (program, settings) = if pool_mode == "session" {
            scenario.fleet.file.traffic.push(("session_pools".into(), "\"reconnect\"".into()));
            (pooler::PGBOUNCER, "")
        } else {
            let newest = scenario.fleet.base.binaries.setting("PGLEAP_NEWEST_PGBOUNCER");
            (newest.context("run `make setup`")?, "auth_dbname = postgres")
        };
        let (program, settings) = (PathBuf::from(program), format!("pool_mode = {pool_mode}\n{settings}"));
        let clients =
            MemberPoolers::start(&mut scenario.fleet, &scenario.databases, &program, &settings).await?;
        let original = clients.files.iter().map(std::fs::read_to_string).collect::<Result<_, _>>()?;
        let mut all = Installed { clients, scenario, original, archive };
        all.reaches(Side::Old).await?;
        all.scenario.load_through(|database| all.clients.config(database, false)).await?;
        all.scenario.prepare_for_switchover().await?;
        Ok(all)
    }

    /// Waits until new writers reach the primary of this cluster, and new readers its standbys.
    async fn reaches(&self, side: Side) -> Result<()> {
        let major = if side == Side::Old { 15 } else { 18 };
        let reached = eventually("clients to reach the right nodes", TIMEOUT, || async {
            for reads in [false, true].repeat(3) {
                let sql =
                    "SELECT current_setting('server_version_num')::int / 10000 || ' ' || pg_is_in_recovery()";
                let reply =
                    postgres::connect(&self.clients.config("shop", reads)).await?.simple_query(sql).await?;
                let found = reply
                    .iter()
                    .find_map(|one| if let SimpleQueryMessage::Row(row) = one { row.get(0) } else { None });
                ensure!(found == Some(&format!("{major} {reads}")), "reads: {reads}, found {found:?}");
            }
            Ok(Some(()))
        });
        self.scenario.explain(reached.await).await?;
        self.scenario.write_more(20).await
    }

    async fn switch(&self, from: Side) -> Result<()> {
        println!("{}", self.scenario.fleet.pgleap_ok(&[verb(from), "ledger", "--accept", ACCEPT]).await?);
        self.reaches(from.other()).await
    }

    /// Waits until a dry run is refused with all these texts, or passes if there are none.
    async fn is_blocked_by(&self, from: Side, texts: &[&str]) -> Result<String> {
        eventually("the expected blockers", TIMEOUT, || async {
            let ran =
                self.scenario.fleet.pgleap(&[verb(from), "ledger", "--dry-run", "--accept", ACCEPT]).await?;
            ensure!(
                (ran.code == 0) == texts.is_empty() && texts.iter().all(|it| ran.text().contains(it)),
                "{}",
                ran.text()
            );
            Ok(Some(ran.text()))
        })
        .await
    }

    /// Afterwards, the poolers' files are the original ones, and clients follow a failover without pgleap.
    async fn finish(mut self, standby_host: usize) -> Result<()> {
        let (fleet, failed) = (&self.scenario.fleet, self.scenario.failed());
        let refused = fleet.pgleap(&["finish", "ledger", "--yes"]).await?;
        ensure!(refused.code == 1 && refused.text().contains("--take-port"), "{}", refused.text());
        println!("{}", fleet.pgleap_ok(&["finish", "ledger", "--yes", "--take-port"]).await?);
        for host in fleet.host_names() {
            self.scenario.fleet.kill_agent(&host);
        }
        self.reaches(Side::New).await?;
        println!("transactions that failed in the finish: {}", self.scenario.failed() - failed);
        for (file, original) in self.clients.files.iter().zip(&self.original) {
            ensure!(
                std::fs::read_to_string(file)? == *original
                    && std::fs::read_dir(file.with_file_name(""))?.count() == 1
            );
        }
        let (old, new) = (self.scenario.patroni(Side::Old)?, &self.scenario.fleet.new);
        old.members[0]
            .send("POST", "/switchover", &json!({"leader": new[0].name, "candidate": new[1].name}))
            .await?;
        let primary = Server { port: old.members[standby_host].server.port, ..new[1].clone() };
        primary.until("postgres", "SELECT 1 WHERE NOT pg_is_in_recovery()").await?;
        self.reaches(Side::New).await?;
        let records = self.scenario.stop_load().await?;
        self.scenario.prove_on(&[&primary], &records).await?;
        self.scenario.fleet.passed();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_every_change_of_roles() -> Result<()> {
    let mut all = Installed::ready(&["o2", "o1", "o3"], "transaction").await?;
    all.clients.add_password()?;
    std::fs::create_dir(&all.archive)?;
    for (side, from, writer) in
        [(Side::Old, 0, Side::Old), (Side::New, 0, Side::New), (Side::Old, 1, Side::New)]
    {
        all.scenario.patroni_mut(side)?.switch_over(from, 1 - from).await?;
        all.reaches(writer).await?;
        all.scenario.until_adopted(side).await?;
        all.scenario.until_repaired(writer).await?;
        if writer == Side::Old {
            let failed = all.scenario.failed();
            all.switch(Side::Old).await?;
            ensure!(all.scenario.failed() == failed, "transactions failed in the switchover");
        }
    }
    all.switch(Side::New).await?;
    all.switch(Side::Old).await?;
    all.finish(1).await
}

/// The two primaries are on different hosts.
#[tokio::test(flavor = "multi_thread")]
async fn switchover_waits_for_logins_archive_and_configuration() -> Result<()> {
    let all = Installed::ready(&["o2", "o1"], "session").await?;
    let (s, rules) = (&all.scenario, all.scenario.leader(Side::Old).data_dir.join("pg_hba.conf"));
    let before = std::fs::read_to_string(&rules)?;
    std::fs::write(&rules, format!("{before}host all gone all radius radiussecrets=private\n"))?;
    let patch = json!({"maximum_lag_on_failover": 65536, "postgresql": {"parameters": {"work_mem": "16MB", "app.key": "private"}}});
    s.patroni(Side::Old)?.configure(&patch).await?;
    let texts = [
        "user \"pgbouncer\"",
        "no-archive",
        "host all gone",
        "work_mem: \"16MB\"",
        "app.key",
        "maximum_lag_on_failover",
    ];
    let refusal = all.is_blocked_by(Side::Old, &texts).await?;
    println!("{refusal}");
    ensure!(!refusal.contains("private"));

    all.clients.add_password()?;
    std::fs::create_dir(&all.archive)?;
    std::fs::write(&rules, format!("# Only rules count.\n{}", before.replace("all all", "all\t all")))?;
    s.patroni(Side::New)?.configure(&patch).await?;
    all.is_blocked_by(Side::Old, &[]).await?;
    all.switch(Side::Old).await?;
    ensure!(
        !std::fs::read_to_string(s.leader(Side::New).data_dir.join("pg_hba.conf.backup"))?
            .contains("pgleap fence")
    );
    s.patroni(Side::New)?.configure(&json!({"postgresql": {"parameters": {"work_mem": null}}})).await?;
    all.is_blocked_by(Side::New, &["work_mem"]).await?;
    let file = s.leader(Side::Old).data_dir.join("postgresql.base.conf");
    std::fs::write(&file, std::fs::read_to_string(&file)? + "jit = perhaps\n")?;
    all.is_blocked_by(Side::New, &["node o1 would not restart"]).await?;
    all.finish(0).await
}
