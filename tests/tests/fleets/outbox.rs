//! An outbox whose reader goes by transaction IDs, as queues such as PgQ do. The publisher consumes many IDs that
//! replication does not.
//!
//! Verifies that:
//! - the subscriber's counter overtakes the publisher's without a command;
//! - the reader gets every event exactly once, through a switchover, a rollback and a second switchover.

use anyhow::{Context, Result, ensure};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;

const SCHEMA: &str = "CREATE TABLE outbox (id bigserial PRIMARY KEY, xid xid8 NOT NULL DEFAULT pg_current_xact_id()); \
    CREATE TABLE reader (id int PRIMARY KEY, position xid8); INSERT INTO reader VALUES (1, '0'); \
    CREATE TABLE delivered (n bigserial PRIMARY KEY, event bigint)";
const ROLLED_BACK: &str =
    "DO $$ BEGIN FOR i IN 1..50000 LOOP PERFORM pg_current_xact_id(); ROLLBACK; END LOOP; END $$";
/// Delivers the events of the transactions that have ended since the last call. Returns a row if none is left.
const READ: &str = "WITH horizon AS (SELECT pg_snapshot_xmin(pg_current_snapshot()) AS xid), \
    due AS (INSERT INTO delivered (event) SELECT o.id FROM outbox o, reader, horizon WHERE o.xid >= position AND o.xid < horizon.xid), \
    moved AS (UPDATE reader SET position = greatest(position, xid) FROM horizon RETURNING position) \
    SELECT 1 FROM moved WHERE position > ALL (SELECT xid FROM outbox)";

#[tokio::test(flavor = "multi_thread")]
async fn every_event_is_delivered_once() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let database = scenario.databases[0].clone();
    scenario.leader(Side::Old).execute(&database, SCHEMA).await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    for (round, writer) in [Side::Old, Side::New, Side::Old, Side::New].into_iter().enumerate() {
        let (publisher, subscriber) = (scenario.leader(writer), scenario.leader(writer.other()));
        let write = "INSERT INTO outbox SELECT FROM generate_series(1, 10)";
        for statement in [write, ROLLED_BACK, write] {
            publisher.execute(&database, statement).await?;
        }
        publisher.until(&database, READ).await?;
        if round == 0 {
            let last = publisher
                .value(&database, "SELECT max(xid::text::bigint) FROM outbox")
                .await?
                .context("no event")?;
            subscriber
                .until(
                    &database,
                    &format!("SELECT 1 WHERE pg_snapshot_xmax(pg_current_snapshot()) > '{last}'"),
                )
                .await?;
        }
        if round < 3 {
            scenario.switch().await?;
        }
    }
    let counts = "SELECT concat_ws(' ', count(*), count(DISTINCT event)) FROM delivered";
    let counts = scenario.leader(Side::New).value(&database, counts).await?;
    ensure!(counts.as_deref() == Some("80 80"), "deliveries and events: {counts:?}");
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    scenario.finish().await?;
    scenario.fleet.passed();
    Ok(())
}
