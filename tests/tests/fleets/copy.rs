//! `method = "copy"` under load, with DDL and killed processes, through switchover, reverse and finish.

use anyhow::{Result, ensure};
use pgleap_tests::applications::Applications;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::postgres::connect;
use pgleap_tests::harness::small_disk::SmallDisk;
use pgleap_tests::harness::{Fleet, FleetOptions, Server, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::{self, Side};

const SNAPSHOT_TAKEN: &str = "copy.snapshot-taken";

/// Runs between a snapshot and the reading of its tables.
const DDL: [&str; 6] = [
    "ALTER TABLE rewritten ALTER n TYPE bigint USING n + 1",
    "TRUNCATE truncated; INSERT INTO truncated VALUES (2, 2)",
    "DROP TABLE dropped",
    "ALTER TABLE renamed RENAME n TO m",
    "CREATE TABLE created (id int PRIMARY KEY); INSERT INTO created VALUES (1)",
    "UPDATE bloated SET filler = 'changed' WHERE id = 10",
];

async fn begin(options: Options, keys: &[(&str, &str)]) -> Result<Scenario> {
    let latin1 = options.latin1;
    let mut scenario = Scenario::begin(Options { rows: 300, ..options }).await?;
    scenario.leader(Side::Old).execute("shop", include_str!("copy.sql")).await?;
    scenario.fleet.file.copy =
        keys.iter().map(|(key, value)| ((*key).to_owned(), format!("\"{value}\""))).collect();
    scenario.fleet.file.waivers.extend(["apply-privileges".into(), "constraints".into()]);
    scenario.fleet.apply().await?;
    scenario.load(ledger::Options { latin1, ..ledger::Options::light(10.0) }).await?;
    Ok(scenario)
}

async fn start_with_ddl(scenario: &Scenario) -> Result<()> {
    let fleet = &scenario.fleet;
    fleet.hold("n1", SNAPSHOT_TAKEN)?;
    scenario.start().await?;
    fleet
        .wait_for("the first snapshot", LIMIT, |_| {
            fleet.is_held("n1", SNAPSHOT_TAKEN).is_ok_and(|is_held| is_held)
        })
        .await?;
    let client = connect(&scenario.leader(Side::Old).direct("shop")).await?;
    for statement in DDL {
        client.batch_execute(statement).await?;
    }
    fleet.release("n1", SNAPSHOT_TAKEN)
}

async fn until_copied(scenario: &Scenario, percent: u32) -> Result<()> {
    scenario
        .fleet
        .wait_for("a part of the table", LIMIT, |status| {
            let lines =
                status.steps.iter().flat_map(|step| &step.progress).flat_map(|progress| &progress.details);
            lines
                .filter_map(|line| {
                    line.strip_prefix("shop.bloated: ")?.split('%').next()?.parse::<u32>().ok()
                })
                .any(|done| done >= percent)
        })
        .await
        .map(drop)
}

async fn prove(mut scenario: Scenario) -> Result<()> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    for rows in [
        "bloated",
        "all_types",
        "binary_types",
        "with_code",
        "rewritten",
        "truncated",
        "renamed",
        "created",
        "orders",
        "per_customer",
        "lo_get(4711)",
    ] {
        // The encoding decides the order of the keys of `jsonb`, so the values are compared as JSON.
        let sql =
            format!("SELECT jsonb_agg(t) FROM {rows} AS t, set_config('extra_float_digits', '0', false)");
        let (theirs, ours) = (old.until("shop", &sql).await?, new.until("shop", &sql).await?);
        let sorted = |text: &str| {
            serde_json::from_str::<Vec<serde_json::Value>>(text).map(|mut rows| {
                rows.sort_by_key(|row| (row["id"].as_i64(), row["customer"].as_i64()));
                rows
            })
        };
        ensure!(sorted(&theirs)? == sorted(&ours)?, "{rows}: {theirs:.9000} became {ours:.9000}");
    }
    let size = "SELECT pg_relation_size('bloated')";
    let (before, after): (u64, u64) =
        (old.until("shop", size).await?.parse()?, new.until("shop", size).await?.parse()?);
    ensure!(after * 4 < before, "{before} bytes became {after}");
    scenario.fleet.pgleap_ok(&["diff", "ledger"]).await?;

    for _ in 0..3 {
        scenario.switch().await?;
        scenario.write_more(20).await?;
    }
    let client = connect(&new.direct("shop")).await?;
    let handed_over = new
        .until(
            "shop",
            "SELECT concat_ws(' ', nextval('tickets') > 77, nextval('untouched') >= 42, (TABLE unlogged))",
        )
        .await?;
    ensure!(handed_over == "t t é", "{handed_over}");
    for (statement, sqlstate) in [
        ("INSERT INTO with_code VALUES (1, 1)", "23505"),
        ("INSERT INTO with_code VALUES (-1, 1)", "23514"),
        ("INSERT INTO with_code VALUES (2, -1)", "23514"),
        ("INSERT INTO measured_2024 VALUES (1, '2030-01-01')", "23514"),
        ("UPDATE orders SET customer = -1", "23503"),
        ("TRUNCATE customers", "0A000"),
    ] {
        let result = client.batch_execute(statement).await;
        ensure!(
            result.as_ref().is_err_and(|error| error.code().is_some_and(|code| code.code() == sqlstate)),
            "{statement}: {result:?}"
        );
    }
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    scenario.finish().await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn from_15_to_18_resumes_and_removes_bloat() -> Result<()> {
    let mut scenario = begin(
        switching::options(&[]),
        &[("range_size", "1MB"), ("max_rate", "64kB"), ("wal_segment_size", "4MB")],
    )
    .await?;
    scenario.fleet.file.options.push(("resync".into(), "'manual'".into()));
    let wal_dirs = scenario.separate_wal().await?;
    start_with_ddl(&scenario).await?;
    // The replay fails, because this is a reserved word from version 16 on.
    scenario.leader(Side::Old).execute("shop", "ALTER TABLE renamed ADD system_user int").await?;
    for (victim, percent) in [("n1", 25), ("o2", 45)] {
        until_copied(&scenario, percent).await?;
        scenario.fleet.restart_agent(victim).await?;
    }
    eventually("the status to show the table", LIMIT, || async {
        let shown = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
        Ok(shown.lines().position(|line| line.contains("shop.bloated: ") && line.contains("/s, about ")))
    })
    .await?;
    scenario.leader(Side::New).kill().await?;
    scenario.fleet.pgleap_ok(&["throttle", "ledger", "off"]).await?;
    scenario.fleet.wait_done(LIMIT).await?;
    // That name would block the switchover.
    scenario
        .leader(Side::Old)
        .execute("shop", "ALTER TABLE renamed RENAME \"system_user\" TO author")
        .await?;
    let logs = scenario.fleet.pgleap_ok(&["logs", "ledger"]).await?;
    ensure!(logs.contains("on node o2") && logs.matches("ranges of shop.bloated").count() >= 2, "{logs}");
    let settings = "SELECT string_agg(current_setting(name), ' ') FROM unnest('{wal_segment_size,wal_level,checkpoint_timeout}'::text[]) AS name";
    let settings = scenario.leader(Side::New).until("postgres", settings).await?;
    ensure!(settings == "4MB logical 5min", "{settings}");
    for (node, wal_dir) in scenario.fleet.new.iter().zip(wal_dirs) {
        ensure!(node.data_dir.join("pg_wal").read_link()? == wal_dir);
    }
    prove(scenario).await
}

#[tokio::test(flavor = "multi_thread")]
async fn from_11_to_18_converts_latin1() -> Result<()> {
    if !pgleap_tests::harness::Binaries::find()?.has_optional_postgres(&["11"]) {
        return Ok(());
    }
    let mut options = Options { latin1: true, ..switching::options(&[]) };
    options.fleet.old.version = "11".into();
    let mut scenario =
        begin(options, &[("encoding", "UTF8"), ("locale_provider", "builtin"), ("locale", "C.UTF-8")])
            .await?;
    start_with_ddl(&scenario).await?;
    scenario.fleet.restart_agent("o1").await?;
    scenario.fleet.wait_done(LIMIT).await?;
    let locale = "SELECT concat_ws(' ', getdatabaseencoding(), datlocprovider, upper('é')) FROM pg_database WHERE datname = 'shop'";
    let locale = scenario.leader(Side::New).until("shop", locale).await?;
    ensure!(locale == "UTF8 b É", "{locale}");
    prove(scenario).await
}

#[tokio::test(flavor = "multi_thread")]
async fn check_finds_obstacles_and_cancel_leaves_nothing() -> Result<()> {
    let options = Options { latin1: true, ..switching::options(&[]) };
    let mut scenario = begin(options, &[("encoding", "KOI8R"), ("locale", "C")]).await?;
    let old = scenario.leader(Side::Old).clone();
    old.execute("postgres", "CREATE TABLE words (word text PRIMARY KEY); INSERT INTO words VALUES ('☃')")
        .await?;
    let (_, ran) = scenario.fleet.check(&[]).await?;
    ensure!(ran.text().contains("public.words: character with byte sequence"), "{}", ran.text());

    old.execute("postgres", "DROP TABLE words").await?;
    old.execute("shop", "CREATE TABLE words (word text PRIMARY KEY); CREATE UNIQUE INDEX folded ON words (lower(word)); INSERT INTO words VALUES ('é'), ('É')").await?;
    scenario.fleet.file.copy = [("encoding", "\"UTF8\""), ("locale", "\"C.UTF-8\""), ("max_rate", "\"1kB\"")]
        .map(|(key, value)| (key.into(), value.into()))
        .into();
    scenario.fleet.apply().await?;
    let (_, ran) = scenario.fleet.check(&[]).await?;
    for finding in ["1 key of unique index shop.folded would collide", "a character that LATIN1 lacks"] {
        ensure!(ran.text().contains(finding), "{}", ran.text());
    }

    old.execute("shop", "DROP TABLE words").await?;
    let before = scenario.old_cluster().await?;
    scenario.start().await?;
    scenario
        .fleet
        .wait_for("the first rows", LIMIT, |status| {
            status.steps.iter().flat_map(|step| &step.progress).any(|progress| !progress.details.is_empty())
        })
        .await?;
    scenario
        .fleet
        .wait_for("the guard's figures", LIMIT, |status| {
            status
                .wal
                .iter()
                .flat_map(|wal| &wal.kept)
                .any(|kept| kept.bytes > 0 && kept.slots.iter().any(|slot| slot.database == "shop"))
        })
        .await?;
    scenario.cancel().await?;
    scenario.as_found(&before).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn under_patroni_in_many_waves() -> Result<()> {
    let scenario = begin(crate::side_by_side::under_patroni(), &[("wave_time", "100ms")]).await?;
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    let applications = Applications::create(old, "store", 10).await?;
    scenario.fleet.apply_fix_sql(&[]).await?;
    start_with_ddl(&scenario).await?;
    // Now some tables are replicated, and others wait.
    new.until("shop", "SELECT 1 FROM pg_subscription_rel WHERE srrelid = 'bloated'::regclass").await?;
    let client = connect(&old.direct("shop")).await?;
    for statement in [
        "ALTER TABLE bloated ADD extra int DEFAULT 7",
        "ALTER TABLE orders ADD extra int DEFAULT random() * 100",
        "ALTER TABLE renamed ADD extra int DEFAULT random() * 100",
        "ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'",
        "ALTER TABLE truncated ALTER n TYPE bigint USING n + 1",
        "CREATE INDEX CONCURRENTLY ON orders (price)",
        "TRUNCATE animals",
        "DELETE FROM orders WHERE id < 9; REFRESH MATERIALIZED VIEW per_customer",
    ] {
        client.batch_execute(statement).await?;
    }
    applications.write(old).await?;
    scenario.fleet.wait_done(LIMIT).await?;
    applications.require_same(old, new).await?;
    prove(scenario).await
}

/// Moves the WAL of an old node to its own disk, on which the guard releases slots below 200 MB.
pub async fn small_wal_disk(scenario: &mut Scenario, node: usize) -> Result<SmallDisk> {
    scenario.fleet.file.guard = [("warn_free", "400MB"), ("hold_free", "300MB"), ("release_free", "200MB")]
        .map(|(key, free)| (key.into(), format!("'{free}'")))
        .into();
    scenario.fleet.apply().await?;
    let (fleet, old) = (&scenario.fleet, &scenario.fleet.old.nodes[node]);
    let (directory, wal) = (fleet.base.make_dir("wal")?, old.data_dir.join("pg_wal"));
    let disk = SmallDisk::mount(&directory, 2048)?;
    fleet.base.user.own(&directory)?;
    old.stop(&fleet.base).await?;
    let moved = directory.join("pg_wal");
    fleet.base.run("mv", &[&wal.to_string_lossy(), &moved.to_string_lossy()]).await?;
    std::os::unix::fs::symlink(moved, wal)?;
    old.start(&fleet.base).await?;
    fleet
        .old
        .primary()
        .until("postgres", "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'")
        .await?;
    Ok(disk)
}

/// The stopped operation must not keep a snapshot on the primary either.
#[tokio::test(flavor = "multi_thread")]
async fn guard_protects_the_primary_from_a_slow_copy() -> Result<()> {
    if !OsUser::may("a small disk") {
        return Ok(());
    }
    let mut scenario = begin(switching::options(&[]), &[("max_rate", "1kB")]).await?;
    scenario.stop_load().await?;
    let disk = small_wal_disk(&mut scenario, 0).await?;
    let (fleet, old) = (&scenario.fleet, scenario.leader(Side::Old));

    scenario.start().await?;
    until_copied(&scenario, 0).await?;
    // Dropping the slots has to free more than `wal_keep_size` and the last checkpoint retain.
    old.execute(
        "shop",
        "SELECT pg_logical_emit_message(false, 'load', repeat('x', 1 << 20)) FROM generate_series(1, 256); CHECKPOINT",
    )
    .await?;
    disk.leave_free(150)?;
    let stopped = fleet.wait_stopped("the guard", LIMIT).await?;
    ensure!(stopped.code == "PGL-6003", "{}: {}", stopped.code, stopped.reason);
    for node in &fleet.old.nodes {
        until_no_snapshot(node).await?;
    }
    old.execute("shop", "INSERT INTO truncated VALUES (7, 7)").await?;
    scenario.cancel().await?;
    scenario.nothing_of_the_new_cluster()?;
    scenario.nothing_is_left(Side::Old).await?;
    scenario.fleet.passed();
    Ok(())
}

async fn until_no_snapshot(server: &Server) -> Result<()> {
    let sql = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'pgleap_copy' OR application_name = 'pgleap' \
               AND xact_start < now() - interval '3 s' OR query ~ 'pg_export_snapshot' AND pid <> pg_backend_pid() HAVING count(*) = 0";
    server.until("postgres", sql).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_of_the_old_cluster_stops_the_copy() -> Result<()> {
    let mut scenario = begin(crate::side_by_side::under_patroni(), &[("max_rate", "1kB")]).await?;
    scenario.stop_load().await?;
    scenario.start().await?;
    until_copied(&scenario, 0).await?;
    let [primary, standby] = [0, 1].map(|index| scenario.fleet.old.nodes[index].clone());
    // Without this, Patroni restarts a primary that has crashed.
    scenario.patroni(Side::Old)?.configure(&serde_json::json!({"primary_start_timeout": 0})).await?;
    primary.kill().await?;
    standby.until("postgres", "SELECT 1 WHERE NOT pg_is_in_recovery()").await?;
    let stopped = scenario.fleet.wait_stopped("the failover", LIMIT).await?;
    // The agent or the coordinator may notice it first.
    ensure!(
        ["PGL-2604", "PGL-3005"].contains(&stopped.code.as_str()),
        "{}: {}",
        stopped.code,
        stopped.reason
    );
    until_no_snapshot(&standby).await?;
    scenario.patroni_mut(Side::Old)?.wait_healthy().await?;
    let refused = scenario.cancel().await.err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(refused.contains("loss:lost-commits"), "{refused}");
    scenario.fleet.pgleap_ok(&["cancel", "ledger", "--wait", "--accept", "loss:lost-commits"]).await?;
    scenario.nothing_of_the_new_cluster()?;
    let left = "SELECT nspname FROM pg_namespace WHERE nspname ~ '^pgleap' UNION SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '^pgleap'";
    let left = standby.value("shop", left).await?;
    ensure!(left.is_none(), "{left:?}");
    scenario.fleet.passed();
    Ok(())
}

/// A rehearsal validates all rows.
#[tokio::test(flavor = "multi_thread")]
async fn rehearsal_survives_the_network_and_both_old_servers() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.separate = true;
    let mut scenario = begin(options, &[("range_size", "1MB"), ("max_rate", "32kB")]).await?;
    let (fleet, network) = (&scenario.fleet, &scenario.fleet.base.network);
    let rehearsal =
        fleet.begin(&["rehearse", "ledger", "--yes", "--accept-warnings", "--accept", switching::ACCEPT]);
    until_copied(&scenario, 15).await?;
    network.cut("n1", "o2")?;
    eventually("the copy to notice", LIMIT, || async {
        Ok(fleet.pgleap_ok(&["logs", "ledger"]).await?.find("the copy was interrupted"))
    })
    .await?;
    network.restore_all()?;
    until_copied(&scenario, 40).await?;
    fleet.old.nodes[1].kill().await?;
    fleet
        .old
        .primary()
        .execute(
            "shop",
            "UPDATE bloated SET filler = 'changed' WHERE id = 10; DELETE FROM bloated WHERE id = 10000",
        )
        .await?;
    until_copied(&scenario, 70).await?;
    fleet.old.primary().kill().await?;
    for node in &fleet.old.nodes {
        node.start(&fleet.base).await?;
    }
    fleet.pgleap_ok(&["throttle", "ledger", "off"]).await?;
    let ran = rehearsal.end(LIMIT).await?;
    ensure!(ran.code == 0, "{}", ran.text());
    let report = fleet.pgleap_ok(&["report", "ledger"]).await?;
    ensure!(
        ["ledger (rehearsal)", "no differences", "expected pause"].iter().all(|part| report.contains(part)),
        "{report}"
    );
    scenario.nothing_of_the_new_cluster()?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn to_icu_stops_at_a_rejected_row_and_finds_reordered_values() -> Result<()> {
    let mut options = Options { latin1: true, ..switching::options(&[]) };
    options.fleet.old.checksums = false;
    let mut scenario =
        begin(options, &[("encoding", "UTF8"), ("locale_provider", "icu"), ("locale", "en-US")]).await?;
    scenario.fleet.file.new_settings.push(("enable_checksums".into(), "true".into()));
    scenario.fleet.apply().await?;
    let (fleet, old, new) = (&scenario.fleet, scenario.leader(Side::Old), scenario.leader(Side::New));
    // Uppercase letters sort first only in the old locale.
    old.execute(
        "shop",
        "CREATE TABLE words (word text PRIMARY KEY CHECK (word < 'b')); INSERT INTO words VALUES ('Z')",
    )
    .await?;
    let cases = [
        ("jsonb", r#"{"é": [1, 2, 3, 4], "ab": 0}"#, r#"{"é": [1, 3, 2, 4], "ab": 0}"#),
        ("jsonb", r#"{"é": {"x": 1}, "ab": {"x": 2}}"#, r#"{"é": {"x": 2}, "ab": {"x": 1}}"#),
        ("tsvector", "é:1,3 z:2,4", "é:1,4 z:2,3"),
        ("text", "é", "Ã©"),
    ];
    for (at, (kind, value, _)) in cases.iter().enumerate() {
        old.execute("shop", &format!("CREATE TABLE case{at} (id int PRIMARY KEY, value {kind}); INSERT INTO case{at} VALUES (1, '{value}')")).await?;
    }
    scenario.start().await?;
    let stopped = fleet.wait_stopped("the rejected row", LIMIT).await?;
    ensure!(stopped.reason.contains("words_word_check"), "{}", stopped.reason);
    old.execute("shop", "UPDATE words SET word = 'A'").await?;
    fleet.pgleap_ok(&["retry", "ledger"]).await?;
    fleet.wait_done(LIMIT).await?;
    let found = "SELECT concat_ws(' ', datlocprovider, current_setting('data_checksums'), (TABLE words)) FROM pg_database WHERE datname = 'shop'";
    let found = new.until("shop", found).await?;
    ensure!(found == "i on A", "{found}");

    for (at, (_, _, other)) in cases.iter().enumerate() {
        switching::repair(new, "shop", &format!("UPDATE case{at} SET value = '{other}'")).await?;
    }
    let ran = fleet.pgleap(&["validate", "ledger", "--tables", "case*"]).await?;
    ensure!(fleet.pgleap_ok(&["report", "ledger"]).await?.contains("4 tables differ"), "{}", ran.text());
    fleet.pgleap_ok(&["resync", "ledger", "--tables", "case*"]).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Roles and database comments are stored in the encoding of the session that wrote them.
#[tokio::test(flavor = "multi_thread")]
async fn whole_latin1_cluster_keeps_its_names() -> Result<()> {
    let mut options = FleetOptions::default();
    options.old.initdb = vec!["--encoding=LATIN1".into(), "--locale=C".into()];
    let mut fleet = Fleet::make(options).await?;
    fleet.file.copy = [("encoding", "'UTF8'"), ("locale", "'C.UTF-8'")]
        .map(|(key, value)| (key.into(), value.into()))
        .into();
    let (old, new) = (fleet.old.primary(), fleet.new_leader());
    old.execute("postgres", "CREATE DATABASE shop").await?;
    old.execute(
        "shop",
        "CREATE ROLE rené; COMMENT ON DATABASE shop IS 'été'; CREATE TABLE cafés (thé text PRIMARY KEY); \
         ALTER TABLE cafés OWNER TO rené; INSERT INTO cafés VALUES ('à')",
    )
    .await?;
    fleet.apply().await?;
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    fleet.wait_done(LIMIT).await?;
    fleet.pgleap_ok(&["switchover", "ledger", "--accept", "direct-clients"]).await?;
    new.execute("shop", "ALTER TABLE cafés ADD crème text DEFAULT 'ö'; UPDATE cafés SET thé = thé || 'ü'")
        .await?;
    fleet.pgleap_ok(&["reverse", "ledger", "--accept", "direct-clients"]).await?;
    let sql = "SELECT concat_ws(' ', getdatabaseencoding(), thé, crème, tableowner, shobj_description(d.oid, 'pg_database')) \
               FROM cafés, pg_tables, pg_database d WHERE tablename = 'cafés' AND datname = 'shop'";
    let found = [old.until("shop", sql).await?, new.until("shop", sql).await?];
    ensure!(found == ["LATIN1 àü ö rené été", "UTF8 àü ö rené été"], "{found:?}");
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn from_10_to_18_with_truncate_around_the_snapshot() -> Result<()> {
    if !pgleap_tests::harness::Binaries::find()?.has_optional_postgres(&["10"]) {
        return Ok(());
    }
    let mut options = Options { rows: 300, ..switching::options(&[]) };
    options.fleet.old.version = "10".into();
    let mut scenario = Scenario::begin(options).await?;
    let (old, new) = (scenario.leader(Side::Old).clone(), scenario.leader(Side::New).clone());
    let create = "SET ROLE app; CREATE TABLE queue (id serial PRIMARY KEY); INSERT INTO queue DEFAULT VALUES";
    old.execute("shop", &format!("{create}; SELECT lo_from_bytea(4711, 'large')")).await?;
    scenario.fleet.file.copy = vec![("wave_time".into(), "\"100ms\"".into())];
    scenario.fleet.apply().await?;
    scenario.load(ledger::Options::light(10.0)).await?;
    scenario.start().await?;
    let client = connect(&old.direct("shop")).await?;
    // Each round leaves one row, which a late or a missed TRUNCATE would remove or join.
    let round = "TRUNCATE queue; INSERT INTO queue DEFAULT VALUES";
    eventually("the copy of the table", LIMIT, || async {
        client.batch_execute(round).await?;
        new.value(
            "shop",
            "SELECT 1 FROM pg_subscription_rel WHERE srrelid = 'queue'::regclass AND srsubstate = 'r'",
        )
        .await
    })
    .await?;
    scenario.fleet.wait_done(LIMIT).await?;
    for writer in [Side::Old, Side::New] {
        scenario.drain(writer).await?;
        let rows = "SELECT (SELECT array_agg(id) FROM queue)::text || lo_get(4711)::text";
        let (theirs, ours) = (old.value("shop", rows).await?, new.value("shop", rows).await?);
        ensure!(theirs.is_some() && theirs == ours, "{theirs:?} became {ours:?}");
        scenario.switch().await?;
        scenario.leader(writer.other()).execute("shop", round).await?;
    }
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::Old, &records).await?;
    scenario.fleet.passed();
    Ok(())
}
