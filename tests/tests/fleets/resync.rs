//! Tables are resynchronized while clients write to them, in both directions.
//!
//! Verifies that:
//! - `pgleap resync` repairs a table at which replication has stopped, and every other table of the schema;
//! - a table is repaired automatically after a statement that cannot be replayed, or a rewrite too large to send;
//! - no client fails, and every transaction exists exactly once on both clusters;
//! - later switchovers need no additional `--accept`;
//! - `status` names objects that would stop replication.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{REPLICATOR, eventually};
use pgleap_tests::ledger;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{Side, repair};

/// Waits until the query gives the same value on both primaries, and `status` has no problem.
async fn settles(scenario: &Scenario, query: &str) -> Result<()> {
    let (database, fleet) = (&scenario.databases[0], &scenario.fleet);
    let expected = scenario.leader(scenario.writer(LIMIT).await?).value(database, query).await?;
    let settled = eventually("the table to be resynchronized", LIMIT, || async {
        for side in [Side::Old, Side::New] {
            if scenario.leader(side).value(database, query).await.ok().as_ref() != Some(&expected) {
                return Ok(None);
            }
        }
        Ok(fleet.status(&fleet.name).await?.context("no status")?.problems.is_empty().then_some(()))
    });
    scenario.explain(settled.await).await
}

/// `status` names what `check` would have found before `start`, before it harms a row. The column of type `json`
/// is no hazard in a new table, nor is a constraint that the subscriber has relaxed.
async fn hazards_are_named(scenario: &Scenario) -> Result<()> {
    let (publisher, database) = (scenario.leader(Side::Old), &scenario.databases[0]);
    let hazards = "SET ROLE app; CREATE TABLE shop.hazardous (body json, seen boolean); \
        ALTER TABLE shop.hazardous ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; \
        CREATE TRIGGER touch BEFORE INSERT ON shop.hazardous FOR EACH ROW EXECUTE FUNCTION shop.touch(); \
        ALTER TABLE shop.hazardous ENABLE ALWAYS TRIGGER touch; \
        CREATE DOMAIN shop.small AS int; ALTER DOMAIN shop.small ADD CHECK (VALUE < 9) NOT VALID";
    for (statements, expected) in [(hazards, 2), ("DROP TABLE shop.hazardous; DROP DOMAIN shop.small", 0)] {
        publisher.execute(database, statements).await?;
        let named = eventually("status to name the hazards", LIMIT, || async {
            let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
            let found = status.problems.iter().filter(|problem| problem.code == "PGL-3114");
            Ok((found.count() == expected).then_some(()))
        });
        scenario.explain(named.await).await?;
    }
    Ok(())
}

async fn end(mut scenario: Scenario) -> Result<()> {
    let records = scenario.stop_load().await?;
    for record in &records {
        record.none_failed()?;
    }
    scenario.prove_both_sides(Side::Old, &records).await?;
    scenario.cancel().await?;
    let origin =
        "SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin WHERE roname = 'repair'";
    scenario.leader(Side::Old).execute("postgres", origin).await?;
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_tables_are_resynchronized_in_both_directions() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.load(ledger::Options::light(50.0)).await?;
    let (fleet, database) = (&scenario.fleet, &scenario.databases[0]);
    scenario.leader(Side::Old).execute(database, &format!("ALTER ROLE {REPLICATOR} BYPASSRLS")).await?;
    let unknown = fleet.pgleap(&["resync", &fleet.name, "--tables", "shop.animals,nothing"]).await?;
    ensure!(unknown.code == 1 && unknown.text().contains("PGL-8020"), "{}", unknown.text());

    for (round, writer) in [Side::Old, Side::New].into_iter().enumerate() {
        let (publisher, subscriber) = (scenario.leader(writer), scenario.leader(writer.other()));
        let insert = format!("INSERT INTO shop.empty VALUES ({round})");
        repair(subscriber, database, &insert).await?;
        publisher.execute(database, &insert).await?;
        let offered = eventually("status to offer a resynchronization", LIMIT, || async {
            let problems = fleet.status(&fleet.name).await?.context("no status")?.problems;
            let offers =
                |hint: &String| hint.contains("pgleap resync ") && hint.contains("--tables shop.empty");
            Ok(problems.into_iter().map(|problem| problem.cure).find(offers))
        });
        scenario.explain(offered.await).await?;
        let all = fleet.pgleap_ok(&["resync", &fleet.name, "--database", database, "--tables", "*"]).await;
        let all = scenario.explain(all).await?;
        ensure!(all.starts_with("same "), "{all}");

        // A view and a materialized view depend on this table.
        repair(
            subscriber,
            database,
            &format!("SET pgleap.local = internal; ALTER TABLE shop.orders ADD c{round} date"),
        )
        .await?;
        let add = format!(
            "SET ROLE app; ALTER TABLE shop.orders ADD c{round} int; UPDATE shop.orders SET c{round} = id"
        );
        publisher.execute(database, &add).await?;
        settles(
            &scenario,
            &format!(
                "SELECT concat(sum(c{round}), (SELECT count(*) FROM shop.per_customer)) FROM shop.orders"
            ),
        )
        .await?;
        scenario.write_more(100).await?;
        scenario.switch().await?;
    }
    fleet.pgleap_ok(&["validate", &fleet.name]).await?;
    hazards_are_named(&scenario).await?;
    end(scenario).await
}

#[tokio::test(flavor = "multi_thread")]
async fn large_rewrite_is_copied_in_background() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.load(ledger::Options::light(50.0)).await?;
    let (publisher, database) = (&scenario.leader(Side::Old).clone(), &scenario.databases[0].clone());
    let fill = "SET ROLE app; CREATE TABLE shop.archive (id int PRIMARY KEY, scan text); ALTER TABLE shop.archive ALTER scan SET STORAGE PLAIN; \
        INSERT INTO shop.archive SELECT g, g || repeat('x', 7800) FROM generate_series(1, 140000) g";
    publisher.execute(database, fill).await?;
    scenario.fleet.pgleap_ok(&["throttle", &scenario.fleet.name, "1MB"]).await?;
    publisher
        .execute(database, "SET ROLE app; ALTER TABLE shop.archive ADD token uuid DEFAULT gen_random_uuid()")
        .await?;
    let held = eventually("reads to leave the subscriber", LIMIT, || async {
        let status = scenario.fleet.pgleap_ok(&["status", &scenario.fleet.name]).await?;
        Ok(status.contains("is being resynchronized on node").then_some(()))
    });
    scenario.explain(held.await).await?;
    // The agent loads it in ranges, and starts again after its own restart.
    let loads = "SELECT 1 FROM pg_stat_progress_copy JOIN pg_stat_activity USING (pid) WHERE application_name = 'pgleap' AND command = 'COPY FROM' AND tuples_processed > 0";
    scenario.leader(Side::New).until(database, loads).await?;
    scenario.fleet.restart_agent("n1").await?;
    scenario.fleet.pgleap_ok(&["throttle", &scenario.fleet.name, "off"]).await?;
    settles(&scenario, "SELECT sum(hashtext(token::text))::text FROM shop.archive").await?;
    publisher.execute(database, "SET ROLE app; DROP TABLE shop.archive").await?;
    scenario.switch().await?;
    scenario.switch().await?;
    end(scenario).await
}
