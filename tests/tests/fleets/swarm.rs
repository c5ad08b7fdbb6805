//! Features in combination. `make swarm` runs other seeds.

use anyhow::{Result, ensure};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::swarm::application::{Application, HAZARDS};
use pgleap_tests::swarm::{self, judge};
use pgleap_tests::switching::{self, Side};

#[tokio::test(flavor = "multi_thread")]
async fn one_seed() -> Result<()> {
    // The default needs only PostgreSQL 15 and 18.
    swarm::run(std::env::var("PGLEAP_SWARM_SEED").map_or(Ok(6), |seed| seed.parse())?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_switchovers_while_an_application_creates_tables() -> Result<()> {
    let mut scenario = Scenario::begin(Options { rows: 50, ..switching::options(&[]) }).await?;
    let mut application = Application::start(&scenario, &["partitions", "tenants", "swaps"]).await?;
    scenario.prepare_for_switchover().await?;
    scenario.load(ledger::Options::light(5.0)).await?;
    for _ in 0..20 {
        let switched = scenario.explain(scenario.switch().await).await?;
        println!("{:.1?}", switched.ended - switched.began);
    }
    ensure!(application.stop().await? == 0, "the application has lost connections");
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    for event in scenario.fleet.events().await?.iter().filter(|event| event.kind == "try-failed") {
        println!("{}", event.message);
    }
    scenario.switch().await?;
    scenario.prove_both_sides(Side::New, &records).await?;
    judge::require_same_dumps(&scenario).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_hazard_needs_no_consent() -> Result<()> {
    let mut scenario = Scenario::begin(Options { rows: 50, ..switching::options(&[]) }).await?;
    let mut application = Application::start(&scenario, &HAZARDS.map(|(name, ..)| name)).await?;
    scenario.fleet.pgleap_ok(&["start", &scenario.fleet.name]).await?;
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.load(ledger::Options::light(5.0)).await?;
    for _ in 0..2 {
        scenario.explain(scenario.switch().await).await?;
        scenario.write_more(20).await?;
    }
    ensure!(application.stop().await? == 0, "the application has lost connections");
    let records = scenario.stop_load().await?;
    scenario.switch().await?;
    scenario.prove_both_sides(Side::New, &records).await?;
    judge::require_same_dumps(&scenario).await?;
    scenario.fleet.passed();
    Ok(())
}
