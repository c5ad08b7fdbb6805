//! The leader of three coordinators is frozen (SIGSTOP) during one step, and resumed (SIGCONT) during another.
//!
//! Verifies that:
//! - the next leader joins the running step;
//! - the former leader starts and undoes nothing: agents reject older terms, every step starts and ends once, and every
//!   long-running program runs once;
//! - the former leader becomes a follower;
//! - the upgrade completes, and every transaction exists exactly once.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use pgleap_common::failpoint::{JOB_STARTED, STEP_FAILPOINTS};
use pgleap_tests::harness::{FleetOptions, eventually};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};

#[tokio::test(flavor = "multi_thread")]
async fn frozen_coordinator_leader_starts_and_undoes_no_step_when_resumed() -> Result<()> {
    let defaults = Options::default();
    let fleet = FleetOptions { coordinators: 3, ..defaults.fleet.clone() };
    let mut scenario = Scenario::begin(Options { fleet, ..defaults }).await?;
    // Hold the first step during its base backup, and the second during its action.
    let cloning = format!("{JOB_STARTED}@seed.clone_node:n1");
    let upgrading = format!("{}@upgrade.upgrade", STEP_FAILPOINTS[2]);
    scenario.fleet.hold("n1", &cloning)?;
    scenario.fleet.hold("n1", &upgrading)?;
    scenario.start().await?;
    scenario.fleet.held("n1", &cloning, LIMIT).await?;

    let stopped = scenario.fleet.leading_member().await?;
    scenario.fleet.signal_member(stopped, Signal::SIGSTOP)?;
    let joined = |event: &pgleap_proto::fleet::OperationEvent| {
        event.kind == "resumed" && event.step == "seed.clone_node/n1"
    };
    eventually("the next leader to join the step", LIMIT, || async {
        Ok(scenario.fleet.events().await?.iter().any(joined).then_some(()))
    })
    .await?;
    let next = scenario.fleet.leading_member().await?;
    ensure!(next != stopped, "the frozen coordinator is still the leader");
    // The result also reaches the socket buffer of the frozen coordinator, which still considers the step its own.
    scenario.fleet.release("n1", &cloning)?;

    scenario.fleet.held("n1", &upgrading, LIMIT).await?;
    scenario.fleet.signal_member(stopped, Signal::SIGCONT)?;
    eventually("the former leader to become a follower", Duration::from_secs(60), || async {
        let list = scenario.fleet.members().await?;
        let leads = list.leader == list.member && list.leader != stopped;
        let follows = list.members.iter().any(|m| m.id == stopped && m.matched > 0 && m.problem.is_empty());
        Ok((leads && follows).then_some(()))
    })
    .await?;
    scenario.fleet.release("n1", &upgrading)?;
    scenario.prove().await?;

    let (mut started, mut done) = (BTreeMap::<String, u32>::new(), BTreeMap::<String, u32>::new());
    for event in scenario.fleet.events().await? {
        match event.kind.as_str() {
            "started" => *started.entry(event.step).or_default() += 1,
            "done" => *done.entry(event.step).or_default() += 1,
            "undoing" | "undone" | "failed" => anyhow::bail!("{event:?}"),
            _ => {}
        }
    }
    for (what, times) in [("started", &started), ("done", &done)] {
        ensure!(times.values().all(|times| *times == 1), "{what} more than once: {times:?}");
    }
    ensure!(started.len() == done.len(), "{started:?} {done:?}");
    let mut requests = 0;
    for host in scenario.fleet.host_names() {
        let log = std::fs::read_to_string(scenario.fleet.base.join(format!("log/agent-{host}.log")))?;
        requests += older_terms_were_rejected(&log).with_context(|| format!("agent of {host}"))?;
    }
    ensure!(requests > 0, "no agent has logged a step request");
    scenario.fleet.passed();
    Ok(())
}

/// Verifies from an agent's log that every request with an outdated term was rejected. Returns the number of requests.
fn older_terms_were_rejected(log: &str) -> Result<u32> {
    let mut newest = 0;
    let mut lines = log.lines().peekable();
    let mut requests = 0;
    while let Some(line) = lines.next() {
        if !line.contains("step requested") {
            continue;
        }
        requests += 1;
        let (_, rest) = line.split_once("term: ").context("a step was requested without a term")?;
        let term: u64 = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default().parse()?;
        if term < newest {
            let refused = lines.clone().take(5).any(|line| line.contains("no longer the leader"));
            ensure!(refused, "term {term} was accepted after term {newest}: {line}");
        }
        newest = newest.max(term);
    }
    Ok(requests)
}
