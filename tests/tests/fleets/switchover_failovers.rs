//! A primary's host is lost during an attempt, and its standby is promoted: first after the decision, then before it.
//!
//! Verifies that:
//! - the attempt ends, and replication continues, without a command;
//! - writes can move in both directions afterwards;
//! - every acknowledged transaction exists exactly once on both clusters.

use anyhow::{Result, ensure};
use pgleap_tests::faults;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, SWITCHOVER_TIMEOUT, Side};

test_each!(attempt_ends;
    target_fails_over: [Side::New, Side::Old],
    source_fails_over: [Side::Old, Side::New],
);

async fn attempt_ends([first, second]: [Side; 2]) -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.omit_balancer().await?;
    scenario.prepare_for_switchover().await?;
    let mut records = Vec::new();
    for (number, side, target, place, exit_code) in
        [(0, first, Side::New, "switchover.decided", 0), (1, second, Side::Old, "switchover.settled", 6)]
    {
        scenario.load(faults::load(number)).await?;
        scenario.write_more(30).await?;
        scenario.fleet.hold(COORDINATOR, place)?;
        let command = faults::begin(&scenario, target.other());
        faults::held(&scenario, place, &command).await?;
        let [lost, standby] = [0, 1].map(|index| scenario.nodes_mut(side)[index].clone());
        standby.catch_up(&lost).await?;
        scenario.fleet.kill_agent(&lost.name);
        lost.kill().await?;
        standby.execute("postgres", "SELECT pg_promote()").await?;
        scenario.fleet.release(COORDINATOR, place)?;
        let ran = command.end(SWITCHOVER_TIMEOUT).await?;
        ensure!(ran.code == exit_code, "{place}: exit code {}: {}", ran.code, ran.text());

        scenario.until_adopted(side).await?;
        ensure!(scenario.open_sides().await == [Side::New], "{place}: the wrong clusters accept writes");
        scenario.poolers_point_to(Side::New).await?;
        scenario.poolers_admit_clients().await?;
        scenario.write_more(30).await?;
        records.extend(scenario.stop_load().await?);
        scenario.until_repaired(Side::New).await?;
        scenario.follows(Side::Old).await?;
    }
    scenario.switch().await?;
    scenario.switch().await?;
    scenario.prove_on(&[scenario.leader(Side::Old), scenario.leader(Side::New)], &records).await?;
    scenario.fleet.passed();
    Ok(())
}
