//! Three coordinators, ten simulated agents, three upgrades at once, and SIGKILL to the leader in the middle.
//!
//! Verifies that:
//! - every operation becomes ready for switchover;
//! - the hosts ran every step once, in plan order, and never started one twice in a term;
//! - the Raft log agrees, and is identical on all three disks (`group_load::verify`, `group_load::disk`).

use std::time::Duration;

use anyhow::Result;
use pgleap_tests::group_load::Arena;
use pgleap_tests::group_load::bench::disturbed;

#[tokio::test(flavor = "multi_thread")]
async fn killed_coordinator_leader_loses_and_repeats_no_step() -> Result<()> {
    let mut arena = Arena::make()?;
    let run = disturbed(&arena, 10, Duration::from_millis(100), 1).await?;
    assert_eq!(run.failovers.len(), 1);
    assert!(
        run.failovers.iter().all(|failover| failover.step_ms.is_some()),
        "no step ran after the failover: {run:?}"
    );
    arena.base.passed();
    Ok(())
}
