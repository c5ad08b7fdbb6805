//! What goes on at the gate between the two sides is known there, and a switchover asks before anybody waits.
//!
//! Claims, all on one fleet and under load: a column that was added on the side that writes only is told within ten seconds, with
//! database, table and the server's own sentence; so is a change that found no row; with either, and while a purge of a table with
//! REPLICA IDENTITY FULL is being applied, a switchover is refused and no client waits. What is cured clears by itself. After the
//! switchover the same holds for the way back; its cure, typed as it is told, opens it again. No row is lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::{FollowerProblem, OperationStatus};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::pgleap::Ran;
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, ACCEPT, SHORT_DEADLINES, SWITCHOVER_TIMEOUT, Side, repair};

/// From the event to the status.
const KNOWN: Duration = Duration::from_secs(10);
/// From the cure to the status: a worker tries again every five seconds.
const CURED: Duration = Duration::from_secs(20);
/// Many times a pause that succeeds, and a fraction of one that waits for what never comes.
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

    let mut refused = vec![added_column(&scenario).await.context("a column that only one side has")?];
    refused.push(purge(&scenario).await.context("a purge that is being applied")?);
    refused.push(missing_row(&scenario).await.context("a row that only one side has")?);
    let accept = format!("{ACCEPT},conflicts");
    let name = scenario.fleet.name.clone();
    let moved =
        scenario.fleet.begin(&["switchover", &name, "--accept", &accept]).end(SWITCHOVER_TIMEOUT).await?;
    ensure!(moved.code == 0, "{}", moved.text());
    scenario.poolers_point_to(Side::New).await?;
    refused.push(way_back(&scenario).await.context("a value that the old major does not have")?);
    let counted = "SELECT sum(confl_update_missing)::text FROM pg_stat_subscription_stats";
    let counted = scenario.leader(Side::New).value("postgres", counted).await?;
    ensure!(counted.as_deref() == Some("0"), "what was accepted would be told of again: {counted:?}");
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
        ensure!(old == new && old.is_some(), "{table}: {old:?} on the old side, {new:?} on the new one");
    }
    scenario.fleet.passed();
    Ok(())
}

/// Times by the clock of the load.
type Window = (Duration, Duration);

async fn added_column(scenario: &Scenario) -> Result<Window> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    let column = "ALTER TABLE shop.coupon ADD COLUMN note text";
    // DDL comes along, unless its session keeps it here.
    old.execute(DATABASE, &format!("SET pgleap.local = on; {column}")).await?;
    old.execute(DATABASE, "INSERT INTO shop.coupon VALUES (11, 'c11', 'new')").await?;
    let (status, problem) = known(scenario, "apply-failing").await?;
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

/// Few bytes that take long, typed at once: nothing tells yet that they do.
async fn purge(scenario: &Scenario) -> Result<Window> {
    let new = scenario.leader(Side::New);
    // However quick the machine is, it is being applied until this ends.
    let holding = new.connect(DATABASE).await?;
    holding.batch_execute("SET default_transaction_read_only = off").await?;
    holding.batch_execute("BEGIN; LOCK TABLE shop.visit IN SHARE MODE").await?;
    scenario.leader(Side::Old).execute(DATABASE, "DELETE FROM shop.visit").await?;
    let (window, ran) = refused(scenario, Side::Old).await?;
    ensure!(ran.stderr.contains("--accept lag"), "{}", ran.text());
    holding.batch_execute("COMMIT").await?;
    eventually("the purge on the new side", Duration::from_secs(300), || async {
        let left = new.value(DATABASE, "SELECT count(*) FROM shop.visit").await?;
        Ok((left.as_deref() == Some("0")).then_some(()))
    })
    .await?;
    cleared(scenario, "apply-slow").await?;
    Ok(window)
}

async fn missing_row(scenario: &Scenario) -> Result<Window> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    // As if it had never arrived: what is written by hand would be found, and would stop the operation.
    repair(new, DATABASE, "DELETE FROM shop.coupon WHERE id = 1").await?;
    old.execute(DATABASE, "UPDATE shop.coupon SET code = 'used' WHERE id = 1").await?;
    let (_, problem) = known(scenario, "conflicts").await?;
    ensure!(problem.message.contains("update_missing") && problem.table == "shop.coupon", "{problem:?}");
    let (window, ran) = refused(scenario, Side::Old).await?;
    ensure!(ran.stderr.contains("--accept conflicts"), "{}", ran.text());
    // As the cure says.
    repair(new, DATABASE, "INSERT INTO shop.coupon VALUES (1, 'used', NULL)").await?;
    Ok(window)
}

async fn way_back(scenario: &Scenario) -> Result<Window> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    new.execute(DATABASE, "INSERT INTO shop.deadline VALUES (1, 'infinity')").await?;
    let (_, problem) = known(scenario, "apply-failing").await?;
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

/// The status tells of such a problem in time.
async fn known(scenario: &Scenario, kind: &str) -> Result<(OperationStatus, FollowerProblem)> {
    let found = eventually(kind, KNOWN, || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no operation")?;
        let problem = status.problems.iter().find(|problem| problem.kind == kind).cloned();
        Ok(problem.map(|problem| (status, problem)))
    });
    scenario.explain(found.await).await
}

async fn cleared(scenario: &Scenario, kind: &str) -> Result<()> {
    let what = format!("the end of {kind}");
    let gone = eventually(&what, CURED, || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no operation")?;
        Ok(status.problems.iter().all(|problem| problem.kind != kind).then_some(()))
    });
    scenario.explain(gone.await).await
}

/// The verb that moves writes away from that side is refused, and tries nothing.
async fn refused(scenario: &Scenario, from: Side) -> Result<(Window, Ran)> {
    let began = scenario.elapsed();
    let ran = scenario.try_switch(from).await?;
    ensure!(ran.code == 1, "{} ended with {}: {}", switching::verb(from), ran.code, ran.text());
    Ok(((began, scenario.elapsed()), ran))
}
