//! The SQL functions that find a statement in a string, on one server.

use pgleap_common::statements::{self, ddl};

use crate::client::connect_as;
use crate::pair::{TAG, server};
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
        let client = connect_as(&server.node, "postgres", "app").await.unwrap();
        let create = ddl::create(
            pgleap_common::pg_version::PgVersion(server.node.major),
            TAG,
            [TAG, TAG],
            &["follower"],
            ddl::Policy::Carry,
            true,
        );
        client
            .batch_execute(&format!("{}; {create}", statements::create_marker(TAG).join("; ")))
            .await
            .unwrap();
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
