//! Something other than the subscriber uses or drops the operation's slots.

use anyhow::{Context, Result, ensure};
use pgleap_proto::Code;
use pgleap_proto::fleet::OperationStatus;
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

async fn until_reported(scenario: &Scenario, code: Code) -> Result<()> {
    let has =
        |status: &OperationStatus| status.problems.iter().any(|problem| problem.code == code.to_string());
    scenario.fleet.wait_for(&format!("the status to show {code}"), TIMEOUT / 8, has).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_of_the_subscriber_cannot_consume_its_slots() -> Result<()> {
    let mut options = switching::options(&[]);
    options.rows = 10;
    options.fleet.old.tablespaces.clear();
    let mut scenario = Scenario::begin(options).await?;
    scenario.prepare_for_switchover().await?;
    let (base, database) = (&scenario.fleet.base, &scenario.databases[0]);
    for side in [Side::New, Side::Old] {
        let (subscriber, publisher) = (scenario.leader(side), scenario.leader(side.other()));
        // Unlike a base backup, this copy has every file.
        subscriber.stop(base).await?;
        let socket_dir = base.make_dir(format!("clone-{side}"))?;
        let clone = Server { data_dir: socket_dir.join("data"), socket_dir, ..subscriber.clone() };
        base.run("cp", &["-a", &subscriber.data_dir.to_string_lossy(), &clone.data_dir.to_string_lossy()])
            .await?;
        clone.start_with(base, &format!("-c listen_addresses= -k {}", clone.socket_dir.display())).await?;
        let row = publisher.insert_mark(database).await?;
        let log = base.join("log").join(format!("postgres-{}.log", clone.name));
        let received = eventually("the clone to connect or to be rejected", TIMEOUT, || async {
            let has_row = clone.value(database, &row).await?.is_some();
            let is_rejected = std::fs::read_to_string(&log)?.contains("no password supplied");
            Ok((has_row || is_rejected).then_some(has_row))
        })
        .await;
        clone.stop(base).await?;
        ensure!(!received?, "the clone of the {side} primary consumed the slot");
        subscriber.start(base).await?;
        subscriber.until(database, &row).await?;
        scenario.until_repaired(side.other()).await?;
        let gaps = scenario.gaps(side).await?;
        ensure!(gaps.is_empty(), "{gaps:?}");
        scenario.switch().await?;
    }
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_transactions_block_the_switchover_until_they_are_repaired() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let (old, new, database) =
        (scenario.leader(Side::Old), scenario.leader(Side::New), &scenario.databases[0]);
    let tag = scenario.tag(Side::Old).await?;
    let subscriber = new.connect(database).await?;
    subscriber.batch_execute("SET default_transaction_read_only = off").await?;
    subscriber.batch_execute(&format!("ALTER SUBSCRIPTION {tag} DISABLE")).await?;
    let slot =
        "FROM pg_replication_slots WHERE database = current_database() AND slot_name ~ '\\d$' AND NOT active";
    let stopped = old.until(database, &format!("SELECT clock_timestamp() {slot}")).await?;
    let row = old.insert_mark(database).await?;
    old.until(database, &format!("SELECT 1 FROM {tag}.marker WHERE at > '{stopped}'")).await?;
    old.execute(
        database,
        &format!("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) {slot}"),
    )
    .await?;
    // The repair has to wait for this lock.
    let reader = new.connect(database).await?;
    reader.batch_execute("BEGIN; LOCK load.marks IN ACCESS SHARE MODE").await?;
    subscriber.batch_execute(&format!("ALTER SUBSCRIPTION {tag} ENABLE")).await?;

    until_reported(&scenario, Code::ReplicationGap).await?;
    let everything = format!("{},ddl,lag,conflicts,differing-rows,reads", switching::ACCEPT_WATCHED);
    let ran = scenario.fleet.pgleap(&["switchover", &scenario.fleet.name, "--accept", &everything]).await?;
    ensure!(ran.code != 0 && ran.text().contains(&Code::ReplicationGap.to_string()), "{}", ran.text());
    drop((reader, subscriber));
    scenario.until_repaired(Side::Old).await?;
    until_reported(&scenario, Code::GapRepaired).await?;
    scenario.switch().await?;
    new.value(database, &row).await?.context("the skipped row is missing")?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalidated_idle_slots_are_reported_and_recreated() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let (new, database) = (scenario.leader(Side::New).clone(), scenario.databases[0].clone());
    scenario.fleet.kill_agent(&new.name);
    let session = new.connect("postgres").await?;
    for sql in ["ALTER SYSTEM SET idle_replication_slot_timeout = '1s'", "SELECT pg_reload_conf()"] {
        session.batch_execute(sql).await?;
    }
    let sql = "CHECKPOINT; SELECT 1 FROM pg_replication_slots WHERE slot_type = 'logical' HAVING count(invalidation_reason) = count(*)";
    new.until("postgres", sql).await?;
    for sql in ["ALTER SYSTEM RESET idle_replication_slot_timeout", "SELECT pg_reload_conf()"] {
        session.batch_execute(sql).await?;
    }
    scenario.fleet.start_agent(&new.name).await?;
    until_reported(&scenario, Code::IdleSlotRecreated).await?;
    ensure!(scenario.gaps(Side::New).await?.len() == 1, "the tables are not compared");
    scenario.until_repaired(Side::Old).await?;
    scenario.switch().await?;
    let row = new.insert_mark(&database).await?;
    scenario.switch().await?;
    scenario.leader(Side::Old).value(&database, &row).await?.context("the rollback lost a row")?;
    scenario.fleet.passed();
    Ok(())
}
