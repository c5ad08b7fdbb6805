//! Patroni manages both clusters, and one of them fails over before the operation is first ready for switchover.
//! The old cluster has no failover slots.
//!
//! Verifies that:
//! - the operation becomes ready without a command, and the new cluster accepts no writes meanwhile;
//! - rows and DDL that the failover kept from the subscriber arrive;
//! - writes can be switched in both directions, no acknowledged transaction is missing, and nothing is left behind.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::Side;
use pgleap_tests::{ledger, patroni_fleets};
use serde_json::json;

test_each!(survives;
    old_during_pg_upgrade: (Side::Old, "upgrade.upgrade"),
    old_during_analyze: (Side::Old, "replicate.analyze"),
    old_during_validation: (Side::Old, "replicate.validate"),
    new_during_analyze: (Side::New, "upgrade.analyze"),
    new_after_reverse_slots: (Side::New, "route.create_slots"),
);

async fn survives((side, step): (Side, &str)) -> Result<()> {
    let patroni = PatroniOptions::steady();
    let mut options = patroni_fleets::options(2, PatroniOptions { hba: Hba::Dynamic, ..patroni.clone() });
    options.fleet.new_patroni = Some(patroni.for_new());
    if let Some(traffic) = &mut options.fleet.traffic {
        traffic.behind_haproxy.clone_from(&traffic.pooler_hosts);
    }
    let mut scenario = Scenario::begin(options).await?;
    scenario.omit_balancer().await?;
    let (agent, failpoint) = (scenario.fleet.new[0].name.clone(), format!("step.after-act@{step}"));
    scenario.fleet.hold(&agent, &failpoint)?;
    scenario.load(ledger::Options::light(20.0)).await?;
    scenario.start().await?;
    scenario.fleet.held(&agent, &failpoint, LIMIT).await?;

    let (database, mut records) = (scenario.databases[0].clone(), Vec::new());
    let [primary, standby] = [0, 1].map(|index| scenario.nodes_mut(side)[index].clone());
    if side == Side::Old {
        // Commits that reach no standby are lost with or without pgleap.
        records = scenario.stop_load().await?;
        standby.catch_up(&primary).await?;
    } else {
        let sql = "SELECT 1 FROM pg_replication_slots WHERE slot_type = 'physical' HAVING bool_and(active AND slot_name !~ '^pgleap')";
        primary.until("postgres", sql).await?;
    }
    // Without this, Patroni restarts a primary that has crashed.
    scenario.patroni(side)?.configure(&json!({"primary_start_timeout": 0})).await?;
    let publisher = scenario.leader(Side::Old).clone();
    let unreplicated = async {
        let row = publisher.insert_mark(&database).await?;
        if !step.starts_with("upgrade.") {
            publisher.until_confirmed().await?;
        }
        Ok(row)
    };
    let row = primary.crash_after(unreplicated).await?;
    standby.until("postgres", "SELECT 1 WHERE NOT pg_is_in_recovery()").await?;
    let publisher = if side == Side::Old { standby } else { publisher };
    publisher
        .execute(&database, "CREATE TABLE added (id int PRIMARY KEY); INSERT INTO added VALUES (1)")
        .await?;
    scenario.until_redirected(side).await?;
    ensure!(scenario.open_sides().await == [Side::Old], "the new cluster accepts writes");
    scenario.fleet.release(&agent, &failpoint)?;
    if side == Side::Old {
        scenario.poolers_admit_clients().await?;
        scenario.load(ledger::Options { first_worker: 50, ..ledger::Options::light(20.0) }).await?;
    }
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.until_repaired(Side::Old).await?;
    let subscriber = scenario.leader(Side::New);
    ensure!(
        subscriber.value(&database, &row).await?.is_some() == (side == Side::New),
        "wrong result of {row}"
    );
    subscriber.value(&database, "TABLE added").await?.context("the new table is empty")?;

    scenario.patroni_mut(side)?.wait_healthy().await?;
    for _ in 0..2 {
        scenario.switch().await?;
        scenario.write_more(20).await?;
    }
    records.extend(scenario.stop_load().await?);
    scenario.prove_both_sides(Side::Old, &records).await?;
    scenario.finish().await?;
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    Ok(())
}
