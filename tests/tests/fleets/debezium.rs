//! Debezium's embedded engine reads a table that is written through a pooler.
//!
//! Verifies that:
//! - a dry run refuses its default settings, and those that `check` prints work;
//! - it gets every row once, those of its own heartbeat included, through two switchovers, a rollback and `finish`,
//!   although it is killed after each switchover;
//! - its connections are no direct clients, but those of an application with its role are, and are accepted by name.

use anyhow::{Context, Result, ensure};
use pgleap_proto::Code;
use pgleap_tests::harness::postgres::{PASSWORD, connect};
use pgleap_tests::harness::process::Process;
use pgleap_tests::harness::{REPLICATOR, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, SWITCHOVER_TIMEOUT, Side};
use serde_json::Value;

const SHOP: &str = "shop";
const SCHEMA: &str = "CREATE TABLE public.feed (id serial PRIMARY KEY, author text DEFAULT current_user); \
    GRANT ALL ON public.feed, public.feed_id_seq TO PUBLIC; CREATE PUBLICATION dbz_publication FOR ALL TABLES";
const INSERT: &str = "INSERT INTO public.feed DEFAULT VALUES";
const CONNECTOR: &str = "name=capture connector.class=io.debezium.connector.postgresql.PostgresConnector \
    plugin.name=pgoutput topic.prefix=shop database.dbname=shop table.include.list=public.feed snapshot.mode=no_data \
    converter.schemas.enable=false offset.storage.file.filename=offsets";
const LOG: &str = "log/debezium.log";

/// Returns when Debezium has delivered a new row of that cluster.
async fn start(scenario: &Scenario, side: Side, settings: &[String]) -> Result<Process> {
    let (base, server) = (&scenario.fleet.base, scenario.leader(side));
    let jars = base.binaries.setting("PGLEAP_DEBEZIUM").context("run `make setup-neighbors`")?;
    let mut command = base.command("/usr/bin/java");
    command.current_dir(base.join("debezium")).env("PGPASSWORD", PASSWORD);
    command.args([
        "-XX:TieredStopAtLevel=1",
        "-Dlog4j2.level=INFO",
        "-cp",
        &format!("{jars}/*"),
        "Capture.java",
    ]);
    let address = format!(
        "database.hostname={} database.port={} database.user={REPLICATOR}",
        server.address, server.port
    );
    command.args(CONNECTOR.split(' ')).args(address.split(' ')).args(settings);
    let mut process = Process::start("Debezium", command, base.join(LOG))?;
    let slot = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'debezium' AND active";
    let connected = eventually("Debezium to connect", LIMIT, || server.value(SHOP, slot)).await;
    process.check().and(connected)?;
    last_row(scenario, side).await.map(|_| process)
}

/// The IDs in the order of delivery.
fn delivered(scenario: &Scenario) -> Result<Vec<u64>> {
    let log = std::fs::read_to_string(scenario.fleet.base.join(LOG))?;
    let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(events.filter_map(|event| event["after"]["id"].as_u64()).collect())
}

/// Inserts a row, and waits for its event.
async fn last_row(scenario: &Scenario, side: Side) -> Result<u64> {
    let id = scenario.leader(side).value(SHOP, &format!("{INSERT} RETURNING id")).await?;
    let id = id.context("no row")?.parse()?;
    eventually("Debezium to deliver a row", LIMIT, || async {
        Ok(delivered(scenario)?.contains(&id).then_some(id))
    })
    .await
}

/// Returns the settings that `check` recommends for every version.
async fn refuses_the_defaults(scenario: &Scenario) -> Result<Vec<String>> {
    let mut debezium = start(scenario, Side::Old, &[]).await?;
    let findings = scenario.fleet.check(&["--quick"]).await?.0;
    let mut about = findings.iter().filter(|one| one.message.contains("Debezium"));
    let (Some(finding), None) = (about.next(), about.next()) else { anyhow::bail!("{findings:#?}") };
    let settings = finding.cure.split(' ').skip_while(|word| !word.contains('='));
    let settings = Vec::from_iter(settings.take_while(|word| word.contains('=')).map(str::to_owned));
    ensure!(settings.iter().all(|one| include_str!("../../../docs/neighbors.md").contains(one.as_str())));
    ensure!(finding.check == "other-replication" && !settings.is_empty(), "{finding:#?}");
    scenario.prepare_for_switchover().await?;
    // Once a minute, it does confirm its position.
    eventually("a dry run to be refused", LIMIT, || async {
        let text = scenario.dry_run(Side::Old).await?.text();
        Ok(text.contains(&settings.join(" ")).then_some(()))
    })
    .await?;
    debezium.kill();
    let free = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'debezium' AND NOT active";
    scenario.leader(Side::Old).until(SHOP, free).await.map(|_| settings)
}

async fn switch_with_direct_clients(scenario: &Scenario, source: Side) -> Result<()> {
    let mut config = scenario.leader(source).direct(SHOP);
    let _report = connect(config.user(REPLICATOR).application_name("daily report")).await?;
    let _backup = connect(config.application_name("backup")).await?;
    let [report, backup] =
        ["daily-report", "backup"].map(|name| format!("direct-clients:{REPLICATOR}:{name}"));
    let name = &scenario.fleet.name;
    let both = [backup.as_str(), report.as_str()];
    scenario
        .fleet
        .wait_for("the status to name both", LIMIT, |status| {
            status.blockers.iter().any(|one| one.accept == both)
        })
        .await?;
    let run = async |more: &[&str]| {
        let arguments = [&[switching::verb(source), name, "--accept", &report], more].concat();
        scenario.fleet.begin(&arguments).end(SWITCHOVER_TIMEOUT).await
    };
    let refused = run(&["--dry-run"]).await?.text();
    let expected = [Code::DirectClients.to_string(), format!("--accept {report},{backup}\"")];
    ensure!(
        expected.iter().all(|text| refused.contains(text)) && !refused.contains("daily report"),
        "{refused}"
    );
    let ran = run(&["--accept", &backup]).await?;
    println!("{}", ran.text());
    ensure!(ran.code == 0, "{}", ran.text());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_change_arrives_once() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    std::fs::write(
        scenario.fleet.base.make_dir("debezium")?.join("Capture.java"),
        include_str!("Capture.java"),
    )?;
    let old = scenario.leader(Side::Old);
    old.execute(SHOP, SCHEMA).await?;
    old.execute(SHOP, "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')").await?;
    let settings = refuses_the_defaults(&scenario).await?;
    let with = |more: &[&str]| {
        Vec::from_iter(settings.iter().cloned().chain(more.iter().map(|&one| one.to_owned())))
    };
    // It was killed outside a switchover, so it may repeat these.
    let earlier = delivered(&scenario)?;

    let mut debezium = start(&scenario, Side::Old, &settings).await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    let client = connect(&scenario.fleet.pooled(SHOP).remove(0)).await?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let writer = tokio::spawn(async move {
        let mut rows = 0;
        while !stop.is_closed() {
            client.batch_execute(&format!("{INSERT}; SELECT pg_sleep(0.02); {INSERT}")).await?;
            rows += 2;
        }
        anyhow::Ok(rows)
    });
    for (source, next) in [
        (
            Side::Old,
            with(&[
                "heartbeat.interval.ms=2000",
                &format!("heartbeat.action.query={INSERT}"),
                "status.update.interval.ms=50",
            ]),
        ),
        (Side::New, with(&["heartbeat.interval.ms=100", "message.prefix.exclude.list=pgleap"])),
        (Side::Old, with(&[])),
    ] {
        switch_with_direct_clients(&scenario, source).await?;
        debezium.kill();
        debezium = start(&scenario, source.other(), &next).await?;
    }
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    let new = &scenario.leader(Side::New).clone();
    scenario.prove_on(&[new], &records).await?;
    scenario.finish().await?;
    drop(stopped);
    let written = writer.await??;

    last_row(&scenario, Side::New).await?;
    let mut events = delivered(&scenario)?;
    events.sort_unstable();
    events.dedup_by(|one, other| one == other && earlier.contains(one));
    let rows: Vec<u64> =
        serde_json::from_str(&new.until(SHOP, "SELECT json_agg(id ORDER BY id) FROM public.feed").await?)?;
    let missing = Vec::from_iter(rows.iter().filter(|id| events.binary_search(id).is_err()));
    ensure!(events == rows, "{} events for {} rows; missing: {missing:?}", events.len(), rows.len());
    let authors = format!(
        "SELECT concat(count(*) FILTER (WHERE author = 'app'), ' ', bool_or(author = '{REPLICATOR}')) FROM public.feed"
    );
    let authors = new.until(SHOP, &authors).await?;
    ensure!(authors == format!("{written} t"), "{authors}, but {written} rows were acknowledged");
    println!("{} rows arrived once", rows.len());
    scenario.fleet.passed();
    Ok(())
}
