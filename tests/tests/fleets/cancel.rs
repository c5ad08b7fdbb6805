//! Runs `cancel` in each phase in turn, on one fleet under load, and then completes an upgrade.
//!
//! Verifies that:
//! - after each cancel, the old primary and standby have their original settings, configuration files, slots,
//!   publications, subscriptions, roles, databases and schemas;
//! - no file of the new cluster remains;
//! - clients are not affected;
//! - the next attempt succeeds.

use anyhow::{Context, Result, ensure};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};

const PHASES: [&str; 5] = ["check", "seed", "convert", "upgrade", "replicate"];

#[tokio::test(flavor = "multi_thread")]
async fn cancel_in_every_phase_restores_old_cluster() -> Result<()> {
    let mut scenario = Scenario::begin(Options { rate: 15.0, ..Options::default() }).await?;
    let before = scenario.old_cluster().await?;
    for phase in PHASES {
        let failpoint = scenario.fleet.hold_phase(phase).await?;
        scenario.start().await?;
        scenario.fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;
        let ran = scenario.fleet.pgleap(&["cancel", &scenario.fleet.name, "--yes"]).await?;
        ensure!(ran.code == 0, "cancel in {phase} exited with {}: {}", ran.code, ran.text());
        // The step in progress completes before it is undone.
        scenario.fleet.release(&failpoint.process, &failpoint.name)?;
        scenario.fleet.wait_for("cancelled", LIMIT, |status| status.state == "cancelled").await?;
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
        ensure!(status.state == "cancelled", "after cancel in {phase}: {}", status.state);
        scenario.as_found(&before).await.with_context(|| format!("after cancel in {phase}"))?;
    }
    // Also cancel when the operation is ready for switchover.
    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.cancel().await?;
    scenario.as_found(&before).await.context("after cancelling a ready operation")?;

    scenario.start().await?;
    scenario.prove().await?;
    scenario.fleet.passed();
    Ok(())
}
