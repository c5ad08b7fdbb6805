//! DDL is replicated with the rows, in both directions.

use std::path::Path;
use std::time::{Duration, Instant};

use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::{ddl, identity};
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{DatabaseSlot, Publish, Subscribe};
use pgleap_proto::traffic::Side;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::client::connect_as;
use crate::dumps::{comparable, difference};
use crate::migrations::{HISTORY, script};
use crate::pair::{Pair, TAG, other, server};
use crate::postgres::Cluster;
use crate::scenario;
use crate::support::eventually;

/// Everything that one cluster has is on the other.
pub fn arrived(pair: &Pair, writer: Side, what: &str) {
    let row = if writer == Side::Old { "old" } else { "new" };
    let marker = format!("{TAG}.marker WHERE side = '{row}'");
    let mark = pair.server(writer).sql(
        "app",
        &format!("UPDATE {TAG}.marker SET mark = mark + 1000 WHERE side = '{row}' RETURNING mark"),
    );
    let follower = pair.server(other(writer));
    // Tables whose rows are copied again are ready last.
    let there = format!(
        "SELECT (SELECT mark = {} FROM {marker}) AND (SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel)",
        mark.trim()
    );
    let deadline = Instant::now() + Duration::from_secs(60);
    while follower.sql("app", &there).trim() != "t" {
        assert!(Instant::now() < deadline, "{what}: never arrived; the follower says: {}", errors(follower));
    }
}

/// The errors in a server's log, the newest last.
fn errors(server: &Cluster) -> String {
    let log = server.log();
    let lines: Vec<&str> =
        log.lines().filter(|line| line.contains("ERROR") || line.contains("DETAIL")).collect();
    lines.get(lines.len().saturating_sub(4)..).unwrap_or_default().join("\n")
}

/// The schema of a database, as the newer `pg_dump` prints it.
fn definitions(pair: &Pair, side: Side) -> Vec<String> {
    let mut dump = pair.new.command("pg_dump");
    let node = &pair.server(side).node;
    dump.env("PGHOST", &node.socket_dir).env("PGPORT", node.port.to_string());
    dump.args(["--schema-only", "--no-publications", "--no-subscriptions", "-N", &format!("{TAG}*"), "app"]);
    // From 17 on, ALL includes MAINTAIN, so pg_dump lists the privileges of an older server.
    let text = crate::postgres::succeeded("pg_dump", dump.output().unwrap())
        .replace("SELECT,INSERT,REFERENCES,DELETE,TRIGGER,TRUNCATE,UPDATE", "ALL")
        .replace("MAINTAIN,", "")
        // A keyword from 16 on.
        .replace("\"system_user\"", "system_user")
        // As version 11 prints them.
        .replace("EXECUTE PROCEDURE", "EXECUTE FUNCTION")
        .replace(" AS \"?column?\"", "");
    // Each server of these tests created its first tables itself, and has its own event trigger for
    // identities.
    let own =
        |line: &String| line.contains("TABLE public.") && line.ends_with(" TO client;") || line.contains(TAG);
    // Each has its own initdb, which creates this schema differently from 15 on.
    let of_initdb = |line: &String| pair.old.node.major < 15 && line.contains(" SCHEMA public ");
    comparable(&text).into_iter().filter(|line| !own(line) && !of_initdb(line)).collect()
}

/// The number of rows of every table and a hash of them.
pub fn rows(pair: &Pair, side: Side) -> String {
    let list = format!(
        "SELECT coalesce(string_agg(format('SELECT %L, count(*), sum((''x'' || left(md5(t::text), 16))::bit(64)::bigint) FROM %s t', c.oid::regclass, c.oid::regclass), \
         ' UNION ALL ' ORDER BY c.oid::regclass::text), 'SELECT') FROM pg_class c WHERE relkind IN ('r', 'm') AND relispopulated AND relpersistence = 'p' AND c.oid >= 16384 \
         AND relnamespace <> '{TAG}'::regnamespace"
    );
    let server = pair.server(side);
    // Version 11 prints floating-point numbers like later ones only if they are rounded.
    let digits = u8::from(pair.old.node.major > 11);
    server.sql(
        "app",
        &format!(
            "SET TimeZone = 'UTC'; SET extra_float_digits = {digits}; {} ORDER BY 1",
            server.sql("app", &list).trim()
        ),
    )
}

pub fn check_same(pair: &Pair, writer: Side, what: &str) {
    arrived(pair, writer, what);
    run_locally(pair, other(writer), &ddl::mute_triggers(TAG, false));
    // On the publisher, the monitor would do that.
    for side in [writer, other(writer)] {
        run_locally(pair, side, &ddl::release_worker(TAG));
    }
    let differing = difference(&definitions(pair, writer), &definitions(pair, other(writer)));
    run_locally(pair, other(writer), &ddl::confine_worker(TAG));
    run_locally(pair, other(writer), &ddl::mute_triggers(TAG, true));
    assert!(differing.is_empty(), "{what}: {differing:#?}");
    assert_eq!(rows(pair, writer), rows(pair, other(writer)), "{what}");
    let left = format!(
        "SELECT tag, statement, outcome FROM {TAG}.ddl WHERE outcome <> 'done' AND tag NOT LIKE '% SUBSCRIPTION' \
         AND (tag, outcome) <> ('COMPARE', 'pending')"
    );
    // No monitor runs here that would compare rewritten tables. The rows were compared above.
    assert_eq!(pair.server(other(writer)).sql("app", &left), "", "{what}");
}

/// Creates the event triggers that give tables without a key a replica identity.
pub fn identities(pair: &Pair) {
    for (server, publication) in [(&pair.old, TAG.to_owned()), (&pair.new, format!("{TAG}_r"))] {
        let identities = identity::create(PgVersion(pair.old.node.major), &publication).join(";\n");
        server.sql(
            "app",
            &format!("SET transaction_read_only = off; SET pgleap.local = internal; {identities}"),
        );
    }
}

/// As an application: statement by statement, and on after an error.
fn run(pair: &Pair, side: Side, script: &str) {
    let mut psql = pair.server(side).command("psql");
    psql.args(["-X", "-q", "-d", "app"]).stdin(std::process::Stdio::piped());
    psql.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
    let mut child = psql.spawn().unwrap();
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), script.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success());
}

#[test]
fn migrations_are_replicated_both_ways_through_switchovers() {
    scenario("ddl::migrations_are_replicated_both_ways_through_switchovers", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "CREATE SCHEMA app_one; ALTER ROLE client SET search_path = app_one, public");
        run(&pair, Side::Old, &format!("SET search_path = app_one, public;\n{HISTORY}"));
        check_same(&pair, Side::Old, "on the old side");
        pair.switch(Side::Old).await;
        let again = HISTORY.replace("ROLE late LOGIN", "ROLE later LOGIN").replace("late", "later");
        run(&pair, Side::New, &format!("CREATE SCHEMA app_two; SET search_path = app_two, public;\n{again}"));
        check_same(&pair, Side::New, "on the new side");
        pair.switch(Side::New).await;
        run(
            &pair,
            Side::Old,
            "DROP SCHEMA app_two CASCADE; CREATE TABLE last (id int PRIMARY KEY); INSERT INTO last VALUES (1);",
        );
        check_same(&pair, Side::Old, "back on the old side");
    });
}

/// Drops the reverse subscription in the database `app`. Returns the step that recreates it.
fn drop_reverse_subscription(pair: &Pair) -> Kind {
    let (name, slot) = (&pair.cluster.reverse_tag, &pair.cluster.databases[0].reverse_slot);
    let drop = format!("ALTER SUBSCRIPTION {name} SET (slot_name = NONE); DROP SUBSCRIPTION {name}");
    pair.old.sql("app", &format!("SET pgleap.local = on; {drop}"));
    let position =
        format!("SELECT confirmed_flush_lsn - '0/0' FROM pg_replication_slots WHERE slot_name = '{slot}'");
    let (host, port) = (pair.new.node.address.clone(), pair.new.node.port);
    Kind::Subscribe(Subscribe {
        resumes: false,
        node: Some(pair.old.node.clone()),
        publisher: Some(Conninfo { host, port, user: "follower".into(), ..Conninfo::default() }),
        publication: name.clone(),
        subscription: name.clone(),
        slots: vec![DatabaseSlot { database: "app".into(), slot: slot.clone(), lsn: 0 }],
        target_lsn: pair.new.sql("app", &position).trim().parse().unwrap(),
        failover: None,
        streams: None,
    })
}

#[test]
fn tables_created_during_the_reverse_subscription_get_their_rows() {
    scenario("ddl::tables_created_during_the_reverse_subscription_get_their_rows", async || {
        let pair = Pair::new(15, 18).await;
        let subscribe = drop_reverse_subscription(&pair);
        let begin = async |statements: &str| {
            let client = connect_as(&pair.old.node, "postgres", "app").await.unwrap();
            client.batch_execute(statements).await.unwrap();
            client
        };
        // Neither transaction sees the subscription when it creates its table.
        let early = begin("BEGIN; CREATE TABLE early (id int PRIMARY KEY)").await;
        let late = begin("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
        pair.place.step(subscribe.clone()).await.unwrap();
        early.batch_execute("COMMIT").await.unwrap();
        pair.place.step(subscribe).await.unwrap();
        late.batch_execute("CREATE TABLE late (id int PRIMARY KEY); COMMIT").await.unwrap();
        drop((early, late));
        arrived(&pair, Side::Old, "the tables");

        pair.switch(Side::Old).await;
        pair.new.sql("app", "INSERT INTO early VALUES (1); INSERT INTO late VALUES (2)");
        check_same(&pair, Side::New, "rows of the new side");
        pair.switch(Side::New).await;
    });
}

/// As the application's statements, which must never fail because pgleap publishes.
#[test]
fn unpublishable_table_accepts_writes_and_is_replicated_once_it_has_a_key() {
    scenario("ddl::unpublishable_table_accepts_writes_and_is_replicated_once_it_has_a_key", async || {
        let pair = Pair::new(15, 18).await;
        identities(&pair);
        pair.switch(Side::Old).await;
        let client = |sql: &str| pair.new.sql("app", &format!("SET ROLE client; {sql}"));
        pair.new.sql("app", "GRANT CREATE ON SCHEMA public TO client");
        // Its transaction does not see yet that the publication gets a list.
        let meanwhile = transaction(
            &pair.new,
            "app",
            "CREATE TABLE meanwhile (id int PRIMARY KEY); INSERT INTO meanwhile VALUES (1)",
        );
        pair.new
            .until("app", "SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction'");
        client(
            "CREATE TABLE area (id serial, a int, b int GENERATED ALWAYS AS (a * a) STORED); INSERT INTO area (a) VALUES (3), (4)",
        );
        client("UPDATE area SET a = a + 1; DELETE FROM area WHERE a = 5");
        commit(meanwhile);
        let outcome =
            format!("SELECT tag, outcome FROM {TAG}.ddl WHERE settings ->> 'table' = 'public.area'");
        pair.old.until("app", &format!("SELECT EXISTS ({outcome})"));
        assert_eq!(
            pair.old.sql("app", &outcome).trim(),
            "INSERT|not replicated: PostgreSQL cannot publish a table that has generated columns and no primary key on ordinary columns"
        );

        // Every other table is still replicated, and so are new ones, however they are created.
        client(
            "CREATE TABLE plain (v int); INSERT INTO plain VALUES (1), (1); CREATE TABLE filled AS SELECT g AS v FROM generate_series(1, 50) g",
        );
        client(
            "CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF parts DEFAULT; INSERT INTO parts VALUES (7)",
        );
        client(
            "INSERT INTO t (v) VALUES ('old table'); UPDATE plain SET v = 2; DROP TABLE filled; CREATE TABLE filled AS SELECT 5 AS v",
        );
        pair.new.sql("app", "SET session_replication_role = replica; CREATE TABLE restored (id int PRIMARY KEY); INSERT INTO restored VALUES (1)");
        arrived(&pair, Side::New, "beside the table");
        assert_eq!(pair.old.sql("app", "SELECT count(*) FROM area").trim(), "0");
        let all = "SELECT (SELECT sum(v) FROM plain), (SELECT sum(v) FROM filled), (SELECT sum(id) FROM parts), (SELECT count(*) FROM t), \
                   (SELECT count(*) FROM restored)";
        assert_eq!(pair.old.sql("app", all), pair.new.sql("app", all));

        // It comes back with its key, and the switchover looks for tables that are missing.
        client("ALTER TABLE area ADD PRIMARY KEY (id); INSERT INTO area (a) VALUES (9)");
        client("ALTER TABLE area ADD COLUMN more text DEFAULT 'x'; UPDATE area SET more = 'y' WHERE a = 9");
        pair.switch(Side::New).await;
        arrived(&pair, Side::Old, "with its key");
        assert_eq!(rows(&pair, Side::Old), rows(&pair, Side::New));
        assert_eq!(
            pair.old
                .sql("app", "SELECT string_agg(concat_ws(' ', a, b, more), ',' ORDER BY a) FROM area")
                .trim(),
            "4 16 x,9 81 y"
        );
        // Nothing of the list outlives the publication.
        let list = "SELECT count(*) FROM pg_publication_rel";
        assert_ne!(pair.new.sql("app", list).trim(), "0");
        let publish = Publish {
            node: Some(pair.new.node.clone()),
            publication: format!("{TAG}_r"),
            databases: vec!["app".into()],
            ..Publish::default()
        };
        pair.place.undo(Kind::Publish(publish)).await;
        let publications = "SELECT count(*) FROM pg_publication";
        assert_eq!(pair.new.sql("app", publications).trim(), "0");
        assert_eq!(pair.new.sql("app", list).trim(), "0");
    });
}

/// Leaves a transaction open that has run these statements.
pub fn transaction(server: &Cluster, database: &str, statements: &str) -> std::process::Child {
    let mut psql = server.command("psql");
    let psql = psql.args(["-X", "-q", "-d", database]).stdin(std::process::Stdio::piped());
    let mut child = psql.stdout(std::process::Stdio::null()).spawn().unwrap();
    let text = format!("SET default_transaction_read_only = off; BEGIN; {statements};\n");
    std::io::Write::write_all(child.stdin.as_mut().unwrap(), text.as_bytes()).unwrap();
    child
}

/// Commits it.
pub fn commit(mut transaction: std::process::Child) {
    std::io::Write::write_all(&mut transaction.stdin.take().unwrap(), b"COMMIT;\n").unwrap();
    assert!(transaction.wait().unwrap().success());
}

/// Runs statements on the subscriber alone, as an operator would.
pub fn run_locally(pair: &Pair, follower: Side, sql: &str) {
    pair.server(follower)
        .sql("app", &format!("SET transaction_read_only = off; SET pgleap.local = on; {sql}"));
}

/// Waits until the subscriber's log contains this text, and returns the id of the statement that waits.
pub async fn wait_for_pending_ddl(server: &Cluster, why: &str) -> String {
    let id = || {
        let log = std::fs::read_to_string(Path::new(&server.node.data_dir).join("server.log")).unwrap();
        let (_, behind) = log.rsplit_once(why)?.1.split_once("by_hand VALUES ('")?;
        behind.get(..36).map(str::to_owned)
    };
    eventually(why, async || id().is_some()).await;
    id().unwrap()
}

#[test]
fn ddl_that_cannot_be_replayed_waits_for_the_operator_and_loses_nothing() {
    scenario("ddl::ddl_that_cannot_be_replayed_waits_for_the_operator_and_loses_nothing", async || {
        let pair = Pair::new(15, 18).await;
        pair.switch(Side::Old).await;
        // PostgreSQL 15 has no virtual columns, and rows depend on the table.
        pair.new.sql("app", "CREATE TABLE area (a int PRIMARY KEY, b int GENERATED ALWAYS AS (a * a) VIRTUAL); INSERT INTO area VALUES (3)");
        let id = wait_for_pending_ddl(&pair.old, "could not replay CREATE TABLE on the subscriber").await;
        run_locally(&pair, Side::Old, "CREATE TABLE area (a int PRIMARY KEY, b int)");
        run_locally(&pair, Side::Old, &format!("INSERT INTO {TAG}.by_hand VALUES ('{id}')"));
        pair.old.until("app", "SELECT count(*) = 1 FROM area WHERE a = 3");
        // A failed function is recorded, and replication continues.
        pair.new.sql(
            "app",
            "CREATE FUNCTION younger() RETURNS uuid RETURN uuidv7(); INSERT INTO area VALUES (4)",
        );
        pair.old.until("app", "SELECT count(*) = 2 FROM area");
        let left = format!(
            "SELECT tag, outcome FROM {TAG}.ddl WHERE outcome <> 'done' AND tag NOT LIKE '% SUBSCRIPTION'"
        );
        let left = pair.old.sql("app", &left);
        assert!(left.starts_with("CREATE FUNCTION|failed: function uuidv7() does not exist"), "{left}");
    });
}

/// No monitor runs here, and none would have checked in time.
#[test]
fn ddl_that_fails_in_the_last_moment_stops_the_switchover_unless_accepted() {
    scenario("ddl::ddl_that_fails_in_the_last_moment_stops_the_switchover_unless_accepted", async || {
        let pair = Pair::new(15, 18).await;
        run_locally(&pair, Side::New, "SET pgleap.local = on; CREATE VIEW in_the_way AS SELECT 1");
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        pair.old.sql("app", "CREATE UNIQUE INDEX in_the_way ON t (v)");
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle_with(&token, &fenced, true).await.unwrap_err();
        assert!(
            error.is(pgleap_system::error::Code::DdlNotReplicated) && error.message.contains("CREATE INDEX"),
            "{error}"
        );
        pair.settle_with(&token, &fenced, false).await.unwrap();
    });
}

#[test]
fn operator_decides_whether_ddl_is_replicated() {
    scenario("ddl::operator_decides_whether_ddl_is_replicated", async || {
        let pair = Pair::new(15, 18).await;
        pair.switch(Side::Old).await;
        let (writer, follower) = (&pair.new, &pair.old);
        let decide = |policy: &str| {
            let sql = format!(
                "CREATE OR REPLACE FUNCTION {TAG}.policy() RETURNS text LANGUAGE sql IMMUTABLE AS $$ SELECT '{policy}'::text $$"
            );
            writer.sql("app", &format!("SET pgleap.local = on; {sql}"));
        };
        decide("refuse");
        let mut refused = writer.command("psql");
        let refused =
            refused.args(["-X", "-d", "app", "-c", "CREATE TABLE no (id int PRIMARY KEY)"]).output().unwrap();
        assert!(
            String::from_utf8_lossy(&refused.stderr)
                .contains("CREATE TABLE is not allowed while this cluster is being upgraded")
        );
        assert_eq!(writer.sql("app", "SELECT to_regclass('no') IS NULL").trim(), "t");
        writer.sql("app", "CREATE TEMP TABLE passing (id int); DROP TABLE passing");

        decide("warn");
        writer.sql("app", "CREATE TABLE by_person (id int PRIMARY KEY); INSERT INTO by_person VALUES (1)");
        let id = wait_for_pending_ddl(follower, "was not replicated: DDL replication is disabled").await;
        run_locally(&pair, Side::Old, "CREATE TABLE by_person (id int PRIMARY KEY)");
        run_locally(&pair, Side::Old, &format!("INSERT INTO {TAG}.by_hand VALUES ('{id}')"));
        follower.until("app", "SELECT count(*) = 1 FROM by_person");
    });
}

/// What the jobs of a night write to.
const NIGHT: &str = "
SET pgleap.local = on;
CREATE EXTENSION pg_repack; CREATE SCHEMA partman; CREATE EXTENSION pg_partman SCHEMA partman;
CREATE TABLE busy (id int PRIMARY KEY, v text); CREATE INDEX ON busy (v);
INSERT INTO busy SELECT g, 'row ' || g FROM generate_series(1, 100000) g;
CREATE TABLE measured (id int, at timestamptz NOT NULL) PARTITION BY RANGE (at);
CREATE PROCEDURE work() LANGUAGE plpgsql AS $$ BEGIN FOR i IN 1..3000 LOOP INSERT INTO busy VALUES (1000000 + i, 'new');
  UPDATE busy SET v = 'changed ' || i WHERE id = 10000 + i; DELETE FROM busy WHERE id = 20000 + i; COMMIT; END LOOP; END $$;";

#[test]
fn pg_repack_and_pg_partman_run_beside_replication() {
    scenario("ddl::pg_repack_and_pg_partman_run_beside_replication", async || {
        let (old, new) = (server("old", 15), server("new", 15));
        let identities = identity::create(PgVersion(18), TAG).join(";\n");
        for server in [&old, &new] {
            server.sql("app", NIGHT);
            server.sql("app", &format!("SET pgleap.local = on; {identities}"));
        }
        let pair = Pair::of(old, new).await;
        let mut writing = pair.old.command("psql");
        let mut writing = writing.args(["-X", "-q", "-d", "app", "-c", "CALL work()"]).spawn().unwrap();
        pair.old.run("pg_repack", &["-d", "app", "-t", "busy"]);
        pair.old.sql(
            "app",
            "SELECT partman.create_parent('public.measured', 'at', 'native', 'daily'); \
             INSERT INTO measured SELECT g, now() + g % 3 * interval '1 day' FROM generate_series(1, 100) g; \
             UPDATE partman.part_config SET premake = 8; SELECT partman.run_maintenance()",
        );
        assert!(writing.wait().unwrap().success());
        pair.old.run("pg_repack", &["-d", "app", "-t", "busy", "--only-indexes"]);
        check_same(&pair, Side::Old, "after a night");
    });
}

/// Random DDL and rows in random transactions. `PGLEAP_DDL_SEED` selects other ones.
#[test]
fn random_ddl_and_rows_leave_both_clusters_equal() {
    scenario("ddl::random_ddl_and_rows_leave_both_clusters_equal", async || {
        let seed = std::env::var("PGLEAP_DDL_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
        println!("PGLEAP_DDL_SEED={seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let pair = Pair::new(15, 18).await;
        for writer in [Side::Old, Side::New, Side::Old] {
            for _ in 0..4 {
                let script = script(&mut random, 60);
                run(&pair, writer, &script);
                check_same(&pair, writer, &format!("PGLEAP_DDL_SEED={seed}\n{script}"));
            }
            pair.switch(writer).await;
        }
    });
}

#[test]
fn replica_identity_that_a_user_sets_is_kept() {
    scenario("ddl::replica_identity_that_a_user_sets_is_kept", async || {
        let pair = Pair::new(15, 18).await;
        identities(&pair);
        let script = "CREATE TABLE chosen (v int PRIMARY KEY); COMMENT ON TYPE chosen IS 'its own'; \
            ALTER TABLE chosen DROP CONSTRAINT chosen_pkey; CREATE TABLE lent (v int); CREATE TABLE plain (v int); \
            ALTER TABLE chosen REPLICA IDENTITY FULL; ALTER TABLE plain REPLICA IDENTITY FULL;";
        run(&pair, Side::Old, script);
        arrived(&pair, Side::Old, "the statements");
        for (side, publication) in [(Side::Old, TAG.to_owned()), (Side::New, format!("{TAG}_r"))] {
            let tables = "FROM pg_class WHERE relname IN ('chosen', 'lent', 'plain')";
            let give_back = identity::give_back(&publication).replace("$1", "oid");
            run_locally(
                &pair,
                side,
                &format!("{}; {give_back} {tables}", identity::drop_trigger(&publication)),
            );
            let found = format!(
                "SELECT relname, relreplident, obj_description(reltype, 'pg_type') {tables} ORDER BY 1"
            );
            assert_eq!(
                pair.server(side).sql("app", &found),
                "chosen|f|its own\nlent|d|\nplain|f|\n",
                "{side:?}"
            );
        }
    });
}
