//! What cannot wait for the end of an update from the newest release.
//!
//! Verifies that:
//! - an agent of either release protects its disk while the coordinator runs the other, which learns of it later;
//! - a switchover that the update has interrupted is completed after its decision, and aborted before it;
//! - no client notices if all daemons restart at once;
//! - poolers follow a failover although the agent of a standby still runs the release.

use anyhow::{Result, ensure};
use pgleap_proto::Code;
use pgleap_tests::faults;
use pgleap_tests::harness::Fleet;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::{self, Side};

use super::{is_built, releases};
use crate::copy::small_wal_disk;

#[derive(Debug, Clone, Copy)]
enum Daemons {
    Coordinator,
    Agents,
}

/// Kills them, because after SIGTERM they would wait for a call that is held.
async fn update(fleet: &mut Fleet, daemons: Daemons) -> Result<()> {
    fleet.base.install(&["pgleap", "pgleap-agent"])?;
    match daemons {
        Daemons::Coordinator => {
            fleet.kill_coordinator();
            fleet.revive_member(1).await
        }
        Daemons::Agents => {
            for host in fleet.host_names() {
                fleet.kill_agent(&host);
                fleet.start_agent(&host).await?;
            }
            Ok(())
        }
    }
}

/// None: the release is not built.
async fn begin(mut options: Options) -> Result<Option<Scenario>> {
    let (release, _) = releases()?;
    if !is_built(release)? {
        return Ok(None);
    }
    options.fleet.release = Some(release.to_owned());
    Scenario::begin(options).await.map(Some)
}

mod guard {
    use super::Daemons::{Agents, Coordinator};

    test_each! {
        super::protect_disk;
        coordinator_first: [Coordinator, Agents],
        agents_first: [Agents, Coordinator],
    }
}

async fn protect_disk([first, second]: [Daemons; 2]) -> Result<()> {
    if !OsUser::may("a small disk") {
        return Ok(());
    }
    let Some(mut scenario) = begin(Options { rate: 0.0, ..Options::default() }).await? else { return Ok(()) };
    let disk = small_wal_disk(&mut scenario, 0).await?;
    let unread = scenario.fleet.hold_phase("upgrade").await?;
    scenario.start().await?;
    scenario.fleet.held(&unread.process, &unread.name, LIMIT).await?;
    update(&mut scenario.fleet, first).await?;

    let primary = scenario.leader(Side::Old).clone();
    let slot = "SELECT 1 FROM pg_replication_slots WHERE slot_type = 'logical'";
    ensure!(primary.value("postgres", slot).await?.is_some(), "the operation has no slot");
    let load = "SELECT pg_logical_emit_message(false, 'load', repeat('x', 1 << 20)) FROM generate_series(1, 256); \
                CHECKPOINT";
    primary.execute("postgres", load).await?;
    disk.leave_free(150)?;
    primary.until("postgres", &format!("{slot} HAVING count(*) = 0")).await?;

    update(&mut scenario.fleet, second).await?;
    let stopped = scenario.fleet.wait_stopped("the guard", LIMIT).await?;
    ensure!(stopped.code == Code::SlotsReleased.to_string(), "{}: {}", stopped.code, stopped.reason);
    scenario.fleet.release(&unread.process, &unread.name)?;
    disk.leave_free(1024)?;
    scenario.cancel().await?;
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    Ok(())
}

mod switchover {
    use super::Side;

    test_each! {
        super::end_switchover;
        before_the_decision: ("switchover.sealed", Side::Old),
        after_the_decision: ("switchover.decided", Side::New),
    }
}

/// At both failpoints, both clusters are fenced, and only a coordinator can open one.
async fn end_switchover((failpoint, writer): (&str, Side)) -> Result<()> {
    let Some(mut scenario) = begin(switching::options(&[("tries", "1")])).await? else { return Ok(()) };
    scenario.prepare_for_switchover().await?;
    scenario.load(faults::load(0)).await?;
    scenario.write_more(30).await?;
    scenario.fleet.hold(COORDINATOR, failpoint)?;
    let name = scenario.fleet.name.clone();
    scenario.fleet.pgleap_ok(&["switchover", &name, "--accept", switching::ACCEPT, "--no-wait"]).await?;
    scenario.fleet.held(COORDINATOR, failpoint, LIMIT).await?;
    update(&mut scenario.fleet, Daemons::Coordinator).await?;
    scenario.fleet.release(COORDINATOR, failpoint)?;
    update(&mut scenario.fleet, Daemons::Agents).await?;

    let found = scenario.explain(faults::at_rest(&scenario).await).await?;
    ensure!(found == writer, "the {found:?} cluster accepts writes");
    scenario.write_more(30).await?;
    let records = scenario.stop_load().await?;
    scenario.prove_both_sides(writer, &records).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_notices_that_all_daemons_restart_at_once() -> Result<()> {
    let Some(mut scenario) = begin(switching::options(&[])).await? else { return Ok(()) };
    scenario.prepare_for_switchover().await?;
    scenario.load(ledger::Options::light(60.0)).await?;
    let readers = scenario.readers().await?;
    scenario.fleet.base.install(&["pgleap", "pgleap-agent"])?;
    scenario.fleet.restart_all().await?;
    scenario.write_more(300).await?;

    let reads = readers.stop().await?;
    ensure!(reads.answered > 0 && reads.failures.is_empty(), "reads failed: {:?}", reads.failures);
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::Old, &records).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_is_followed_although_a_standby_is_not_updated() -> Result<()> {
    let Some(mut scenario) = begin(switching::options(&[])).await? else { return Ok(()) };
    scenario.prepare_for_switchover().await?;
    update(&mut scenario.fleet, Daemons::Coordinator).await?;
    let standby = scenario.fleet.new[1].name.clone();
    for host in scenario.fleet.host_names().into_iter().filter(|host| *host != standby) {
        scenario.fleet.restart_agent(&host).await?;
    }
    let mixed = scenario.fleet.wait_for("the mismatch", LIMIT, |status| {
        status.problems.iter().any(|one| one.code == Code::AgentTooOld.to_string() && one.subject == standby)
    });
    mixed.await?;

    // The poolers must lead to the first node.
    scenario.fleet.old.nodes.swap(0, 1);
    scenario.fleet.old.nodes[1].stop(&scenario.fleet.base).await?;
    scenario.fleet.old.nodes[0].execute("postgres", "SELECT pg_promote()").await?;
    scenario.explain(scenario.poolers_point_to(Side::Old).await).await?;
    scenario.poolers_admit_clients().await?;
    scenario.fleet.passed();
    Ok(())
}
