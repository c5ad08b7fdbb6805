//! Databases are created, used as templates, renamed and dropped during an operation.
//!
//! Verifies that:
//! - a new database is copied without a command, in both directions, while it is being written to;
//! - a suspension lets the owner's statements succeed, and a renamed database keeps its copy;
//! - a copy survives crashes and failovers, and does not prevent a switchover;
//! - a database that a switchover has left behind is not replaced;
//! - `finish` leaves nothing in any database.

use anyhow::{Result, ensure};
use pgleap_common::quote::ident;
use pgleap_proto::Code;
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::states::DatabaseState::{self, Failed, Replicated};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::patroni::PatroniOptions;
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

const ODD: &str = "host=a \"te'n☃";
const WRITE: &str = "INSERT INTO own.events DEFAULT VALUES";
const CONTENTS: &str = "SELECT concat_ws(' ', (SELECT md5(string_agg(e::text, '' ORDER BY id)) FROM own.events e), \
    (SELECT count(*) FROM own.parts), (TABLE own.total), datdba::regrole, has_database_privilege('public', oid, 'TEMPORARY'), \
    current_setting('work_mem')) FROM pg_database WHERE datname = current_database()";
const LEFT: &str = "SELECT string_agg(name, ' ') FROM (SELECT nspname FROM pg_namespace UNION ALL SELECT evtname FROM pg_event_trigger \
    UNION ALL SELECT pubname FROM pg_publication UNION ALL SELECT slot_name FROM pg_replication_slots WHERE database = current_database() \
    UNION ALL SELECT 'pgleap identity' FROM pg_class WHERE relreplident = 'f') AS found(name) WHERE name ~ 'pgleap'";

async fn create(scenario: &Scenario, side: Side, name: &str) -> Result<()> {
    let (server, quoted) = (scenario.leader(side), ident(name));
    server.execute("postgres", &format!("CREATE DATABASE {quoted} OWNER app")).await?;
    let settings = format!(
        "REVOKE TEMPORARY ON DATABASE {quoted} FROM PUBLIC; ALTER DATABASE {quoted} SET work_mem = '7MB'; \
        ALTER DATABASE {quoted} SET standard_conforming_strings = off;"
    );
    server.execute(name, &(settings + include_str!("databases.sql"))).await
}

async fn command(scenario: &Scenario, verb: &str, arguments: &[&str]) -> Result<()> {
    scenario.fleet.pgleap_ok(&[&["database", verb, &scenario.fleet.name], arguments].concat()).await.map(drop)
}

/// Waits until a database is replicated or has failed. Returns the description.
pub async fn settled(scenario: &Scenario, name: &str, expected: DatabaseState) -> Result<String> {
    let find = |status: &OperationStatus| {
        status
            .databases
            .iter()
            .find(|one| one.name == name && (one.is(Replicated) || one.is(Failed)))
            .cloned()
    };
    let status = scenario
        .fleet
        .wait_for(&format!("database {name}"), TIMEOUT, |status| find(status).is_some())
        .await?;
    let found = find(&status).unwrap_or_default();
    ensure!(found.is(expected), "{found:?}");
    Ok(found.description)
}

/// Checks that DDL and a row arrive, and that the contents are equal then.
async fn flows(scenario: &Scenario, writer: Side, name: &str) -> Result<()> {
    let (publisher, subscriber) = (scenario.leader(writer), scenario.leader(writer.other()));
    let id = publisher.until(name, &format!("{WRITE} RETURNING id")).await?;
    publisher.execute(name, &format!("CREATE TABLE own.after_{id} (id int PRIMARY KEY)")).await?;
    subscriber.until(name, &format!("SELECT to_regclass('own.after_{id}')")).await?;
    let (expected, found) = (publisher.value(name, CONTENTS).await?, subscriber.value(name, CONTENTS).await?);
    ensure!(found == expected, "{name}: {found:?} instead of {expected:?}");
    Ok(())
}

async fn rename(scenario: &Scenario, side: Side, from: &str, to: &str) -> Result<()> {
    scenario
        .leader(side)
        .execute("postgres", &format!("ALTER DATABASE {} RENAME TO {}", ident(from), ident(to)))
        .await
}

async fn is_clean(scenario: &Scenario, side: Side, name: &str) -> Result<()> {
    let left = scenario.leader(side).value(name, LEFT).await?;
    ensure!(left.is_none(), "{name} has {left:?}");
    Ok(())
}

async fn until_gone(scenario: &Scenario, side: Side, name: &str) -> Result<()> {
    let sql = format!("SELECT 1 FROM pg_database HAVING bool_and(datname !~ '^({name}$|pgleap)')");
    scenario.leader(side).until("postgres", &sql).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn created_copied_renamed_and_dropped() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    let (s, old, new) = (&scenario, scenario.leader(Side::Old), &scenario.leader(Side::New).clone());
    create(s, Side::Old, ODD).await?;
    let client = old.connect(ODD).await?;
    let load = format!(
        "DO $$ BEGIN WHILE to_regrole('enough') IS NULL LOOP {WRITE}; COMMIT; PERFORM pg_sleep(0.02); END LOOP; END $$"
    );
    let writing = tokio::spawn(async move { client.batch_execute(&load).await });
    settled(s, ODD, Replicated).await?;
    old.execute("postgres", "CREATE ROLE enough").await?;
    writing.await??;
    flows(s, Side::Old, ODD).await?;
    s.switch().await?;

    command(s, "exclude", &["scratch*", "--yes"]).await?;
    command(s, "suspend", &[ODD]).await?;
    let refused = s.try_switch(Side::New).await?.text();
    ensure!(refused.contains(&Code::DatabaseSuspended.to_string()), "{refused}");
    for name in ["copy", "scratch_1"] {
        new.execute("postgres", &format!("CREATE DATABASE {name} OWNER app TEMPLATE {}", ident(ODD))).await?;
    }
    let oid = "SELECT oid FROM pg_database WHERE datname = current_database()";
    let before = old.value(ODD, oid).await?;
    rename(s, Side::New, ODD, "tenant").await?;
    new.execute("tenant", WRITE).await?;
    command(s, "replicate", &["tenant"]).await?;
    ensure!(old.value("tenant", oid).await? == before, "the renamed database was copied again");
    // The old cluster would run the tenant's function with the privileges of other owners.
    settled(s, "copy", Failed).await?;
    command(s, "replicate", &["copy"]).await?;
    settled(s, "copy", Replicated).await?;
    until_gone(s, Side::Old, "scratch_1").await?;
    new.execute("postgres", "DROP DATABASE scratch_1").await?;
    for writer in [Side::New, Side::Old] {
        for name in ["tenant", "copy"] {
            flows(s, writer, name).await?;
        }
        s.switch().await?;
    }
    let validated = s.fleet.pgleap_ok(&["validate", &s.fleet.name]).await?;
    for kind in ["large objects", "unlogged tables"] {
        ensure!(validated.contains(&format!("copy: {kind}: 1 of 1 identical")), "{validated}");
    }

    for name in ["copy", "tenant"] {
        command(s, "suspend", &[name]).await?;
    }
    new.execute("postgres", "DROP DATABASE copy").await?;
    until_gone(s, Side::Old, "copy").await?;
    new.execute("postgres", "CREATE DATABASE scratch_2 TEMPLATE tenant").await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_on(&[new], &records).await?;
    scenario.finish().await?;
    scenario.nothing_is_left(Side::New).await?;
    for name in ["tenant", "scratch_2"] {
        is_clean(&scenario, Side::New, name).await?;
    }
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_survives_crashes_and_yields_to_a_switchover() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.omit_balancer().await?;
    scenario.prepare_for_switchover().await?;
    let crashes = [
        ("o1", "Create", "o1"),
        ("n1", "Create", COORDINATOR),
        ("n1", "Copy", "n1"),
        ("o1", "Monitor", "o1"),
    ];
    let failpoint = |action| format!("database.changed@{action}");
    crashes.iter().try_for_each(|(host, action, _)| scenario.fleet.hold(host, &failpoint(*action)))?;
    create(&scenario, Side::Old, "tenant").await?;
    for (host, action, victim) in crashes {
        scenario.fleet.held(host, &failpoint(action), TIMEOUT).await?;
        scenario.fleet.kill_daemon(victim);
        scenario.fleet.release(host, &failpoint(action))?;
        scenario.leader(Side::Old).execute("tenant", WRITE).await?;
        scenario.fleet.start_daemon(victim).await?;
    }
    let (s, name) = (&scenario, &scenario.fleet.name);
    settled(s, "tenant", Replicated).await?;
    flows(s, Side::Old, "tenant").await?;

    s.fleet.hold("n1", &failpoint("Copy"))?;
    create(s, Side::Old, "behind").await?;
    s.fleet.held("n1", &failpoint("Copy"), TIMEOUT).await?;
    let refused = s.try_switch(Side::Old).await?.text();
    ensure!(refused.contains("--accept new-databases"), "{refused}");
    s.fleet.pgleap_ok(&["switchover", name, "--accept", "new-databases,types,apply-privileges:app"]).await?;
    s.fleet.release("n1", &failpoint("Copy"))?;
    is_clean(s, Side::Old, "behind").await?;

    let new = s.leader(Side::New);
    new.execute("postgres", "CREATE ROLE guest CREATEDB").await?;
    for name in ["behind", "modern", "guest OWNER guest"] {
        new.execute("postgres", &format!("CREATE DATABASE {name}")).await?;
    }
    new.execute("modern", "CREATE TABLE t (id uuid DEFAULT uuidv7())").await?;
    for (name, reason) in
        [("behind", "another database with this name"), ("modern", "uuidv7"), ("guest", "apply worker")]
    {
        let description = settled(s, name, Failed).await?;
        ensure!(description.contains(reason), "{description}");
        command(s, "exclude", &[name, "--yes"]).await?;
        is_clean(s, Side::New, name).await?;
        new.execute("postgres", &format!("DROP DATABASE {name}")).await?;
    }
    until_gone(s, Side::Old, "modern").await?;
    s.leader(Side::Old).execute("behind", "TABLE own.events").await?;

    // The subscriber fails over during a suspension, and loses its maintenance.
    switching::repair(s.leader(Side::Old), "tenant", "CREATE INDEX ON own.events (id)").await?;
    command(s, "suspend", &["tenant"]).await?;
    new.execute("tenant", WRITE).await?;
    s.fleet.old.nodes[1].catch_up(s.leader(Side::Old)).await?;
    s.leader(Side::Old).kill().await?;
    s.fleet.old.nodes[1].execute("postgres", "SELECT pg_promote()").await?;
    scenario.until_adopted(Side::Old).await?;
    settled(&scenario, "tenant", Replicated).await?;
    flows(&scenario, Side::New, "tenant").await?;
    let code = Code::MaintenanceFailed.to_string();
    let is_reported = |status: &OperationStatus| status.problems.iter().any(|problem| problem.code == code);
    scenario.fleet.wait_for("the report of the lost maintenance", TIMEOUT, is_reported).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_from_the_start_under_patroni() -> Result<()> {
    let mut options = patroni_fleets::options(2, PatroniOptions::steady());
    options.fleet.new_patroni = Some(PatroniOptions::steady().for_new());
    let mut scenario = Scenario::begin(options).await?;
    scenario.omit_balancer().await?;
    let (s, name, old) = (&scenario, &scenario.fleet.name, scenario.leader(Side::Old));
    for database in ["doomed", "early", "first"] {
        old.execute("postgres", &format!("CREATE DATABASE {database}")).await?;
    }
    s.start().await?;
    s.fleet.wait_for("the seed", TIMEOUT, |status| status.phase == "seed").await?;
    command(s, "exclude", &["early", "--yes"]).await?;
    old.execute("postgres", "DROP DATABASE early").await?;
    s.fleet.pgleap_ok(&["hold", name, "--at", "replicate"]).await?;
    // The new cluster gets a clone of it, which is outdated after the conversion.
    old.execute("postgres", "CREATE DATABASE tenant OWNER app").await?;
    s.fleet.wait_for("the hold", TIMEOUT, |status| status.phase == "replicate").await?;
    old.execute("tenant", include_str!("databases.sql")).await?;
    old.execute("postgres", "DROP DATABASE doomed").await?;
    command(s, "exclude", &["doomed", "--yes"]).await?;
    s.fleet.pgleap_ok(&["proceed", name]).await?;
    settled(s, "tenant", Replicated).await?;
    until_gone(s, Side::New, "doomed").await?;

    // Maintenance on the subscriber is still recognized under the other name.
    switching::repair(s.leader(Side::New), "first", "CREATE FUNCTION public.local() RETURNS int RETURN 1")
        .await?;
    for database in ["tenant", "first"] {
        command(s, "suspend", &[database]).await?;
    }
    for (from, to) in [("tenant", "swap"), ("first", "tenant"), ("swap", "first")] {
        rename(s, Side::Old, from, to).await?;
    }
    command(s, "suspend", &["tenant", "--for", "5s"]).await?;
    command(s, "replicate", &["first"]).await?;
    settled(s, "tenant", Replicated).await?;
    flows(s, Side::Old, "first").await?;
    s.switch().await?;

    scenario.patroni_mut(Side::New)?.switch_over(0, 1).await?;
    scenario.until_adopted(Side::New).await?;
    flows(&scenario, Side::New, "first").await?;
    eventually("the repairs to end", TIMEOUT, || async {
        Ok((scenario.dry_run(Side::New).await?.code == 0).then_some(()))
    })
    .await?;
    scenario.switch().await?;
    flows(&scenario, Side::Old, "first").await?;
    scenario.fleet.hold("n2", "database.changed@Enable")?;
    create(&scenario, Side::Old, "unfinished").await?;
    scenario.fleet.held("n2", "database.changed@Enable", TIMEOUT).await?;
    scenario.cancel().await?;
    for database in ["first", "unfinished"] {
        is_clean(&scenario, Side::Old, database).await?;
    }
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    Ok(())
}
