//! Kills each participant at each step of a switchover, and covers other switchover failures.
//!
//! Verifies that:
//! - after each fault, exactly one cluster serves clients again within the deadline, and never both;
//! - clients wait for a frozen process only if they cannot be served without it, and not after it continues;
//! - no pooler stays paused, and the other cluster replicates;
//! - every transaction exists exactly once on both primaries and their standbys;
//! - after all faults, `finish` following `reverse` leaves nothing on the old cluster;
//! - a target that is permanently lost right after the decision can be abandoned, and `cancel` restores the reads;
//! - no secret appears in a log, an event, the audit log or process arguments;
//! - only pgleap's user can access its files.
//!
//! The tests in [`each`] cover every fault; the first test takes a sample that `PGLEAP_FAULT_SEED` selects.
//! `PGLEAP_FAULTS` replaces that sample: a number of faults, or part of the name of one.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_tests::faults::{self, Fault, SERVICE_TIMEOUT, at_rest};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::postgres::connect;
use pgleap_tests::ledger::{self, Ledger, Record, Target};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::secrets::Watch;
use pgleap_tests::switching::{self, SHORT_DEADLINES, SWITCHOVER_TIMEOUT, Side};

/// Number of faults in a sample.
const SAMPLE: usize = 5;

fn chosen(seed: u64) -> Vec<Fault> {
    let wanted = std::env::var("PGLEAP_FAULTS").unwrap_or_default();
    match (wanted.as_str(), wanted.parse()) {
        ("", _) => faults::sample(seed, SAMPLE),
        (_, Ok(count)) => faults::sample(seed, count),
        (name, Err(_)) => faults::all().into_iter().filter(|fault| fault.name().contains(name)).collect(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_during_switchover_never_causes_split_brain() -> Result<()> {
    let seed = faults::seed("PGLEAP_FAULT_SEED");
    println!("PGLEAP_FAULT_SEED={seed}");
    let mut scenario = Scenario::begin(switching::options(&SHORT_DEADLINES)).await?;
    let secrets = Watch::begin(&scenario.fleet).await?;
    scenario.prepare_for_switchover().await?;
    survive(&mut scenario, chosen(seed)).await?;
    secrets.end(&scenario.fleet).await?;
    target_is_permanently_lost(&mut scenario).await.context("the target is permanently lost")?;
    scenario.fleet.passed();
    Ok(())
}

async fn survive(scenario: &mut Scenario, faults: Vec<Fault>) -> Result<()> {
    ensure!(!faults.is_empty(), "no fault is selected");
    for (number, fault) in (0..).zip(faults) {
        println!("{number}: {}", fault.name());
        faults::survive(scenario, fault, number).await.with_context(|| fault.name())?;
    }
    Ok(())
}

mod each {
    use super::*;

    /// The failpoint at which the coordinator is held, or `None` if an agent aborts at its own failpoint.
    fn held_at(fault: &Fault) -> Option<&'static str> {
        match fault {
            Fault::Kill { place, .. } | Fault::Freeze { place, .. } => Some(place),
            Fault::AgentDies { .. } | Fault::Starve(_) => None,
        }
    }

    fn places() -> Vec<Option<&'static str>> {
        let mut places: Vec<_> = faults::all().iter().map(held_at).collect();
        places.dedup();
        places
    }

    async fn survive_faults(place: Option<&str>) -> Result<()> {
        let mut scenario = Scenario::ready(&SHORT_DEADLINES).await?;
        let secrets = Watch::begin(&scenario.fleet).await?;
        survive(&mut scenario, faults::all().into_iter().filter(|fault| held_at(fault) == place).collect())
            .await?;
        secrets.end(&scenario.fleet).await?;
        scenario.fleet.passed();
        Ok(())
    }

    test_each! {
        survive_faults, covering places();
        kill_when_armed: Some("switchover.armed"),
        kill_when_paused: Some("switchover.paused"),
        kill_when_fenced: Some("switchover.fenced"),
        kill_when_settled: Some("switchover.settled"),
        kill_when_sealed: Some("switchover.sealed"),
        kill_when_decided: Some("switchover.decided"),
        kill_when_led: Some("switchover.led"),
        kill_when_resumed: Some("switchover.resumed"),
        kill_when_followed: Some("switchover.followed"),
        agents_abort: None,
    }
}

mod frozen {
    use super::*;

    async fn survive_freezes(place: &'static str) -> Result<()> {
        let mut scenario = Scenario::ready(&SHORT_DEADLINES).await?;
        survive(&mut scenario, faults::freezes(place)).await?;
        scenario.fleet.passed();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn for_most_of_the_time() -> Result<()> {
        let mut scenario = Scenario::ready(&SHORT_DEADLINES).await?;
        survive(&mut scenario, faults::starvations()).await?;
        scenario.fleet.passed();
        Ok(())
    }

    test_each! {
        survive_freezes, covering faults::PAUSE_FAILPOINTS;
        when_paused: "switchover.paused",
        when_fenced: "switchover.fenced",
        when_settled: "switchover.settled",
        when_sealed: "switchover.sealed",
        when_decided: "switchover.decided",
        when_led: "switchover.led",
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_reports_what_blocks_it_and_clients_continue() -> Result<()> {
    let mut scenario = Scenario::ready(&SHORT_DEADLINES).await?;
    scenario.load(ledger::Options::light(100.0)).await?;
    for from in [Side::Old, Side::New] {
        a_long_transaction(&scenario, from).await.with_context(|| format!("long transaction, {from:?}"))?;
        stalled_apply_worker(&scenario, from).await.with_context(|| format!("lag, {from:?}"))?;
        ensure!(scenario.failed() == 0, "clients saw failures");
        direct_client(&mut scenario, from).await.with_context(|| format!("direct client, {from:?}"))?;
    }
    a_frozen_coordinator(&scenario).await.context("a frozen coordinator")?;
    another_coordinator_completes_it(&mut scenario).await.context("a coordinator that dies")?;
    a_frozen_pooler(&scenario).await.context("a frozen pooler")?;
    ensure!(scenario.failed() == 0, "clients saw failures");
    fence_is_overwritten(&scenario).await.context("the fence is overwritten")?;
    let writer = at_rest(&scenario).await?;
    let records = scenario.stop_load().await?;
    records[0].none_failed()?;
    scenario.prove_both_sides(writer, &records).await?;
    roll_back_and_finish(&mut scenario, &records).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Finishes on the old cluster after `reverse`. Nothing of pgleap remains there, and no data is missing.
async fn roll_back_and_finish(scenario: &mut Scenario, before: &[Record]) -> Result<()> {
    if at_rest(scenario).await? == Side::New {
        ensure!(scenario.switch().await?.to == Side::Old, "reverse did not switch to the old cluster");
    }
    scenario
        .load(ledger::Options { light: true, rate: 100.0, first_worker: 700, ..Default::default() })
        .await?;
    scenario.write_more(50).await?;
    scenario.finish().await?;
    scenario.write_more(50).await?;
    let after = scenario.stop_load().await?;
    after[0].none_failed()?;
    let all = [before, &after].concat();
    scenario.nothing_is_left(Side::Old).await?;
    scenario.prove_on(&[scenario.leader(Side::Old)], &all).await
}

/// The new primary's host is permanently lost after the decision but before it accepts writes, while the new cluster
/// serves some reads. Clients wait until the host is abandoned, and then continue on the old cluster with every
/// acknowledged write. `cancel` restores the reads.
async fn target_is_permanently_lost(scenario: &mut Scenario) -> Result<()> {
    if at_rest(scenario).await? == Side::Old {
        scenario.switch().await?;
    }
    scenario.switch().await?;
    let name = scenario.fleet.name.clone();
    scenario.fleet.pgleap_ok(&["switch-reads", &name, "--percent", "50"]).await?;
    let both = || async { Ok((reads_of(scenario).await? == (true, true)).then_some(())) };
    eventually("reads on both clusters", SERVICE_TIMEOUT, both).await?;
    scenario.load(faults::load(900)).await?;
    scenario.write_more(30).await?;
    let place = "switchover.decided";
    scenario.fleet.hold(COORDINATOR, place)?;
    let command = faults::begin(scenario, Side::Old);
    faults::held(scenario, place, &command).await?;
    let lost = scenario.leader(Side::New).clone();
    scenario.fleet.kill_agent(&lost.name);
    lost.kill().await?;
    scenario.fleet.release(COORDINATOR, place)?;
    let operation = scenario.fleet.status(&name).await?.context("no operation")?.operation;
    let abandon = format!("pgleap abandon {operation} {}", lost.name);
    eventually("the status to suggest abandon", SERVICE_TIMEOUT, || async {
        Ok(scenario.fleet.pgleap(&["status", &name]).await?.text().contains(&abandon).then_some(()))
    })
    .await?;
    ensure!(scenario.open_sides().await.is_empty(), "a cluster accepts writes");
    scenario.fleet.pgleap_ok(&["abandon", &name, &lost.name, "--yes"]).await?;
    let ran = command.end(SWITCHOVER_TIMEOUT).await?;
    ensure!(ran.code == 6 && ran.text().contains("PGL-4403"), "{}: {}", ran.code, ran.text());
    scenario.write_more_within(30, SERVICE_TIMEOUT).await?;
    ensure!(scenario.writer(SERVICE_TIMEOUT).await? == Side::Old, "writes are elsewhere");
    scenario.poolers_point_to(Side::Old).await?;
    let again = scenario.try_switch(Side::Old).await?;
    ensure!(again.code == 1 && again.text().contains("PGL-4008"), "{}: {}", again.code, again.text());
    // The lost node has accepted writes before.
    let (cancel, loss) = (["cancel", &name, "--yes", "--wait"], format!("loss:uninspected:{}", lost.name));
    let refused = scenario.fleet.pgleap(&cancel).await?;
    ensure!(refused.code == 1 && refused.text().matches(&loss).count() == 1, "{}", refused.text());
    scenario.fleet.pgleap_ok(&[&cancel[..], &["--accept", &loss]].concat()).await?;
    // The original weights are restored. The load balancer's health checks exclude the removed servers.
    let weights = scenario.fleet.balancer.as_ref().context("no balancer")?.servers().await?;
    ensure!(
        weights.iter().all(|(_, weight, _)| *weight == 100),
        "the weights were not restored: {weights:?}"
    );
    scenario.write_more(30).await?;
    let records = scenario.stop_load().await?;
    scenario.prove_on(&[scenario.leader(Side::Old)], &records).await?;
    scenario.nothing_is_left(Side::Old).await
}

/// Whether the balancer sends reads to the old cluster, and to the new one.
async fn reads_of(scenario: &Scenario) -> Result<(bool, bool)> {
    let servers = scenario.fleet.balancer.as_ref().context("no balancer")?.servers().await?;
    let of = |new: bool| {
        let is_new = |name: &str| scenario.fleet.new.iter().any(|node| node.name == name);
        servers.iter().any(|(name, weight, _)| is_new(name) == new && *weight > 0)
    };
    Ok((of(false), of(true)))
}

/// A transaction that would make PAUSE time out is reported. No client is paused or redirected.
async fn a_long_transaction(scenario: &Scenario, from: Side) -> Result<()> {
    let pooled = scenario.fleet.pooled("shop").into_iter().next().context("no pooler")?;
    let client = connect(&pooled).await?;
    client.batch_execute("BEGIN; INSERT INTO load.marks VALUES (gen_random_uuid())").await?;
    let pid: i32 = client.query_typed_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    // A transaction older than the pause timeout is detected before any client is paused.
    let old = format!(
        "SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND clock_timestamp() - xact_start > '1 s'"
    );
    eventually("a transaction older than the pause may take", SERVICE_TIMEOUT, || async {
        Ok(scenario.leader(from).value("postgres", &old).await?.map(drop))
    })
    .await?;
    let ran = scenario.dry_run(from).await?;
    ensure!(ran.code == 0 && ran.text().contains(&pid.to_string()), "a dry run: {}", ran.text());
    let ran = scenario.try_switch(from).await?;
    ensure!(ran.code != 0, "the switchover succeeded: {}", ran.text());
    ensure!(ran.text().contains(&pid.to_string()), "pid {pid} is not named: {}", ran.text());
    ensure!(ran.text().contains("PGL-4102"), "clients were paused: {}", ran.text());
    scenario.poolers_point_to(from).await?;
    scenario.write_more_within(50, SERVICE_TIMEOUT).await?;
    ensure!(at_rest(scenario).await? == from, "writes were moved");
    // The transaction itself is not affected.
    client.batch_execute("COMMIT").await.context("the long transaction was terminated")
}

/// The target stops applying changes. The switchover fails for that reason, and the source keeps serving clients. A
/// lock would not work here, because preparing the target terminates its holder.
async fn stalled_apply_worker(scenario: &Scenario, from: Side) -> Result<()> {
    let sql = "SELECT pid FROM pg_stat_subscription WHERE subname LIKE 'pgleap%' AND pid IS NOT NULL \
               AND subid IN (SELECT oid FROM pg_subscription WHERE subdbid = \
               (SELECT oid FROM pg_database WHERE datname = 'shop'))";
    let worker = scenario.leader(from.other()).value("shop", sql).await?.context("no apply worker")?;
    let worker = Pid::from_raw(worker.parse()?);
    kill(worker, Signal::SIGSTOP)?;
    let ran = scenario.write_more(20).await.and(scenario.try_switch(from).await);
    kill(worker, Signal::SIGCONT)?;
    let ran = ran?;
    ensure!(ran.code != 0, "the switchover succeeded: {}", ran.text());
    // Switched reads fall back when the lag exceeds their limit. The attempt may then fail on the reads first.
    let no_server = format!("no server of the {} cluster", format!("{:?}", from.other()).to_lowercase());
    let is_named = ran.text().contains("shop") || ran.text().contains(&no_server);
    ensure!(is_named, "neither the database nor the reads are named: {}", ran.text());
    scenario.write_more_within(50, SERVICE_TIMEOUT).await?;
    ensure!(at_rest(scenario).await? == from, "writes were moved");
    Ok(())
}

/// A direct client writes to the source before the switchover, is rejected after it, and loses no write.
async fn direct_client(scenario: &mut Scenario, from: Side) -> Result<()> {
    let leader = scenario.leader(from);
    let targets = scenario.databases.iter().map(|name| Target::new(name, leader.direct(name))).collect();
    let first_worker = if from == Side::Old { 500 } else { 600 };
    let options =
        ledger::Options { light: true, rate: 100.0, workers: 3, first_worker, ..Default::default() };
    let direct = Ledger::start(targets, options).await?;
    eventually("the direct client to write", Duration::from_secs(30), || async {
        Ok((direct.acknowledged() > 50).then_some(()))
    })
    .await?;
    let switched = scenario.switch().await?;
    ensure!(switched.to == from.other(), "writes are on {:?}", switched.to);
    let acknowledged = direct.acknowledged();
    scenario.write_more(200).await?;
    ensure!(direct.acknowledged() == acknowledged, "it still writes to the fenced cluster");
    let record = direct.stop().await?;
    ensure!(record.reconnections() > 0, "it was never refused");
    let (from, to) = (scenario.leader(from), scenario.leader(switched.to));
    scenario.prove_on(&[from, to], std::slice::from_ref(&record)).await
}

/// The coordinator freezes during the pause until the poolers resume automatically. The next attempt succeeds, and the
/// reported downtime covers both attempts.
async fn a_frozen_coordinator(scenario: &Scenario) -> Result<()> {
    let (from, place) = (at_rest(scenario).await?, "switchover.paused");
    scenario.fleet.hold(COORDINATOR, place)?;
    let command = faults::begin(scenario, from);
    faults::held(scenario, place, &command).await?;
    scenario.write_more_within(50, SERVICE_TIMEOUT).await?;
    scenario.fleet.release(COORDINATOR, place)?;
    let ran = command.end(SWITCHOVER_TIMEOUT).await?;
    ensure!(ran.code == 0, "{}: {}", ran.code, ran.text());
    let status = scenario.fleet.status(&scenario.fleet.name).await?;
    let last = status.and_then(|status| status.traffic?.last).context("no switchover in the status")?;
    ensure!(last.tries == 2, "{} attempts", last.tries);
    let longest = last.longest_wait_ms.context("the status lacks the longest wait")?;
    // `hold`, which begins a moment before the pause does.
    ensure!(longest > 5_500.0 && last.pause_ms > longest, "{longest} ms of {} ms", last.pause_ms);
    ensure!(ran.stdout.contains(&format!("{longest:.1} ms")), "{}", ran.text());
    Ok(())
}

/// The coordinator that paused the clients dies after the decision. The downtime is still reported.
async fn another_coordinator_completes_it(scenario: &mut Scenario) -> Result<()> {
    let (from, place) = (at_rest(scenario).await?, "switchover.decided");
    scenario.fleet.abort(COORDINATOR, place)?;
    let command = faults::begin(scenario, from);
    faults::dies(scenario, COORDINATOR, place, command).await?;
    ensure!(at_rest(scenario).await? == from.other(), "writes were not moved");
    let status = scenario.fleet.status(&scenario.fleet.name).await?;
    let last = status.and_then(|status| status.traffic?.last).context("no switchover in the status")?;
    ensure!(last.decided && last.pause_ms > 0.0, "clients waited {} ms", last.pause_ms);
    Ok(())
}

/// One PgBouncer process is frozen. Only its own clients wait for it, and it is redirected when it resumes.
async fn a_frozen_pooler(scenario: &Scenario) -> Result<()> {
    let from = at_rest(scenario).await?;
    let frozen = &scenario.fleet.poolers[0].poolers[0];
    frozen.signal(Signal::SIGSTOP)?;
    let ran = scenario.try_switch(from).await?;
    let is_reported = ran.text().contains("PGL-4208") && ran.text().contains(&frozen.name);
    ensure!(ran.code == 6 && is_reported, "{}: {}", ran.code, ran.text());
    scenario.write_more_within(50, SERVICE_TIMEOUT).await?;
    frozen.signal(Signal::SIGCONT)?;
    ensure!(at_rest(scenario).await? == from, "writes were moved");

    // Freeze it again, this time while all clients are paused.
    let place = "switchover.decided";
    scenario.fleet.hold(COORDINATOR, place)?;
    let command = faults::begin(scenario, from);
    faults::held(scenario, place, &command).await?;
    frozen.signal(Signal::SIGSTOP)?;
    scenario.fleet.release(COORDINATOR, place)?;
    let ran = command.end(SWITCHOVER_TIMEOUT).await?;
    ensure!(ran.code == 0, "{}: {}", ran.code, ran.text());
    scenario.write_more_within(50, SERVICE_TIMEOUT).await?;
    frozen.signal(Signal::SIGCONT)?;
    ensure!(at_rest(scenario).await? == from.other(), "writes were not moved");
    Ok(())
}

/// Configuration management overwrites the subscriber's pg_hba.conf. The fence is restored, and the operation stops,
/// because any client writes made there meanwhile are missing on the publisher.
async fn fence_is_overwritten(scenario: &Scenario) -> Result<()> {
    let (name, follower) = (&scenario.fleet.name, at_rest(scenario).await?.other());
    let leader = scenario.leader(follower);
    let open = std::fs::read_to_string(scenario.leader(follower.other()).data_dir.join("pg_hba.conf"))?;
    scenario.fleet.base.user.write(&leader.data_dir.join("pg_hba.conf"), &open, 0o600)?;
    leader.execute("postgres", "SELECT pg_reload_conf()").await?;
    let stopped = scenario.fleet.wait_stopped("the operation to stop", SERVICE_TIMEOUT).await?;
    ensure!(stopped.code == "PGL-3001", "{}: {}", stopped.code, stopped.reason);
    ensure!(scenario.open_sides().await == [follower.other()], "{follower:?} is not fenced");
    scenario.fleet.pgleap_ok(&["retry", name]).await?;
    let switched = scenario.switch().await?;
    ensure!(switched.to == follower, "writes are on {:?}", switched.to);
    scenario.write_more(50).await
}
