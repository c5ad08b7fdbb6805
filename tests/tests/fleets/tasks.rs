//! The agents' background work is visible: its failures, its actions, and the statements that it leaves to the operator.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use pgleap_proto::Code;
use pgleap_proto::fleet::OperationStatus;
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::eventually;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::swarm::REPORT_LIMIT;
use pgleap_tests::swarm::application::{Application, DATABASE};
use pgleap_tests::switching::{self, Side};

const LOCAL: &str = "SET transaction_read_only = off; SET pgleap.local = on;";

async fn until_clean(scenario: &Scenario) -> Result<OperationStatus> {
    let is_clean = |status: &OperationStatus| {
        status.headline.is_empty()
            && status.tasks.iter().any(|task| task.name == "unreplicated-data")
            && status.tasks.iter().all(|task| task.failures == 0 && !task.last_success.is_empty())
    };
    scenario.fleet.wait_for("all tasks to succeed", TIMEOUT, is_clean).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_task_that_fails_or_panics_is_shown_and_recovers() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let fleet = &scenario.fleet;
    let tasks = until_clean(&scenario).await?.tasks;
    let names = BTreeSet::from_iter(tasks.iter().map(|task| task.name.as_str()));
    println!("{names:?}");
    for name in &names {
        ensure!(
            include_str!("../../../docs/design/tasks.md").contains(&format!("`{name}`")),
            "{name} is not documented"
        );
    }
    for (kind, text) in [("error", "failure injected"), ("panic", "panic injected")] {
        tasks
            .iter()
            .try_for_each(|task| fleet.set_failpoint(&task.host, &format!("task@{}", task.name), kind))?;
        let status = fleet.wait_for("all tasks to be reported", REPORT_LIMIT, |status| {
            tasks.iter().all(|task| {
                let is_optional =
                    ["migration", "promotion", "ranges", "trailing-slots"].contains(&task.name.as_str());
                let mut own =
                    status.tasks.iter().filter(|one| one.host == task.host && one.name == task.name);
                let mut shown =
                    status.problems.iter().filter(|one| one.needs_attention && one.message.contains(text));
                own.any(|one| {
                    one.failures > 0
                        && one.last_error.as_ref().is_some_and(|error| error.message.contains(text))
                }) && (is_optional || shown.any(|one| one.subject.split(", ").any(|name| name == task.name)))
            })
        });
        ensure!(status.await?.needs_attention);
        fleet.clear_failpoints()?;
        until_clean(&scenario).await?;
    }
    scenario.switch().await?;
    scenario.leader(Side::New).stop(&fleet.base).await?;
    eventually("the outage in the first line", REPORT_LIMIT, async || {
        Ok(fleet
            .pgleap_ok(&["status", "ledger"])
            .await?
            .starts_with("ledger: no server accepts writes")
            .then_some(()))
    })
    .await?;
    scenario.fleet.passed();
    Ok(())
}

/// Waits for a problem, and returns the id in its hint.
async fn left(scenario: &Scenario, code: Code) -> Result<String> {
    let id = |status: &OperationStatus| {
        let problem = status.problems.iter().find(|one| one.code == code.to_string())?;
        Some(problem.cure.split_once("pgleap ddl done ledger ")?.1[..36].to_owned())
    };
    id(&scenario
        .fleet
        .wait_for("a statement to be left", REPORT_LIMIT, |status| id(status).is_some())
        .await?)
    .context("no id")
}

#[tokio::test(flavor = "multi_thread")]
async fn index_is_built_before_ready_and_the_operator_resolves_what_is_left() -> Result<()> {
    let mut scenario = Scenario::begin(Options { rows: 50, ..switching::options(&[]) }).await?;
    let fleet = &scenario.fleet;
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    let application = Application::start(&scenario, &[]).await?;
    let hold = fleet.hold_phase("convert").await?;
    scenario.start().await?;
    fleet.held(&hold.process, &hold.name, LIMIT).await?;
    application.migrate("constraint").await?;
    fleet.release(&hold.process, &hold.name)?;
    fleet.wait_done(LIMIT).await?;
    eventually("the agent's event in the report", REPORT_LIMIT, async || {
        Ok(fleet.pgleap_ok(&["report", "ledger"]).await?.contains("ran CREATE INDEX of").then_some(()))
    })
    .await?;

    let ddl = async |verb, id: &str| fleet.pgleap_ok(&["ddl", verb, "ledger", id]).await;
    new.execute(DATABASE, &format!("{LOCAL} CREATE VIEW swarm.v AS SELECT 1")).await?;
    old.execute(DATABASE, "SET ROLE app; CREATE VIEW swarm.v AS SELECT 2").await?;
    let id = left(&scenario, Code::DdlNotReplicated).await?;
    ensure!(ddl("show", "").await?.contains("CREATE VIEW swarm.v AS SELECT 2"));
    ensure!(ddl("retry", &id).await.is_err_and(|error| error.to_string().contains("already exists")));
    ensure!(ddl("done", "'; --").await.is_err_and(|error| error.to_string().contains("no statement")));
    new.execute(DATABASE, &format!("{LOCAL} DROP VIEW swarm.v")).await?;
    ddl("retry", &id).await?;
    ensure!(
        new.until(DATABASE, "SELECT concat((TABLE swarm.v), viewowner) FROM pg_views WHERE viewname = 'v'")
            .await?
            == "2app"
    );

    for (sql, code) in [
        ("CREATE TYPE swarm.t AS (a int)", Code::ApplyFailed),
        ("CREATE VIEW swarm.w AS SELECT 3", Code::DdlNotReplicated),
    ] {
        new.execute(DATABASE, &format!("{LOCAL} {sql}")).await?;
        old.execute(DATABASE, sql).await?;
        let id = left(&scenario, code).await?;
        ensure!(ddl("show", &id).await?.contains(sql));
        ddl("done", &id).await?;
    }
    until_clean(&scenario).await?;
    scenario.switch().await?;
    scenario.switch().await?;
    scenario.fleet.passed();
    Ok(())
}
