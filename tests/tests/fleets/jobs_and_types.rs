//! pg_cron, JDBC and `pg_restore`, through a switchover, a rollback, a second switchover and `finish`. The clusters have
//! the same version, because the packaged pg_cron of PostgreSQL 15 cannot be paused.
//!
//! Verifies that:
//! - a job runs only on the cluster that accepts writes;
//! - a JDBC client that uses a type from before the start never notices;
//! - a newer type is named and needs consent, and its client works after a restart;
//! - the owner's dump restores without an error.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::postgres::PASSWORD;
use pgleap_tests::harness::process::Process;
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

const JOB: &str = "CREATE EXTENSION pg_cron; CREATE TABLE runs (id serial PRIMARY KEY, port text DEFAULT current_setting('port')); \
    SELECT cron.schedule('1 seconds', 'INSERT INTO runs DEFAULT VALUES')";

fn create_enum(name: &str) -> String {
    format!(
        "SET ROLE app; CREATE TYPE {name} AS ENUM ('a'); CREATE TABLE {name}s (id serial PRIMARY KEY, v {name}[])"
    )
}

fn producer(scenario: &Scenario, name: &str) -> Result<Process> {
    let (base, pooled) = (&scenario.fleet.base, scenario.fleet.pooled("shop").remove(0));
    let source = base.join("Producer.java");
    std::fs::write(&source, include_str!("Producer.java"))?;
    let (port, entry) = (pooled.get_ports()[0], pooled.get_dbname().context("no entry")?);
    let mut command = base.command("/usr/bin/java");
    command.env("PGPASSWORD", PASSWORD).args(["-cp", "/usr/share/java/postgresql.jar"]).arg(source);
    command.args([&format!("jdbc:postgresql://127.0.0.1:{port}/{entry}?prepareThreshold=0"), name]);
    Process::start(name, command, base.join(format!("log/{name}.log")))
}

/// Waits for another row in a table.
async fn grows(scenario: &Scenario, side: Side, database: &str, table: &str) -> Result<()> {
    let rows = scenario.leader(side).until(database, &format!("SELECT count(*) FROM {table}")).await?;
    scenario
        .leader(side)
        .until(database, &format!("SELECT 1 FROM {table} HAVING count(*) > {rows}"))
        .await
        .map(drop)
}

/// Follows docs/neighbors.md.
async fn dump_and_restore(scenario: &Scenario, side: Side) -> Result<()> {
    let (server, base) = (scenario.leader(side), &scenario.fleet.base);
    server.execute("postgres", "CREATE DATABASE restored OWNER app").await?;
    let script = format!(
        "cd {} && export PATH={}:$PATH PGHOST={} PGPORT={} PGUSER=postgres && pg_dump --role=app -Fc -f shop.dump shop && \
         pg_restore -l shop.dump | grep -v 'pgleap_.* ' > list && pg_restore -L list -d restored shop.dump",
        base.join(&server.name).display(),
        server.bin_dir.display(),
        server.socket_dir.display(),
        server.port
    );
    base.run("/bin/sh", &["-c", &script]).await?;
    let sql = "SELECT min(id) FROM shop.olds WHERE NOT EXISTS (SELECT FROM pg_event_trigger)";
    ensure!(
        server.value("restored", sql).await?.is_some(),
        "the restored database has no rows, or event triggers"
    );
    server.execute("postgres", "DROP DATABASE restored").await
}

#[tokio::test(flavor = "multi_thread")]
async fn they_work_on_the_cluster_that_accepts_writes() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.old.version = "18".into();
    let settings = [("shared_preload_libraries", "pg_cron"), ("cron.use_background_workers", "on")];
    options.fleet.old.settings.extend(settings.map(|(name, value)| (name.into(), value.into())));
    let mut scenario = Scenario::begin(options).await?;
    scenario.leader(Side::Old).execute("postgres", JOB).await?;
    scenario.leader(Side::Old).execute("shop", &create_enum("old")).await?;
    let mut steady = producer(&scenario, "old")?;
    scenario.prepare_for_switchover().await?;
    scenario.fleet.pgleap_ok(&["database", "exclude", &scenario.fleet.name, "restored", "--yes"]).await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    scenario.leader(Side::Old).execute("shop", &create_enum("new")).await?;

    for (round, writer) in [Side::Old, Side::New, Side::Old, Side::New].into_iter().enumerate() {
        let mut restarted = producer(&scenario, "new")?;
        steady.check()?;
        for (database, table) in [("shop", "olds"), ("shop", "news"), ("postgres", "runs")] {
            grows(&scenario, writer, database, table).await?;
        }
        dump_and_restore(&scenario, writer).await?;
        if round < 3 {
            let command = [switching::verb(writer), &scenario.fleet.name, "--accept", scenario.accept()];
            let refused = scenario.fleet.pgleap(&command).await?;
            let text = refused.text();
            ensure!(
                refused.code == 1 && text.contains("shop.new in database") && !text.contains("shop.old"),
                "{text}"
            );
            let ran = scenario.try_switch(writer).await?;
            ensure!(
                ran.code == 0
                    && ran.text().lines().any(|line| line.contains("change for shop.new; connected now")
                        && line.contains("role app")),
                "{}",
                ran.text()
            );
        }
        restarted.kill();
    }
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_on(&[scenario.leader(Side::New)], &records).await?;
    scenario.finish().await?;
    grows(&scenario, Side::New, "postgres", "runs").await?;
    let moves = "SELECT count(*) FROM (SELECT port <> lag(port) OVER (ORDER BY id) FROM runs) AS r(has_moved) WHERE has_moved";
    let moves = scenario.leader(Side::New).until("postgres", moves).await?;
    ensure!(moves == "3", "the job moved {moves} times");
    steady.check()?;
    scenario.fleet.passed();
    Ok(())
}
