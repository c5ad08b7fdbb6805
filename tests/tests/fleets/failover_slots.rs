//! The old cluster (three PostgreSQL 18 members under real Patroni) is moved to other hosts. It fails over before or
//! after the operation becomes ready for switchover. Clients connect through PgBouncer and an HAProxy that finds the
//! primary through Patroni.
//!
//! Verifies that:
//! - poolers follow the primary automatically, before a switchover and after a rollback;
//! - with synchronized slots, the operation continues automatically after a Patroni switchover or a primary crash;
//! - a former primary that returns as a standby has only synchronized slots;
//! - every acknowledged transaction is on every server in the end.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::ledger;
use pgleap_tests::patroni_fleets::{self, DETECTION_TIMEOUT};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::Side;

/// Timeout for a Patroni failover, and for slot synchronization.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(90);

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'pgleap%' AND slot_type = 'logical' AND NOT temporary";

fn options(members: usize) -> Options {
    let mut options = patroni_fleets::options(
        members,
        PatroniOptions {
            hba: Hba::Dynamic,
            password: true,
            wait_for_standbys: true,
            ..PatroniOptions::default()
        },
    );
    if let Some(traffic) = &mut options.fleet.traffic {
        traffic.behind_haproxy.clone_from(&traffic.pooler_hosts);
    }
    // This is a move, and its major version does not matter here.
    let old = &mut options.fleet.old;
    old.version = std::env::var("PGLEAP_OLD").unwrap_or_else(|_| "18".into());
    for name in ["sync_replication_slots", "hot_standby_feedback"] {
        old.settings.push((name.into(), "on".into()));
    }
    options.fleet.new_version.clone_from(&old.version);
    options
}

/// Waits until every old standby has persistent synchronized copies of all slots, and no slots of its own.
async fn standbys_have_copies(scenario: &Scenario) -> Result<()> {
    for standby in &scenario.fleet.old.nodes[1..] {
        eventually(&format!("copies of the slots on {}", standby.name), FAILOVER_TIMEOUT, || async {
            let copies = standby.value("postgres", &format!("{SLOTS} AND synced")).await?;
            let all = standby.value("postgres", SLOTS).await?;
            // Plus one for database "postgres".
            let wanted = Some((scenario.databases.len() + 1).to_string());
            ensure!(copies == wanted && all == wanted, "{copies:?} copies, {all:?} slots, {wanted:?} wanted");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

/// Waits until another node is promoted, and makes it the scenario's primary.
async fn wait_for_promotion(scenario: &mut Scenario) -> Result<Server> {
    let nodes = scenario.fleet.old.nodes.clone();
    let found = eventually("another primary of the old cluster", FAILOVER_TIMEOUT, || async {
        for (index, node) in nodes.iter().enumerate().skip(1) {
            let leads = node.value("postgres", "SELECT NOT pg_is_in_recovery()").await;
            if leads.is_ok_and(|leads| leads.as_deref() == Some("t")) {
                return Ok(Some(index));
            }
        }
        Ok(None)
    })
    .await?;
    scenario.fleet.old.nodes.swap(0, found);
    Ok(nodes[found].clone())
}

/// Waits until the operation has adopted `leader` in failover number `times`, and is ready for switchover.
async fn continues_with(scenario: &Scenario, leader: &Server, times: usize) -> Result<()> {
    let primary = format!("node \"{}\"", leader.name);
    eventually("the operation to continue", DETECTION_TIMEOUT, || async {
        let events = scenario.fleet.events().await?;
        let redirects = events.iter().filter(|event| event.kind == "redirected");
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no operation")?;
        ensure!(status.state != "stopped", "it stopped: {}", status.reason);
        let (last, count) = (redirects.clone().next_back(), redirects.count());
        Ok((count == times && last.is_some_and(|event| event.message.starts_with(&primary))).then_some(()))
    })
    .await?;
    let status = scenario
        .fleet
        .wait_for("the operation to be ready", DETECTION_TIMEOUT, |status| status.state == "waiting")
        .await?;
    ensure!(status.state == "waiting", "{}: {}", status.state, status.reason);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ready_operation_survives_failovers_of_old_cluster() -> Result<()> {
    let mut scenario = Scenario::begin(options(3)).await?;
    let light = ledger::Options::light(40.0);
    scenario.load(light.clone()).await?;
    scenario.prepare_for_switchover().await?;
    standbys_have_copies(&scenario).await?;
    scenario.write_more(50).await?;

    // A manual Patroni switchover under load. The former primary becomes a standby at once, and still has its slots.
    scenario.patroni(Side::Old)?.request_switchover(0, 1).await?;
    let leader = wait_for_promotion(&mut scenario).await?;
    continues_with(&scenario, &leader, 1).await?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    standbys_have_copies(&scenario).await?;
    scenario.write_more(50).await?;

    // Kill the primary and its Patroni. Stop the load first: commits that reached no standby are lost with or without
    // pgleap.
    let mut records = scenario.stop_load().await?;
    let nodes = scenario.fleet.old.nodes.clone();
    for standby in &nodes[1..] {
        standby.catch_up(&nodes[0]).await?;
    }
    let dead = scenario.patroni(Side::Old)?.position(&leader.name).context("it is a member")?;
    scenario.patroni_mut(Side::Old)?.kill(dead);
    nodes[0].kill().await?;
    let leader = wait_for_promotion(&mut scenario).await?;
    scenario.start_member(dead)?;
    continues_with(&scenario, &leader, 2).await?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    standbys_have_copies(&scenario).await?;

    scenario.poolers_admit_clients().await?;
    scenario.load(ledger::Options { first_worker: 50, ..light }).await?;
    scenario.write_more(50).await?;
    scenario.switch_three_times().await?;
    records.extend(scenario.stop_load().await?);
    records.last().context("no load")?.none_failed()?;
    scenario.prove_both_sides(Side::New, &records).await?;
    scenario.finish().await?;
    for node in &scenario.fleet.old.nodes {
        nothing_is_left(node).await?;
    }
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operation_continues_after_failover_during_upgrade() -> Result<()> {
    let mut scenario = Scenario::begin(options(2)).await?;
    let name = scenario.fleet.name.clone();
    scenario.load(ledger::Options::light(40.0)).await?;
    // Hold the last step of the phase: the new cluster is replicating, but has not caught up.
    let failpoint = scenario.fleet.hold_phase("replicate").await?;
    scenario.start().await?;
    scenario.fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;
    standbys_have_copies(&scenario).await?;
    scenario.write_more(50).await?;
    scenario.patroni(Side::Old)?.request_switchover(0, 1).await?;
    let leader = wait_for_promotion(&mut scenario).await?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    scenario.fleet.release(&failpoint.process, &failpoint.name)?;
    continues_with(&scenario, &leader, 1).await?;
    standbys_have_copies(&scenario).await?;
    scenario.write_more(50).await?;
    scenario.switch().await?;
    scenario.write_more(50).await?;
    // The load balancer's only old server is now the primary and serves no reads. That must not prevent a rollback.
    scenario.fleet.pgleap_ok(&["reverse", &name, "--accept", "materialized-views,reads"]).await?;
    scenario.write_more(50).await?;
    let records = scenario.stop_load().await?;
    scenario.prove_both_sides(Side::Old, &records).await?;
    scenario.cancel().await?;
    for node in &scenario.fleet.old.nodes {
        nothing_is_left(node).await?;
    }
    scenario.fleet.passed();
    Ok(())
}

/// Waits until a node has no pgleap slots. A synchronized slot is dropped shortly after the primary's.
async fn nothing_is_left(node: &Server) -> Result<()> {
    eventually(&format!("{} to have no pgleap slots", node.name), FAILOVER_TIMEOUT, || async {
        let left = node.value("postgres", SLOTS).await?;
        ensure!(left.as_deref() == Some("0"), "{left:?} are left");
        Ok(Some(()))
    })
    .await
}
