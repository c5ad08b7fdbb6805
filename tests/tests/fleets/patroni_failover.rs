//! Patroni changes the old cluster's primary at the end of three phases of an upgrade, and after the switchover. The
//! old major version has no failover slots.
//!
//! Verifies that:
//! - pgleap does not obstruct Patroni;
//! - until the conversion is complete, the operation stops, and reports the reason and the next command;
//! - later, it continues with the promoted node, and the poolers follow;
//! - `cancel` removes the new nodes, and everything of pgleap from the old nodes and Patroni's configuration;
//! - the same fleet can be upgraded afterwards;
//! - after the switchover, clients are not affected and the promoted node is fenced.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::patroni_fleets::{self, DETECTION_TIMEOUT};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::Side;

fn options() -> Options {
    let patroni = PatroniOptions { hba: Hba::Dynamic, ..PatroniOptions::steady() };
    Options { rows: 100, ..patroni_fleets::options(2, patroni) }
}

/// Patroni makes another member the leader, and the former one a standby.
async fn switch_over(scenario: &mut Scenario, from: usize, to: usize) -> Result<()> {
    scenario.patroni_mut(Side::Old)?.switch_over(from, to).await
}

/// Verifies that no old node has an object of pgleap.
async fn is_clean(scenario: &Scenario) -> Result<()> {
    for node in &scenario.fleet.old.nodes {
        scenario.is_clean(node).await?;
    }
    Ok(())
}

/// Starts an operation, changes the old primary before the last step of this phase, and cancels.
async fn fail_over_in_phase(scenario: &mut Scenario, phase: &str, survives: bool) -> Result<()> {
    let before = scenario.patroni(Side::Old)?.dynamic().await?;
    let failpoint = scenario.fleet.hold_phase(phase).await?;
    scenario.start().await?;
    scenario.fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;
    switch_over(scenario, 0, 1).await?;
    if survives {
        scenario.until_redirected(Side::Old).await?;
        scenario.nodes_mut(Side::Old).swap(0, 1);
        scenario.fleet.pgleap_ok(&["hold", &scenario.fleet.name]).await?;
        scenario.fleet.release(&failpoint.process, &failpoint.name)?;
    } else {
        scenario.fleet.release(&failpoint.process, &failpoint.name)?;
        let stopped = scenario.fleet.wait_stopped("the failover to be reported", DETECTION_TIMEOUT).await?;
        ensure!(!stopped.reason.is_empty() && !stopped.next.is_empty(), "{stopped:?}");
    }

    scenario.cancel().await?;
    is_clean(scenario).await?;
    scenario.nothing_of_the_new_cluster()?;
    // A member reports the configuration as of its last HA loop.
    let patroni = scenario.patroni(Side::Old)?;
    eventually("Patroni's configuration to be as before", DETECTION_TIMEOUT, async || {
        let after = patroni.dynamic().await?;
        ensure!(after == before, "{before} became {after}");
        Ok(Some(()))
    })
    .await?;
    switch_over(scenario, 1, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn old_cluster_switches_over_before_and_after_the_conversion() -> Result<()> {
    let mut scenario = Scenario::begin(options()).await?;
    for (phase, survives) in [("seed", false), ("convert", true)] {
        fail_over_in_phase(&mut scenario, phase, survives)
            .await
            .with_context(|| format!("in phase {phase}"))?;
    }

    scenario.omit_balancer().await?;
    let failpoint = scenario.fleet.hold_phase("replicate").await?;
    scenario.start().await?;
    scenario.fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;
    switch_over(&mut scenario, 0, 1).await?;
    scenario.until_redirected(Side::Old).await?;
    scenario.fleet.release(&failpoint.process, &failpoint.name)?;
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.poolers_point_to(Side::Old).await?;
    scenario.until_repaired(Side::Old).await?;
    scenario.switch().await?;
    switch_over(&mut scenario, 1, 0).await?;
    scenario.until_adopted(Side::Old).await?;
    scenario.wait_until_fenced(scenario.leader(Side::Old), DETECTION_TIMEOUT).await?;
    ensure!(scenario.open_sides().await == [Side::New], "{:?} accept writes", scenario.open_sides().await);
    scenario.finish().await?;
    scenario.nothing_is_left(Side::New).await?;
    for node in &scenario.fleet.old.nodes {
        scenario.is_clean_and_fenced(node).await?;
    }
    scenario.fleet.passed();
    Ok(())
}
