//! An outbox whose reader goes by transaction IDs, and PgQ. The publisher consumes many IDs that replication does not.
//!
//! Verifies that:
//! - the subscriber's counter overtakes the publisher's without a command;
//! - each reader gets every event exactly once, through a switchover, a rollback and a second switchover.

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

/// The version in plain SQL, which needs no package for the new major version.
const PGQ: &str = "/usr/share/postgresql/15/contrib/pgq_pl_only.sql";
const QUEUE: &str = "SELECT pgq.create_queue('q'); SELECT pgq.register_consumer('q', 'c'); \
    SELECT pgq.set_queue_config('q', 'ticker_max_count', '1'); CREATE TABLE consumed (n bigserial PRIMARY KEY, event bigint)";
const CONSUME: &str = "DO $$ DECLARE batch bigint := pgq.next_batch('q', 'c'); BEGIN \
    INSERT INTO consumed (event) SELECT ev_data::bigint FROM pgq.get_batch_events(batch); PERFORM pgq.finish_batch(batch); END $$";

#[tokio::test(flavor = "multi_thread")]
async fn every_event_is_delivered_once() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let database = scenario.databases[0].clone();
    for sql in [SCHEMA, &std::fs::read_to_string(PGQ).context("run `make setup-neighbors`")?, QUEUE] {
        scenario.leader(Side::Old).execute(&database, sql).await?;
    }
    scenario.load(ledger::Options::light(20.0)).await?;
    for (round, writer) in [Side::Old, Side::New, Side::Old, Side::New].into_iter().enumerate() {
        let (publisher, subscriber) = (scenario.leader(writer), scenario.leader(writer.other()));
        let write = "WITH written AS (INSERT INTO outbox SELECT FROM generate_series(1, 10) RETURNING id) \
                     SELECT pgq.insert_event('q', 'event', id::text) FROM written";
        for statement in [write, ROLLED_BACK, write, "SELECT pgq.ticker()", CONSUME] {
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
    for table in ["delivered", "consumed"] {
        let counts = format!("SELECT concat_ws(' ', count(*), count(DISTINCT event)) FROM {table}");
        let counts = scenario.leader(Side::New).value(&database, &counts).await?;
        ensure!(counts.as_deref() == Some("80 80"), "rows and events in {table}: {counts:?}");
    }
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    scenario.finish().await?;
    scenario.fleet.passed();
    Ok(())
}
