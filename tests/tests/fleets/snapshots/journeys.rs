//! Whole operations under load, with a crash of the agent at every step.

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::states::OperationState;
use pgleap_tests::crashes::{Crash, CrashInjector, CrashScope, Victim};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::pgleap::describe;
use pgleap_tests::harness::rds::{Order, RdsOptions, ReportedLsn, SOURCE, Service};
use pgleap_tests::ledger;
use pgleap_tests::managed::from_snapshot;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::Side;

use super::judge::{self, Found};
use crate::managed::journeys::{PRIVILEGES, migrate, run, switch_and_finish};

/// The host of all nodes.
pub const HOST: &str = "o1";

const EVENT_TRIGGERS: &str = "
    CREATE FUNCTION public.audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
    ALTER FUNCTION public.audit OWNER TO postgres;
    SET ROLE postgres;
    CREATE EVENT TRIGGER audit ON ddl_command_end WHEN TAG IN ('CREATE VIEW', 'DROP VIEW') EXECUTE FUNCTION public.audit();
    CREATE EVENT TRIGGER \"Dormant One\" ON sql_drop EXECUTE FUNCTION public.audit();
    ALTER EVENT TRIGGER \"Dormant One\" DISABLE;
    COMMENT ON EVENT TRIGGER audit IS 'it''s the auditors'''";
const DESCRIBE_EVENT_TRIGGERS: &str = "SELECT array_agg((evtname, evtevent, evttags, evtenabled, evtowner::regrole, \
    evtfoid::regproc, obj_description(oid, 'pg_event_trigger')) ORDER BY evtname) FROM pg_event_trigger WHERE evtname !~ '^pgleap'";

/// Adds a subscription whose publisher is down, so that its worker starts again and again.
async fn subscribe(scenario: &Scenario) -> Result<()> {
    let nowhere = scenario.fleet.base.make_dir("publisher")?;
    let sql = format!(
        "SET ROLE postgres; CREATE SUBSCRIPTION feed CONNECTION 'host={} password=none' PUBLICATION feed WITH (connect = false); \
         ALTER SUBSCRIPTION feed ENABLE",
        nowhere.display()
    );
    scenario.leader(Side::Old).execute("shop", &sql).await
}

fn require_subscription_only_on_old(scenario: &Scenario) -> Result<()> {
    for side in [Side::Old, Side::New] {
        let log = scenario.fleet.base.join(format!("log/postgres-{}.log", scenario.leader(side).name));
        let has_run = std::fs::read_to_string(log)?.contains("subscription \"feed\" has started");
        ensure!(has_run == (side == Side::Old), "the subscription has run on {side:?}: {has_run}");
    }
    Ok(())
}

/// pgleap does not move it, so the operator drops it before a switchover.
async fn unsubscribe(scenario: &Scenario) -> Result<()> {
    let sql = "ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE); DROP SUBSCRIPTION feed";
    scenario.leader(Side::Old).execute("shop", sql).await
}

/// Makes the agent abort at every step, at its failpoints from `first` on in turn. Only a finish reaches the last phase.
async fn arm(scenario: &Scenario, scope: CrashScope, first: usize) -> Result<CrashInjector> {
    let mut next = first;
    let choose = |_: &str| {
        next += 1;
        Crash { victim: Victim::Agent, failpoint: (next - 1) % 5 }
    };
    CrashInjector::arm_some(&scenario.fleet, scope, |step| !step.starts_with("retire."), choose).await
}

/// No crash may stop the operation.
async fn crash_until(
    scenario: &mut Scenario,
    injector: &mut CrashInjector,
    is_over: impl Fn(&OperationStatus) -> bool,
) -> Result<()> {
    let is_over = |status: &OperationStatus| is_over(status) || status.is(OperationState::Stopped);
    let status = injector.run_with_crashes(&mut scenario.fleet, is_over).await?;
    scenario.fleet.rds()?.account()?;
    ensure!(!status.is(OperationState::Stopped), "{}", describe(&status));
    Ok(())
}

/// Waits until the provider holds a resource, and kills the agent there.
async fn crash_when_held(scenario: &mut Scenario) -> Result<()> {
    let rds = scenario.fleet.rds()?;
    eventually("the provider to hold a resource", LIMIT, || async { Ok(rds.account()?.held.pop()) }).await?;
    scenario.fleet.kill_agent(HOST);
    scenario.fleet.start_agent(HOST).await
}

/// Runs all steps under load. While the provider creates the copy, and while it upgrades it, `status` says so, the
/// agent is killed, and the application migrates.
async fn upgrade_with_crashes(scenario: &mut Scenario, first: usize) -> Result<()> {
    scenario.load(ledger::Options { rate: 10.0, ..ledger::Options::default() }).await?;
    let mut injector = arm(scenario, CrashScope::Upgrade, first).await?;
    scenario.fleet.rds()?.order(Order::Holds(&["creating"]))?;
    scenario.start().await?;
    for (state, year, next) in [("creating", 2029, &["upgrading"][..]), ("upgrading", 2030, &[])] {
        let is_shown = |status: &OperationStatus| {
            let mut shown = status.steps.iter().filter_map(|step| step.progress.as_ref());
            shown.any(|progress| progress.message.contains(&format!("is in state \"{state}\"")))
        };
        crash_until(scenario, &mut injector, is_shown).await?;
        crash_when_held(scenario).await?;
        migrate(scenario, year).await?;
        scenario.fleet.rds()?.order(Order::Holds(next))?;
    }
    crash_until(scenario, &mut injector, |status| status.steps_done == status.steps_total).await?;
    println!("{}", injector.report(&scenario.fleet).await?);
    scenario.fleet.clear_failpoints()?;
    judge::require_inherited(scenario, &[]).await?;
    judge::require_extensions_and_statistics(scenario).await
}

async fn finish_and_remove_old(scenario: &mut Scenario) -> Result<()> {
    scenario.fleet.rds()?.order(Order::Holds(&["deleting"]))?;
    let finish = scenario.fleet.begin(&["finish", &scenario.fleet.name, "--yes", "--remove-old"]);
    let is_held = || scenario.fleet.rds()?.account().map(|account| !account.held.is_empty());
    eventually("a deletion", LIMIT, || async { Ok((finish.has_ended() || is_held()?).then_some(())) })
        .await?;
    if !finish.has_ended() {
        crash_when_held(scenario).await?;
    }
    scenario.fleet.rds()?.order(Order::Holds(&[]))?;
    let ran = finish.end(LIMIT).await?;
    ensure!(ran.code == 0, "{}", ran.text());
    Ok(())
}

fn final_snapshot(scenario: &Scenario) -> Result<String> {
    let mut names = judge::resources(scenario)?.into_keys();
    names.find(|name| name.contains(&format!("snapshot {SOURCE}-final-"))).context("no final snapshot")
}

#[tokio::test(flavor = "multi_thread")]
async fn rds_from_15_to_18_and_removal_of_the_old_instance() -> Result<()> {
    let rds = RdsOptions { throttle_every: 11, is_protected: false, ..RdsOptions::of(Service::Rds) };
    run(from_snapshot(rds, "18", 2), async |scenario| {
        let old = scenario.leader(Side::Old);
        old.execute("shop", EVENT_TRIGGERS).await?;
        let triggers = old.value("shop", DESCRIBE_EVENT_TRIGGERS).await?;
        let privileges = old.value("shop", PRIVILEGES).await?;
        subscribe(scenario).await?;
        upgrade_with_crashes(scenario, 0).await?;
        require_subscription_only_on_old(scenario)?;
        unsubscribe(scenario).await?;
        let finish = async |scenario: &mut Scenario| {
            finish_and_remove_old(scenario).await?;
            let new = scenario.leader(Side::New);
            let found = new.value("shop", DESCRIBE_EVENT_TRIGGERS).await?;
            ensure!(found == triggers, "{triggers:?} became {found:?}");
            // Any other event trigger is one that pgleap has left.
            new.execute("shop", "DROP FUNCTION public.audit CASCADE").await
        };
        switch_and_finish(scenario, privileges, finish).await?;

        require_subscription_only_on_old(scenario)?;
        let account = scenario.fleet.rds()?.account()?;
        ensure!(account.calls.iter().any(|call| call.error == "Throttling"), "no call was throttled");
        judge::require_released(scenario, [final_snapshot(scenario)?, format!("group {SOURCE}")])?;
        judge::require_once(
            scenario,
            &["CreateDBSnapshot", "RestoreDBInstanceFromDBSnapshot", "CreateDBInstanceReadReplica"],
        )
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn aurora_from_15_to_18_without_inherited_slots_and_later_removal() -> Result<()> {
    let rds = RdsOptions { keeps_slots: false, is_protected: false, ..RdsOptions::of(Service::Aurora) };
    run(from_snapshot(rds, "18", 2), async |scenario| {
        let before = judge::resources(scenario)?;
        let privileges = scenario.leader(Side::Old).value("shop", PRIVILEGES).await?;
        upgrade_with_crashes(scenario, 2).await?;
        switch_and_finish(scenario, privileges, async |scenario| scenario.finish().await).await?;

        let after = judge::resources(scenario)?;
        for (name, resource) in &before {
            ensure!(after.get(name) == Some(resource), "{resource:#} became {:#?}", after.get(name));
        }
        judge::require_released(scenario, before.into_keys())?;

        // The old cluster is fenced, so nothing can show that it has no other data.
        let remove =
            ["finish", &scenario.fleet.name, "--yes", "--remove-old", "--accept", "loss:uninspected:o1"];
        scenario.fleet.pgleap_ok(&remove).await?;
        let groups = [format!("cluster group {SOURCE}"), format!("group {SOURCE}")];
        judge::require_released(scenario, groups.into_iter().chain([final_snapshot(scenario)?]))?;
        judge::require_once(scenario, &["RestoreDBClusterToPointInTime", "DeleteDBCluster"])
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn other_instance_class_without_lsn_function_and_cancel_leaves_nothing() -> Result<()> {
    const CLASS: &str = "db.r6g.xlarge";
    let rds = RdsOptions { lsn: ReportedLsn::Absent, ..RdsOptions::of(Service::Rds) };
    run(from_snapshot(rds, "15", 2), async |scenario| {
        scenario.fleet.file.snapshot.push(("instance_class".into(), format!("{CLASS:?}")));
        scenario.fleet.apply().await?;
        subscribe(scenario).await?;
        scenario.load(ledger::Options::light(10.0)).await?;
        let found = Found::take(scenario).await?;
        scenario.prepare_for_switchover().await?;
        judge::require_inherited(scenario, &[("/DBInstanceClass", CLASS.into())]).await?;
        scenario.write_more(50).await?;
        let records = scenario.stop_load().await?;
        scenario.prove_both_sides(Side::Old, &records).await?;

        let mut injector = arm(scenario, CrashScope::Cancel, 0).await?;
        scenario.fleet.rds()?.order(Order::Holds(&["deleting"]))?;
        scenario.fleet.pgleap_ok(&["cancel", &scenario.fleet.name, "--yes"]).await?;
        let rds = scenario.fleet.rds()?.clone();
        crash_until(scenario, &mut injector, |_| !rds.account().is_ok_and(|account| account.held.is_empty()))
            .await?;
        crash_when_held(scenario).await?;
        scenario.fleet.rds()?.order(Order::Holds(&[]))?;
        crash_until(scenario, &mut injector, |status| status.state == "cancelled").await?;
        println!("{}", injector.report(&scenario.fleet).await?);
        require_subscription_only_on_old(scenario)?;
        found.require_same(scenario).await?;
        scenario.prove_on(&[scenario.leader(Side::Old)], &records).await
    })
    .await
}
