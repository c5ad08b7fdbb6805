//! Patroni manages both clusters, and one of them fails over twice: by a crash while its standby lags, and by a
//! planned switchover under load. The old cluster has no failover slots; the new one has.
//!
//! Verifies that:
//! - the operation continues without a command, and the poolers follow the publisher;
//! - a promoted subscriber gets what it lacks from the trailing slots, and no table is copied;
//! - a subscriber that is ahead of the promoted publisher, or has missed transactions, is repaired, and the
//!   status names the tables;
//! - no table is compared after the planned switchover;
//! - writes can be switched in both directions afterwards, and no acknowledged transaction is missing;
//! - `finish` leaves nothing behind.

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::{DiffReply, OperationStatus};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;
use serde_json::json;

test_each!(survives;
    new_subscriber: (Side::New, Side::Old),
    old_subscriber: (Side::Old, Side::New),
    old_publisher: (Side::Old, Side::Old),
    new_publisher: (Side::New, Side::New),
);

async fn begin(streams: u32) -> Result<Scenario> {
    let patroni = PatroniOptions::steady();
    let mut options = patroni_fleets::options(2, PatroniOptions { hba: Hba::Dynamic, ..patroni.clone() });
    options.fleet.new_patroni = Some(patroni.for_new());
    options.fleet.options.push(("streams".into(), streams.to_string()));
    let mut scenario = Scenario::begin(options).await?;
    scenario.omit_balancer().await?;
    scenario.prepare_for_switchover().await?;
    Ok(scenario)
}

async fn promote_after_crash(scenario: &Scenario, side: Side, rewinds: bool) -> Result<()> {
    // Without the timeout, Patroni restarts a primary that has crashed.
    let config = json!({"primary_start_timeout": 0, "maximum_lag_on_failover": 1 << 30, "postgresql": {"use_pg_rewind": rewinds}});
    scenario.patroni(side)?.configure(&config).await?;
    Ok(())
}

async fn survives((side, writer): (Side, Side)) -> Result<()> {
    let mut scenario = begin(1).await?;
    promote_after_crash(&scenario, side, side != writer).await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    if writer == Side::New {
        scenario.switch().await?;
    }
    scenario.write_more(40).await?;

    let mut records = if side == writer {
        crash_publisher(&mut scenario, side).await?
    } else {
        crash_subscriber(&mut scenario, side).await?
    };
    scenario.patroni_mut(side)?.wait_healthy().await?;
    there_and_back(&scenario).await?;

    let gaps = scenario.gaps(writer.other()).await?;
    until_protected(&mut scenario, side, writer).await?;
    let compared = comparisons(&scenario, writer.other()).await?;
    scenario.patroni_mut(side)?.switch_over(1, 0).await?;
    scenario.until_adopted(side).await?;
    scenario.poolers_point_to(writer).await?;
    scenario.poolers_admit_clients().await?;
    scenario.until_repaired(writer).await?;
    let now = scenario.gaps(writer.other()).await?;
    ensure!((now != gaps) == ((side, writer) == (Side::Old, Side::Old)), "gaps {gaps:?} became {now:?}");
    ensure!(
        comparisons(&scenario, writer.other()).await? == compared,
        "a planned switchover had tables compared"
    );
    there_and_back(&scenario).await?;

    records.extend(scenario.stop_load().await?);
    if side != writer {
        records.iter().try_for_each(Record::none_failed)?;
    }
    end(scenario, writer, &records).await
}

async fn comparisons(scenario: &Scenario, side: Side) -> Result<String> {
    let sql =
        format!("SELECT count(*) FROM {}.ddl WHERE tag IN ('COMPARE', 'RESYNC')", scenario.tag(side).await?);
    scenario.leader(side).until(&scenario.databases[0], &sql).await
}

async fn end(mut scenario: Scenario, writer: Side, records: &[Record]) -> Result<()> {
    scenario.prove_both_sides(writer, records).await?;
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;
    let diff: DiffReply =
        serde_json::from_str(&scenario.fleet.pgleap_ok(&["diff", &scenario.fleet.name, "--json"]).await?)?;
    ensure!(diff.unexplained.is_empty(), "{}", diff.unexplained);
    scenario.finish().await?;
    scenario.nothing_is_left(writer).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Each cluster crashes while the tables are split over several streams.
#[tokio::test(flavor = "multi_thread")]
async fn streams_survive_both_failovers() -> Result<()> {
    let mut scenario = begin(3).await?;
    scenario.load(ledger::Options { first_worker: 200, rate: 20.0, ..ledger::Options::default() }).await?;
    for side in [Side::Old, Side::New] {
        promote_after_crash(&scenario, side, side == Side::New).await?;
    }
    scenario.leader(Side::New).until_streams(3).await?;
    crash_subscriber(&mut scenario, Side::New).await?;
    scenario.leader(Side::New).until_streams(3).await?;
    let mut records = crash_publisher(&mut scenario, Side::Old).await?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    scenario.load(ledger::Options { first_worker: 250, rate: 20.0, ..ledger::Options::default() }).await?;
    scenario.leader(Side::New).until_streams(3).await?;
    scenario.switch().await?;
    scenario.leader(Side::Old).until_streams(3).await?;
    records.extend(scenario.stop_load().await?);
    end(scenario, Side::New, &records).await
}

async fn there_and_back(scenario: &Scenario) -> Result<()> {
    let watch = scenario.watch_sides();
    for _ in 0..2 {
        scenario.switch().await?;
        scenario.write_more(20).await?;
    }
    watch.end().await
}

/// Waits for the slots that make a failover of `side` lossless.
async fn until_protected(scenario: &mut Scenario, side: Side, writer: Side) -> Result<()> {
    if side != writer {
        scenario.until_trailing(writer).await?;
    } else if side == Side::New {
        let count = scenario.databases.len() + 1;
        let sql = format!(
            "SELECT 1 FROM pg_replication_slots WHERE synced AND NOT temporary HAVING count(*) = {count}"
        );
        scenario.fleet.new[1].until("postgres", &sql).await?;
    }
    Ok(())
}

async fn crash_subscriber(scenario: &mut Scenario, side: Side) -> Result<Vec<Record>> {
    until_protected(scenario, side, side.other()).await?;
    let (publisher, database) = (scenario.leader(side.other()).clone(), scenario.databases[0].clone());
    let standby = scenario.nodes_mut(side)[1].clone();
    let confirmed = async {
        let row = publisher.insert_mark(&database).await?;
        scenario.write_more(20).await?;
        publisher.until_confirmed().await?;
        ensure!(standby.value(&database, &row).await?.is_none(), "the standby does not lag");
        Ok(row)
    };
    let row = scenario.leader(side).crash_after(confirmed).await?;
    scenario.until_adopted(side).await?;
    ensure!(scenario.open_sides().await == [side.other()], "the promoted node is not fenced");
    scenario.until_repaired(side.other()).await?;
    standby.value(&database, &row).await?.context("the row was not sent again")?;
    let gaps = scenario.gaps(side).await?;
    ensure!(gaps.is_empty(), "{gaps:?}");
    let former = scenario.nodes_mut(side)[1].clone();
    former.until(&database, &publisher.insert_mark(&database).await?).await?;
    let label = std::fs::read_to_string(former.data_dir.join("backup_label.old"))?;
    ensure!(label.contains("pg_rewind"), "the former primary was not rewound: {label}");
    Ok(Vec::new())
}

/// Commits that reach no standby are lost with or without pgleap. The load that runs meanwhile therefore has a record
/// of its own, and of its rows it is only verified that both clusters agree.
async fn crash_publisher(scenario: &mut Scenario, side: Side) -> Result<Vec<Record>> {
    until_protected(scenario, side, side).await?;
    let records = scenario.stop_load().await?;
    let (subscriber, database) = (scenario.leader(side.other()).clone(), scenario.databases[0].clone());
    let [primary, standby] = [0, 1].map(|index| scenario.nodes_mut(side)[index].clone());
    standby.catch_up(&primary).await?;
    scenario.load(ledger::Options { first_worker: 100, ..ledger::Options::light(20.0) }).await?;
    let applied = async {
        scenario.write_more(20).await?;
        let rows = [primary.insert_mark(&database).await?, primary.insert_mark(&database).await?];
        Ok((subscriber.until(&database, &rows[1]).await?, rows))
    };
    let (key, [lost, _]) = primary.crash_after(applied).await?;
    standby.until("postgres", "SELECT 1 WHERE NOT pg_is_in_recovery()").await?;
    let early = standby.insert_mark(&database).await?;
    scenario.until_adopted(side).await?;
    // The subscriber has this key already.
    standby.execute(&database, &format!("INSERT INTO load.marks VALUES ('{key}')")).await?;
    scenario.poolers_point_to(side).await?;
    scenario.poolers_admit_clients().await?;
    scenario.stop_load().await?;
    scenario.load(ledger::Options { first_worker: 50, ..ledger::Options::light(20.0) }).await?;
    scenario.until_repaired(side).await?;
    let names_table = |status: &OperationStatus| {
        status.problems.iter().any(|one| one.code == "PGL-3118" && one.message.contains("load.marks"))
    };
    scenario.fleet.wait_for("the repaired table to be named", TIMEOUT, names_table).await?;
    ensure!(
        subscriber.value(&database, &lost).await?.is_none(),
        "the subscriber has a row that the publisher lost"
    );
    subscriber.value(&database, &early).await?.context("a row from before the adoption is missing")?;
    Ok(records)
}
