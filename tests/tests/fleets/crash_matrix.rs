//! Runs a whole upgrade with `finish`, and a whole cancel, with a crash at every step. The fleet has a pooler and a
//! load balancer. The process that crashes is the agent (at five points of its step), the leader of three coordinators,
//! or the PostgreSQL servers on the step's host.
//!
//! Verifies that:
//! - each operation completes or is cleanly cancelled;
//! - every transaction exists exactly once;
//! - a cancelled operation leaves the old cluster unchanged;
//! - a finished operation leaves nothing on the remaining cluster.
//!
//! The first two tests choose a crash for each step from `PGLEAP_CRASH_SEED`. Each test in [`each`] has the same crash
//! at every step. `PGLEAP_CRASH_STEP` limits the crashes to the steps whose id contains its value.

use anyhow::Result;
use pgleap_tests::crashes::{self, Crash, CrashInjector, CrashScope, Victim};
use pgleap_tests::harness::TrafficOptions;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::Side;
use pgleap_tests::{collations, faults, ledger};

const SEED: &str = "PGLEAP_CRASH_SEED";

fn options() -> Options {
    let mut options = Options { rate: 0.0, ..Options::default() };
    options.fleet.coordinators = 3;
    let pooler_hosts = vec!["p1".to_owned()];
    options.fleet.traffic = Some(TrafficOptions { pooler_hosts, processes: 1, ..Default::default() });
    options
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_survives_crash_at_every_step() -> Result<()> {
    let seed = faults::seed(SEED);
    println!("{SEED}={seed}");
    upgrade(crashes::mixed(seed)).await
}

async fn upgrade(mut choose: impl FnMut(&str) -> Crash) -> Result<()> {
    let mut scenario = Scenario::begin(options()).await?;
    // Ensures that every step has work to do.
    collations::create_outdated_collation(&scenario).await?;
    scenario.load(ledger::Options { rate: 60.0, ..ledger::Options::default() }).await?;
    let mut injector = CrashInjector::arm(&scenario.fleet, CrashScope::Upgrade, &mut choose).await?;
    scenario.start().await?;
    let done = |status: &pgleap_proto::fleet::OperationStatus| {
        status.steps_total > 0 && status.steps_done == status.steps_total
    };
    injector.run_with_crashes(&mut scenario.fleet, done).await?;
    scenario.prove_allowing_failures().await?;
    collations::check_collation_refreshed(&scenario).await?;
    let upgraded = injector.report(&scenario.fleet).await?;

    let mut injector = CrashInjector::arm(&scenario.fleet, CrashScope::Finish, choose).await?;
    scenario
        .fleet
        .pgleap_ok(&["finish", &scenario.fleet.name, "--yes", "--no-wait", "--stay-on", "15"])
        .await?;
    injector.run_with_crashes(&mut scenario.fleet, |status| status.state == "finished").await?;
    let finished = injector.report(&scenario.fleet).await?;
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    println!("{upgraded}\nfinish: {finished}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_survives_crash_at_every_step() -> Result<()> {
    let seed = faults::seed(SEED);
    println!("{SEED}={seed}");
    let mut mixed = crashes::mixed(seed);
    let mut scenario = Scenario::begin(options()).await?;
    let before = scenario.old_cluster().await?;
    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    // Do not crash PostgreSQL: its servers are being removed, and would not be restarted.
    let agents = move |step: &str| loop {
        let crash = mixed(step);
        if crash.victim != Victim::Postgres {
            return crash;
        }
    };
    let mut injector = CrashInjector::arm(&scenario.fleet, CrashScope::Cancel, agents).await?;
    scenario.fleet.pgleap_ok(&["cancel", &scenario.fleet.name, "--yes"]).await?;
    injector.run_with_crashes(&mut scenario.fleet, |status| status.state == "cancelled").await?;
    println!("{}", injector.report(&scenario.fleet).await?);
    scenario.as_found(&before).await?;
    scenario.fleet.passed();
    Ok(())
}

mod each {
    use super::*;

    async fn upgrade_with(crash: Crash) -> Result<()> {
        upgrade(|_| crash).await
    }

    test_each! {
        upgrade_with, covering crashes::all();
        agent_at_failpoint_0: Crash { victim: Victim::Agent, failpoint: 0 },
        agent_at_failpoint_1: Crash { victim: Victim::Agent, failpoint: 1 },
        agent_at_failpoint_2: Crash { victim: Victim::Agent, failpoint: 2 },
        agent_at_failpoint_3: Crash { victim: Victim::Agent, failpoint: 3 },
        agent_at_failpoint_4: Crash { victim: Victim::Agent, failpoint: 4 },
        leader_at_failpoint_1: Crash { victim: Victim::Leader, failpoint: 1 },
        leader_at_failpoint_2: Crash { victim: Victim::Leader, failpoint: 2 },
        leader_at_failpoint_4: Crash { victim: Victim::Leader, failpoint: 4 },
        postgres_at_failpoint_1: Crash { victim: Victim::Postgres, failpoint: 1 },
        postgres_at_failpoint_2: Crash { victim: Victim::Postgres, failpoint: 2 },
        postgres_at_failpoint_3: Crash { victim: Victim::Postgres, failpoint: 3 },
    }
}
