//! Operations from 9.6, which replicate with pglogical. Their tests are in `matrix`.
//!
//! Verifies that:
//! - no transaction fails, is lost or is duplicated through a switchover, a rollback and another switchover;
//! - in both directions, replication survives a killed agent and a crashed subscriber, and carries exact values,
//!   TRUNCATE and new roles, and sequences continue;
//! - DDL and the TRUNCATE of a referenced table are refused, except on temporary tables;
//! - a subscription that an operator disables is reported, and that of the publisher cannot be enabled;
//! - the commands in the evidence resolve a local write;
//! - a hash index works after the upgrade;
//! - `check` refuses tables that pglogical cannot replicate;
//! - a duplicate or missing row stops replication, and `status` reports it, also from the logging collector of 9.6;
//! - neither bulk inserts nor the reading of slots flood the log;
//! - Patroni keeps the slots, and a lost idle slot is replaced;
//! - a failover stops the operation, which can then be finished;
//! - `finish` and `cancel` leave nothing of pglogical or pgleap.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::patroni::PatroniOptions;
use pgleap_tests::harness::postgres::connect;
use pgleap_tests::harness::{Binaries, Server, TrafficOptions, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::{self, Options, Scenario};
use pgleap_tests::switching::{self, Side};

const DATABASE: &str = "shop";
/// Timeout until the operation is ready for switchover.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for what the agents do periodically.
const AGENT_TIMEOUT: Duration = Duration::from_secs(45);

/// With these settings, a timestamp is printed with `IST`, which is read as the time of Israel. A standby refuses
/// serializable transactions.
const TABLES: &str = "
    ALTER DATABASE template1 SET default_transaction_isolation = serializable;
    ALTER DATABASE shop SET DateStyle = 'SQL, DMY';
    ALTER DATABASE shop SET TimeZone = 'Asia/Kolkata';
    SET ROLE app;
    CREATE TABLE shop.samples (id serial PRIMARY KEY, sum float8, third real, nan float8, day date, at timestamptz,
        large text, version int DEFAULT 1);
    ALTER TABLE shop.samples ALTER large SET STORAGE EXTERNAL;
    ALTER TABLE shop.samples ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE POLICY own ON shop.samples USING (current_setting('application_name') ~ '^pgleap-tests');
    CREATE TABLE shop.hashed (id int PRIMARY KEY, label text);
    INSERT INTO shop.hashed SELECT n, 'label ' || n FROM generate_series(1, 100) n;
    CREATE INDEX hashed_label ON shop.hashed USING hash (label);";

/// The update leaves the TOASTed values unchanged, so they are not sent again. pglogical would not find the last
/// row if it batched the inserts.
const SAMPLE: &str = "
    INSERT INTO shop.samples (sum, third, nan, day, at, large)
        SELECT 0.1::float8 + 0.2::float8, 1 / 3.0, 'NaN', '2025-02-01', '2025-02-01 12:00Z',
            string_agg(md5(random()::text), '')
        FROM generate_series(1, 1000);
    UPDATE shop.samples SET version = version + 1;
    INSERT INTO shop.samples (day) SELECT NULL FROM generate_series(1, 20);
    UPDATE shop.samples SET version = 0 WHERE id = currval('shop.samples_id_seq');";

const UNFIT_TABLES: &str = "
    REVOKE CONNECT ON DATABASE shop FROM PUBLIC;
    ALTER ROLE replicator NOSUPERUSER;
    CREATE TABLE shop.keyless (id int);
    ALTER TABLE shop.keyless REPLICA IDENTITY FULL;
    CREATE TABLE shop.pages (url text PRIMARY KEY, hits int);
    INSERT INTO shop.pages SELECT string_agg(md5(n::text), ''), 0 FROM generate_series(1, 78) AS n;
    CREATE TABLE shop.postponed (id int PRIMARY KEY, code int UNIQUE DEFERRABLE);";

const FIXES: &str = "
    GRANT CONNECT ON DATABASE shop TO PUBLIC;
    ALTER ROLE replicator SUPERUSER;
    ALTER TABLE shop.keyless ADD PRIMARY KEY (id), REPLICA IDENTITY DEFAULT;
    ALTER TABLE shop.pages ALTER url SET STORAGE MAIN;
    UPDATE shop.pages SET url = url || '' WHERE octet_length(url) > 24;
    ALTER TABLE shop.postponed DROP CONSTRAINT postponed_code_key, ADD UNIQUE (code);";

/// The tests create no trigger for TRUNCATE, which is bit 32 of `tgtype`.
const LEFTOVERS: &str = "SELECT string_agg(what, ', ') FROM (
    SELECT 'extension ' || extname FROM pg_extension WHERE extname = 'pglogical'
    UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname ~ '^(pglogical|pgleap)'
    UNION ALL SELECT 'setting ' || setting FROM pg_db_role_setting, unnest(setconfig) AS setting
        WHERE setting ~ '^(pglogical[.]|log_error_verbosity)'
    UNION ALL SELECT 'origin ' || roname FROM pg_replication_origin
    UNION ALL SELECT 'slot ' || slot_name FROM pg_replication_slots
        WHERE slot_type = 'logical' OR slot_name LIKE 'pgleap%'
    UNION ALL SELECT 'event trigger ' || evtname FROM pg_event_trigger
    UNION ALL SELECT 'trigger ' || tgname || ' on ' || tgrelid::regclass FROM pg_trigger
        WHERE tgname ~ 'pgleap' OR tgtype & 32 > 0) AS left_over (what)";

pub async fn run_whole_operation(new: &str) -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.traffic =
        Some(TrafficOptions { pooler_hosts: vec!["p1".into()], processes: 1, ..TrafficOptions::default() });
    let Some(mut scenario) = begin(options, new).await? else { return Ok(()) };
    let result = switch_and_finish(&mut scenario).await;
    conclude(scenario, result).await
}

pub async fn run_cancelled_operation(new: &str) -> Result<()> {
    let Some(mut scenario) = begin(Options::default(), new).await? else { return Ok(()) };
    let result = conflict_and_cancel(&mut scenario).await;
    conclude(scenario, result).await
}

pub async fn run_under_patroni(new: &str) -> Result<()> {
    let mut options = patroni_fleets::options(2, PatroniOptions::steady());
    options.fleet.old.settings.push(("logging_collector".into(), "on".into()));
    let Some(mut scenario) = begin(options, new).await? else { return Ok(()) };
    let result = restart_and_lose_a_slot(&mut scenario).await;
    conclude(scenario, result).await
}

pub async fn run_with_failover(new: &str) -> Result<()> {
    let Some(mut scenario) = begin(switching::options(&[]), new).await? else { return Ok(()) };
    let result = fail_over_and_finish(&mut scenario).await;
    conclude(scenario, result).await
}

async fn fail_over_and_finish(scenario: &mut Scenario) -> Result<()> {
    prepare_for_switchover(scenario).await?;
    scenario.switch().await?;
    let (fleet, name) = (&scenario.fleet, &scenario.fleet.name);
    let (former, promoted) = (&fleet.new[0], &fleet.new[1]);
    former.stop(&fleet.base).await?;
    let path = fleet.base.join(format!("log/postgres-{}.log", scenario.leader(Side::Old).name));
    let log = eventually("a connection to fail", AGENT_TIMEOUT, async || {
        Ok(Some(std::fs::read_to_string(&path)?)
            .filter(|log| log.contains("could not connect to the postgresql")))
    });
    ensure!(!log.await?.contains("password="), "the old server has logged a password");
    promoted.execute("postgres", "SELECT pg_promote()").await?;
    let stopped = fleet.wait_stopped("the failover to be reported", AGENT_TIMEOUT).await?;
    ensure!(stopped.next.starts_with("pgleap finish"), "{}", stopped.next);

    let refused = fleet.pgleap(&["finish", name, "--dry-run"]).await?.text();
    ensure!(refused.contains("loss:redundancy"), "without a standby: {refused}");
    crate::failover::restart_as_standby(scenario, former, promoted).await?;
    former.catch_up(promoted).await?;
    fleet.pgleap_ok(&["finish", name, "--yes"]).await?;

    former.catch_up(promoted).await?;
    for node in [promoted, former, scenario.leader(Side::Old)] {
        has_no_leftovers(scenario, node).await?;
    }
    does_not_preload_pglogical(scenario).await?;
    ensure!(switching::accepts_writes(&promoted.direct(DATABASE)).await, "{} rejects writes", promoted.name);
    scenario.is_clean(promoted).await
}

async fn restart_and_lose_a_slot(scenario: &mut Scenario) -> Result<()> {
    let old = scenario.leader(Side::Old).clone();
    old.execute(DATABASE, TABLES).await?;
    prepare_for_switchover(scenario).await?;
    // Patroni drops the slots that it does not know while they are inactive.
    let patroni = scenario.patroni_mut(Side::Old)?;
    patroni.restart(0).await?;
    patroni.wait_for_leader(0).await?;
    patroni.wait_healthy().await?;
    replicates_values(scenario, Side::Old).await?;
    can_switch_over(scenario, Side::Old).await?;
    scenario.switch().await?;

    switching::repair(&old, DATABASE, "INSERT INTO shop.samples (id) VALUES (-1)").await?;
    stops_replication(scenario, Side::New, "INSERT INTO shop.samples (id) VALUES (-1)").await?;
    switching::repair(&old, DATABASE, "DELETE FROM shop.samples WHERE id = -1").await?;
    scenario.drain(Side::New).await?;

    let slot = "FROM pg_replication_slots WHERE database = 'shop' AND confirmed_flush_lsn IS NOT NULL";
    // The agent may be reading it.
    let drop = format!("SELECT count(pg_drop_replication_slot(slot_name)) {slot} HAVING count(*) = 1");
    eventually("the idle slot to be dropped", AGENT_TIMEOUT, || old.value(DATABASE, &drop)).await?;
    let scenario = &*scenario;
    eventually("a rollback to need a validation", AGENT_TIMEOUT, || async {
        let ran = scenario.dry_run(Side::New).await?;
        ensure!(ran.text().contains("has lost an idle replication slot"), "{}", ran.text());
        Ok(Some(()))
    })
    .await?;
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;
    can_switch_over(scenario, Side::New).await
}

async fn begin(mut options: Options, new: &str) -> Result<Option<Scenario>> {
    if !Binaries::find()?.has_pglogical(&["9.6", new]) {
        return Ok(None);
    }
    options.rows = 100;
    options.rate = 0.0;
    options.fleet.old.version = "9.6".into();
    options.fleet.new_version = new.into();
    Scenario::begin(options).await.map(Some)
}

/// Adds the status and the last errors of the servers and agents to a failure.
async fn conclude(mut scenario: Scenario, result: Result<()>) -> Result<()> {
    let result = result.and_then(|()| logs_are_clean(&scenario));
    if result.is_ok() {
        scenario.fleet.passed();
        return Ok(());
    }
    for entry in std::fs::read_dir(scenario.fleet.base.join("log"))? {
        let path = entry?.path();
        let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap_or_default()).into_owned();
        let is_error = |line: &&str| ["ERROR", "PANIC", " WARN "].iter().any(|level| line.contains(level));
        let errors: Vec<&str> = text.lines().filter(is_error).collect();
        for line in &errors[errors.len().saturating_sub(8)..] {
            println!("{}: {line:.400}", path.file_name().unwrap_or_default().to_string_lossy());
        }
    }
    scenario.explain(result).await
}

/// A background task has to fail for a while before the status shows it.
fn logs_are_clean(scenario: &Scenario) -> Result<()> {
    for entry in std::fs::read_dir(scenario.fleet.base.join("log"))? {
        let text = String::from_utf8_lossy(&std::fs::read(entry?.path()).unwrap_or_default()).into_owned();
        let is_unknown = |line: &&str| {
            ["does not exist at character", "syntax error", "unrecognized configuration"]
                .iter()
                .any(|words| line.contains(" pgleap@") && line.contains(words))
        };
        let floods =
            |line: &str| line.contains("WARNING:  snapshot") || line.contains("STATEMENT:  WITH others");
        let unknown = text.lines().find(|line| is_unknown(line) || floods(line));
        ensure!(unknown.is_none(), "{unknown:?}");
    }
    Ok(())
}

async fn prepare_for_switchover(scenario: &Scenario) -> Result<()> {
    scenario.start().await?;
    let validated = scenario::validated(&scenario.fleet.wait_done(UPGRADE_TIMEOUT).await?);
    ensure!(validated.differing.is_empty(), "validation: {:?}", validated.differing);
    Ok(())
}

async fn switch_and_finish(scenario: &mut Scenario) -> Result<()> {
    scenario.leader(Side::Old).execute(DATABASE, TABLES).await?;
    scenario.leader(Side::Old).execute(DATABASE, SAMPLE).await?;
    scenario.load(ledger::Options { rate: 15.0, ..ledger::Options::default() }).await?;
    prepare_for_switchover(scenario).await?;
    uses_hash_index(scenario).await?;
    for writer in [Side::Old, Side::New] {
        println!("replication from the {writer:?} cluster");
        replicates_values(scenario, writer).await?;
        refuses_ddl(scenario.leader(writer)).await?;
        ignores_temporary_table(scenario, writer).await?;
        sees_manual_changes(scenario, writer).await?;
        resolves_local_write(scenario, writer).await?;
        replicates_role(scenario, writer).await?;
        truncate_during_crashes(scenario, writer).await?;
        scenario.switch().await?;
        scenario.write_more(20).await?;
    }
    replicates_values(scenario, Side::Old).await.context("after the rollback")?;
    scenario.switch().await?;
    replicates_values(scenario, Side::New).await.context("after the second switchover")?;
    scenario.write_more(20).await?;

    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    require_same_tables(scenario).await?;
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;

    scenario.finish().await?;
    ensure!(scenario.open_sides().await == [Side::New], "{:?} accept writes", scenario.open_sides().await);
    for side in [Side::Old, Side::New] {
        has_no_leftovers(scenario, scenario.leader(side)).await?;
    }
    let status = scenario.fleet.pgleap(&["status", &scenario.fleet.name]).await?.text();
    ensure!(status.contains("password_encryption"), "{status}");
    does_not_preload_pglogical(scenario).await?;
    scenario.nothing_is_left(Side::New).await?;
    scenario.is_clean_and_fenced(scenario.leader(Side::Old)).await
}

async fn does_not_preload_pglogical(scenario: &Scenario) -> Result<()> {
    for node in &scenario.fleet.new {
        let preloaded = "SELECT setting FROM pg_file_settings WHERE name = 'shared_preload_libraries' ORDER BY seqno DESC";
        let preloaded = node.value("postgres", &format!("{preloaded} LIMIT 1")).await?.unwrap_or_default();
        ensure!(!preloaded.contains("pglogical"), "{} would preload {preloaded}", node.name);
    }
    Ok(())
}

async fn conflict_and_cancel(scenario: &mut Scenario) -> Result<()> {
    let (old, new) = (scenario.leader(Side::Old).clone(), scenario.leader(Side::New).clone());
    old.execute(DATABASE, UNFIT_TABLES).await?;
    let errors = errors_of_check(scenario).await?;
    for expected in ["shop.keyless", "shop.pages.url", "postponed", "GRANT CONNECT"] {
        ensure!(errors.contains(expected), "check found: {errors}");
    }
    old.execute(DATABASE, FIXES).await?;
    let errors = errors_of_check(scenario).await?;
    ensure!(errors.is_empty(), "after the fixes, check found: {errors}");

    let before = scenario.old_cluster().await?;
    scenario.load(ledger::Options::light(10.0)).await?;
    prepare_for_switchover(scenario).await?;
    old.execute(DATABASE, "UPDATE shop.pages SET hits = 1").await?;
    scenario.drain(Side::Old).await?;
    switching::repair(&new, DATABASE, "DELETE FROM shop.orders WHERE id = 1").await?;
    stops_replication(scenario, Side::Old, "UPDATE shop.orders SET price = 4711 WHERE id = 1").await?;

    scenario.cancel().await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_on(&[&old], &records).await?;
    has_no_leftovers(scenario, &old).await?;
    scenario.as_found(&before).await
}

async fn stops_replication(scenario: &Scenario, writer: Side, conflicting: &str) -> Result<()> {
    scenario.leader(writer).execute(DATABASE, conflicting).await?;
    let later_row = scenario.leader(writer).insert_mark(DATABASE).await?;
    let is_reported = |status: &OperationStatus| {
        let mut failing = status.problems.iter().filter(|one| one.kind == "apply-failing");
        status.needs_attention
            && failing.any(|one| one.database == DATABASE && one.cure.contains("duplicate"))
    };
    scenario.fleet.wait_for("the conflict to be reported", AGENT_TIMEOUT, is_reported).await?;
    let applied = scenario.leader(writer.other()).value(DATABASE, &later_row).await?;
    ensure!(applied.is_none(), "replication has continued after the conflict");
    Ok(())
}

async fn errors_of_check(scenario: &Scenario) -> Result<String> {
    let (findings, ran) = scenario.fleet.check(&["--quick"]).await?;
    ensure!(!findings.is_empty(), "{}", ran.text());
    let errors = findings.iter().filter(|finding| finding.severity() == Severity::Error);
    Ok(Vec::from_iter(errors.map(|finding| format!("{finding:?}"))).join("\n"))
}

/// 9.6 does not write hash indexes to the WAL, so this table must not change once that server has crashed.
async fn uses_hash_index(scenario: &Scenario) -> Result<()> {
    let insert = "INSERT INTO shop.hashed VALUES (101, 'label 7'); CHECKPOINT";
    scenario.leader(Side::Old).execute(DATABASE, insert).await?;
    scenario.drain(Side::Old).await?;
    let query = "SELECT count(*) FROM shop.hashed WHERE label = 'label 7'";
    for node in &scenario.fleet.new {
        let client = node.connect(DATABASE).await?;
        client.batch_execute("SET enable_seqscan = off").await?;
        let plan = client.query(&format!("EXPLAIN {query}"), &[]).await?;
        let plan: Vec<String> = plan.iter().map(|line| line.get(0)).collect();
        let count: i64 = client.query_one(query, &[]).await?.get(0);
        ensure!(count == 2 && plan.concat().contains("hashed_label"), "{}: {count} from {plan:?}", node.name);
    }
    Ok(())
}

/// The new row's key must be the highest, or its sequence has not continued.
async fn replicates_values(scenario: &Scenario, writer: Side) -> Result<()> {
    let client = connect(&scenario.leader(writer).direct(DATABASE)).await?;
    client.batch_execute(SAMPLE).await?;
    let continued = "SELECT currval('shop.samples_id_seq') = max(id) FROM shop.samples";
    ensure!(client.query_one(continued, &[]).await?.get::<_, bool>(0), "the sequence went back");
    scenario.drain(writer).await?;
    let sql = "SELECT string_agg(concat_ws(' ', id, version, float8send(sum), float4send(third), nan, \
        to_char(day, 'YYYY-MM-DD'), to_char(at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI'), md5(large)), ', ' ORDER BY id) \
        FROM shop.samples";
    require_same(scenario, DATABASE, sql).await
}

async fn refuses_ddl(publisher: &Server) -> Result<()> {
    let client = connect(&publisher.direct(DATABASE)).await?;
    for statement in [
        "TRUNCATE shop.customers CASCADE",
        "CREATE TABLE shop.refused (id int PRIMARY KEY)",
        "CREATE RULE \"a on pg_temp\" AS ON DELETE TO shop.samples DO INSTEAD NOTHING",
    ] {
        let error = client.batch_execute(statement).await.err();
        let code = error.as_ref().and_then(|error| error.code()).map(|code| code.code());
        ensure!(code == Some("PGLEA"), "{statement} on {}: {error:?}", publisher.name);
    }
    let temporary = "CREATE TEMP TABLE scratch (id int); CREATE RULE kept AS ON DELETE TO scratch DO INSTEAD NOTHING; \
        CREATE POLICY open ON scratch USING (true); INSERT INTO scratch VALUES (1); TRUNCATE scratch; DROP TABLE scratch";
    client.batch_execute(temporary).await.context("using a temporary table")
}

/// The subscriber would stop at the `TRUNCATE` of a table that it does not have.
async fn ignores_temporary_table(scenario: &Scenario, writer: Side) -> Result<()> {
    let publisher = scenario.leader(writer);
    let function = "SELECT oid::regproc::text FROM pg_proc WHERE proname = 'announce_truncate'";
    let function = publisher.value(DATABASE, function).await?.context("no trigger function")?;
    let attach = format!(
        "CREATE TEMP TABLE scratch (id int); \
         CREATE TRIGGER announce AFTER TRUNCATE ON scratch EXECUTE PROCEDURE {function}(); TRUNCATE scratch"
    );
    publisher.execute(DATABASE, &attach).await?;
    scenario.drain(writer).await
}

async fn sees_manual_changes(scenario: &Scenario, writer: Side) -> Result<()> {
    let alter = |action| {
        format!(
            "SET transaction_read_only = off; \
             SELECT pglogical.alter_subscription_{action}(sub_name) FROM pglogical.subscription"
        )
    };
    // The old cluster gets its subscription in the first switchover.
    if writer == Side::New {
        let error = scenario.leader(writer).execute(DATABASE, &alter("enable")).await.err();
        ensure!(format!("{error:?}").contains("does not have a slot name"), "on the publisher: {error:?}");
    }

    let subscriber = scenario.leader(writer.other());
    subscriber.execute(DATABASE, &alter("disable")).await?;
    let ran = scenario.fleet.pgleap(&["validate", &scenario.fleet.name]).await?;
    ensure!(ran.text().contains("is disabled"), "{}", ran.text());
    subscriber.execute(DATABASE, &alter("enable")).await?;
    scenario.drain(writer).await
}

async fn resolves_local_write(scenario: &Scenario, writer: Side) -> Result<()> {
    let (subscriber, name) = (scenario.leader(writer.other()), &scenario.fleet.name);
    let insert = "SET transaction_read_only = off; INSERT INTO shop.samples (id) VALUES (-1)";
    subscriber.execute(DATABASE, insert).await?;
    let stopped = scenario.fleet.wait_stopped("the row to be reported", AGENT_TIMEOUT).await?;
    let ran = scenario.fleet.pgleap(&["validate", name]).await?;
    ensure!(ran.text().contains("shop.samples") && !ran.text().contains("resync"), "{}", ran.text());

    subscriber
        .execute(DATABASE, "SET transaction_read_only = off; DELETE FROM shop.samples WHERE id = -1")
        .await?;
    let discard =
        stopped.evidence.last().and_then(|line| line.strip_prefix("$ psql ")).context("no command")?;
    let discard = format!("{} {discard}", subscriber.bin_dir.join("psql").display());
    // The agent may be reading the slot.
    eventually(&discard, AGENT_TIMEOUT, || async {
        let output = scenario.fleet.base.command("sh").arg("-c").arg(&discard).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(Some(()))
    })
    .await?;
    scenario.fleet.pgleap_ok(&["retry", name]).await?;
    scenario.fleet.wait_done(AGENT_TIMEOUT).await?;
    scenario.fleet.pgleap_ok(&["validate", name]).await?;
    can_switch_over(scenario, writer).await
}

async fn replicates_role(scenario: &Scenario, writer: Side) -> Result<()> {
    let role = format!("of_{writer:?}").to_lowercase();
    let password = "md50123456789abcdef0123456789abcdef";
    let create = format!("CREATE ROLE {role} LOGIN PASSWORD '{password}' IN ROLE staff");
    scenario.leader(writer).execute("postgres", &create).await?;
    let sql = format!(
        "SELECT 1 FROM pg_authid \
         WHERE rolname = '{role}' AND rolpassword = '{password}' AND pg_has_role(oid, 'staff', 'MEMBER')"
    );
    let subscriber = scenario.leader(writer.other());
    eventually(&format!("role {role}"), AGENT_TIMEOUT, || subscriber.value("postgres", &sql)).await.map(drop)
}

/// Truncates a table while the subscriber and the publisher's agent are down.
async fn truncate_during_crashes(scenario: &mut Scenario, writer: Side) -> Result<()> {
    let (publisher, subscriber) = (scenario.leader(writer).clone(), scenario.leader(writer.other()).clone());
    scenario.fleet.kill_agent(&publisher.name);
    subscriber.stop_immediately(&scenario.fleet.base).await?;
    let truncate = format!("TRUNCATE shop.notes; INSERT INTO shop.notes VALUES ('{}')", publisher.name);
    connect(&publisher.direct(DATABASE)).await?.batch_execute(&truncate).await?;
    scenario.write_more(10).await?;
    scenario.fleet.start_agent(&publisher.name).await?;
    subscriber.start(&scenario.fleet.base).await?;
    scenario.drain(writer).await?;
    let lines = subscriber.value(DATABASE, "SELECT string_agg(line, ' ') FROM shop.notes").await?;
    ensure!(lines.as_ref() == Some(&publisher.name), "{} has {lines:?} after TRUNCATE", subscriber.name);
    can_switch_over(scenario, writer).await
}

/// The status may still report an outage for a moment.
async fn can_switch_over(scenario: &Scenario, writer: Side) -> Result<()> {
    eventually("a switchover to be possible", AGENT_TIMEOUT, || async {
        let ran = scenario.dry_run(writer).await?;
        ensure!(ran.code == 0, "{}", ran.text());
        Ok(Some(()))
    })
    .await
}

/// Compares the binary form of all rows, which depends on neither the version nor the settings.
async fn require_same_tables(scenario: &Scenario) -> Result<()> {
    let list =
        "SELECT format('%I.%I', schemaname, tablename) FROM pg_tables WHERE schemaname IN ('shop', 'load')";
    for database in &scenario.databases {
        let tables = scenario.leader(Side::Old).connect(database).await?.query(list, &[]).await?;
        for table in tables {
            let sql = format!(
                "SELECT concat(count(*), ' ', sum(('x' || left(md5(record_send(t)), 16))::bit(64)::bigint)) \
                 FROM ONLY {} t",
                table.get::<_, &str>(0)
            );
            require_same(scenario, database, &sql).await?;
        }
    }
    Ok(())
}

async fn require_same(scenario: &Scenario, database: &str, sql: &str) -> Result<()> {
    let old = scenario.leader(Side::Old).value(database, sql).await?;
    let new = scenario.leader(Side::New).value(database, sql).await?;
    ensure!(old.is_some() && old == new, "in {database}: {sql}\nold: {old:?}\nnew: {new:?}");
    Ok(())
}

async fn has_no_leftovers(scenario: &Scenario, server: &Server) -> Result<()> {
    for database in scenario.databases.iter().map(String::as_str).chain(["postgres", "template1"]) {
        let left = server.value(database, LEFTOVERS).await?;
        ensure!(left.is_none(), "left in {database} of {}: {left:?}", server.name);
    }
    Ok(())
}
