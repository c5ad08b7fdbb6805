//! A Patroni cluster is upgraded without spare hosts or disk space: its members move to the new cluster one by one.

use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::patroni::PatroniOptions;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;
use serde_json::json;

/// n1 uses the host of the last old member, and so on. The first ones are borrowed.
async fn begin(members: usize, borrowed: usize) -> Result<Scenario> {
    let mut options =
        patroni_fleets::options(members, PatroniOptions { controlled: true, ..PatroniOptions::steady() });
    options.fleet.new_patroni = Some(PatroniOptions::steady().for_new());
    options.fleet.new_nodes = (1..=members).map(|n| format!("n{n}")).collect();
    options.fleet.beside = options.fleet.old.nodes.iter().rev().cloned().collect();
    let mut scenario = Scenario::begin(options).await?;
    for (at, node) in scenario.fleet.file.new.iter_mut().enumerate() {
        node.more = format!("{} = \"{}\"\n", if at < borrowed { "borrow" } else { "replace" }, node.host);
    }
    scenario.omit_balancer().await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    Ok(scenario)
}

/// Identifies the file of a table. A copy has another inode, or at least another time of birth.
async fn file_of_orders(server: &Server) -> Result<impl PartialEq + use<>> {
    let file = server
        .data_dir
        .join(server.until("shop", "SELECT pg_relation_filepath('shop.orders')").await?)
        .metadata()?;
    Ok((file.ino(), file.created().ok()))
}

async fn convert(scenario: &Scenario, node: &str) -> Result<()> {
    let listed = scenario.fleet.pgleap_ok(&["convert", "ledger", "--dry-run"]).await?;
    ensure!(listed.lines().count() == 1 && listed.contains("of node o2 "), "{listed}");
    scenario.fleet.pgleap_ok(&["convert", "ledger", "--yes"]).await?;
    let id = format!("route.keep_traffic/{node}");
    scenario
        .fleet
        .wait_for("the conversion", TIMEOUT, |status| {
            status.steps.iter().any(|step| step.id == id && step.state == "done")
        })
        .await
        .map(drop)
}

/// Checks the ledger on these nodes, the first of which is their primary.
async fn end(mut scenario: Scenario, nodes: Vec<Server>) -> Result<()> {
    scenario.write_more(30).await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    for standby in &nodes[1..] {
        standby.catch_up(&nodes[0]).await?;
    }
    scenario.prove_on(&Vec::from_iter(&nodes), &records).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_move_one_by_one() -> Result<()> {
    let scenario = begin(3, 1).await?;
    let (fleet, old) = (&scenario.fleet, scenario.patroni(Side::Old)?);
    for (is_strict, expected) in [(true, "synchronous_mode_strict cannot be kept"), (false, "has 0 standbys")]
    {
        old.configure(&json!({"synchronous_mode": true, "synchronous_mode_strict": is_strict})).await?;
        old.wait_for_synchronous_standby().await?;
        eventually("the start to be refused", TIMEOUT, || async {
            let text = fleet.pgleap(&["start", "ledger"]).await?.text();
            ensure!(text.contains(expected) && text.contains("cannot be kept") == is_strict, "{text}");
            Ok(Some(()))
        })
        .await?;
    }
    let plan = fleet.pgleap_ok(&["plan", "ledger", "--summary"]).await?;
    ensure!(plan.contains("after the switchover  0         reverse, to a primary with 1 standby"), "{plan}");
    let file = file_of_orders(&fleet.old.nodes[2]).await?;
    scenario.prepare_for_switchover().await?;
    ensure!(file_of_orders(&fleet.new[0]).await? == file, "the data was copied");
    let member = &old.members[2];
    let program =
        format!("{}/patroni", fleet.base.binaries.setting("PGLEAP_PATRONI_BIN").context("Patroni")?);
    ensure!(
        fleet.base.run(program, &[&member.config.to_string_lossy()]).await.is_err()
            && member.ask("/primary").await.is_err()
    );
    ensure!(fleet.pgleap(&["convert", "ledger", "--yes"]).await?.code == 1);

    ensure!(scenario.switch().await.is_err_and(|error| error.to_string().contains("no-synchronous-standby")));
    old.configure(&json!({"synchronous_mode": false})).await?;
    fleet
        .old
        .primary()
        .until("postgres", "SELECT 1 WHERE current_setting('synchronous_standby_names') = ''")
        .await?;
    scenario.switch().await?;
    convert(&scenario, "n2").await?;
    ensure!(
        fleet.pgleap(&["convert", "ledger", "--yes"]).await?.code == 1,
        "the old primary is needed for a rollback"
    );
    fleet.pgleap_ok(&["check", "ledger"]).await?;
    for _ in 0..2 {
        scenario.write_more(30).await?;
        scenario.switch().await?;
    }
    fleet.pgleap_ok(&["finish", "ledger", "--yes", "--remove-old"]).await?;
    old.require_all_stopped().await?;
    ensure!(
        fleet.old.nodes.iter().all(|node| !node.data_dir.exists())
            && !fleet.seed(&fleet.new[0]).data_dir.exists()
    );
    scenario.is_handed_over().await?;
    let nodes = fleet.new.clone();
    end(scenario, nodes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_returns_borrowed_and_converted_members() -> Result<()> {
    let mut scenario = begin(4, 2).await?;
    let fleet = &scenario.fleet;
    fleet.old.nodes[3].catch_up(fleet.old.primary()).await?;
    let file = file_of_orders(&fleet.old.nodes[3]).await?;
    // The slots wait for this transaction, so the seed is not promoted.
    let open = fleet.old.primary().connect("shop").await?;
    open.batch_execute("BEGIN; SELECT txid_current()").await?;
    scenario.start().await?;
    fleet.wait_phase("convert", TIMEOUT).await?;
    scenario.cancel().await?;
    drop(open);
    ensure!(file_of_orders(&fleet.old.nodes[3]).await? == file, "the member was cloned again");

    scenario.prepare_for_switchover().await?;
    scenario.switch().await?;
    convert(&scenario, "n3").await?;
    scenario.switch().await?;
    let refused = fleet.pgleap(&["finish", "ledger", "--yes", "--stay-on", "15"]).await?;
    ensure!(refused.text().contains("would not return"), "{}", refused.text());
    scenario.cancel().await?;
    scenario.nothing_of_the_new_cluster()?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    let nodes = scenario.fleet.old.nodes.clone();
    end(scenario, nodes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_ends_although_a_host_is_lost() -> Result<()> {
    let mut scenario = begin(3, 1).await?;
    scenario.prepare_for_switchover().await?;
    scenario.lose_host("o2", &["o2"]).await?;
    scenario.switch_three_times().await?;
    crate::side_by_side::finish_without(&scenario, "o2").await?;
    let nodes = [0, 2].map(|at| scenario.fleet.new[at].clone());
    end(scenario, nodes.into()).await
}
