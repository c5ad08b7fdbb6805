//! SIGKILL of every agent once in each phase, under load: while the phase's last step begins, and in the middle of
//! every step.
//!
//! Verifies that the coordinator waits for the agent to return and resumes or rejoins the step automatically, that the
//! upgrade completes, and that every transaction exists exactly once.

use anyhow::Result;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_survives_killed_agents_in_every_phase() -> Result<()> {
    let mut scenario = Scenario::begin(Options::default()).await?;
    let mut failpoints = Vec::new();
    for phase in ["check", "seed", "convert", "upgrade", "replicate"] {
        failpoints.push(scenario.fleet.hold_phase(phase).await?);
    }
    scenario.start().await?;
    for failpoint in failpoints {
        scenario.fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;
        for host in scenario.fleet.host_names() {
            scenario.fleet.kill_agent(&host);
            scenario.fleet.start_agent(&host).await?;
        }
        scenario.fleet.release(&failpoint.process, &failpoint.name)?;
    }
    scenario.prove().await?;
    scenario.fleet.passed();
    Ok(())
}

/// Kills the responsible agent during every step that lasts long enough to show as running.
#[tokio::test(flavor = "multi_thread")]
async fn upgrade_survives_killed_agent_during_every_long_step() -> Result<()> {
    let mut scenario = Scenario::begin(Options::default()).await?;
    scenario.start().await?;
    let mut killed = std::collections::BTreeSet::new();
    loop {
        let status = scenario
            .fleet
            .wait_for("a running step whose agent was not killed yet", LIMIT, |status| {
                let over = status.steps_total > 0 && status.steps_done == status.steps_total;
                over || status.steps.iter().any(|s| s.state == "running" && !killed.contains(&s.id))
            })
            .await?;
        let Some(step) = status.steps.iter().find(|s| s.state == "running" && !killed.contains(&s.id)) else {
            break;
        };
        killed.insert(step.id.clone());
        scenario.fleet.kill_agent(&step.host);
        scenario.fleet.start_agent(&step.host).await?;
    }
    for phase in ["check", "seed", "convert", "upgrade", "replicate"] {
        assert!(killed.iter().any(|id| id.starts_with(phase)), "no agent was killed in {phase}: {killed:?}");
    }
    assert!(killed.len() > 10, "only these steps were seen in progress: {killed:?}");
    scenario.prove().await?;
    scenario.fleet.passed();
    Ok(())
}
