//! Twenty PgBouncer processes on ten hosts are paused together.
//!
//! Verifies that no transaction fails during switchovers and rollbacks, and that every host resumes its clients
//! automatically if the coordinator dies during a pause. Prints how long clients waited.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::faults;
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

/// `hold` of this fleet.
const HOLD: Duration = Duration::from_secs(8);

#[tokio::test(flavor = "multi_thread")]
async fn twenty_poolers_pause_together_and_end_a_pause_alone() -> Result<()> {
    let hold = format!("\"{}s\"", HOLD.as_secs());
    let mut options = switching::options(&[("hold", &hold)]);
    options.fleet.old.settings = vec![("max_connections".into(), "600".into())];
    let traffic = options.fleet.traffic.as_mut().context("no poolers")?;
    traffic.pooler_hosts = (1..=10).map(|n| format!("p{n}")).collect();
    let mut scenario = Scenario::begin(options).await?;
    ensure!(scenario.fleet.pooler_processes().count() == 20, "not twenty poolers");
    scenario.load(ledger::Options { workers: 20, ..ledger::Options::light(100.0) }).await?;
    scenario.prepare_for_switchover().await?;
    for _ in 0..4 {
        scenario.write_more(200).await?;
        let moved = scenario.switch().await?;
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
        let last = status.traffic.and_then(|traffic| traffic.last).context("no switchover in the status")?;
        let parts = last.timings.iter().filter(|part| !part.name.contains('.'));
        let parts: Vec<String> = parts.map(|part| format!("{} {}", part.name, part.us / 1000)).collect();
        println!(
            "to the {:?} cluster: clients waited {:.0} ms: {}",
            moved.to,
            last.pause_ms,
            parts.join(", ")
        );
    }

    let place = "switchover.paused";
    scenario.fleet.hold(COORDINATOR, place)?;
    let verb = faults::begin(&scenario, Side::Old);
    faults::held(&scenario, place, &verb).await?;
    scenario.fleet.kill_coordinator();
    scenario.fleet.release(COORDINATOR, place)?;
    scenario.write_more_within(200, HOLD * 4).await?;
    scenario.poolers_point_to(Side::Old).await?;
    scenario.fleet.start_coordinator().await?;
    eventually("the switchover to be over", Duration::from_secs(60), || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?;
        Ok(status.is_some_and(|status| status.state == "waiting").then_some(()))
    })
    .await?;
    scenario.write_more(200).await?;
    let records = scenario.stop_load().await?;
    for record in &records {
        record.none_failed()?;
    }
    let writer = scenario.writer(Duration::from_secs(10)).await?;
    scenario.prove_both_sides(writer, &records).await?;
    scenario.fleet.passed();
    Ok(())
}
