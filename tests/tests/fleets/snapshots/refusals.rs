//! What stops an operation, and what the operator can do then.

use anyhow::{Result, ensure};
use pgleap_proto::Code;
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::pgleap::describe;
use pgleap_tests::harness::rds::{Order, RdsOptions, ReportedLsn, Service, TARGET};
use pgleap_tests::ledger;
use pgleap_tests::managed::from_snapshot;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::Side;

use super::inherited::start_and_interrupt;
use super::judge::{self, Found};
use crate::managed::journeys::run;

/// Returns what `status` says then.
async fn stops_with(scenario: &Scenario, code: Code) -> Result<String> {
    let is_done = |status: &pgleap_proto::fleet::OperationStatus| status.steps_done == status.steps_total;
    let ended = scenario.fleet.wait_for("a stop", LIMIT, |status| !status.code.is_empty() || is_done(status));
    let status = ended.await?;
    judge::resources(scenario)?;
    ensure!(status.diagnostic().code() == Some(code), "not {code:?}: {}", describe(&status));
    Ok(serde_json::to_string(&status)?)
}

fn require_old_version(scenario: &Scenario) -> Result<()> {
    let version = &judge::resources(scenario)?[&format!("instance {TARGET}")]["EngineVersion"];
    ensure!(version.as_str().is_some_and(|version| version.starts_with("15.")), "the copy has {version}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_precheck_is_shown_and_retried() -> Result<()> {
    const REASON: &str = "a table has a column of type regproc";
    run(from_snapshot(RdsOptions::of(Service::Rds), "18", 1), async |scenario| {
        scenario.load(ledger::Options::light(10.0)).await?;
        scenario.fleet.rds()?.order(Order::PrecheckFailure(REASON))?;
        scenario.start().await?;
        let status = stops_with(scenario, Code::ProviderUpgradeFailed).await?;
        ensure!(status.contains(REASON), "{status}");
        require_old_version(scenario)?;

        scenario.fleet.rds()?.order(Order::PrecheckFailure(""))?;
        scenario.fleet.pgleap_ok(&["retry", &scenario.fleet.name]).await?;
        scenario.fleet.wait_done(LIMIT).await?;
        judge::require_inherited(scenario, &[]).await?;
        judge::require_extensions_and_statistics(scenario).await?;
        let records = scenario.stop_load().await?;
        scenario.prove_both_sides(Side::Old, &records).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_lsn_stops_before_the_upgrade() -> Result<()> {
    let rds = RdsOptions { lsn: ReportedLsn::Wrong, ..RdsOptions::of(Service::Rds) };
    run(from_snapshot(rds, "18", 1), async |scenario| {
        scenario.load(ledger::Options::light(20.0)).await?;
        let found = Found::take(scenario).await?;
        scenario.start().await?;
        let status = stops_with(scenario, Code::SnapshotPositionUnknown).await?;
        ensure!(status.contains("the provider reports"), "{status}");
        require_old_version(scenario)?;
        scenario.cancel().await?;
        found.require_same(scenario).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn write_to_the_copy_stops_before_the_upgrade() -> Result<()> {
    run(from_snapshot(RdsOptions::of(Service::Aurora), "18", 1), async |scenario| {
        let found = Found::take(scenario).await?;
        let write =
            scenario.leader(Side::New).execute("shop", "INSERT INTO shop.customers (mail) VALUES ('stray')");
        start_and_interrupt(scenario, "convert.find_position", write).await?;
        let status = stops_with(scenario, Code::SnapshotPositionUnknown).await?;
        ensure!(status.contains("which the old primary lacks"), "{status}");
        scenario.cancel().await?;
        found.require_same(scenario).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_instance_is_neither_adopted_nor_deleted() -> Result<()> {
    run(from_snapshot(RdsOptions::of(Service::Rds), "18", 1), async |scenario| {
        let (fleet, rds) = (&scenario.fleet, scenario.fleet.rds()?);
        rds.order(Order::AddStranger(TARGET))?;
        let (findings, ran) = fleet.check(&["--quick"]).await?;
        let mut errors = findings.iter().filter(|finding| finding.severity() == Severity::Error);
        ensure!(errors.any(|error| format!("{error:?}").contains(TARGET)), "{}", ran.text());
        rds.order(Order::RemoveStranger(TARGET))?;

        let mut found = Found::take(scenario).await?;
        let held = fleet.hold_phase("seed").await?;
        scenario.start().await?;
        fleet.held(&held.process, &held.name, LIMIT).await?;
        rds.order(Order::AddStranger(TARGET))?;
        found.resources = judge::resources(scenario)?;
        fleet.release(&held.process, &held.name)?;
        stops_with(scenario, Code::ForeignResource).await?;
        scenario.cancel().await?;
        found.require_same(scenario).await
    })
    .await
}
