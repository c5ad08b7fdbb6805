//! The main use case: upgrades a PostgreSQL 15 primary and standby to a caught-up PostgreSQL 18 primary and standby.
//! The cluster has two databases, a tablespace, partitions, tables without a key, identity and serial columns, and
//! large values. Clients write throughout, and transactions are open whenever slots are created.
//!
//! Verifies that:
//! - every committed transaction exists exactly once, with all its rows, on both new nodes, and no rolled-back one
//!   does;
//! - every table was compared, and none differs;
//! - no client of the old cluster fails, even on a table without a key that is created during the upgrade;
//! - agents ran the statements that `pgleap plan` showed;
//! - `pgleap diff` reports only real schema changes, and `pgleap validate` only rows that differ.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::plan_statements::Printed;
use pgleap_tests::scenario::{Options, Scenario, relinked};

/// `pgleap diff` ignores definitions that 15 and 18 merely print differently, and reports a new object.
async fn only_changed_definitions_differ(scenario: &Scenario, old: &Server, database: &str) -> Result<()> {
    let fleet = &scenario.fleet;
    fleet.pgleap_ok(&["diff", &fleet.name]).await?;
    // With this setting, DDL is not replicated.
    let here = "SET pgleap.local = 'on'";
    let create = "CREATE FUNCTION shop.fresh() RETURNS int LANGUAGE sql AS 'SELECT 1'";
    old.execute(database, &format!("{here}; {create}")).await?;
    let ran = fleet.pgleap(&["diff", &fleet.name]).await?;
    ensure!(ran.code == 7 && ran.stdout.contains("function shop.fresh()"), "{}: {}", ran.code, ran.text());
    old.execute(database, &format!("{here}; DROP FUNCTION shop.fresh()")).await
}

/// A comparison stops when its command is killed, and `--resume` continues it.
async fn interrupted_comparison_resumes(scenario: &Scenario) -> Result<()> {
    let fleet = &scenario.fleet;
    let slowly = fleet.operator(&["validate", &fleet.name, "--rows-per-second", "100"]);
    let mut slowly = tokio::process::Command::from(slowly).kill_on_drop(true).spawn()?;
    let operation = fleet.status(&fleet.name).await?.context("no operation")?.operation;
    let leader = &fleet.new_leader().name;
    let record = fleet.base.join(format!("{leader}/agent/comparisons/{operation}/unfinished.json"));
    eventually("the comparison to begin", Duration::from_secs(30), || async {
        Ok(record.exists().then_some(()))
    })
    .await?;
    slowly.kill().await?;
    fleet.pgleap_ok(&["validate", &fleet.name, "--resume"]).await?;
    let nothing = fleet.pgleap(&["validate", &fleet.name, "--resume"]).await?;
    ensure!(nothing.code == 1 && nothing.stderr.contains("no interrupted"), "{}", nothing.text());
    Ok(())
}

/// `pgleap validate` finds a row that is missing on the new primary. Only `pgleap evidence` reveals its key.
async fn only_missing_rows_differ(scenario: &Scenario, new: &Server, database: &str) -> Result<()> {
    let fleet = &scenario.fleet;
    let same = fleet.pgleap_ok(&["validate", &fleet.name, "--indexes"]).await?;
    ensure!(same.contains("same  ") && same.contains("amcheck"), "{same}");
    interrupted_comparison_resumes(scenario).await?;
    // A change with this replication origin counts as replicated, so it is not detected as a local write.
    let change = async |sql: &str| {
        let origin = "SELECT pg_replication_origin_session_setup('repair')";
        new.execute(database, &format!("SET transaction_read_only = off; {origin}; {sql}")).await
    };
    new.execute("postgres", "SET transaction_read_only = off; SELECT pg_replication_origin_create('repair')")
        .await?;
    change("DELETE FROM shop.audited WHERE id = 4711").await?;
    let differs = fleet.pgleap(&["validate", &fleet.name, "--tables", "audited"]).await?;
    ensure!(differs.code == 7 && differs.stdout.contains("shop.audited: 1 row"), "{}", differs.text());
    ensure!(!differs.text().contains("4711"), "{}", differs.text());
    let shown = fleet.pgleap_ok(&["evidence", &fleet.name]).await?;
    ensure!(shown.contains("key (4711): missing"), "{shown}");
    eventually("the status to report the difference", Duration::from_secs(30), || async {
        let traffic = fleet.status(&fleet.name).await?.and_then(|status| status.traffic).unwrap_or_default();
        Ok(traffic.comparisons.iter().any(|one| one.tables == 1 && one.differing == 1).then_some(()))
    })
    .await?;
    change("INSERT INTO shop.audited VALUES (4711)").await?;
    fleet.pgleap_ok(&["validate", &fleet.name, "--tables", "audited"]).await?;
    new.execute("postgres", "SET transaction_read_only = off; SELECT pg_replication_origin_drop('repair')")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_from_15_to_18_under_load_loses_no_transaction() -> Result<()> {
    let options = Options { held: Some(Duration::from_millis(1500)), rows: 3000, ..Options::default() };
    let mut scenario = Scenario::begin(options).await?;
    scenario.write_more(200).await?;
    let (findings, ran) = scenario.fleet.check(&[]).await?;
    assert_eq!(ran.code, 0, "{}{findings:#?}", ran.stderr);
    let printed = Printed::read(&scenario.fleet).await?;
    scenario.start().await?;
    let (old, database) = (scenario.fleet.old.primary().clone(), scenario.databases[0].clone());
    let late = "SET ROLE app; CREATE TABLE shop.late (a int, \"json\" text); INSERT INTO shop.late VALUES (1, 'late')";
    old.execute(&database, late).await?;
    let audited = "CREATE TABLE shop.audited (id int PRIMARY KEY); INSERT INTO shop.audited SELECT generate_series(1, 5000)";
    old.execute(&database, audited).await?;
    let proof = scenario.prove().await?;
    printed.was_run(&scenario.fleet).await?;
    only_changed_definitions_differ(&scenario, &old, &database).await?;
    only_missing_rows_differ(&scenario, scenario.fleet.new_leader(), &database).await?;
    old.execute(&database, "UPDATE shop.late SET a = 2").await?;
    let new = scenario.fleet.new_leader();
    eventually("the update to arrive", Duration::from_secs(30), || async {
        Ok((new.value(&database, "SELECT a FROM shop.late").await?.as_deref() == Some("2")).then_some(()))
    })
    .await?;
    // Both clusters publish the table, which must stay writable.
    let identity = "SELECT relreplident FROM pg_class WHERE oid = 'shop.late'::regclass";
    for node in [&old, new] {
        assert_eq!(node.value(&database, identity).await?.as_deref(), Some("f"), "{}", node.name);
    }
    assert!(proof.records.iter().all(|record| record.acknowledged() > 20));
    // Two databases with at least the load's and the shop's tables each.
    assert!(proof.validated.tables >= 40, "{} tables", proof.validated.tables);
    assert!(proof.validated.rows > 6000, "{} rows", proof.validated.rows);
    // One plan, six phases, each with a time.
    let phases: Vec<&str> = proof.status.phases.iter().map(|phase| phase.name.as_str()).collect();
    assert_eq!(phases, ["check", "seed", "convert", "upgrade", "replicate", "route"]);
    relinked(&proof.status)?;
    // The tools' output reaches the operator.
    let events = scenario.fleet.events().await?;
    for (step, line) in [
        ("upgrade.upgrade", "Performing Consistency Checks"),
        ("upgrade.relink/n2", "total size is"),
        ("upgrade.analyze", "INFO:  analyzing"),
    ] {
        let logged = events.iter().any(|event| event.step == step && event.message.contains(line));
        assert!(logged, "no event of {step} says \"{line}\"");
    }
    // A cancel leaves nothing on the old cluster, and restores the table's replica identity.
    scenario.cancel().await?;
    scenario.is_clean(&old).await?;
    assert_eq!(old.value(&database, identity).await?.as_deref(), Some("d"));
    scenario.fleet.passed();
    Ok(())
}
