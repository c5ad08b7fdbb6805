//! A key is widened on the new cluster while clients write, and stays wide through migrations, a killed agent, a
//! resynchronization, a switchover, a rollback, a second switchover and `finish`. Every row is accounted for.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{connect, eventually};
use pgleap_tests::ledger;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::Side;
use tokio_util::sync::CancellationToken;

const SCHEMA: &str = "SET ROLE app; SET search_path = shop; CREATE TABLE ticket (id serial PRIMARY KEY); \
    CREATE TABLE scan (ticket int REFERENCES ticket, day int, PRIMARY KEY (ticket, day)) PARTITION BY LIST (day); \
    CREATE TABLE scan_0 PARTITION OF scan FOR VALUES IN (0); \
    CREATE VIEW scanned AS SELECT id FROM ticket JOIN scan ON ticket = id AND day = 0";

/// As an editor on Windows saves it.
const WIDEN: &str = "\u{feff}-- Widen the key.\r\nALTER TABLE shop.ticket ALTER id TYPE bigint;\r\n\
    ALTER SEQUENCE shop.ticket_id_seq AS bigint;\r\nALTER TABLE shop.scan ALTER ticket TYPE bigint;\r\n\
    CREATE INDEX scan_day ON shop.scan (day);\r\n";

const SELL: &str = "WITH sold AS (INSERT INTO shop.ticket DEFAULT VALUES RETURNING id) \
    INSERT INTO shop.scan SELECT id, 0 FROM sold RETURNING ticket";

/// Returns the keys whose commits were acknowledged.
async fn sell(config: tokio_postgres::Config, stop: CancellationToken) -> Result<Vec<String>> {
    let session = connect(&config).await?;
    let mut pace = tokio::time::interval(std::time::Duration::from_millis(50));
    let mut sold = Vec::new();
    while stop.run_until_cancelled(pace.tick()).await.is_some() {
        for message in session.simple_query(SELL).await? {
            if let tokio_postgres::SimpleQueryMessage::Row(row) = message {
                sold.extend(row.get(0).map(str::to_owned));
            }
        }
    }
    Ok(sold)
}

async fn until_problem(scenario: &Scenario, code: &str) -> Result<()> {
    let found = eventually(code, LIMIT, async || {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
        Ok(status.problems.iter().any(|problem| problem.code == code).then_some(()))
    });
    scenario.explain(found.await).await
}

/// The script waits for a reader, so its agent dies in the middle of it.
async fn widen(scenario: &mut Scenario, database: &str) -> Result<()> {
    let name = &scenario.fleet.name.clone();
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, WIDEN)?;
    file.as_file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    let reader = scenario.leader(Side::New).connect(database).await?;
    reader.batch_execute("BEGIN; TABLE shop.scan").await?;
    let path = file.path().to_str().context("the path is not UTF-8")?;
    let running = scenario.fleet.begin(&["ddl", "run", name, "--database", database, "--file", path]);
    let waits = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'pgleap_maintenance' AND wait_event_type = 'Lock'";
    scenario.leader(Side::New).until(database, waits).await?;
    until_problem(scenario, "PGL-3126").await?;
    let refused = scenario.fleet.pgleap(&["switchover", name, "--accept", "ddl"]).await?;
    ensure!(refused.code != 0 && refused.text().contains("pgleap ddl cancel"), "{}", refused.text());
    scenario.fleet.restart_agent("n1").await?;
    reader.batch_execute("COMMIT").await?;
    let ran = running.end(LIMIT).await?;
    ensure!(ran.code == 0, "{}", ran.text());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn widened_key_survives_until_finish() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    let (name, database) = (&scenario.fleet.name.clone(), &scenario.databases[0].clone());
    scenario.leader(Side::Old).execute(database, SCHEMA).await?;
    scenario.leader(Side::New).until(database, "SELECT 1 FROM pg_views WHERE viewname = 'scanned'").await?;
    let stop = CancellationToken::new();
    let seller =
        tokio::spawn(sell(scenario.fleet.pooled(database).pop().context("no pooler")?, stop.clone()));

    let bad = ["ddl", "run", name, "--database", database, "-c", "DROP TABLE shop.scan_0"];
    let bad = scenario.fleet.pgleap(&bad).await?;
    ensure!(bad.code == 1 && bad.text().contains("PGL-8026"), "{}", bad.text());
    widen(&mut scenario, database).await?;
    scenario.explain(scenario.fleet.pgleap_ok(&["resync", name, "--tables", "ticket,scan"]).await).await?;
    for (day, writer) in [(1, Side::Old), (2, Side::New), (3, Side::Old)] {
        // A new partition locks `scan` and then `ticket`, which would deadlock with the seller.
        let migration = format!(
            "SET ROLE app; LOCK shop.ticket, shop.scan; \
             CREATE TABLE shop.scan_{day} PARTITION OF shop.scan FOR VALUES IN ({day}); \
             INSERT INTO shop.scan VALUES (1, {day}); CREATE VIEW shop.last_{day} AS SELECT max(id) FROM shop.scanned"
        );
        scenario.leader(writer).execute(database, &migration).await?;
        scenario.write_more(50).await?;
        scenario.switch().await?;
    }
    let history = scenario.fleet.pgleap_ok(&["ddl", "history", name]).await?;
    ensure!(
        history.contains("state: failed") && history.contains("ALTER SEQUENCE shop.ticket_id_seq"),
        "{history}"
    );
    scenario.leader(Side::New).execute(database, "SELECT setval('shop.ticket_id_seq', 2100000000)").await?;
    until_problem(&scenario, "PGL-3125").await?;

    stop.cancel();
    let sold = seller.await??.join(",");
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(ledger::Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    for side in [Side::Old, Side::New] {
        let all = "SELECT string_agg(id::text, ',' ORDER BY id) FROM shop.scanned";
        ensure!(
            scenario.leader(side).value(database, all).await?.as_ref() == Some(&sold),
            "the tickets differ"
        );
    }
    scenario.finish().await?;
    let beyond =
        format!("SELECT setval('shop.ticket_id_seq', 5000000000), 'shop.scan_day'::regclass; {SELL}");
    scenario.leader(Side::New).execute(database, &beyond).await?;
    scenario.fleet.passed();
    Ok(())
}
