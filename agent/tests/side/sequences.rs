//! Sequences of every kind are copied exactly, and continue where they were.

use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;

use crate::ddl::{commit, transaction};
use crate::pair::{DATABASES, Pair, other};
use crate::postgres::setup_variable;
use crate::support::eventually;
use crate::support::skip::skip;
use crate::{scenario, switch};

const DRAWS: &str = "
INSERT INTO t (v) SELECT g::text FROM generate_series(1, 7) g;
INSERT INTO identity (v) VALUES (1), (2);
SELECT nextval('\"Od d\".\"Se q\"'), nextval('\"Od d\".\"Se q\"');
SELECT nextval('down'), nextval('down'), nextval('down');
SELECT nextval('bounded'); SELECT setval('bounded', 30, false);
SELECT nextval('full_up'), nextval('full_up'), nextval('full_up');
SELECT nextval('round'), nextval('round'), nextval('round'), nextval('round');
SELECT setval('told', 42, false);
SELECT nextval('wide'), nextval('wide')";

const ALL: &str = "
SELECT 'id', last_value, is_called FROM t_id_seq UNION ALL
SELECT 'identity', last_value, is_called FROM identity_id_seq UNION ALL
SELECT 'odd', last_value, is_called FROM \"Od d\".\"Se q\" UNION ALL
SELECT 'down', last_value, is_called FROM down UNION ALL
SELECT 'untouched', last_value, is_called FROM untouched UNION ALL
SELECT 'bounded', last_value, is_called FROM bounded UNION ALL
SELECT 'full', last_value, is_called FROM full_up UNION ALL
SELECT 'round', last_value, is_called FROM round UNION ALL
SELECT 'told', last_value, is_called FROM told UNION ALL
SELECT 'wide', last_value, is_called FROM wide ORDER BY 1";

/// The next values of the sequences that have one.
const NEXT: &str = "SELECT nextval('t_id_seq'), nextval('identity_id_seq'), nextval('down'), nextval('untouched'), \
    nextval('bounded'), nextval('round'), nextval('told'), nextval('wide')";

fn positions(pair: &Pair, side: Side) -> Vec<String> {
    DATABASES.iter().map(|database| pair.server(side).sql(database, ALL)).collect()
}

#[test]
fn switchover_transfers_every_kind_of_sequence_exactly() {
    scenario("sequences::switchover_transfers_every_kind_of_sequence_exactly", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql(DATABASES[0], DRAWS);
        let expected = positions(&pair, Side::Old);
        assert!(expected[0].contains("told|42|f") && expected[0].contains("untouched|7|f"), "{expected:?}");
        pair.switch(Side::Old).await;
        assert_eq!(positions(&pair, Side::New), expected);
        let next = pair.new.sql(DATABASES[0], NEXT);
        assert_eq!(next.trim(), "8|106|34|7|30|2|42|3");
        let full = pair
            .new
            .command("psql")
            .args(["-X", "-d", "app", "-c", "SELECT nextval('full_up')"])
            .output()
            .unwrap();
        assert!(!full.status.success(), "it was drawn empty on the old side");
        let drawn = positions(&pair, Side::New);
        pair.switch(Side::New).await;
        assert_eq!(positions(&pair, Side::Old), drawn);
    });
}

/// Without WarmUp, on which no result may depend.
#[test]
fn more_sequences_than_one_batch_are_copied_exactly() {
    scenario("sequences::more_sequences_than_one_batch_are_copied_exactly", async || {
        let pair = Pair::new(15, 18).await;
        let each =
            |statement: &str| format!("DO $$ BEGIN FOR i IN 1..450 LOOP {statement}; END LOOP; END $$");
        let create = each("EXECUTE 'CREATE SEQUENCE s' || i");
        for server in [&pair.old, &pair.new] {
            server.sql("app", &format!("BEGIN READ WRITE; SET pgleap.local = on; {create}; COMMIT"));
        }
        for (source, factor) in [(Side::Old, 3), (Side::New, 7)] {
            let token = pair.token();
            let armed = pair.arm_source(&token, source).await.unwrap();
            pair.arm_target(&token, other(source), armed.sequences).await.unwrap();
            pair.server(source).sql("app", &each(&format!("PERFORM setval('s' || i, i * {factor})")));
            let fenced = pair.fence(&token, 60_000).await.unwrap();
            let settled = pair.settle(&token, &fenced).await.unwrap();
            pair.seal(&token, fenced.lsn).await.unwrap();
            pair.lead(&token, other(source)).await.unwrap();
            pair.follow(&token, source, &settled.positions).await.unwrap();
            let exact = format!(
                "SELECT count(*) FROM generate_series(1, 450) i WHERE nextval('s' || i) = i * {factor} + 1"
            );
            assert_eq!(pair.server(other(source)).sql("app", &exact).trim(), "450");
        }
    });
}

#[test]
fn switchover_refuses_differing_sequence_definitions() {
    scenario("sequences::switchover_refuses_differing_sequence_definitions", async || {
        let pair = Pair::new(15, 18).await;
        pair.new.sql("app", "SET transaction_read_only = off; ALTER SEQUENCE bounded CACHE 31");
        let token = pair.token();
        let error = pair.arm(&token, Side::Old).await.unwrap_err();
        assert!(error.is(Code::SequencesDiffer), "{error}");
        assert!(error.detail.contains("\"bounded\"") && error.detail.contains("cache 31"), "{error}");
        pair.new.sql("app", "SET transaction_read_only = off; ALTER SEQUENCE bounded CACHE 1");
        let token = pair.token();
        pair.old.sql("app", "SELECT nextval('t_id_seq'), nextval('full_up')");
        pair.arm(&token, Side::Old).await.unwrap();
        assert_eq!(pair.new.sql("app", "SELECT last_value FROM t_id_seq").trim(), "10001", "headroom");
        assert_eq!(pair.new.sql("app", "SELECT last_value FROM full_up").trim(), "3", "within bounds");
        let idle = "SELECT last_value, is_called FROM identity_id_seq";
        assert_eq!(pair.new.sql("app", idle), pair.old.sql("app", idle), "the sequence is unused");
    });
}

#[test]
fn ddl_between_the_preparation_and_the_fence_must_have_been_replicated() {
    scenario("sequences::ddl_between_the_preparation_and_the_fence_must_have_been_replicated", async || {
        let pair = Pair::new(15, 18).await;
        for (ddl, undo, code) in [
            ("CREATE SEQUENCE late", "DROP SEQUENCE late", Code::SequencesDiffer),
            ("ALTER TABLE t ADD late int", "ALTER TABLE t DROP late", Code::AttemptTablesDiffer),
            ("CREATE TABLE late (x int PRIMARY KEY)", "DROP TABLE late", Code::AttemptTablesDiffer),
        ] {
            let token = pair.token();
            pair.arm(&token, Side::Old).await.unwrap();
            pair.old.sql("app", &format!("SET pgleap.local = on; {ddl}"));
            let error =
                async { pair.settle(&token, &pair.fence(&token, 60_000).await?).await }.await.unwrap_err();
            assert!(error.is(code), "{ddl}: {error}");
            pair.abort(&token, Side::New, Side::Old).await.unwrap();
            pair.abort(&token, Side::Old, Side::Old).await.unwrap();
            switch::assert_open(&pair, Side::Old).await;
            pair.old.sql("app", &format!("SET pgleap.local = on; {undo}"));
        }
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        pair.old.sql("app", "CREATE TABLE later (x serial PRIMARY KEY); INSERT INTO later DEFAULT VALUES");
        pair.old.sql(
            "app",
            "DROP SEQUENCE down; CREATE SEQUENCE down START 7; SELECT nextval('down'), nextval('down')",
        );
        pair.old.sql("app", "CREATE UNLOGGED TABLE beside (x int); INSERT INTO beside VALUES (1)");
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
        let positions = "SELECT x, s.is_called, d.last_value FROM later, later_x_seq s, down d";
        assert_eq!(pair.new.sql("app", positions).trim(), "1|t|8");
        assert!(pair.seal_with(&token, fenced.lsn, true).await.unwrap_err().is(Code::UnloggedTableNotEmpty));
    });
}

/// Replication restarts the sequence on the other cluster, too, and may be late with that.
#[test]
fn sequence_restarted_right_before_switchover_continues_exactly() {
    scenario("sequences::sequence_restarted_right_before_switchover_continues_exactly", async || {
        let pair = Pair::new(15, 18).await;
        for server in [&pair.old, &pair.new] {
            server.sql("app", "BEGIN READ WRITE; SET pgleap.local = on; CREATE SEQUENCE set_back; SELECT nextval('set_back'); COMMIT");
        }
        let fill = "INSERT INTO t (v) SELECT 'x' FROM generate_series(1, 7)";
        pair.old.sql("app", fill);
        pair.new.until("app", "SELECT count(*) = 7 FROM t");
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let reading = transaction(&pair.new, "app", "SELECT count(*) FROM t");
        pair.new
            .until("app", "SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction'");
        // It has the same position as when the switchover was prepared.
        pair.old.sql("app", &format!("TRUNCATE t RESTART IDENTITY; {fill}"));
        // The function used on PostgreSQL 15 does not know this position.
        pair.old.sql("app", "SELECT setval('set_back', 42, false)");
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let waits = "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type LIKE 'logical replication%' AND wait_event_type = 'Lock'";
        let late = async {
            eventually("replication waits", async || pair.new.sql("app", waits).trim() == "t").await;
            commit(reading);
        };
        let (settled, ()) = tokio::join!(pair.settle(&token, &fenced), late);
        settled.unwrap();
        assert_eq!(pair.new.sql("app", "SELECT count(*), max(id) FROM t").trim(), "7|7");
        assert_eq!(pair.new.sql("app", "SELECT last_value, is_called FROM t_id_seq").trim(), "7|t");
        assert_eq!(pair.new.sql("app", "SELECT last_value, is_called FROM set_back").trim(), "42|f");
    });
}

#[test]
fn from_19_on_the_server_copies_sequences_before_the_pause() {
    if setup_variable("PGLEAP_PG19_BIN").is_none() {
        return skip("PostgreSQL 19 is not installed; `make setup-newest-major` shows why");
    }
    scenario("sequences::from_19_on_the_server_copies_sequences_before_the_pause", async || {
        let pair = Pair::new(19, 19).await;
        // In the other database the copy fails.
        pair.old.sql(DATABASES[0], "SET pgleap.local = on; GRANT USAGE ON SCHEMA \"Od d\" TO follower, other; GRANT SELECT ON ALL SEQUENCES IN SCHEMA public, \"Od d\" TO follower, other");
        for database in DATABASES {
            pair.old.sql(database, DRAWS);
        }
        pair.arm(&pair.token(), Side::Old).await.unwrap();
        let (copied, expected) = (positions(&pair, Side::New), positions(&pair, Side::Old));
        assert_eq!(copied[0], expected[0]);
        assert_ne!(copied[1], expected[1], "set ahead by the agent");
        for database in DATABASES {
            assert_eq!(
                pair.new.sql(
                    database,
                    "SELECT count(*) FROM pg_subscription_rel JOIN pg_sequence ON seqrelid = srrelid"
                ),
                "0\n"
            );
        }
        pair.old.sql(DATABASES[0], NEXT);
        let expected = positions(&pair, Side::Old);
        pair.switch(Side::Old).await;
        assert_eq!(positions(&pair, Side::New), expected);
    });
}
