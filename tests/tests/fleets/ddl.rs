//! Applications deploy migrations from `start` to `finish` while clients write. About once a second, a multi-statement
//! migration runs on the publisher. So do a fixed history of migrations of every kind, random migrations, and nightly
//! jobs (pg_repack and pg_partman).
//!
//! Verifies that:
//! - no application statement fails or is rejected;
//! - both clusters have the same rows and, according to `pg_dump` and `pgleap diff`, the same schema, before the first
//!   of three switchovers and after each;
//! - a role created just before a switchover can log in to the target, which also has the latest ALTER SYSTEM settings;
//! - DDL that was not replicated is reported before a switchover;
//! - every client transaction exists exactly once on every server;
//! - `finish` leaves nothing behind.
//!
//! `PGLEAP_DDL_SEED` is the seed of the random migrations; the default is 1.

#[path = "../../../agent/tests/side/dumps.rs"]
mod dumps;
#[path = "../../../agent/tests/side/migrations.rs"]
pub mod migrations;

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::ledger;
use pgleap_tests::scenario::{LIMIT, Scenario, validated};
use pgleap_tests::switching::{self, Side};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// Interval between migrations while the new cluster is being created.
const DEPLOY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the migration of one application version as a single query string.
fn migration(n: u32) -> String {
    format!(
        "SET ROLE app; CREATE TABLE shop.deployed_{n} (id int PRIMARY KEY, at timestamptz NOT NULL DEFAULT now()); \
         INSERT INTO shop.deployed_{n} SELECT generate_series(1, 100); ALTER TABLE shop.deployed_{n} ADD COLUMN luck float8 DEFAULT random(); CREATE INDEX ON shop.deployed_{n} (at); \
         CREATE TABLE IF NOT EXISTS shop.versions (n int PRIMARY KEY); INSERT INTO shop.versions VALUES ({n}); \
         ALTER TABLE shop.versions ADD COLUMN \"at {n}\" timestamptz DEFAULT now(); \
         CREATE OR REPLACE FUNCTION shop.version() RETURNS int LANGUAGE sql AS 'SELECT {n}; -- it''s new'"
    )
}

/// Deploys one version after another until it is stopped.
struct Deploying {
    ended: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Result<()>>,
}

impl Deploying {
    fn start(server: &Server, database: &str, count: Arc<AtomicU32>) -> Deploying {
        let ended = Arc::new(AtomicBool::new(false));
        let (server, database, over) = (server.clone(), database.to_owned(), ended.clone());
        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(DEPLOY_INTERVAL);
            while !over.load(Ordering::Relaxed) {
                ticks.tick().await;
                let n = count.fetch_add(1, Ordering::Relaxed);
                server
                    .execute(&database, &migration(n))
                    .await
                    .with_context(|| format!("deploying version {n}"))?;
            }
            Ok(())
        });
        Deploying { ended, task }
    }

    async fn end(self) -> Result<()> {
        self.ended.store(true, Ordering::Relaxed);
        self.task.await?
    }
}

/// DDL that was not replicated blocks the switchover until the operator accepts the difference.
async fn unreplicated_ddl_blocks_switchover(scenario: &Scenario, database: &str) -> Result<()> {
    let leader = scenario.leader(Side::New);
    // With this setting, DDL is not replicated.
    let here = "SET pgleap.local = 'on'";
    let create = "CREATE FUNCTION shop.left_behind() RETURNS int LANGUAGE sql AS 'SELECT 1'";
    leader.execute(database, &format!("{here}; {create}")).await?;
    let refused = scenario.try_switch(Side::New).await?;
    let text = refused.text();
    let expected = ["PGL-4012", "function shop.left_behind()", "--accept ddl:shop.left_behind"];
    ensure!(refused.code == 1 && expected.iter().all(|part| text.contains(part)), "{}: {text}", refused.code);
    leader.execute(database, &format!("{here}; DROP FUNCTION shop.left_behind()")).await
}

/// A change to a cluster-specific setting is reported, but needs no attention.
async fn cluster_specific_setting_is_reported(scenario: &Scenario, database: &str) -> Result<()> {
    let change = "ALTER SYSTEM SET archive_command = 'false'";
    scenario.leader(Side::New).execute(database, change).await?;
    eventually("the change to be reported", Duration::from_secs(60), || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
        let reported = status.problems.iter().any(|problem| {
            problem.kind == "setting"
                && ["ALTER SYSTEM", "archive_command"].iter().all(|part| problem.message.contains(part))
        });
        Ok((reported && !status.needs_attention).then_some(()))
    })
    .await
}

/// Creates a role and changes a setting just before a switchover. Returns a query that tests whether both were
/// replicated.
async fn change_role_and_setting(leader: &Server, database: &str, round: usize) -> Result<String> {
    let (role, work_mem) = (format!("leased_{round}"), format!("{}MB", 5 + round));
    let lease = format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'for an hour'; GRANT SELECT ON shop.versions TO {role}; GRANT USAGE ON SCHEMA shop TO {role}"
    );
    leader.execute(database, &lease).await?;
    leader.execute(database, &format!("ALTER SYSTEM SET work_mem = '{work_mem}'")).await?;
    Ok(format!(
        "SELECT (rolpassword IS NOT NULL AND rolcanlogin AND has_table_privilege(oid, 'shop.versions', 'SELECT') \
           AND current_setting('work_mem') = '{work_mem}')::text FROM pg_authid WHERE rolname = '{role}'"
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_deploy_from_start_to_finish() -> Result<()> {
    let seed = std::env::var("PGLEAP_DDL_SEED").map_or(Ok(1), |seed| seed.parse())?;
    println!("PGLEAP_DDL_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let (database, count) = (scenario.databases[0].clone(), Arc::new(AtomicU32::new(1)));
    scenario.leader(Side::Old).execute(&database, SETUP_SQL).await?;
    scenario.load(ledger::Options::light(50.0)).await?;
    let deploying = Deploying::start(scenario.leader(Side::Old), &database, count.clone());
    scenario.start().await?;
    run(&scenario, Side::Old, migrations::HISTORY).await?;
    let status = scenario.fleet.wait_done(LIMIT).await;
    deploying.end().await?;
    let status = scenario.explain(status).await?;
    ensure!(validated(&status).differing.is_empty(), "{:?}", validated(&status).differing);
    ensure!(count.load(Ordering::Relaxed) > 10, "too few versions to prove anything");
    equal(&scenario, Side::Old).await.context("after the conversion")?;

    for (round, writer) in [Side::Old, Side::New, Side::Old].into_iter().enumerate() {
        let (from, to) = (scenario.leader(writer), scenario.leader(writer.other()));
        let script = migrations::script(&mut random, 150);
        let what = || format!("PGLEAP_DDL_SEED={seed}, switchover {round}");
        run_nightly_jobs(&scenario, writer, round + 1).await.with_context(|| format!("night {round}"))?;
        run(&scenario, writer, &script).await?;
        equal(&scenario, writer).await.with_context(what)?;
        from.execute(&database, &migration(count.fetch_add(1, Ordering::Relaxed))).await?;
        let replicated = change_role_and_setting(from, &database, round).await?;
        scenario.switch().await.with_context(what)?;
        let replicated = to.value(&database, &replicated).await?;
        ensure!(
            replicated.as_deref() == Some("true"),
            "the role or setting from just before switchover {round} is missing"
        );
        to.execute(&database, &migration(count.fetch_add(1, Ordering::Relaxed))).await?;
    }
    unreplicated_ddl_blocks_switchover(&scenario, &database).await?;
    scenario.write_more(200).await?;
    let compared = eventually("the table that the last migration rewrote to be compared", LIMIT, || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
        // The new standbys may also still be synchronizing the slots.
        let transient = ["comparing", "failover"];
        Ok(status
            .problems
            .iter()
            .all(|problem| !transient.contains(&problem.kind.as_str()))
            .then_some(status))
    });
    let status = compared.await?;
    ensure!(
        !status.needs_attention && status.problems.is_empty(),
        "{}: {:#?}",
        status.reason,
        status.problems
    );
    cluster_specific_setting_is_reported(&scenario, &database).await?;
    let records = scenario.stop_load().await?;
    for record in &records {
        record.none_failed()?;
    }
    scenario.prove_both_sides(Side::New, &records).await?;
    equal(&scenario, Side::New).await.context("at the end")?;
    scenario.finish().await?;
    scenario.nothing_is_left(Side::New).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Replication must not wait for an index build on a gigabyte of rows: the agent builds it in the background.
#[tokio::test(flavor = "multi_thread")]
async fn large_index_build_does_not_block_replication() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.load(ledger::Options::light(50.0)).await?;
    let database = scenario.databases[0].clone();
    for writer in [Side::Old, Side::New] {
        let (here, there) = (scenario.leader(writer), scenario.leader(writer.other()));
        let table = format!("shop.archive_{}", if writer == Side::Old { "old" } else { "new" });
        let fill = format!(
            "SET ROLE app; CREATE TABLE {table} (id int PRIMARY KEY, scan text); ALTER TABLE {table} ALTER scan SET STORAGE PLAIN; \
             INSERT INTO {table} SELECT g, g || repeat('x', 7800) FROM generate_series(1, 140000) g"
        );
        here.execute(&database, &fill).await?;
        here.execute(&database, &format!("SET ROLE app; CREATE INDEX archived ON {table} (left(scan, 9))"))
            .await?;
        let schema = "SELECT n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relname = 'ddl' AND nspname ~ '^pgleap'";
        let schema = there.value(&database, schema).await?.context("the operation has no table of DDL")?;
        let left = format!(
            "SELECT count(*)::text FROM {schema}.ddl WHERE facts ->> 'object' = 'shop.archived' AND outcome = 'later'"
        );
        let is_left = async |wanted: &str| {
            let polling =
                eventually("the index to be left to the agent, and then to be done", LIMIT, || async {
                    Ok((there.value(&database, &left).await?.as_deref() == Some(wanted)).then_some(()))
                });
            scenario.explain(polling.await).await
        };
        is_left("1").await?;
        scenario.write_more(200).await?;
        is_left("0").await?;
        let index = "SELECT (indisvalid AND indisready)::text FROM pg_index WHERE indexrelid = to_regclass('shop.archived')";
        ensure!(
            there.value(&database, index).await?.as_deref() == Some("true"),
            "the subscriber lacks the index"
        );
        here.execute(&database, &format!("SET ROLE app; DROP INDEX shop.archived; DROP TABLE {table}"))
            .await?;
        scenario.switch().await?;
    }
    for record in scenario.stop_load().await? {
        record.none_failed()?;
    }
    scenario.cancel().await?;
    scenario.fleet.passed();
    Ok(())
}

/// The objects that the nightly jobs and the migrations use. The tables are in schema `public`.
const SETUP_SQL: &str = "
CREATE EXTENSION pg_repack; CREATE SCHEMA partman; CREATE EXTENSION pg_partman SCHEMA partman; CREATE ROLE client;
SET search_path = public; CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t SELECT g, 'row ' || g FROM generate_series(1, 100) g;
CREATE TABLE busy (id int PRIMARY KEY, v text); CREATE INDEX ON busy (v);
INSERT INTO busy SELECT g, 'row ' || g FROM generate_series(1, 100000) g;
CREATE TABLE measured (id int, at timestamptz, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
SELECT partman.create_parent('public.measured', 'at', 'native', 'daily'); ALTER TABLE partman.template_public_measured REPLICA IDENTITY FULL;
CREATE PROCEDURE work(round int) LANGUAGE plpgsql AS $$ BEGIN FOR i IN 1..2000 LOOP INSERT INTO public.busy VALUES (1000000 * round + i, 'new');
  UPDATE public.busy SET v = 'changed ' || i WHERE id = 10000 * round + i; DELETE FROM public.busy WHERE id = 10000 * round + 5000 + i; COMMIT; END LOOP; END $$;";

/// Runs a script as an application would: one statement at a time, continuing after errors.
async fn run(scenario: &Scenario, side: Side, script: &str) -> Result<()> {
    run_in(scenario, side, &scenario.databases[0], script).await
}

pub async fn run_in(scenario: &Scenario, side: Side, database: &str, script: &str) -> Result<()> {
    let server = scenario.leader(side);
    let file = scenario.fleet.base.join("migration.sql");
    std::fs::write(&file, format!("SET search_path = public;\n{script}"))?;
    let mut psql = scenario.fleet.base.command(server.bin_dir.join("psql"));
    psql.args(["-X", "-q", "-U", "postgres", "-d", database, "-f"]).arg(&file);
    psql.env("PGHOST", &server.socket_dir).env("PGPORT", server.port.to_string());
    let status = tokio::process::Command::from(psql).stdout(Stdio::null()).stderr(Stdio::null()).status();
    ensure!(status.await?.success(), "psql failed: {script}");
    Ok(())
}

/// Runs pg_repack and pg_partman on the publisher, while clients change the same table.
async fn run_nightly_jobs(scenario: &Scenario, writer: Side, round: usize) -> Result<()> {
    let (server, database) = (scenario.leader(writer).clone(), scenario.databases[0].clone());
    let working = tokio::spawn({
        let (server, database) = (server.clone(), database.clone());
        async move { server.execute(&database, &format!("CALL public.work({round})")).await }
    });
    let (host, port) = (server.socket_dir.to_string_lossy(), server.port.to_string());
    let connection = ["-h", &host, "-p", &port, "-U", "postgres", "-d", &database, "-t", "public.busy"];
    let repack = server.bin_dir.join("pg_repack");
    scenario.fleet.base.run(&repack, &connection).await?;
    let days = 5 + round;
    let partitions = format!(
        "UPDATE partman.part_config SET premake = {days}; SELECT partman.run_maintenance(); \
         INSERT INTO public.measured SELECT g, clock_timestamp() + g % 4 * interval '1 day' FROM generate_series(1, 100) g"
    );
    server.execute(&database, &partitions).await?;
    working.await??;
    scenario.fleet.base.run(&repack, &[connection.as_slice(), &["--only-indexes"]].concat()).await.map(drop)
}

/// Dumps a cluster's schema with the newer `pg_dump`.
async fn dump(scenario: &Scenario, side: Side, database: &str) -> Result<Vec<String>> {
    let server = scenario.leader(side);
    let (host, port) = (server.socket_dir.to_string_lossy(), server.port.to_string());
    let connection = ["-h", &host, "-p", &port, "-U", "postgres", "-d", database];
    let what = ["--schema-only", "--no-publications", "--no-subscriptions", "-N", "pgleap*"];
    let program = scenario.leader(Side::New).bin_dir.join("pg_dump");
    let text = scenario.fleet.base.run(&program, &[connection.as_slice(), &what].concat()).await?;
    let text = pgleap_tests::swarm::judge::with_real_owners(&text, server.superuser);
    // Each cluster has its own pgleap event trigger.
    Ok(dumps::comparable(&text).into_iter().filter(|line| !line.contains("pgleap_")).collect())
}

/// Verifies that both clusters have the same schema and rows.
pub async fn equal(scenario: &Scenario, writer: Side) -> Result<()> {
    scenario.drain(writer).await?;
    scenario.fleet.pgleap_ok(&["diff", &scenario.fleet.name]).await?;
    for database in &scenario.databases {
        let (here, there) =
            (dump(scenario, writer, database).await?, dump(scenario, writer.other(), database).await?);
        let differing = dumps::difference(&here, &there);
        ensure!(here.len() > 100 && differing.is_empty(), "{database}: {differing:#?}");
    }
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await.map(drop)
}
