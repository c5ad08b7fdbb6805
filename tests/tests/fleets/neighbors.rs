//! A cluster that is not alone. A third server feeds it continuously through a subscription. A native subscriber and
//! `pg_recvlogical` consume those rows, and `pg_receivewal` and a foreign server point to the old primary.
//!
//! Verifies that:
//! - `check` names them, and its fix keeps a subscriber of all tables running;
//! - both consumers get every row once through aborted attempts, two switchovers, a rollback and `finish`;
//! - large objects and an unlogged table arrive without consent, and a new type is named;
//! - the owner can dump a database on either cluster;
//! - `finish` refuses until nothing depends on the old cluster.

use anyhow::{Context, Result, ensure};
use pgleap_common::quote::literal;
use pgleap_proto::Code;
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::patroni::PatroniOptions;
use pgleap_tests::harness::process::Process;
use pgleap_tests::harness::{Cluster, ClusterOptions, REPLICATOR, Server, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, Side};
use serde_json::json;

pub(crate) const HUB: &str = "postgres";
const FEED: &str = "CREATE TABLE feed (event text PRIMARY KEY); CREATE PUBLICATION everything FOR ALL TABLES";
pub(crate) const WRITE: &str = "DO $$ BEGIN FOR n IN 1..1000000 LOOP EXIT WHEN to_regrole('enough') IS NOT NULL; \
    INSERT INTO feed VALUES (format('<event %s>', n)); COMMIT; PERFORM pg_sleep(0.02); END LOOP; END $$";
const RECEIVE: &str =
    "--start --no-loop -S cdc -F 1 -s 1 -f changes -o proto_version=1 -o publication_names=everything";
const CONNECTED: &str = "SELECT 1 FROM pg_replication_slots WHERE slot_name IN ('cdc', 'warehouse') AND active HAVING count(*) = 2";

fn conninfo(scenario: &Scenario, server: &Server) -> String {
    let passfile = scenario.fleet.old.passfile.display();
    format!("host={} port={} dbname={HUB} user={REPLICATOR} passfile={passfile}", server.address, server.port)
}

/// Starts a client program that connects to a primary.
fn run(scenario: &Scenario, side: Side, program: &str, arguments: &str) -> Result<Process> {
    let (base, server) = (&scenario.fleet.base, scenario.leader(side));
    let mut command = base.command(server.bin_dir.join(program));
    command.current_dir(base.join("x1")).args(["-d", &conninfo(scenario, server)]).args(arguments.split(' '));
    Process::start(program, command, base.join(format!("log/{program}.log")))
}

async fn connect_consumers(scenario: &Scenario, third: &Server, side: Side) -> Result<Process> {
    let conninfo = literal(&conninfo(scenario, scenario.leader(side)));
    third.execute("warehouse", &format!("ALTER SUBSCRIPTION warehouse CONNECTION {conninfo}")).await?;
    let process = run(scenario, side, "pg_recvlogical", RECEIVE)?;
    scenario.leader(side).until(HUB, CONNECTED).await.map(|_| process)
}

/// Waits until the warehouse has the rows that exist now. Returns their number.
async fn flows(third: &Server) -> Result<usize> {
    let rows = third.until(HUB, "SELECT count(*) FROM feed").await?;
    third.until("warehouse", &format!("SELECT 1 FROM feed WHERE event = '<event {rows}>'")).await?;
    Ok(rows.parse()?)
}

/// Checks that `pg_recvlogical` gets these rows once, and in order.
async fn check_changes(scenario: &Scenario, rows: usize) -> Result<()> {
    let changes = eventually("pg_recvlogical to get the last row", LIMIT, || async {
        let changes =
            String::from_utf8_lossy(&std::fs::read(scenario.fleet.base.join("x1/changes"))?).into_owned();
        Ok(changes.contains(&format!("<event {rows}>")).then_some(changes))
    });
    let changes = changes.await?;
    let events = changes.split("<event ").filter_map(|rest| rest.split('>').next()?.parse::<usize>().ok());
    ensure!(events.clone().eq(1..=rows), "pg_recvlogical has {:?}", Vec::from_iter(events));
    Ok(())
}

async fn check_and_fix(scenario: &Scenario, third: &Server) -> Result<()> {
    let findings = scenario.fleet.check(&["--quick"]).await?.0;
    let dependents = Vec::from_iter(findings.iter().filter(|one| one.check == "dependents"));
    let names = Vec::from_iter(dependents.iter().filter_map(|one| one.message.split('"').nth(1)));
    ensure!(names == ["pg_receivewal", "home"], "{dependents:#?}");
    let errors = Vec::from_iter(findings.iter().filter(|one| one.severity() == Severity::Error));
    ensure!(errors.len() == 1 && errors[0].check == "other-replication", "{errors:#?}");
    let old = scenario.leader(Side::Old);
    old.execute(HUB, &errors[0].items.first().context("no fix")?.statement).await?;
    let lsn = old.until(HUB, "SELECT pg_current_wal_lsn()").await?;
    old.until(HUB, &format!("SELECT 1 FROM pg_replication_slots HAVING min(confirmed_flush_lsn) > '{lsn}'"))
        .await?;
    third
        .execute(
            "warehouse",
            "ALTER SUBSCRIPTION warehouse SET PUBLICATION everything_listed WITH (refresh = false)",
        )
        .await?;
    old.until(HUB, "SELECT 1 FROM pg_stat_activity WHERE query ~ '^START.*everything_listed'").await.map(drop)
}

async fn dump_as_owner(scenario: &Scenario, side: Side) -> Result<()> {
    let server = scenario.leader(side);
    let target =
        format!("host={} port={} user=postgres dbname=shop", server.socket_dir.display(), server.port);
    scenario.fleet.base.run(server.bin_dir.join("pg_dump"), &["--role=app", "-d", &target]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn neighbors_keep_working_until_after_finish() -> Result<()> {
    let mut options = switching::options(&[("hold", "\"45s\"")]);
    options.fleet.old.settings.push(("wal_retrieve_retry_interval".into(), "200ms".into()));
    let settings = options.fleet.old.settings.clone();
    let mut scenario = Scenario::begin(options).await?;
    let outside = ClusterOptions { nodes: vec!["x1".into()], settings, ..ClusterOptions::default() };
    let outside = Cluster::make(&scenario.fleet.base, outside).await?;
    let (third, old) = (outside.primary(), &scenario.leader(Side::Old).clone());
    third.execute(HUB, "CREATE DATABASE warehouse").await?;
    for (server, database) in [(third, HUB), (old, HUB), (third, "warehouse")] {
        server.execute(database, FEED).await?;
    }
    for (server, database, name, publisher) in
        [(old, HUB, "upstream", third), (third, "warehouse", "warehouse", old)]
    {
        let conninfo = literal(&conninfo(&scenario, publisher));
        let sql = format!(
            "CREATE SUBSCRIPTION {name} CONNECTION {conninfo} PUBLICATION everything WITH (copy_data = false)"
        );
        server.execute(database, &sql).await?;
    }
    let setup = format!(
        "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput'); CREATE UNLOGGED TABLE documents (id oid); \
         CREATE EXTENSION postgres_fdw; CREATE SERVER home FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{}', port '{}')",
        old.address, old.port
    );
    old.execute(HUB, &setup).await?;
    let mut consumers = vec![connect_consumers(&scenario, third, Side::Old).await?];
    let mut receiver = run(&scenario, Side::Old, "pg_receivewal", "-D . --no-sync")?;
    old.until(
        HUB,
        "SELECT 1 FROM pg_stat_replication WHERE application_name = 'pg_receivewal' AND state = 'streaming'",
    )
    .await?;
    let client = third.connect(HUB).await?;
    let feeding = tokio::spawn(async move { client.batch_execute(WRITE).await });

    check_and_fix(&scenario, third).await?;
    scenario.prepare_for_switchover().await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    old.execute(HUB, "CREATE TYPE mood AS ENUM ('calm')").await?;
    for failpoint in ["switchover.fenced", "switchover.sealed"] {
        scenario.fleet.fail(COORDINATOR, failpoint)?;
        let ran = scenario.try_switch(Side::Old).await?;
        ensure!(ran.code == 6 && ran.text().contains(failpoint), "{}", ran.text());
        flows(third).await?;
    }
    for source in [Side::Old, Side::New, Side::Old] {
        scenario
            .leader(source)
            .execute(HUB, "INSERT INTO documents VALUES (lo_from_bytea(0, 'text'))")
            .await?;
        dump_as_owner(&scenario, source).await?;
        if source == Side::New {
            scenario.fleet.fail(&old.name, "side.led")?;
        }
        let ran = scenario.try_switch(source).await?;
        let named = ["public.mood", "\"cdc\"", "\"upstream\"", "\"pg_receivewal\"", "\"home\""];
        let named = named.map(|name| ran.text().contains(name));
        let is_old = source == Side::Old;
        ensure!(ran.code == 0 && named == [true, true, true, is_old, is_old], "{}", ran.text());
        if consumers.len() == 1 {
            let new = scenario.leader(Side::New);
            new.execute(HUB, "SELECT pg_logical_emit_message(true, 'app', 'unread')").await?;
            let refused = scenario.try_switch(Side::New).await?.text();
            ensure!(refused.contains(&Code::ConsumersDown.to_string()), "{refused}");
        }
        consumers.push(connect_consumers(&scenario, third, source.other()).await?);
        flows(third).await?;
    }

    let new = &scenario.leader(Side::New).clone();
    let refused = scenario.fleet.pgleap(&["finish", &scenario.fleet.name, "--yes"]).await?;
    let named = [&Code::DependentsRemain.to_string(), "\"pg_receivewal\"", "\"home\"", "--accept dependents"];
    ensure!(
        refused.code == 1 && named.iter().all(|name| refused.text().contains(name)),
        "{}",
        refused.text()
    );
    receiver.kill();
    old.until(HUB, "SELECT 1 FROM pg_stat_replication HAVING bool_and(application_name <> 'pg_receivewal')")
        .await?;
    new.execute(
        HUB,
        &format!("ALTER SERVER home OPTIONS (SET host '{}', SET port '{}')", new.address, new.port),
    )
    .await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_on(&[new], &records).await?;
    scenario.finish().await?;

    third.execute(HUB, "CREATE ROLE enough").await?;
    feeding.await??;
    let rows = flows(third).await?;
    let stored = third.until("warehouse", "SELECT count(*) FROM feed").await?;
    ensure!(stored == rows.to_string(), "the warehouse has {stored} of {rows} rows");
    check_changes(&scenario, rows).await?;
    let left = "SELECT concat_ws(' ', count(DISTINCT id), (SELECT count(*) FROM pg_shseclabel)) FROM documents WHERE lo_get(id) = 'text'";
    let left = new.until(HUB, left).await?;
    ensure!(left == "3 0", "documents, and records of pgleap: {left}");
    scenario.fleet.passed();
    Ok(())
}

/// Patroni drops a slot that it does not know, and creates a permanent one on the subscriber too.
#[tokio::test(flavor = "multi_thread")]
async fn permanent_slot_moves_between_patroni_clusters() -> Result<()> {
    let mut options = patroni_fleets::options(2, PatroniOptions::steady());
    options.fleet.new_patroni = Some(PatroniOptions::steady().for_new());
    let mut scenario = Scenario::begin(options).await?;
    scenario.fleet.base.make_dir("x1")?;
    scenario.omit_balancer().await?;
    scenario.leader(Side::Old).execute(HUB, FEED).await?;
    let permanent = json!({"slots": {"cdc": {"type": "logical", "database": HUB, "plugin": "pgoutput"}}});
    scenario.patroni(Side::Old)?.configure(&permanent).await?;
    // Patroni restarts a standby to give it the slot.
    let slot = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc'";
    scenario.fleet.old.nodes[1].until(HUB, slot).await?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    scenario.prepare_for_switchover().await?;
    scenario.patroni(Side::New)?.configure(&json!({"slots": null})).await?;
    let mut consumers = Vec::new();
    for (row, writer) in (1..).zip([Side::Old, Side::New, Side::Old, Side::New]) {
        scenario.leader(writer).execute(HUB, &format!("INSERT INTO feed VALUES ('<event {row}>')")).await?;
        consumers.push(run(&scenario, writer, "pg_recvlogical", RECEIVE)?);
        scenario.leader(writer).until(HUB, &format!("{slot} AND active")).await?;
        check_changes(&scenario, row).await?;
        if row == 1 {
            let refused = scenario.dry_run(writer).await?.text();
            ensure!(
                refused.contains(&Code::HandoverFailed.to_string()) && refused.contains("ignore_slots"),
                "{refused}"
            );
            scenario.patroni(Side::New)?.configure(&permanent).await?;
            scenario.fleet.new[1].until(HUB, slot).await?;
            scenario.patroni_mut(Side::New)?.wait_healthy().await?;
        }
        scenario.leader(writer.other()).until(HUB, slot).await?;
        if row < 4 {
            scenario.switch().await?;
        }
    }
    scenario.finish().await?;
    scenario.fleet.passed();
    Ok(())
}
