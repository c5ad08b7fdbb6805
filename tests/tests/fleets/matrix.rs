//! Upgrades between other major versions, and moves within one, under load. Each test switches over, writes to the new
//! cluster, rolls back, switches over again and finishes.
//!
//! Verifies that:
//! - no transaction fails, is lost or is duplicated;
//! - the same holds for rows written on either cluster to tables modeled on real applications (a thousand tables, for
//!   one pair of versions);
//! - an index with an outdated collation version is rebuilt on the new cluster before any change is applied, and the
//!   host's version is recorded;
//! - DDL and TRUNCATE are replicated in both directions, and floating-point numbers are replicated and compared to their last bit;
//! - version 10, whose TRUNCATE triggers replicate, survives a killed agent and a crashed subscriber in both directions;
//! - pg_hba.conf may name groups and include files;
//! - a transaction that bypasses the poolers is reported and waited for;
//! - from 17 on, another tool's failover slot on an adopted standby does not stop the operation, but blocks the
//!   switchover because it has no consumer;
//! - from 19 on, `wal_level = replica` is sufficient.
//!
//! `pglogical` has the operations from 9.6.

use anyhow::{Context, Result, ensure};
use pgleap_proto::states::DatabaseState;
use pgleap_tests::applications::Applications;
use pgleap_tests::collations;
use pgleap_tests::harness::postgres::{APP, REPLICATOR, connect};
use pgleap_tests::harness::{Binaries, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, Side};

// The same major twice is a move. 16.2 is one of the minors whose launcher forgets workers that it was asked to start.
test_each! {
    run_whole_operation;
    from_16_to_18: ("16", "18"),
    from_15_to_19: ("15", "19"),
    from_15_to_17: ("15", "17"),
    from_10_to_18: ("10", "18"),
    from_11_to_15: ("11", "15"),
    from_11_to_18: ("11", "18"),
    from_12_to_18: ("12", "18"),
    from_14_to_18: ("14", "18"),
    from_13_to_18: ("13", "18"),
    from_13_to_17: ("13", "17"),
    from_18_to_18: ("18", "18"),
    from_16_to_19: ("16", "19"),
    from_18_to_19: ("18", "19"),
    from_17_to_18: ("17-older", "18"),
    from_17_to_19: ("17-older", "19"),
    from_19_to_19: ("19", "19"),
}

test_each! {
    crate::pglogical::run_whole_operation;
    from_9_6_to_15: "15",
    from_9_6_to_18: "18",
}

#[tokio::test(flavor = "multi_thread")]
async fn from_9_6_under_patroni() -> Result<()> {
    crate::pglogical::run_under_patroni("18").await
}

#[tokio::test(flavor = "multi_thread")]
async fn from_9_6_is_finished_after_a_failover() -> Result<()> {
    crate::pglogical::run_with_failover("18").await
}

#[tokio::test(flavor = "multi_thread")]
async fn from_9_6_on_one_server() -> Result<()> {
    if !Binaries::find()?.has_pglogical(&["9.6", "18"]) {
        return Ok(());
    }
    crate::one_server::upgrade("9.6").await
}

#[tokio::test(flavor = "multi_thread")]
async fn from_9_6_is_cancelled() -> Result<()> {
    crate::pglogical::run_cancelled_operation("18").await
}

async fn run_whole_operation((old, new): (&str, &str)) -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&[old, new]) {
        return Ok(());
    }
    let mut options = switching::options(&[]);
    options.rows = 300;
    options.fleet.old.version = old.into();
    options.fleet.new_version = new.into();
    if old == "19" {
        let settings = [("wal_level", "replica"), ("wal_sender_shutdown_timeout", "0")];
        options.fleet.old.settings.extend(settings.map(|(name, value)| (name.into(), value.into())));
    }
    let mut scenario = Scenario::begin(options).await?;
    spread_access_rules(&scenario).await?;
    let has_foreign_slot = scenario.fleet.file.old_version >= 17 && old != new;
    if has_foreign_slot {
        standby_with_foreign_slot(&scenario).await?;
    }
    scenario.load(ledger::Options::light(40.0)).await?;
    // The second pair is for machines that lack 19.
    let large = if scenario.fleet.base.binaries.postgres("19").is_ok() { ("15", "19") } else { ("15", "17") };
    let tables = if (old, new) == large { 1000 } else { 50 };
    let applications = Applications::create(scenario.fleet.old.primary(), "apps", tables).await?;
    scenario.fleet.apply_fix_sql(&[]).await?;
    let sorted = collations::create_outdated_collation(&scenario).await?;
    if old == new || old == "10" || (old, new) == ("11", "15") {
        // In a move, the seed and the new node share one directory, which a cancel must remove.
        let before = scenario.old_cluster().await?;
        scenario.prepare_for_switchover().await?;
        scenario.cancel().await?;
        scenario.as_found(&before).await.context("after cancelling a ready operation")?;
    }
    scenario.prepare_for_switchover().await?;
    if has_foreign_slot {
        let refused = scenario.try_switch(Side::Old).await?;
        ensure!(refused.code == 1 && refused.text().contains("consumers"), "{}", refused.text());
        scenario.leader(Side::Old).execute("shop", "SELECT pg_drop_replication_slot('cdc')").await?;
    }
    if sorted {
        collations::check_collation_refreshed(&scenario).await?;
    }
    for writer in [Side::New, Side::Old] {
        scenario.switch().await?;
        migrate(&scenario, writer).await?;
        if old < "13" {
            create_database(&scenario, writer).await?;
        }
        if old == "10" {
            truncate_during_crashes(&mut scenario, writer).await?;
        }
        applications.write(scenario.leader(writer)).await?;
        scenario.write_more(50).await?;
        applications.require_same(scenario.leader(Side::Old), scenario.leader(Side::New)).await?;
    }
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::Old, &records).await?;

    if old <= "11" {
        finds_last_bit(&scenario).await?;
    }
    switch_during_direct_transaction(&scenario).await?;
    scenario.finish().await?;
    ensure!(scenario.open_sides().await == [Side::New], "{:?} accept writes", scenario.open_sides().await);
    scenario.fleet.passed();
    Ok(())
}

/// Rewrites pg_hba.conf so that subscriptions are accepted only through a group in a nested include file.
async fn spread_access_rules(scenario: &Scenario) -> Result<()> {
    let (base, old) = (&scenario.fleet.base, &scenario.fleet.old);
    old.primary().execute("postgres", &format!("CREATE ROLE followers ROLE {REPLICATOR}")).await?;
    for node in &old.nodes {
        let write = |name: &str, text: &str| base.user.write(&node.data_dir.join(name), text, 0o600);
        let plain = std::fs::read_to_string(node.data_dir.join("pg_hba.conf"))?;
        let rules = plain.replace(&format!("{REPLICATOR},{APP}"), "@logins");
        ensure!(rules != plain, "{plain}");
        write("logins", &format!("{APP}\n@groups\n"))?;
        write("groups", "+followers\n")?;
        write("rules", &rules)?;
        write("pg_hba.conf", if scenario.fleet.file.old_version >= 16 { "include rules\n" } else { &rules })?;
        node.execute("postgres", "SELECT pg_reload_conf()").await?;
    }
    Ok(())
}

/// Creates the new primary's seed in advance. It synchronizes the slot of another tool, which then stays inactive.
async fn standby_with_foreign_slot(scenario: &Scenario) -> Result<()> {
    let fleet = &scenario.fleet;
    let (primary, seed) = (fleet.old.primary(), fleet.seed(fleet.new_leader()));
    fleet.old.make_replica(&fleet.base, &seed).await?;
    let upstream = seed
        .value("postgres", "SELECT quote_literal(current_setting('primary_conninfo') || ' dbname=postgres')")
        .await?;
    let upstream = format!("primary_conninfo = {}", upstream.unwrap_or_default());
    for setting in [&upstream, "hot_standby_feedback = on", "sync_replication_slots = on"] {
        seed.execute("postgres", &format!("ALTER SYSTEM SET {setting}")).await?;
    }
    seed.execute("postgres", "SELECT pg_reload_conf()").await?;
    primary
        .execute("shop", "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput', failover => true)")
        .await?;
    let copied = eventually("the copy of the slot", LIMIT, || async {
        let read = "SELECT pg_log_standby_snapshot(); SELECT pg_replication_slot_advance('cdc', pg_current_wal_lsn())";
        primary.execute("shop", read).await?;
        seed.value("postgres", "SELECT 1 FROM pg_replication_slots WHERE synced AND NOT temporary").await
    });
    copied.await.map(drop)
}

async fn switch_during_direct_transaction(scenario: &Scenario) -> Result<()> {
    let old = scenario.leader(Side::Old);
    let client = connect(old.direct("shop").application_name("nightly")).await?;
    client.batch_execute("BEGIN; INSERT INTO shop.empty VALUES (4711)").await?;
    let long = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'nightly' AND xact_start < now() - interval '2 s'";
    eventually("the transaction to be a long one", LIMIT, || old.value("postgres", long)).await?;
    let committed = async {
        let named =
            scenario.fleet.wait_for("the transaction to be named", switching::SWITCHOVER_TIMEOUT, |status| {
                let switchover = status.traffic.iter().flat_map(|traffic| &traffic.switchover);
                switchover
                    .flat_map(|now| now.waiting.iter().chain(&now.evidence))
                    .any(|line| line.contains("nightly"))
            });
        named.await?;
        Ok(client.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(scenario.switch(), committed)?;
    let row = scenario.leader(Side::New).value("shop", "SELECT * FROM shop.empty").await?;
    ensure!(row.as_deref() == Some("4711"), "{row:?}");
    Ok(())
}

async fn migrate(scenario: &Scenario, writer: Side) -> Result<()> {
    let statements = [
        "ALTER TYPE mood ADD VALUE 'SIDE' BEFORE 'ok'",
        "CREATE TABLE t_SIDE (id serial PRIMARY KEY, m mood, r real DEFAULT '0.1', p point, a float8[], c text COLLATE by_code)",
        "INSERT INTO t_SIDE (m, p, a) SELECT m, point(random(), 0.1), ARRAY[random()] FROM unnest(enum_range(NULL::mood)) AS m",
        "ALTER TABLE t_SIDE ADD x float8 DEFAULT random() / 3",
        "ALTER TABLE t_SIDE ADD y float8 DEFAULT 0.1",
        "CREATE INDEX CONCURRENTLY ON t_SIDE (m)",
        "CREATE TABLE copy_SIDE AS SELECT x, r FROM t_SIDE",
        "CREATE TRIGGER t BEFORE UPDATE ON t_SIDE FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger(' EXECUTE PROCEDURE ')",
        "GRANT SELECT ON t_SIDE TO reader",
        "CREATE TABLE emptied_SIDE AS SELECT id FROM t_SIDE",
        "TRUNCATE emptied_SIDE, shop.animals",
    ];
    let (client, side) =
        (connect(&scenario.leader(writer).direct("shop")).await?, format!("{writer:?}").to_lowercase());
    for statement in statements {
        let mut statement = statement.replace("SIDE", &side);
        if writer == Side::Old && scenario.fleet.file.old_version == 10 {
            statement = statement.replace("EXECUTE FUNCTION", "EXECUTE PROCEDURE");
        }
        client.batch_execute(&statement).await?;
    }
    scenario.drain(writer).await?;
    let sql = format!(
        "SELECT array_agg((m, float8send(x)) ORDER BY m) FROM t_{side} JOIN copy_{side} USING (x) \
            WHERE NOT EXISTS (SELECT FROM emptied_{side}) AND NOT EXISTS (SELECT FROM shop.animals)"
    );
    let (old, new) = (
        scenario.leader(Side::Old).value("shop", &sql).await?,
        scenario.leader(Side::New).value("shop", &sql).await?,
    );
    ensure!(old.is_some() && old == new, "{old:?} became {new:?}");
    scenario.fleet.pgleap_ok(&["diff", &scenario.fleet.name]).await.map(drop)
}

/// Truncates a table while the subscriber and the publisher's agent are down.
async fn truncate_during_crashes(scenario: &mut Scenario, writer: Side) -> Result<()> {
    let (publisher, subscriber) = (scenario.leader(writer).clone(), scenario.leader(writer.other()).clone());
    let host = if writer == Side::Old { "o1" } else { "n1" };
    scenario.fleet.kill_agent(host);
    subscriber.kill().await?;
    publisher
        .execute("shop", &format!("TRUNCATE shop.notes; INSERT INTO shop.notes VALUES ('{host}')"))
        .await?;
    scenario.fleet.start_agent(host).await?;
    subscriber.start(&scenario.fleet.base).await?;
    scenario.drain(writer).await?;
    let lines = subscriber.value("shop", "SELECT string_agg(line, ' ') FROM shop.notes").await?;
    ensure!(lines.as_deref() == Some(host), "{lines:?}");
    Ok(())
}

async fn create_database(scenario: &Scenario, writer: Side) -> Result<()> {
    let (publisher, name) = (scenario.leader(writer), format!("of_{writer:?}").to_lowercase());
    publisher.execute("postgres", &format!("CREATE DATABASE {name}")).await?;
    publisher.execute(&name, "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES").await?;
    crate::databases::settled(scenario, &name, DatabaseState::Replicated).await?;
    publisher.execute(&name, "CREATE TABLE u AS TABLE t").await?;
    scenario.leader(writer.other()).until(&name, "SELECT id FROM t JOIN u USING (id)").await.map(drop)
}

async fn finds_last_bit(scenario: &Scenario) -> Result<()> {
    for (value, code) in [("0.10000000000000002", 7), ("0.1", 0)] {
        switching::repair(
            scenario.leader(Side::New),
            "shop",
            &format!("UPDATE shop.t_old SET y = {value} WHERE id = 1"),
        )
        .await?;
        let ran = scenario.fleet.pgleap(&["validate", &scenario.fleet.name]).await?;
        ensure!(ran.code == code, "{}", ran.text());
    }
    Ok(())
}
