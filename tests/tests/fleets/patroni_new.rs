//! The new cluster is handed over to real Patroni. Its three members share a DCS with the three old members.
//!
//! Verifies that:
//! - Patroni manages every new node without cloning it again, and standbys stream from Patroni's slots;
//! - the fence and pgleap's slots survive a restart and a reload by Patroni;
//! - no transaction fails or is lost in the upgrade, the switchover, the rollback and a second switchover;
//! - after `finish`, Patroni's configuration has nothing of pgleap, and a Patroni switchover works;
//! - `cancel` stops Patroni and removes the servers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pgleap_common::failpoint::STEP_FAILPOINTS;
use pgleap_proto::fleet::PlanReply;
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::{LIMIT, Options, Scenario, relinked};
use pgleap_tests::switching::{self, Side};
use serde_json::Value;

fn options() -> Options {
    let patroni = PatroniOptions { password: true, ..PatroniOptions::steady() };
    let old = PatroniOptions { hba: Hba::Dynamic, unix_socket: true, ..patroni.clone() };
    let mut options = patroni_fleets::options(3, old);
    options.fleet.new_nodes = vec!["n1".into(), "n2".into(), "n3".into()];
    options.fleet.new_patroni = Some(patroni.for_new());
    options
}

async fn healthy(scenario: &mut Scenario) -> Result<()> {
    scenario.patroni_mut(Side::New)?.wait_healthy().await
}

/// Verifies that Patroni started each new node, and that each standby streams from the slot that Patroni created.
async fn is_managed_by_patroni(scenario: &Scenario) -> Result<()> {
    ensure!(scenario.patroni(Side::New)?.leader().await? == Some(0), "n1 is not the leader");
    scenario.is_handed_over().await?;
    for node in &scenario.fleet.new[1..] {
        let slot = node.value("postgres", "SELECT slot_name FROM pg_stat_wal_receiver").await?;
        ensure!(slot.as_ref() == Some(&node.name), "{} streams from slot {slot:?}", node.name);
    }
    Ok(())
}

/// Makes Patroni check its slots and rewrite its files.
async fn reload_and_restart(scenario: &mut Scenario) -> Result<()> {
    scenario.reload_patroni(Side::New).await?;
    scenario.patroni(Side::New)?.restart(0).await?;
    healthy(scenario).await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_under_patroni_keeps_fence_and_slots_until_finish() -> Result<()> {
    let mut scenario = Scenario::begin(options()).await?;
    let name = scenario.fleet.name.clone();
    scenario.load(ledger::Options::light(40.0)).await?;
    scenario.prepare_for_switchover().await?;
    relinked(&scenario.fleet.status(&name).await?.context("no operation")?)?;
    healthy(&mut scenario).await?;
    is_managed_by_patroni(&scenario).await?;
    let made = scenario.pgleap_slots(Side::New).await?;
    // One slot per database for reverse replication, including "postgres". The standbys' physical slots are gone.
    ensure!(made.split(' ').count() == scenario.databases.len() + 1, "slots: {made}");
    reload_and_restart(&mut scenario).await?;
    ensure!(scenario.open_sides().await == [Side::Old], "open: {:?}", scenario.open_sides().await);
    ensure!(scenario.pgleap_slots(Side::New).await? == made, "Patroni dropped slots of {made}");

    scenario.switch_three_times().await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    is_managed_by_patroni(&scenario).await?;

    scenario.finish().await?;
    let after = scenario.patroni(Side::New)?.dynamic().await?;
    ensure!(after["pgleap"].is_null() && after["ignore_slots"].is_null(), "{after}");
    ensure!(scenario.pgleap_slots(Side::New).await?.is_empty(), "slots are left");

    // It is now an ordinary Patroni cluster.
    scenario.patroni_mut(Side::New)?.switch_over(0, 1).await?;
    let new: Vec<_> = scenario.fleet.new.iter().collect();
    scenario.prove_on(&new, &records).await?;
    ensure!(switching::accepts_writes(&new[1].direct(&scenario.databases[0])).await, "clients cannot write");
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_behind_endpoint_follow_failover_of_new_cluster() -> Result<()> {
    let mut options = options();
    options.fleet.old.nodes.truncate(2);
    options.fleet.new_nodes.truncate(2);
    if let Some(traffic) = &mut options.fleet.traffic {
        traffic.behind_haproxy.clone_from(&traffic.pooler_hosts);
    }
    let mut scenario = Scenario::begin(options).await?;
    scenario.prepare_for_switchover().await?;
    healthy(&mut scenario).await?;
    scenario.switch().await?;
    scenario.patroni_mut(Side::New)?.switch_over(0, 1).await?;
    scenario.until_adopted(Side::New).await?;
    for config in scenario.fleet.pooled(&scenario.databases[0]) {
        eventually("clients to be served", LIMIT, || async {
            Ok(switching::accepts_writes(&config).await.then_some(()))
        })
        .await?;
    }
    scenario.load(ledger::Options::light(40.0)).await?;
    scenario.finish().await?;
    scenario.write_more(50).await?;
    let records = scenario.stop_load().await?;
    scenario.prove_on(&[scenario.leader(Side::New)], &records).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Verifies that the new cluster is removed, and the old cluster is unchanged.
async fn is_undone(scenario: &Scenario, before: &Value) -> Result<()> {
    scenario.patroni(Side::New)?.require_all_stopped().await?;
    for node in &scenario.fleet.new {
        ensure!(!node.is_running() && !node.data_dir.exists(), "{} still exists", node.name);
    }
    let after = scenario.patroni(Side::Old)?.dynamic().await?;
    ensure!(after == *before, "{before} became {after}");
    ensure!(scenario.patroni(Side::Old)?.leader().await? == Some(0), "o1 is not the leader");
    ensure!(scenario.open_sides().await == [Side::Old], "clients cannot write");
    ensure!(scenario.pgleap_slots(Side::Old).await?.is_empty(), "slots are left");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_when_ready_removes_new_cluster_and_its_patroni() -> Result<()> {
    let mut scenario = Scenario::begin(options()).await?;
    let before = scenario.patroni(Side::Old)?.dynamic().await?;
    scenario.prepare_for_switchover().await?;
    healthy(&mut scenario).await?;
    scenario.cancel().await?;
    is_undone(&scenario, &before).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Restarts crashed agents until the operation reaches `state`, and verifies that every failpoint was reached.
async fn restart_agents_until(
    scenario: &mut Scenario,
    failpoints: &[(String, String)],
    state: &str,
) -> Result<()> {
    let (name, limit) = (scenario.fleet.name.clone(), Instant::now() + LIMIT);
    loop {
        for host in scenario.fleet.host_names() {
            if scenario.fleet.has_ended(&host) {
                scenario.fleet.start_agent(&host).await?;
            }
        }
        let status = scenario.fleet.status(&name).await?.context("no operation")?;
        ensure!(status.state != "stopped" && Instant::now() < limit, "{status:?}");
        if status.state == state {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for (host, failpoint) in failpoints {
        ensure!(!scenario.fleet.is_set(host, failpoint, "abort")?, "{failpoint} was not reached");
    }
    Ok(())
}

/// The agent of each new node crashes at every failpoint of the handover step and of its undo: while Patroni is
/// stopped, starting, or restarting PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
async fn handover_to_patroni_survives_agent_crash_at_every_point() -> Result<()> {
    let mut scenario = Scenario::begin(options()).await?;
    let before = scenario.patroni(Side::Old)?.dynamic().await?;
    let name = scenario.fleet.name.clone();
    let plan: PlanReply = serde_json::from_str(&scenario.fleet.pgleap_ok(&["plan", &name, "--json"]).await?)?;
    let handed: Vec<_> = plan.steps.iter().filter(|step| step.id.starts_with("upgrade.hand_over")).collect();
    ensure!(handed.len() == scenario.fleet.new.len(), "{handed:?}");
    let mut failpoints = Vec::new();
    for step in &handed {
        for failpoint in STEP_FAILPOINTS {
            failpoints.push((step.host.clone(), format!("{failpoint}@{}", step.id.replace('/', ":"))));
        }
    }
    for (host, failpoint) in &failpoints {
        scenario.fleet.abort(host, failpoint)?;
    }
    scenario.start().await?;
    restart_agents_until(&mut scenario, &failpoints, "waiting").await?;
    healthy(&mut scenario).await?;
    is_managed_by_patroni(&scenario).await?;
    scenario.switch().await?;
    scenario.switch().await?;

    let failpoints =
        failpoints.iter().map(|(host, failpoint)| (host.clone(), failpoint.replacen("step.", "undo.", 1)));
    let failpoints: Vec<_> = failpoints.collect();
    for (host, failpoint) in &failpoints {
        scenario.fleet.abort(host, failpoint)?;
    }
    scenario.fleet.pgleap_ok(&["cancel", &name, "--yes"]).await?;
    restart_agents_until(&mut scenario, &failpoints, "cancelled").await?;
    is_undone(&scenario, &before).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_refuses_new_patroni_member_with_wrong_superuser() -> Result<()> {
    let mut options = options();
    options.fleet.traffic = None;
    for nodes in [&mut options.fleet.old.nodes, &mut options.fleet.new_nodes] {
        nodes.truncate(2);
    }
    let mut scenario = Scenario::begin(options).await?;
    let name = scenario.fleet.name.clone();
    let fine = scenario.fleet.pgleap(&["check", &name]).await?.text();
    ensure!(!fine.contains("patroni-new"), "{fine}");
    let config = scenario.patroni(Side::New)?.members[1].config.clone();
    let text = std::fs::read_to_string(&config)?;
    let wrong = text.replacen("username: postgres", "username: nobody", 1);
    scenario.fleet.base.user.write(&config, &wrong, 0o600)?;
    let ran = scenario.fleet.pgleap(&["check", &name]).await?;
    let found = ran.text();
    ensure!(ran.code == 3, "{}: {found}", ran.code);
    ensure!(found.contains("patroni-new: node n2 on n2") && found.contains("superuser.username"), "{found}");
    scenario.fleet.passed();
    Ok(())
}
