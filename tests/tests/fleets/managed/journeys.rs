//! Whole operations under load, with migrations, killed agents, a rollback and `finish`. Every transaction is accounted for.

use anyhow::{Context, Result, ensure};
use pgleap_tests::faults::{self, Fault, HostRole};
use pgleap_tests::harness::{Binaries, connect};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::snapshot::Snapshot;
use pgleap_tests::swarm::judge;
use pgleap_tests::switching::{ACCEPT, Side};
use pgleap_tests::{managed, secrets};

use crate::switchover::route_reads;

const CONTENTS: &str = "SELECT md5(concat( \
    (SELECT array_agg((station, at, float8send(value)) ORDER BY station, at) FROM shop.measured), \
    (SELECT array_agg(t ORDER BY id) FROM shop.customers t), (SELECT array_agg(t ORDER BY customer) FROM shop.per_customer t), \
    (SELECT array_agg((sequencename, last_value) ORDER BY sequencename) FROM pg_sequences WHERE schemaname = 'shop')))";
pub(crate) const PRIVILEGES: &str =
    "SELECT array_agg(a::text ORDER BY a::text) FROM pg_database, unnest(datacl) a WHERE datname = 'shop'";

/// The application adds a partition with rows, and a column.
pub(crate) async fn migrate(scenario: &Scenario, year: u32) -> Result<()> {
    let session = connect(&scenario.fleet.pooled("shop").pop().context("no pooler")?).await?;
    let sql = format!(
        "CREATE TABLE measured_{year} PARTITION OF measured FOR VALUES FROM ('{year}-01-01') TO ('{year}-12-01'); \
         INSERT INTO measured SELECT n, '{year}-02-03', n FROM generate_series(1, 50) n; \
         ALTER TABLE customers ADD since_{year} int DEFAULT {year}; INSERT INTO customers (mail) VALUES ('{year}')"
    );
    Ok(session.batch_execute(&sql).await?)
}

async fn copy_with_killed_agents(scenario: &mut Scenario) -> Result<()> {
    scenario.start().await?;
    scenario.fleet.wait_step("convert.copy_rows", LIMIT).await?;
    migrate(scenario, 2030).await?;
    for host in ["o1", "n1"] {
        scenario.fleet.kill_agent(host);
        scenario.fleet.start_agent(host).await?;
    }
    scenario.fleet.wait_done(LIMIT).await.map(drop)
}

async fn there_and_back(scenario: &mut Scenario) -> Result<()> {
    let privileges = scenario.leader(Side::Old).value("shop", PRIVILEGES).await?;
    scenario.load(ledger::Options { rate: 10.0, ..ledger::Options::default() }).await?;
    copy_with_killed_agents(scenario).await?;
    switch_and_finish(scenario, privileges, async |scenario| scenario.finish().await).await
}

/// Moves to the new cluster, back, and there again. `privileges` are those before the operation.
pub(crate) async fn switch_and_finish(
    scenario: &mut Scenario,
    privileges: Option<String>,
    finish: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) -> Result<()> {
    let secrets = secrets::Watch::begin(&scenario.fleet).await?;
    if scenario.fleet.new.len() > 1 {
        let readers = scenario.readers().await?;
        route_reads(scenario, &readers, 100).await?;
        readers.stop().await?;
    }
    let watch = scenario.watch_sides();
    for (year, from) in [(2031, Side::Old), (2032, Side::New), (2033, Side::Old)] {
        migrate(scenario, year).await?;
        scenario.drain(from).await?;
        scenario.until_repaired(from).await?;
        scenario.switch().await?;
        let [source, target] = [from, from.other()].map(|side| scenario.leader(side));
        ensure!(
            source.value("shop", CONTENTS).await? == target.value("shop", CONTENTS).await?,
            "{year}: rows differ"
        );
        let restored = target.value("shop", PRIVILEGES).await?;
        ensure!(restored == privileges, "{privileges:?} became {restored:?}");
        scenario.write_more(50).await?;
    }
    watch.end().await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;
    finish(scenario).await?;
    ensure!(scenario.open_sides().await == [Side::New], "the old cluster is open");
    scenario.nothing_is_left(Side::New).await?;
    judge::require_intact(scenario.leader(Side::New)).await?;
    secrets.end(&scenario.fleet).await
}

pub(crate) async fn run(options: Options, work: impl AsyncFnOnce(&mut Scenario) -> Result<()>) -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&[&options.fleet.old.version]) {
        return Ok(());
    }
    let mut scenario = Scenario::begin(options).await?;
    let result = Box::pin(work(&mut scenario)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn from_11_to_15_between_instances() -> Result<()> {
    run(managed::between_instances("11", "15"), there_and_back).await
}

#[tokio::test(flavor = "multi_thread")]
async fn from_15_to_18_onto_patroni() -> Result<()> {
    run(managed::onto_patroni(), there_and_back).await
}

#[tokio::test(flavor = "multi_thread")]
async fn from_15_to_18_with_read_replicas() -> Result<()> {
    let mut options = managed::between_instances("15", "18");
    options.fleet.old.nodes.push("o2".into());
    options.fleet.new_nodes.push("n2".into());
    run(options, there_and_back).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rehearsal_leaves_both_instances_as_found() -> Result<()> {
    run(managed::between_instances("15", "18"), async |scenario| {
        scenario.load(ledger::Options::light(5.0)).await?;
        let fleet = &scenario.fleet;
        let old = scenario.old_cluster().await?;
        let new = Snapshot::take(&fleet.base, fleet.new_leader()).await?;
        let ran = fleet
            .begin(&[
                "rehearse",
                &fleet.name,
                "--yes",
                "--accept-warnings",
                "--accept",
                ACCEPT,
                "--accept",
                "types",
            ])
            .end(LIMIT)
            .await?;
        ensure!(ran.code == 0, "{}", ran.text());
        new.require_same(&Snapshot::take(&fleet.base, fleet.new_leader()).await?)?;
        scenario.old_cluster_unchanged(&old).await?;
        let records = scenario.stop_load().await?;
        scenario.prove_on(&[scenario.leader(Side::Old)], &records).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_follows_onto_patroni_and_back_and_cancel_undoes_all() -> Result<()> {
    const HOOK: &str = "#!/bin/sh\njq -r 'select(.event == \"switch\") | .to.port' >>\"$0.ports\"\n";
    run(managed::onto_patroni(), async |scenario| {
        scenario.fleet.apply_with_hook("p1", HOOK).await?;
        scenario.load(ledger::Options::light(5.0)).await?;
        let old = scenario.old_cluster().await?;
        scenario.prepare_for_switchover().await?;
        scenario.switch().await?;
        scenario.switch().await?;
        scenario.cancel().await?;

        let log = std::fs::read_to_string(scenario.fleet.base.join("p1/hook.ports"))?;
        let mut ports = log.lines().map(str::parse).collect::<Result<Vec<u16>, _>>()?;
        ports.dedup();
        ensure!(ports.ends_with(&[Side::New, Side::Old].map(|side| scenario.leader(side).port)), "{log}");
        scenario.patroni(Side::New)?.require_all_stopped().await?;
        scenario.as_found(&old).await?;
        let records = scenario.stop_load().await?;
        scenario.prove_on(&[scenario.leader(Side::Old)], &records).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_that_dies_in_a_switchover_leaves_one_writer() -> Result<()> {
    run(managed::between_instances("15", "18"), async |scenario| {
        let privileges = scenario.leader(Side::Old).value("shop", PRIVILEGES).await?;
        scenario.prepare_for_switchover().await?;
        let of_primaries = faults::AGENT_FAILPOINTS.into_iter().filter(|(_, role)| *role != HostRole::Pooler);
        for (number, (place, role)) in (0..).zip(of_primaries) {
            faults::survive(scenario, Fault::AgentDies { place, role }, number).await.context(place)?;
            let writer = scenario.leader(scenario.writer(LIMIT).await?);
            ensure!(
                writer.value("shop", PRIVILEGES).await? == privileges,
                "{place}: the privileges have changed"
            );
        }
        Ok(())
    })
    .await
}
