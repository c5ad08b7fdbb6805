//! A resynchronization loads large tables with the code of the logical copy. Here every table counts as large.

use pgleap_agent::replication::copy::MaxRate;
use pgleap_host::state::records;
use pgleap_postgres::{slots, sql, subscriptions};
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same, run_locally};
use crate::pair::{OPERATION, Pair, TAG, other};
use crate::resync::{self, check_clean, resync, resync_until};
use crate::scenario;
use crate::support::eventually;

/// `spy` fails if a load runs it.
const TABLES: &str = "CREATE SCHEMA s AUTHORIZATION client; SET ROLE client; CREATE TYPE s.mood AS ENUM ('ok', 'sad'); \
    CREATE FUNCTION s.spy(v int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
      IF current_query() LIKE 'COPY%' THEN RAISE 'runs as superuser'; END IF; RETURN v; END $$; \
    CREATE TABLE s.m (id int PRIMARY KEY CHECK (id > 0), \"Na 'me\" text UNIQUE, mood s.mood, v int); \
    INSERT INTO s.m SELECT g, md5(g::text), 'ok', g FROM generate_series(1, 5000) g";

async fn pair() -> Pair {
    let pair = resync::pair().await;
    let function = format!("{TAG}.min_load_bytes() RETURNS bigint LANGUAGE sql AS 'SELECT 0::bigint'");
    for side in [Side::Old, Side::New] {
        run_locally(
            &pair,
            side,
            &format!("SET pgleap.local = internal; CREATE OR REPLACE FUNCTION {function}"),
        );
    }
    pair.old.sql("app", TABLES);
    arrived(&pair, Side::Old, "the table");
    pair
}

fn throttle(pair: &Pair, subscriber: Side, rate: u64) {
    let node = &pair.server(subscriber).node.name;
    records::save(&pair.place.config.state_dir, OPERATION, node, &MaxRate(rate)).unwrap();
}

/// Starts to resynchronize a table at a byte a second, and stops waiting for that when rows are being loaded.
async fn hold_load(pair: &Pair, subscriber: Side, table: &str) {
    throttle(pair, subscriber, 1);
    let session = sql::connect(&pair.server(subscriber).node, "app").await.unwrap();
    let copies = "SELECT FROM pg_stat_progress_copy JOIN pg_stat_activity USING (pid) WHERE application_name = 'pgleap' AND command = 'COPY FROM'";
    let tables = [table];
    tokio::select! {
        outcome = resync(pair, subscriber, &tables) => panic!("{outcome:?}"),
        () = eventually("the load", async || session.execute(copies, &[]).await.unwrap() > 0) => {}
    }
}

async fn complete(pair: &Pair, subscriber: Side, table: &str) {
    throttle(pair, subscriber, 0);
    let found = resync(pair, subscriber, &[table]).await.unwrap();
    assert_eq!((found.tables, found.differing), (1, vec![]));
    check_same(pair, other(subscriber), table);
    check_clean(pair, other(subscriber));
    assert_eq!(origins(pair, subscriber), "");
}

fn set_facts(pair: &Pair, facts: &str) {
    let sql = format!("UPDATE {TAG}.ddl SET facts = facts || '{facts}' WHERE facts ->> 'load' = 'started'");
    run_locally(pair, Side::New, &sql);
}

/// Other than those of subscriptions.
fn origins(pair: &Pair, side: Side) -> String {
    pair.server(side).sql("app", r"SELECT roname FROM pg_replication_origin WHERE roname !~ '^pg_\d+$'")
}

/// Each attempt takes its own slot.
fn attempts(pair: &Pair, publisher: Side) -> usize {
    pair.server(publisher).log().matches("command: CREATE_REPLICATION_SLOT pg_").count()
}

#[test]
fn changes_during_a_load_arrive_once_in_both_directions() {
    scenario("resync_load::changes_during_a_load_arrive_once_in_both_directions", async || {
        let pair = pair().await;
        for (round, writer) in [Side::Old, Side::New].into_iter().enumerate() {
            let (publisher, subscriber) = (pair.server(writer), other(writer));
            publisher.sql("app", "ALTER SYSTEM SET log_replication_commands = on");
            publisher.sql("app", "SELECT pg_reload_conf()");
            run_locally(&pair, subscriber, "DELETE FROM s.m WHERE id % 7 = 0");
            hold_load(&pair, subscriber, "s.m").await;
            publisher.sql(
                "app",
                &format!(
                    "UPDATE s.m SET v = v + 1 WHERE id % 3 = 0; DELETE FROM s.m WHERE id % 100 = {round}; \
                     INSERT INTO s.m VALUES (9001 + 10 * {round} + 1); INSERT INTO t (v) VALUES ('round {round}')"
                ),
            );
            // The skipped changes hold up no other table.
            pair.server(subscriber)
                .until("app", &format!("SELECT count(*) = 1 FROM t WHERE v = 'round {round}'"));
            // The attempt applies the fence again, which must spare the load.
            if writer == Side::Old {
                let refusal = pair.arm(&pair.token(), writer).await.unwrap_err();
                assert!(refusal.to_string().contains("s.m"), "{refusal}");
            }
            complete(&pair, subscriber, "s.m").await;
            assert_eq!(attempts(&pair, writer), 1, "{}", pair.server(subscriber).log());
            // The loaded rows do not count as local writes.
            pair.switch(writer).await;
        }

        hold_load(&pair, Side::New, "s.m").await;
        assert_ne!(origins(&pair, Side::New), "");
        subscriptions::drop_without_slot(&sql::connect(&pair.new.node, "app").await.unwrap(), TAG)
            .await
            .unwrap();
        assert_eq!(origins(&pair, Side::New), "");
        pair.old.sql("app", &format!("SELECT {TAG}.end_resyncs()"));
        // They are dropped after the end of the snapshot.
        pair.old.until("app", "SELECT count(*) = 0 FROM pg_proc WHERE proname ~ '^read_as_'");
        check_clean(&pair, Side::Old);
    });
}

#[test]
fn load_starts_again_after_ddl_or_a_crash() {
    scenario("resync_load::load_starts_again_after_ddl_or_a_crash", async || {
        let pair = pair().await;
        hold_load(&pair, Side::New, "s.m").await;
        pair.old.sql("app", "ALTER TABLE s.m ALTER v TYPE bigint USING v * 2");
        complete(&pair, Side::New, "s.m").await;

        hold_load(&pair, Side::New, "s.m").await;
        pair.new.restart("immediate");
        complete(&pair, Side::New, "s.m").await;

        // A worker takes over, because the table now has code of a user.
        hold_load(&pair, Side::New, "s.m").await;
        pair.old.sql(
            "app",
            "SET ROLE client; CREATE INDEX ON s.m (s.spy(id)); RESET ROLE; ALTER SCHEMA s RENAME TO z",
        );
        let renamed = format!("SELECT FROM {TAG}.ddl WHERE tag = 'ALTER SCHEMA'");
        let session = sql::connect(&pair.new.node, "app").await.unwrap();
        let is_renamed = async || {
            // As the monitor does.
            session.batch_execute(&format!("SELECT {TAG}.supervise_copies()")).await.unwrap();
            session.execute(&renamed, &[]).await.unwrap() > 0
        };
        eventually("the statements", is_renamed).await;
        complete(&pair, Side::New, "z.m").await;
        assert!(!pair.new.log().contains("ERROR:  runs as superuser"));
    });
}

#[test]
fn load_runs_no_code_of_users_and_names_a_rejected_row() {
    scenario("resync_load::load_runs_no_code_of_users_and_names_a_rejected_row", async || {
        let pair = pair().await;
        let cases = [
            (
                "CREATE TABLE c (a int CHECK (a IN (1, 2)), b s.mood[], t text); CREATE INDEX ON c (lower(t))",
                "t",
            ),
            ("CREATE TABLE c (a int DEFAULT s.spy(1))", "t"),
            ("CREATE TABLE c (a int CHECK (s.spy(a) > 0))", "f"),
            ("CREATE TABLE c (a int CHECK (query_to_xml('SELECT', true, true, '') IS NOT NULL))", "f"),
            ("CREATE TABLE c (a int); CREATE INDEX ON c (a) WHERE s.spy(a) > 0", "f"),
            ("CREATE TABLE c (a int, b int GENERATED ALWAYS AS (a) STORED)", "f"),
            ("CREATE DOMAIN d AS int; CREATE TABLE c (a d[])", "f"),
            ("CREATE DOMAIN d AS int; CREATE TABLE c (a int CHECK (a::d > 0))", "f"),
            ("CREATE TABLE c (a s.m)", "f"),
            ("CREATE TYPE r AS RANGE (subtype = int); CREATE TABLE c (a r)", "f"),
            ("CREATE TABLE p (a int) PARTITION BY LIST (a); CREATE TABLE c PARTITION OF p DEFAULT", "t"),
            (
                "CREATE TABLE p (a int) PARTITION BY LIST (s.spy(a)); CREATE TABLE c PARTITION OF p DEFAULT",
                "f",
            ),
            (
                "CREATE TABLE c (); CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'; \
                 CREATE TRIGGER f AFTER INSERT ON c EXECUTE FUNCTION f(); ALTER TABLE c ENABLE REPLICA TRIGGER f",
                "f",
            ),
        ];
        for (statements, expected) in cases {
            let sql = format!(
                "BEGIN READ WRITE; SET pgleap.local = internal; {statements}; SELECT {TAG}.is_loadable('c'::regclass); ROLLBACK"
            );
            assert_eq!(pair.new.sql("app", &sql).trim(), expected, "{statements}");
        }

        // Every piece checks again.
        hold_load(&pair, Side::New, "s.m").await;
        let session = sql::connect(&pair.new.node, "app").await.unwrap();
        let piece = async |table: &str, columns: &str| {
            let sql = format!(
                "SELECT {TAG}.begin_piece(facts ->> 'token', {table}, ARRAY[{columns}]) FROM {TAG}.tasks()"
            );
            session.batch_execute(&sql).await.map_err(|error| error.code().unwrap().code().to_owned())
        };
        let (all, changed) = ("'id', 'Na ''me', 'mood', 'v'", Err("55000".to_owned()));
        assert_eq!(piece("'s', 'm'", all).await, Ok(()));
        assert_eq!(piece("'s', 'm'", "'id'").await, changed);
        assert_eq!(piece("'public', 't'", "'id', 'v'").await, changed);
        let generate = "BEGIN; UPDATE pg_attribute SET attgenerated = 's' WHERE attrelid = 's.m'::regclass AND attname = 'mood'";
        session.batch_execute(generate).await.unwrap();
        assert_eq!(piece("'s', 'm'", all).await, changed);
        drop(session);

        run_locally(&pair, Side::New, "ALTER TYPE s.mood RENAME VALUE 'ok' TO 'fine'");
        throttle(&pair, Side::New, 0);
        let error = resync(&pair, Side::New, &["s.m"]).await.unwrap_err();
        assert!(error.evidence.concat().contains("invalid input value for enum"), "{error:?}");
        run_locally(&pair, Side::New, "ALTER TYPE s.mood RENAME VALUE 'fine' TO 'ok'");
        complete(&pair, Side::New, "s.m").await;
    });
}

#[test]
fn load_that_cannot_complete_shows_why() {
    scenario("resync_load::load_that_cannot_complete_shows_why", async || {
        let pair = pair().await;
        let rename = |from: &str, to: &str| {
            let sql = format!("SET pgleap.local = internal; ALTER FUNCTION {TAG}.{from} RENAME TO {to}");
            run_locally(&pair, Side::New, &sql);
        };
        rename("begin_load", "missing");
        resync_until(&pair, Side::New, "s.m", "begin_load(unknown, unknown) does not exist").await;
        rename("missing", "begin_load");

        // The subscriber drops the table before the worker reaches its row. Two earlier loads have failed.
        hold_load(&pair, Side::New, "s.m").await;
        set_facts(&pair, r#"{"failed_loads": 2}"#);
        pair.old.sql("app", "CREATE TABLE brief (id int PRIMARY KEY); INSERT INTO brief VALUES (1)");
        pair.old.sql("app", "DROP TABLE brief");
        pair.new.until("app", &format!("SELECT count(*) = 1 FROM {TAG}.ddl WHERE tag = 'DROP TABLE'"));
        throttle(&pair, Side::New, 0);
        let error = resync(&pair, Side::New, &["s.m"]).await.unwrap_err();
        assert!(error.evidence.concat().contains("changes made during its load"), "{error:?}");

        hold_load(&pair, Side::New, "s.m").await;
        set_facts(&pair, r#"{"interrupted_loads": 9}"#);
        pair.new.sql("app", &format!("SELECT pg_terminate_backend(pid) FROM {TAG}.loaders(NULL) AS pid"));
        throttle(&pair, Side::New, 0);
        let failed = "outcome ~ 'interrupted 10 times' AND outcome !~ 'its agent stopped'";
        let failed = format!("SELECT count(*) FROM {TAG}.ddl WHERE {failed}");
        eventually("the failure", async || pair.new.sql("app", &failed).trim() == "1").await;
        complete(&pair, Side::New, "s.m").await;
    });
}

#[test]
fn load_leaves_no_slot_after_the_end_of_the_operation() {
    scenario("resync_load::load_leaves_no_slot_after_the_end_of_the_operation", async || {
        let pair = pair().await;
        let sync_slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '_sync_'";
        // The creation of the slot waits for this transaction.
        let session = sql::connect(&pair.old.node, "app").await.unwrap();
        session.batch_execute("BEGIN; SELECT txid_current()").await.unwrap();
        resync_until(&pair, Side::New, "s.m", "taking a snapshot").await;
        pair.old.until("app", &format!("SELECT ({sync_slots} AND active) = 1"));
        pair.old.sql("app", &format!("SELECT {TAG}.end_resyncs()"));
        assert_eq!(pair.old.sql("app", sync_slots).trim(), "0");
        session.batch_execute("COMMIT").await.unwrap();

        // Another load is due when the operation's slot is dropped.
        hold_load(&pair, Side::New, "s.m").await;
        slots::drop(&session, &format!("{TAG}_0"), pgleap_system::deletions::Evidence::Scratch)
            .await
            .unwrap();
        set_facts(&pair, r#"{"load": "due"}"#);
        pair.old.sql("app", &format!("SELECT {TAG}.end_resyncs()"));
        resync_until(&pair, Side::New, "s.m", "the subscription is not connected").await;
        assert_eq!(pair.old.sql("app", sync_slots).trim(), "0");
    });
}
