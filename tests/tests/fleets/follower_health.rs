//! Replication between the clusters is monitored, and a switchover checks it before pausing any client. All cases run
//! on one fleet under load.
//!
//! Verifies that:
//! - a column added only on the publisher is reported within ten seconds, with database, table and server error;
//! - so is a change whose target row is missing;
//! - either problem, or a bulk delete with REPLICA IDENTITY FULL that is still being applied, blocks a switchover
//!   without pausing clients;
//! - a problem clears automatically once it is fixed;
//! - the same holds for reverse replication, which the statement in the hint repairs;
//! - frozen agents need attention, and no switchover is suggested meanwhile;
//! - no row is lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use pgleap_proto::fleet::{FollowerProblem, OperationStatus};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::pgleap::Ran;
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, ACCEPT, SHORT_DEADLINES, SWITCHOVER_TIMEOUT, Side, repair};

/// Time allowed for a problem to appear in the status.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a fixed problem to clear. An apply worker retries every five seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Much longer than a successful pause, and much shorter than one that times out.
const NO_PAUSE: Duration = Duration::from_secs(2);
const DATABASE: &str = "shop";

const TABLES: &str = "
    SET ROLE app;
    CREATE TABLE shop.coupon (id int PRIMARY KEY, code text);
    INSERT INTO shop.coupon SELECT n, 'c' || n FROM generate_series(1, 10) n;
    CREATE TABLE shop.deadline (id int PRIMARY KEY, grace interval);
    CREATE TABLE shop.visit (page int, at timestamptz DEFAULT now());
    ALTER TABLE shop.visit REPLICA IDENTITY FULL;
    INSERT INTO shop.visit SELECT n FROM generate_series(1, 30000) n;";

#[tokio::test(flavor = "multi_thread")]
async fn switchover_is_refused_while_replication_fails_or_lags() -> Result<()> {
    let mut scenario = Scenario::ready(&SHORT_DEADLINES).await?;
    scenario.leader(Side::Old).execute(DATABASE, TABLES).await?;
    scenario.drain(Side::Old).await?;
    scenario.load(ledger::Options::light(25.0)).await?;
    scenario.fleet.pgleap_ok(&["watch", &scenario.fleet.name, "--until-idle"]).await?;

    frozen_agents(&scenario).await.context("frozen agents of both primaries")?;
    let mut refused = vec![added_column(&scenario).await.context("a column that only one cluster has")?];
    refused.push(purge(&scenario).await.context("a purge that is being applied")?);
    refused.push(missing_row(&scenario).await.context("a row that only one cluster has")?);
    let accept = format!("{ACCEPT},conflicts");
    let name = scenario.fleet.name.clone();
    let moved =
        scenario.fleet.begin(&["switchover", &name, "--accept", &accept]).end(SWITCHOVER_TIMEOUT).await?;
    ensure!(moved.code == 0, "{}", moved.text());
    scenario.poolers_point_to(Side::New).await?;
    refused.push(
        reverse_replication_fails(&scenario).await.context("a value that the old major does not have")?,
    );
    let counted = "SELECT sum(confl_update_missing)::text FROM pg_stat_subscription_stats";
    let counted = scenario.leader(Side::New).value("postgres", counted).await?;
    ensure!(counted.as_deref() == Some("0"), "what was accepted would be reported again: {counted:?}");
    scenario.switch().await?;

    scenario.write_more(100).await?;
    let records = scenario.stop_load().await?;
    for record in &records {
        record.none_failed()?;
        for (from, to) in &refused {
            let waited = record.stall(*from, *to);
            ensure!(waited < NO_PAUSE, "clients waited {waited:?} for a switchover that was refused");
        }
    }
    scenario.prove_both_sides(Side::Old, &records).await?;
    for table in ["coupon", "visit"] {
        let sql = format!(
            "SELECT count(*) || ' ' || coalesce(sum(hashtextextended(t::text, 0)), 0) FROM shop.{table} t"
        );
        let old = scenario.leader(Side::Old).value(DATABASE, &sql).await?;
        let new = scenario.leader(Side::New).value(DATABASE, &sql).await?;
        ensure!(old == new && old.is_some(), "{table}: {old:?} on the old cluster, {new:?} on the new one");
    }
    scenario.fleet.passed();
    Ok(())
}

async fn frozen_agents(scenario: &Scenario) -> Result<()> {
    let fleet = &scenario.fleet;
    let primaries = [Side::Old, Side::New].map(|side| scenario.leader(side).name.clone());
    let signal = |signal: Signal| primaries.iter().try_for_each(|host| fleet.signal_agent(host, signal));
    let watch = ["watch", fleet.name.as_str(), "--until-idle"];
    signal(Signal::SIGSTOP)?;
    let status = eventually("both primaries to be unknown", Duration::from_secs(40), || async {
        let status = fleet.status(&fleet.name).await?.context("no operation")?;
        let is_reported = |name: &String| {
            status.problems.iter().any(|one| one.message.contains(&format!("the state of node \"{name}\"")))
        };
        let both = primaries.iter().all(is_reported);
        Ok(both.then_some(status))
    })
    .await;
    let watched = fleet.pgleap(&watch).await;
    signal(Signal::SIGCONT)?;

    let (status, watched) = (status?, watched?);
    ensure!(status.needs_attention && !status.next.contains("switchover"), "{status:?}");
    ensure!(watched.code == 7, "{}: {}", watched.code, watched.text());
    let nodes = status.traffic.context("no traffic")?.nodes;
    for node in nodes.iter().filter(|node| primaries.contains(&node.name)) {
        ensure!(node.lag_bytes < 0 && node.fence_unknown && node.age_seconds >= Some(15.0), "{node:?}");
    }
    cleared(scenario, "unknown").await?;
    fleet.pgleap_ok(&watch).await.map(drop)
}

/// Start and end, relative to the start of the load.
type Window = (Duration, Duration);

async fn added_column(scenario: &Scenario) -> Result<Window> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    let column = "ALTER TABLE shop.coupon ADD COLUMN note text";
    // DDL is replicated unless its session sets `pgleap.local`.
    old.execute(DATABASE, &format!("SET pgleap.local = on; {column}")).await?;
    old.execute(DATABASE, "INSERT INTO shop.coupon VALUES (11, 'c11', 'new')").await?;
    let (status, problem) = wait_for_problem(scenario, "apply-failing").await?;
    ensure!(problem.table == "shop.coupon" && problem.database == DATABASE, "{problem:?}");
    ensure!(problem.message.contains("is missing replicated column: \"note\""), "{problem:?}");
    ensure!(status.code == "PGL-3101" && problem.code == status.code, "{status:?}");
    ensure!(status.needs_attention && status.state == "waiting", "{status:?}");
    let shown = scenario.fleet.pgleap(&["status", &scenario.fleet.name]).await?;
    ensure!(shown.code == 0 && shown.stdout.contains("needs attention"), "{}", shown.text());
    let watched = scenario.fleet.pgleap(&["watch", &scenario.fleet.name, "--until-idle"]).await?;
    ensure!(watched.code == 7, "{}: {}", watched.code, watched.text());

    let (window, ran) = refused(scenario, Side::Old).await?;
    ensure!(ran.stderr.contains("is missing replicated column: \"note\""), "{}", ran.text());
    repair(new, DATABASE, column).await?;
    cleared(scenario, "apply-failing").await?;
    Ok(window)
}

/// A change that waits for a lock. The switchover is requested at once, before the lag shows in the status.
async fn purge(scenario: &Scenario) -> Result<Window> {
    let new = scenario.leader(Side::New);
    let holding = new.connect(DATABASE).await?;
    holding.batch_execute("SET default_transaction_read_only = off").await?;
    holding.batch_execute("BEGIN; LOCK TABLE shop.visit IN SHARE MODE").await?;
    scenario.leader(Side::Old).execute(DATABASE, "DELETE FROM shop.visit").await?;
    let (window, ran) = refused(scenario, Side::Old).await?;
    let pid: i32 = holding.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    let names_the_holder = ran.stderr.contains(&format!("process {pid} holds a lock"));
    ensure!(names_the_holder && !ran.stderr.contains("--accept lag"), "{}", ran.text());
    holding.batch_execute("COMMIT").await?;
    eventually("the purge on the new cluster", Duration::from_secs(300), || async {
        let left = new.value(DATABASE, "SELECT count(*) FROM shop.visit").await?;
        Ok((left.as_deref() == Some("0")).then_some(()))
    })
    .await?;
    cleared(scenario, "apply-slow").await?;
    Ok(window)
}

async fn missing_row(scenario: &Scenario) -> Result<Window> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    // Simulate a row that never arrived. An ordinary local write would be detected, and would stop the operation.
    repair(new, DATABASE, "DELETE FROM shop.coupon WHERE id = 1").await?;
    old.execute(DATABASE, "UPDATE shop.coupon SET code = 'used' WHERE id = 1").await?;
    let (_, problem) = wait_for_problem(scenario, "conflicts").await?;
    ensure!(problem.message.contains("update_missing") && problem.table == "shop.coupon", "{problem:?}");
    let (window, ran) = refused(scenario, Side::Old).await?;
    ensure!(ran.stderr.contains("--accept conflicts"), "{}", ran.text());
    // Follow the hint.
    repair(new, DATABASE, "INSERT INTO shop.coupon VALUES (1, 'used', NULL)").await?;
    Ok(window)
}

async fn reverse_replication_fails(scenario: &Scenario) -> Result<Window> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    new.execute(DATABASE, "INSERT INTO shop.deadline VALUES (1, 'infinity')").await?;
    let (_, problem) = wait_for_problem(scenario, "apply-failing").await?;
    ensure!(problem.code == "PGL-3104", "{problem:?}");
    ensure!(problem.message.contains("interval") && problem.table == "shop.deadline", "{problem:?}");
    let (window, ran) = refused(scenario, Side::New).await?;
    ensure!(ran.stderr.contains("PGL-3104"), "{}", ran.text());
    let skip = problem.cure.rfind("ALTER SUBSCRIPTION ").context("the hint has no statement")?;
    repair(old, DATABASE, &problem.cure[skip..]).await?;
    repair(old, DATABASE, "INSERT INTO shop.deadline VALUES (1, '1000 years')").await?;
    cleared(scenario, "apply-failing").await?;
    Ok(window)
}

/// Waits until the status reports a problem of this kind.
async fn wait_for_problem(scenario: &Scenario, kind: &str) -> Result<(OperationStatus, FollowerProblem)> {
    let found = eventually(kind, DETECTION_TIMEOUT, || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no operation")?;
        let problem = status.problems.iter().find(|problem| problem.kind == kind).cloned();
        Ok(problem.map(|problem| (status, problem)))
    });
    scenario.explain(found.await).await
}

async fn cleared(scenario: &Scenario, kind: &str) -> Result<()> {
    let what = format!("the end of {kind}");
    let gone = eventually(&what, RECOVERY_TIMEOUT, || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no operation")?;
        Ok(status.problems.iter().all(|problem| problem.kind != kind).then_some(()))
    });
    scenario.explain(gone.await).await
}

/// Verifies that a switchover away from `from` is refused without an attempt.
async fn refused(scenario: &Scenario, from: Side) -> Result<(Window, Ran)> {
    let began = scenario.elapsed();
    let ran = scenario.try_switch(from).await?;
    ensure!(ran.code == 1, "{} exited with {}: {}", switching::verb(from), ran.code, ran.text());
    Ok(((began, scenario.elapsed()), ran))
}
