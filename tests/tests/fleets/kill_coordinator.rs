//! SIGKILL of the coordinator once in each phase, under load.
//!
//! Verifies that the restarted coordinator resumes automatically, that the upgrade completes, that every transaction
//! exists exactly once, and that no completed step is repeated.

use std::collections::BTreeMap;

use anyhow::Result;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_survives_killed_coordinator_in_every_phase() -> Result<()> {
    let mut scenario = Scenario::begin(Options::default()).await?;
    let mut failpoints = Vec::new();
    for phase in ["check", "seed", "convert", "upgrade", "replicate"] {
        failpoints.push(scenario.fleet.hold_phase(phase).await?);
    }
    scenario.start().await?;
    for failpoint in failpoints {
        scenario.fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;
        scenario.fleet.kill_coordinator();
        scenario.fleet.start_coordinator().await?;
        scenario.fleet.release(&failpoint.process, &failpoint.name)?;
    }
    scenario.prove().await?;
    let mut done: BTreeMap<String, u32> = BTreeMap::new();
    for event in scenario.fleet.events().await? {
        if event.kind == "done" {
            *done.entry(event.step).or_default() += 1;
        }
    }
    let twice: Vec<_> = done.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "done more than once: {twice:?}");
    scenario.fleet.passed();
    Ok(())
}
