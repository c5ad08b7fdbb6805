//! The SQL functions that find a statement in a string, and their cost, on one server.

use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::{self, ddl, identity};
use tokio_postgres::Client;

use crate::client::connect_as;
use crate::pair::{TAG, server, server_with};
use crate::postgres::Cluster;
use crate::scenario;

/// A string, and the statements in it that fire events.
const CASES: &[(&str, &[&str])] = &[
    ("", &[]),
    ("-- DROP a;\n/* DROP b; /* DROP c; */ DROP d; */ DROP e -- f", &["DROP e"]),
    ("DROP a/*/;*/;DROP b", &["DROP a", "DROP b"]),
    ("SELECT 2*/*;*/3; DROP a", &["DROP a"]),
    ("COMMENT ON x IS 'a'';b'; DROP \"c\"\";d\"", &["COMMENT ON x IS 'a'';b'", "DROP \"c\"\";d\""]),
    (r"COMMENT ON x IS '\'; DROP a", &[r"COMMENT ON x IS '\'", "DROP a"]),
    (r"COMMENT ON x IS E'\';\\'; DROP a", &[r"COMMENT ON x IS E'\';\\'", "DROP a"]),
    (r"SELECT date'\'; DROP a", &["DROP a"]),
    ("DO $$;DROP a;$$; DO $ü$ $$;$x$ DROP b; $ü$; DO $$$$; DROP c", &["DROP c"]),
    ("DROP a$b$; SELECT $1; DROP c$b$", &["DROP a$b$", "DROP c$b$"]),
    (
        "CREATE RULE r AS ON INSERT TO t DO (SELECT 1; SELECT 2); DROP a",
        &["CREATE RULE r AS ON INSERT TO t DO (SELECT 1; SELECT 2)", "DROP a"],
    ),
    (
        "CREATE FUNCTION f() BEGIN ATOMIC SELECT CASE WHEN a THEN 1 END; SELECT 2; END; DROP a",
        &["CREATE FUNCTION f() BEGIN ATOMIC SELECT CASE WHEN a THEN 1 END; SELECT 2; END", "DROP a"],
    ),
    (
        "CREATE ROLE r PASSWORD 'x'; ALTER USER mapping PASSWORD 'x'; GRANT r TO s; ALTER SYSTEM RESET ALL; DROP EVENT TRIGGER e",
        &[],
    ),
    (
        "GRANT ALL ON DATABASE d TO r; GRANT ALL ON database TO r; COMMENT ON ROLE r IS ''",
        &["GRANT ALL ON database TO r"],
    ),
    ("DROP a; COMMIT; DROP b; ROLLBACK; DROP c", &["DROP a", "DROP c"]),
    (
        "DROP a; SAVEPOINT s; DROP b; SAVEPOINT t; DROP c; ROLLBACK TO SAVEPOINT S; DROP d",
        &["DROP a", "DROP d"],
    ),
    // The text of these is not kept.
    (
        "CREATE USER MAPPING FOR r SERVER s OPTIONS (password 'x'); ALTER SUBSCRIPTION s CONNECTION 'x'",
        &["", ""],
    ),
];

#[test]
fn statements_are_found_in_any_string() {
    scenario("ddl_text::statements_are_found_in_any_string", async || {
        let server = server("text", 15);
        let client = install(&server).await;
        let sql = format!(
            "SELECT ARRAY(SELECT coalesce(s ->> 'statement', '') FROM unnest({TAG}.ddl_statements($1, true)) AS s)"
        );
        for (query, expected) in CASES {
            let found: Vec<String> = client.query_one(&sql, &[query]).await.unwrap().get(0);
            assert_eq!(found, *expected, "{query}");
        }
    });
}

#[test]
fn work_per_statement_does_not_grow_with_the_script() {
    scenario("ddl_text::work_per_statement_does_not_grow_with_the_script", async || {
        let pair = crate::resync::pair().await;
        crate::ddl::identities(&pair);
        let [short, long] = [30, 300].map(|tables| {
            let script: String = (0..tables)
                .map(|n| format!("CREATE TABLE t{n} (id int PRIMARY KEY); ALTER TABLE t{n} ADD v int;"))
                .collect();
            let work = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_all_tables; \
                SELECT calls FROM pg_stat_xact_user_functions WHERE funcname = 'split'";
            let work =
                pair.old.sql("app", &format!("BEGIN; SET track_functions = pl; {script} {work}; ROLLBACK"));
            Vec::from_iter(work.lines().map(|number| number.parse::<u64>().unwrap()))
        });
        assert!(long[0] < 11 * short[0] && long[1] == 1, "rows read and splits: {short:?}, {long:?}");
    });
}

#[test]
fn frequent_ddl_is_cheap() {
    scenario("ddl_text::frequent_ddl_is_cheap", async || {
        let server = server_with("cost", 15, "autovacuum = off");
        server.sql("app", "DO $$ BEGIN FOR n IN 1..500 LOOP EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY)', n); END LOOP; END $$");
        server.sql("app", "CREATE INDEX first ON t1 (id); CREATE INDEX second ON t1 (id)");
        let client = install(&server).await;
        client.batch_execute(&identity::create(PgVersion(15), TAG).join("; ")).await.unwrap();
        let growth = async |counter: &str, statement: &str| {
            let read = async || client.query_one(counter, &[]).await.unwrap().get::<_, i64>(0);
            let before = read().await;
            client.batch_execute(statement).await.unwrap();
            read().await - before
        };
        let xids = "SELECT txid_snapshot_xmax(txid_current_snapshot())";
        for statement in [
            "CREATE TEMP TABLE a (id serial PRIMARY KEY)",
            "SELECT; CREATE TEMP TABLE b AS SELECT",
            "DROP TABLE a",
        ] {
            assert_eq!(growth(xids, statement).await, 1, "transaction IDs of {statement}");
        }
        client.batch_execute("BEGIN; DROP INDEX first").await.unwrap();
        let rows = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_all_tables WHERE relid = 'pg_class'::regclass";
        let rows = growth(rows, "DROP INDEX second").await;
        assert!(rows < 100, "DROP INDEX has read {rows} rows of pg_class");
    });
}

async fn install(server: &Cluster) -> Client {
    let client = connect_as(&server.node, "postgres", "app").await.unwrap();
    let create =
        ddl::create(PgVersion(server.node.major), TAG, [TAG, TAG], &["follower"], ddl::Policy::Carry, true);
    client.batch_execute(&format!("{}; {create}", statements::create_marker(TAG).join("; "))).await.unwrap();
    client
}
