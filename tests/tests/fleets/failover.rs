//! One cluster fails over after the upgrade steps are done: its primary dies and its standby is promoted, as Patroni
//! would do. Covers both clusters before and after a switchover, and the old cluster during one.
//!
//! Verifies that:
//! - the operation continues with the promoted node, also if the former primary's agent is gone;
//! - a failover of the subscriber does not affect clients of the publisher;
//! - a promoted standby of the subscriber is fenced automatically;
//! - pgleap's objects are removed from whichever node is the primary by then;
//! - no acknowledged transaction is missing there;
//! - a permanently lost host can be abandoned.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, Side, accepts_writes};

/// Longest time until a promoted node is fenced.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);

async fn ready_under_load() -> Result<Scenario> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.load(ledger::Options::light(100.0)).await?;
    scenario.write_more(100).await?;
    Ok(scenario)
}

/// Kills a cluster's primary and promotes its standby. Returns the promoted server.
async fn fail_over(scenario: &Scenario, side: Side) -> Result<Server> {
    let nodes = match side {
        Side::Old => &scenario.fleet.old.nodes,
        Side::New => &scenario.fleet.new,
    };
    nodes[0].kill().await?;
    nodes[1].execute("postgres", "SELECT pg_promote()").await?;
    Ok(nodes[1].clone())
}

/// Waits until the operation has adopted the failover, and switches writes to the other cluster and back. The
/// balancer's only server of `side` is the primary by then, and serves no reads.
async fn survives(scenario: &mut Scenario, side: Side, writer: Side) -> Result<()> {
    scenario.until_adopted(side).await?;
    scenario.poolers_point_to(writer).await?;
    scenario.until_repaired(writer).await?;
    let accept = format!("{},reads", switching::ACCEPT_WATCHED);
    for from in [writer, writer.other()] {
        scenario.fleet.pgleap_ok(&[switching::verb(from), &scenario.fleet.name, "--accept", &accept]).await?;
        ensure!(
            scenario.open_sides().await == [from.other()],
            "{:?} accept writes",
            scenario.open_sides().await
        );
    }
    Ok(())
}

/// Stops the load, and waits until the standby has replayed all of it, so that a failover loses nothing.
async fn stop_load_and_replay(scenario: &mut Scenario, side: Side) -> Result<Vec<Record>> {
    let records = scenario.stop_load().await?;
    let (leader, replica) = match side {
        Side::Old => (&scenario.fleet.old.nodes[0], &scenario.fleet.old.nodes[1]),
        Side::New => (&scenario.fleet.new[0], &scenario.fleet.new[1]),
    };
    replica.catch_up(leader).await?;
    Ok(records)
}

async fn require_writable(scenario: &Scenario, server: &Server) -> Result<()> {
    for database in &scenario.databases {
        ensure!(accepts_writes(&server.direct(database)).await, "{} rejects writes", server.name);
    }
    Ok(())
}

/// Starts a former primary as a standby of the new one, as Patroni does when its host returns.
pub async fn restart_as_standby(scenario: &Scenario, former: &Server, leader: &Server) -> Result<()> {
    std::fs::write(former.data_dir.join("standby.signal"), "")?;
    scenario.fleet.base.user.own(&former.data_dir.join("standby.signal"))?;
    let auto = former.data_dir.join("postgresql.auto.conf");
    let mut text = std::fs::read_to_string(&auto)?;
    // Of two values for a keyword, the last one counts.
    let sql = format!(
        "SELECT quote_literal(current_setting('primary_conninfo') || ' host={} port={} application_name={}')",
        leader.address, leader.port, former.name
    );
    let conninfo = leader.value("postgres", &sql).await?.context("no connection string")?;
    text.push_str(&format!("primary_conninfo = {conninfo}\n"));
    std::fs::write(&auto, text)?;
    former.start(&scenario.fleet.base).await
}

#[tokio::test(flavor = "multi_thread")]
async fn old_cluster_failover_before_switchover_is_survived() -> Result<()> {
    let mut scenario = ready_under_load().await?;
    let name = scenario.fleet.name.clone();
    let records = stop_load_and_replay(&mut scenario, Side::Old).await?;
    let promoted = fail_over(&scenario, Side::Old).await?;
    survives(&mut scenario, Side::Old, Side::Old).await?;
    require_writable(&scenario, &promoted).await?;

    // Dropping the former primary's slots requires its server. The error suggests starting it or abandoning its host.
    scenario.fleet.pgleap_ok(&["cancel", &name, "--yes"]).await?;
    let stopped = scenario.fleet.wait_stopped("the cancel to stop", LIMIT).await?;
    ensure!(stopped.reason.contains("pgleap abandon"), "{}", stopped.reason);
    let former = scenario.fleet.old.nodes[1].clone();
    restart_as_standby(&scenario, &former, &promoted).await?;
    scenario.fleet.pgleap_ok(&["retry", &name]).await?;
    scenario.fleet.wait_for("the end of the cancel", LIMIT, |s| s.state == "cancelled").await?;
    scenario.is_clean(&promoted).await?;
    let sql = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'pgleap%'";
    ensure!(
        former.value("postgres", sql).await?.as_deref() == Some("0"),
        "slots are left on {}",
        former.name
    );
    scenario.nothing_of_the_new_cluster()?;
    require_writable(&scenario, &promoted).await?;
    scenario.prove_on(&[&promoted], &records).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_cluster_failover_during_switchover_is_survived() -> Result<()> {
    const FENCED: &str = "switchover.fenced";
    let mut scenario = ready_under_load().await?;
    scenario.fleet.hold(COORDINATOR, FENCED)?;
    let command =
        scenario.fleet.begin(&["switchover", &scenario.fleet.name, "--accept", switching::ACCEPT_WATCHED]);
    eventually("the source to be fenced", LIMIT, || async {
        ensure!(!command.has_ended(), "the switchover ended before its source was fenced");
        Ok(scenario.fleet.is_held(COORDINATOR, FENCED)?.then_some(()))
    })
    .await?;
    let promoted = fail_over(&scenario, Side::Old).await?;
    scenario.fleet.release(COORDINATOR, FENCED)?;
    let ran = command.end(switching::SWITCHOVER_TIMEOUT).await?;
    ensure!(ran.code != 0, "the switchover succeeded without its source: {}", ran.text());
    survives(&mut scenario, Side::Old, Side::Old).await?;
    require_writable(&scenario, &promoted).await?;
    scenario.wait_until_fenced(scenario.fleet.new_leader(), DETECTION_TIMEOUT).await?;
    scenario.stop_load().await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_failover_before_switchover_is_survived() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let before = scenario.old_cluster().await?;
    scenario.prepare_for_switchover().await?;
    scenario.load(ledger::Options::light(100.0)).await?;
    scenario.write_more(100).await?;
    // That agent has the schemas as of the conversion.
    let former = scenario.fleet.new[0].name.clone();
    scenario.fleet.kill_agent(&former);
    let promoted = fail_over(&scenario, Side::New).await?;
    survives(&mut scenario, Side::New, Side::Old).await?;
    scenario.fleet.start_agent(&former).await?;
    scenario.wait_until_fenced(&promoted, DETECTION_TIMEOUT).await?;
    scenario.write_more(100).await?;
    scenario.fleet.pgleap_ok(&["validate", "ledger"]).await?;
    scenario.cancel().await?;
    scenario.write_more(100).await?;
    ensure!(scenario.failed() == 0, "clients of the old cluster saw failures");
    let records = scenario.stop_load().await?;
    scenario.as_found(&before).await?;
    let old: Vec<&Server> = scenario.fleet.old.nodes.iter().collect();
    old[1].catch_up(old[0]).await?;
    scenario.prove_on(&old, &records).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_cluster_failover_after_switchover_is_survived() -> Result<()> {
    let mut scenario = ready_under_load().await?;
    let name = scenario.fleet.name.clone();
    scenario.switch().await?;
    scenario.write_more(100).await?;
    // The primary's host is permanently lost.
    let former = scenario.fleet.old.nodes[0].name.clone();
    scenario.fleet.kill_agent(&former);
    let promoted = fail_over(&scenario, Side::Old).await?;
    survives(&mut scenario, Side::Old, Side::New).await?;
    scenario.wait_until_fenced(&promoted, DETECTION_TIMEOUT).await?;
    scenario.write_more(100).await?;

    let early = scenario.fleet.pgleap(&["abandon", &name, &former, "--yes"]).await?;
    ensure!(early.code != 0, "abandon succeeded before cancel or finish: {}", early.text());
    scenario.fleet.pgleap_ok(&["finish", &name, "--yes", "--no-wait", "--accept", "loss:redundancy"]).await?;
    scenario.fleet.pgleap_ok(&["abandon", &name, &former, "--yes"]).await?;
    scenario.fleet.wait_for("the end", LIMIT, |s| s.state == "finished").await?;
    scenario.write_more(100).await?;
    ensure!(scenario.failed() == 0, "clients of the new cluster saw failures");
    let left = scenario.fleet.events().await?;
    let left =
        left.iter().find(|event| event.kind == "abandoned").context("no event lists the abandoned steps")?;
    ensure!(left.message.contains("keep_traffic"), "{}", left.message);
    let records = scenario.stop_load().await?;
    for server in &scenario.fleet.new {
        scenario.is_clean(server).await?;
    }
    let new: Vec<&Server> = scenario.fleet.new.iter().collect();
    new[1].catch_up(new[0]).await?;
    scenario.prove_on(&new, &records).await?;
    // The retired cluster stays fenced.
    scenario.wait_until_fenced(&promoted, DETECTION_TIMEOUT).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_failover_after_switchover_is_survived() -> Result<()> {
    let mut scenario = ready_under_load().await?;
    let name = scenario.fleet.name.clone();
    scenario.switch().await?;
    scenario.write_more(100).await?;
    let records = stop_load_and_replay(&mut scenario, Side::New).await?;
    let promoted = fail_over(&scenario, Side::New).await?;
    survives(&mut scenario, Side::New, Side::New).await?;
    require_writable(&scenario, &promoted).await?;
    let cancel = scenario.fleet.pgleap(&["cancel", &name, "--yes"]).await?;
    ensure!(cancel.code != 0, "the new cluster's writes would be lost: {}", cancel.text());
    scenario.fleet.pgleap_ok(&["finish", &name, "--yes", "--no-wait", "--accept", "loss:redundancy"]).await?;
    let stopped = scenario.fleet.wait_stopped("the finish to stop", LIMIT).await?;
    ensure!(stopped.reason.contains("pgleap abandon"), "{}", stopped.reason);
    let former = scenario.fleet.new[1].name.clone();
    scenario.fleet.pgleap_ok(&["abandon", &name, &former, "--yes"]).await?;
    scenario.fleet.wait_for("the end", LIMIT, |s| s.state == "finished").await?;
    scenario.is_clean(&promoted).await?;
    scenario.is_clean_and_fenced(scenario.fleet.old.primary()).await?;
    require_writable(&scenario, &promoted).await?;
    scenario.prove_on(&[&promoted], &records).await?;
    scenario.fleet.passed();
    Ok(())
}
