//! Tables join the subscription of a remote node: in the initial copy, after DDL, and for a repair.

use anyhow::{Result, ensure};
use pgleap_tests::managed;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::{Side, repair};

const DATABASE: &str = "postgres";

/// More tables than one wave has. The new server rejects a row of table `strict`.
const SCHEMA: &str = "SET ROLE postgres; CREATE SCHEMA many; SET search_path = many; \
    DO $$ BEGIN FOR n IN 1..120 LOOP \
      EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY); INSERT INTO t%1$s VALUES (%1$s)', n); END LOOP; END $$; \
    CREATE TABLE strict (id int PRIMARY KEY CHECK (id > 0 OR version() !~ '^PostgreSQL 18')); \
    INSERT INTO strict VALUES (1), (-1)";

const ROWS: &str = "SELECT string_agg(relname || query_to_xml( \
      format('SELECT array_agg(id ORDER BY id) FROM %s', oid::regclass), true, true, '')::text, '' ORDER BY relname) \
    FROM pg_class WHERE relkind = 'r' AND relnamespace = 'many'::regnamespace";

async fn require_same_rows(scenario: &Scenario) -> Result<()> {
    scenario.until_repaired(Side::Old).await?;
    let [old, new] = [Side::Old, Side::New].map(|side| scenario.leader(side));
    ensure!(old.value(DATABASE, ROWS).await? == new.value(DATABASE, ROWS).await?, "the rows differ");
    Ok(())
}

async fn copy_swap_and_repair(scenario: &Scenario) -> Result<()> {
    let (fleet, [old, new]) = (&scenario.fleet, [Side::Old, Side::New].map(|side| scenario.leader(side)));
    old.execute(DATABASE, SCHEMA).await?;
    scenario.start().await?;
    let stopped = fleet.wait_stopped("the copy to fail", LIMIT).await?;
    ensure!(stopped.reason.contains("strict_id_check"), "{}", stopped.reason);
    old.execute(DATABASE, "DELETE FROM many.strict WHERE id < 0").await?;
    fleet.pgleap_ok(&["retry", &fleet.name]).await?;
    fleet.wait_done(LIMIT).await?;
    require_same_rows(scenario).await?;

    // The subscriber is behind all of this, so the publisher's list no longer has the tables that it has to follow.
    let blocker = new.connect(DATABASE).await?;
    blocker.batch_execute("BEGIN; LOCK many.t1").await?;
    for statement in [
        "INSERT INTO t1 VALUES (0)",
        "CREATE TABLE t2_new (LIKE t2 INCLUDING ALL); INSERT INTO t2_new TABLE t2",
        "INSERT INTO t2 VALUES (0); INSERT INTO t2_new VALUES (0)",
        "DROP TABLE t2; ALTER TABLE t2_new RENAME TO t2",
        "ALTER TABLE t3 RENAME TO other; INSERT INTO other VALUES (0); ALTER TABLE t4 RENAME TO t3",
        "INSERT INTO t2 VALUES (-1); INSERT INTO t3 VALUES (-1)",
        "CREATE TABLE twins (id numeric); INSERT INTO twins VALUES (1.0), (1.00)",
        "DELETE FROM twins WHERE scale(id) = 2",
    ] {
        old.execute(DATABASE, &format!("SET ROLE postgres; SET search_path = many; {statement}")).await?;
    }
    drop(blocker);
    require_same_rows(scenario).await?;

    repair(new, DATABASE, "DELETE FROM many.t5").await?;
    let validated = fleet.pgleap(&["validate", &fleet.name]).await?;
    ensure!(validated.code != 0 && validated.text().contains("many.t5"), "{}", validated.text());
    fleet.pgleap_ok(&["resync", &fleet.name, "--tables", "many.t5"]).await?;
    require_same_rows(scenario).await?;
    scenario.switch().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_are_copied_swapped_and_repaired() -> Result<()> {
    let mut scenario =
        Scenario::begin(Options { rows: 10, ..managed::between_instances("15", "18") }).await?;
    let result = Box::pin(copy_swap_and_repair(&scenario)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}
