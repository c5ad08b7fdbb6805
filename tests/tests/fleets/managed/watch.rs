//! Restarts, failovers and lost slots behind an endpoint, and the budget for retained WAL.

use anyhow::{Context, Result, ensure};
use pgleap_proto::Code;
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::states::DatabaseState;
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::{Binaries, Server, eventually};
use pgleap_tests::managed;
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::switching::Side;

/// The idle slot of the database's subscription.
const SLOT: &str = "FROM pg_replication_slots WHERE database = current_database() AND slot_name ~ '^pgleap_.*_\\d+$' AND NOT active";
const TRAILING_SLOT: &str = "SELECT 1 FROM pg_replication_slots \
    WHERE database = current_database() AND slot_name ~ '_t$' AND confirmed_flush_lsn IS NOT NULL";

/// Works with an operation that is ready for switchover.
async fn run(budget: &str, work: impl AsyncFnOnce(&mut Scenario) -> Result<()>) -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&["11"]) {
        return Ok(());
    }
    let mut scenario =
        Scenario::begin(Options { rows: 10, ..managed::between_instances("11", "15") }).await?;
    scenario.fleet.file.guard.push(("wal_budget".into(), format!("{budget:?}")));
    scenario.fleet.apply().await?;
    scenario.prepare_for_switchover().await?;
    let result = Box::pin(work(&mut scenario)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}

async fn until_reported(scenario: &Scenario, code: Code) -> Result<()> {
    let has =
        |status: &OperationStatus| status.problems.iter().any(|problem| problem.code == code.to_string());
    scenario.fleet.wait_for(&format!("the status to show {code}"), TIMEOUT, has).await.map(drop)
}

/// Waits until the new cluster has repaired so many gaps, and has this row.
async fn until_repaired(scenario: &Scenario, gaps: usize, row: &str) -> Result<()> {
    let has_gap = || async { Ok((scenario.gaps(Side::New).await?.len() >= gaps).then_some(())) };
    eventually("a gap to be recorded", TIMEOUT, has_gap).await?;
    scenario.leader(Side::New).until(&scenario.databases[0], row).await?;
    scenario.until_repaired(Side::Old).await
}

async fn set_subscription(scenario: &Scenario, verb: &str) -> Result<()> {
    let sql = format!("ALTER SUBSCRIPTION {} {verb}", scenario.tag(Side::Old).await?);
    scenario.leader(Side::New).execute(&scenario.databases[0], &sql).await
}

/// Promotes a standby at the server's address. It lacks what `meanwhile` writes.
async fn fail_over<T>(
    scenario: &Scenario,
    server: &Server,
    meanwhile: impl Future<Output = Result<T>>,
) -> Result<T> {
    let (base, standby) = (&scenario.fleet.base, server.data_dir.with_extension("standby"));
    let upstream =
        format!("host={} port={} user={}", server.socket_dir.display(), server.port, server.superuser);
    let arguments = ["-d", &upstream, "-D", &standby.to_string_lossy(), "-RN", "--checkpoint=fast"];
    base.run(server.bin_dir.join("pg_basebackup"), &arguments).await?;
    let result = meanwhile.await?;
    server.kill().await?;
    std::fs::remove_dir_all(&server.data_dir)?;
    std::fs::rename(&standby, &server.data_dir)?;
    server.start_with(base, "-c listen_addresses=").await?;
    base.run(server.bin_dir.join("pg_ctl"), &["promote", "-D", &server.data_dir.to_string_lossy()]).await?;
    server.stop(base).await?;
    server.start(base).await.map(|()| result)
}

#[tokio::test(flavor = "multi_thread")]
async fn failovers_behind_both_endpoints_are_repaired() -> Result<()> {
    run("20GB", async |scenario| {
        let (old, new, database) =
            (scenario.leader(Side::Old), scenario.leader(Side::New), &scenario.databases[0]);
        let replicate = || async move {
            let row = old.insert_mark(database).await?;
            new.until(database, &row).await.map(|_| row)
        };
        for server in [old, new] {
            server.kill().await?;
            server.start(&scenario.fleet.base).await?;
            until_repaired(scenario, 0, &replicate().await?).await?;
        }
        let gaps = scenario.gaps(Side::New).await?;
        ensure!(gaps.is_empty(), "after restarts: {gaps:?}");

        let confirmed = async {
            let row = replicate().await?;
            old.until_confirmed().await.map(|_| row)
        };
        let row = fail_over(scenario, new, confirmed).await?;
        until_repaired(scenario, 1, &row).await?;

        let gaps = scenario.gaps(Side::New).await?.len();
        let lost = fail_over(scenario, old, replicate()).await?;
        let row = old.insert_mark(database).await?;
        until_repaired(scenario, gaps + 1, &row).await?;
        ensure!(
            new.value(database, &lost).await? == old.value(database, &lost).await?,
            "the lost row remains"
        );
        scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;
        scenario.switch().await?;
        old.until(database, &new.insert_mark(database).await?).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn advanced_or_dropped_slot_is_detected() -> Result<()> {
    run("20GB", async |scenario| {
        let (old, database) = (scenario.leader(Side::Old).clone(), scenario.databases[0].clone());
        old.until(&database, TRAILING_SLOT).await?;
        // No heartbeat is skipped with the row.
        scenario.fleet.kill_agent(&old.name);
        old.until_confirmed().await?;
        set_subscription(scenario, "DISABLE").await?;
        let name = old.until(&database, &format!("SELECT slot_name {SLOT}")).await?;
        let row = old.insert_mark(&database).await?;
        old.execute(
            &database,
            &format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())"),
        )
        .await?;
        set_subscription(scenario, "ENABLE").await?;
        scenario.fleet.start_agent(&old.name).await?;
        until_repaired(scenario, 1, &row).await?;

        set_subscription(scenario, "DISABLE").await?;
        old.until(&database, &format!("SELECT 1, pg_drop_replication_slot(slot_name) {SLOT}")).await?;
        let row = old.insert_mark(&database).await?;
        set_subscription(scenario, "ENABLE").await?;
        let names_slot =
            |status: &OperationStatus| status.problems.iter().any(|one| one.message.contains(&name));
        scenario.fleet.wait_for("the status to name the slot", TIMEOUT, names_slot).await?;
        let ran = scenario.try_switch(Side::Old).await?;
        ensure!(ran.code != 0, "{}", ran.text());
        old.execute(&database, &format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"))
            .await?;
        until_repaired(scenario, 2, &row).await?;
        scenario.switch().await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_are_dropped_at_the_end_of_their_budget() -> Result<()> {
    run("200MB", async |scenario| {
        let (old, database) = (scenario.leader(Side::Old), &scenario.databases[0]);
        set_subscription(scenario, "DISABLE").await?;
        let start = old.until(database, &format!("SELECT restart_lsn {SLOT}")).await?;
        for (megabytes, code) in [(165, Code::WalDiskLow), (200, Code::SlotsReleased)] {
            let write = format!(
                "SELECT pg_logical_emit_message(true, 'test', repeat('x', 1 << 20)) \
                 FROM generate_series(((pg_current_wal_lsn() - '{start}') / (1 << 20))::int, {megabytes})"
            );
            old.value(database, &format!("SELECT 1 {SLOT}")).await?.context("the slot was dropped early")?;
            old.execute("template1", &write).await?;
            until_reported(scenario, code).await?;
        }
        old.until(database, "SELECT 1 FROM pg_replication_slots HAVING count(*) = 0").await?;
        set_subscription(scenario, "ENABLE").await?;
        scenario.cancel().await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_database_is_replicated() -> Result<()> {
    run("20GB", async |scenario| {
        for (writer, name) in [(Side::Old, "first"), (Side::New, "second")] {
            let [publisher, subscriber] = [writer, writer.other()].map(|side| scenario.leader(side));
            publisher.execute("postgres", &format!("CREATE DATABASE {name} OWNER app")).await?;
            let create = "SET ROLE app; CREATE SCHEMA s; CREATE TABLE s.t (id int PRIMARY KEY); INSERT INTO s.t VALUES (1)";
            publisher.execute(name, create).await?;
            crate::databases::settled(scenario, name, DatabaseState::Replicated).await?;
            scenario.switch().await?;
            subscriber.execute(name, "INSERT INTO s.t SELECT id + 1 FROM s.t").await?;
            publisher.until(name, "SELECT id FROM s.t WHERE id = 2").await?;
        }
        Ok(())
    })
    .await
}
