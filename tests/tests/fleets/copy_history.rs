//! `method = "copy"` of a cluster with a long history, whose indexes and constraints read other tables.

use anyhow::{Result, ensure};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::{self, Side};

const COUNTERS_SET: &str = "copy.counters-set";

/// By their size, the tables that read would be copied first.
const SCHEMA: &str = "CREATE TABLE rate (name text PRIMARY KEY, factor int); INSERT INTO rate VALUES ('a', 7);
    CREATE FUNCTION factor(text) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT factor FROM public.rate WHERE name = $1';
    CREATE TABLE indexed (id int PRIMARY KEY, name text); INSERT INTO indexed SELECT generate_series(1, 30000), 'a';
    CREATE TABLE checked (LIKE indexed INCLUDING ALL, CHECK (factor(name) IS NOT NULL));
    INSERT INTO checked TABLE indexed; CREATE INDEX ON indexed ((id * factor(name)));
    CREATE MATERIALIZED VIEW viewed AS TABLE indexed; CREATE INDEX ON viewed ((id * factor(name)));
    CREATE TABLE toasted (id int PRIMARY KEY, body text); ALTER TABLE toasted ALTER body SET STORAGE EXTERNAL;
    INSERT INTO toasted SELECT generate_series(1, 40000), repeat('x', 2100); ANALYZE";

#[tokio::test(flavor = "multi_thread")]
async fn counters_are_set_and_indexes_see_all_rows() -> Result<()> {
    let mut options = Options { rows: 10, ..switching::options(&[]) };
    options.fleet.old.resetwal =
        ["-e1", "-x104857600", "-o3000000000", "-l0000000100000100000000F0"].map(String::from).into();
    let mut scenario = Scenario::begin(options).await?;
    scenario.leader(Side::Old).execute("postgres", SCHEMA).await?;
    scenario.fleet.file.copy = [("wave_time", "'1ms'"), ("wal_segment_size", "'4MB'")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    scenario.fleet.apply().await?;
    let fleet = &scenario.fleet;
    fleet.hold("n1", COUNTERS_SET)?;
    scenario.start().await?;
    fleet
        .wait_for("the counters", LIMIT, |_| fleet.is_held("n1", COUNTERS_SET).is_ok_and(|held| held))
        .await?;
    scenario.fleet.restart_agent("n1").await?;
    scenario.fleet.release("n1", COUNTERS_SET)?;
    scenario.fleet.wait_done(LIMIT).await?;

    let sql = "SELECT concat_ws(' ', txid_current() >= 2 ^ 32 + 104857600, pg_current_wal_lsn() > '100/F0000000', \
        (SELECT id FROM indexed WHERE id * factor(name) = 35), (SELECT id FROM viewed WHERE id * factor(name) = 35))";
    let found = scenario.leader(Side::New).until("postgres", sql).await?;
    ensure!(found == "t t 5 5", "{found}");
    let oid = async |side| {
        let sql = "SELECT pg_nextoid('pg_am', 'oid', 'pg_am_oid_index')::text";
        anyhow::Ok(scenario.leader(side).until("postgres", sql).await?.parse::<i64>()?)
    };
    let lead = oid(Side::New).await? - oid(Side::Old).await?;
    ensure!(lead.abs() < 40_000, "a rollback would have to consume the load's OIDs: {lead}");
    for _ in 0..3 {
        scenario.switch().await?;
    }
    scenario.finish().await?;
    scenario.fleet.passed();
    Ok(())
}
