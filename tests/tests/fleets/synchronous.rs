//! Patroni manages both clusters in synchronous mode. The fleet file declares the new cluster's synchronous standby
//! and WAL archive. Each cluster's primary is killed while it accepts writes from clients.
//!
//! Verifies that:
//! - a switchover is refused while the target has no synchronous standby;
//! - the new cluster is synchronous and archives its WAL before its first write;
//! - the operation continues after each crash without a command;
//! - every transaction that was acknowledged before, during or after a crash is on all nodes exactly once.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{Side, verb};
use pgleap_tests::{ledger, patroni_fleets};
use serde_json::json;

async fn until_synchronous(scenario: &mut Scenario, side: Side) -> Result<()> {
    scenario.patroni_mut(side)?.wait_healthy().await?;
    scenario
        .leader(side)
        .until("postgres", "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'")
        .await?;
    scenario.patroni(side)?.wait_for_synchronous_standby().await
}

async fn crash_publisher(scenario: &mut Scenario, side: Side) -> Result<()> {
    until_synchronous(scenario, side).await?;
    // Without the timeout, Patroni restarts a primary that has crashed.
    let config = json!({"primary_start_timeout": 0, "postgresql": {"use_pg_rewind": true}});
    scenario.patroni(side)?.configure(&config).await?;
    scenario.write_more(40).await?;
    scenario.leader(side).kill().await?;
    scenario.until_adopted(side).await?;
    scenario.poolers_point_to(side).await?;
    scenario.poolers_admit_clients().await?;
    scenario.write_more(40).await?;
    scenario.until_repaired(side).await?;
    until_synchronous(scenario, side).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_transaction_is_lost_when_a_publisher_crashes() -> Result<()> {
    let patroni = PatroniOptions::steady();
    let mut options = patroni_fleets::options(2, PatroniOptions { hba: Hba::Dynamic, ..patroni.clone() });
    options.fleet.new_patroni = Some(patroni.for_new());
    let mut scenario = Scenario::begin(options).await?;
    scenario.patroni(Side::Old)?.configure(&json!({"synchronous_mode": true})).await?;
    let archive = scenario.fleet.base.make_dir("archive")?;
    let section = format!("[[archive]]\nname = \"own\"\ncommand = \"cp %p {}/%f\"\n", archive.display());
    for node in scenario.fleet.new.clone() {
        scenario.fleet.add_to_agent(&node.name, &section).await?;
    }
    let declared = [("synchronous_standbys", "1"), ("archive", "\"own\"")];
    scenario.fleet.file.new_settings = declared.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    scenario.omit_balancer().await?;
    until_synchronous(&mut scenario, Side::Old).await?;
    scenario.prepare_for_switchover().await?;

    until_synchronous(&mut scenario, Side::New).await?;
    let target = scenario.leader(Side::New).clone();
    let segment =
        target.value("postgres", "SELECT pg_walfile_name(pg_switch_wal())").await?.context("no name")?;
    target
        .until("postgres", &format!("SELECT 1 FROM pg_stat_archiver WHERE last_archived_wal >= '{segment}'"))
        .await?;
    ensure!(archive.join(&segment).exists(), "{segment} is not in the declared archive");

    scenario.patroni(Side::New)?.configure(&json!({"synchronous_mode": false})).await?;
    target.until("postgres", "SELECT 1 WHERE current_setting('synchronous_standby_names') = ''").await?;
    let ran = scenario.try_switch(Side::Old).await?;
    ensure!(ran.code != 0 && ran.text().contains("PGL-4004"), "{}", ran.text());
    scenario.patroni(Side::New)?.configure(&json!({"synchronous_mode": true})).await?;
    until_synchronous(&mut scenario, Side::New).await?;

    scenario.load(ledger::Options::light(20.0)).await?;
    // The old cluster has no archive.
    for (side, accept) in [(Side::Old, scenario.accept()), (Side::New, "no-archive")] {
        crash_publisher(&mut scenario, side).await.with_context(|| format!("the {side:?} cluster"))?;
        scenario.fleet.pgleap_ok(&[verb(side), &scenario.fleet.name, "--accept", accept]).await?;
    }
    scenario.write_more(20).await?;
    let records = scenario.stop_load().await?;
    scenario.prove_both_sides(Side::Old, &records).await?;
    scenario.finish().await?;
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    Ok(())
}
