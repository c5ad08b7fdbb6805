//! A replayed statement gives the publisher's result, or is rolled back and reported.

use pgleap_common::statements::ddl;
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same, commit, identities, run_locally, transaction, wait_for_pending_ddl};
use crate::pair::{Pair, TAG};
use crate::postgres::{Cluster, succeeded};
use crate::scenario;

/// Runs a script as psql does, and fails at its first error.
pub fn run_strictly(server: &Cluster, name: &str, script: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), script).unwrap();
    let mut psql = server.command("psql");
    psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", "-d", "app", "-f"]).arg(file.path());
    succeeded(name, psql.output().unwrap());
}

/// Runs statements that have to fail, and returns the error.
pub fn refusal(server: &Cluster, statements: &str) -> String {
    let mut psql = server.command("psql");
    let output = psql.args(["-X", "-q", "-d", "app", "-c", statements]).output().unwrap();
    assert!(!output.status.success(), "not refused: {statements}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn every_case_leaves_both_clusters_equal_in_both_directions() {
    scenario("replay::every_case_leaves_both_clusters_equal_in_both_directions", async || {
        let pair = Pair::new(15, 18).await;
        identities(&pair);
        let cases: Vec<&str> = include_str!("replay_cases.sql").split("-- case: ").skip(1).collect();
        assert!(cases.len() > 15);
        for (writer, side) in [(Side::Old, "old"), (Side::New, "new")] {
            let server = pair.server(writer);
            for case in &cases {
                let (name, script) = case.split_once('\n').unwrap();
                let schema = format!("{name}_{side}");
                // Roles outlive the first round.
                let script: String = script
                    .lines()
                    .filter(|line| side == "old" || !line.starts_with("CREATE ROLE"))
                    .flat_map(|line| [line, "\n"])
                    .collect();
                let prelude =
                    format!("\\set schema {schema}\nCREATE SCHEMA {schema}; SET search_path = {schema};");
                run_strictly(server, &schema, &format!("{prelude}\n{script}"));
                server.sql("app", &ddl::maintain(TAG, true));
                arrived(&pair, writer, &schema);
            }
            // No event trigger has seen this table, and it has no key.
            server.sql("app", &format!("UPDATE tables_from_queries_{side}.without_event SET v = 2"));
            check_same(&pair, writer, side);
            pair.switch(writer).await;
        }
    });
}

/// The subscriber's search path finds another table, so the same text does something else there.
#[test]
fn replay_with_another_result_is_rolled_back() {
    scenario("replay::replay_with_another_result_is_rolled_back", async || {
        let pair = Pair::new(15, 18).await;
        pair.switch(Side::Old).await;
        pair.new.sql("app", "CREATE SCHEMA first; CREATE TABLE m (id int PRIMARY KEY)");
        arrived(&pair, Side::New, "the table");
        // Unlike pgleap.local = on, this does not declare the difference as intended.
        run_locally(&pair, Side::Old, "SET pgleap.local = internal; CREATE TABLE first.m (id int)");

        pair.new.sql("app", "SET search_path = first, public; GRANT SELECT ON m TO PUBLIC");
        arrived(&pair, Side::New, "the grant");
        let outcome = pair.old.sql("app", &format!("SELECT outcome FROM {TAG}.ddl WHERE outcome <> 'done'"));
        assert!(
            outcome.starts_with("failed: its result differs from that on the publisher: table first.m"),
            "{outcome}"
        );
        assert_eq!(
            pair.old.sql("app", "SELECT has_table_privilege('client', 'first.m', 'SELECT')").trim(),
            "f"
        );

        pair.new.sql(
            "app",
            "SET search_path = first, public; ALTER TABLE m ADD v int; INSERT INTO m VALUES (1, 2)",
        );
        wait_for_pending_ddl(&pair.old, "could not replay ALTER TABLE on the subscriber: its result differs")
            .await;
        let columns = "SELECT count(*) FROM pg_attribute WHERE attrelid = 'first.m'::regclass AND attnum > 0";
        assert_eq!(pair.old.sql("app", columns).trim(), "1");
        run_locally(&pair, Side::Old, "SET pgleap.local = internal; DROP TABLE first.m");
        pair.old.until("app", "SELECT count(*) = 1 FROM m t WHERE to_jsonb(t) ->> 'v' = '2'");
    });
}

#[test]
fn intended_differences_do_not_fail_the_verification() {
    scenario("replay::intended_differences_do_not_fail_the_verification", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY, n int)");
        arrived(&pair, Side::Old, "the table");
        run_locally(&pair, Side::New, "ALTER TABLE m ALTER n TYPE bigint");
        pair.old.sql("app", "ALTER TABLE m ALTER n SET NOT NULL");
        arrived(&pair, Side::Old, "forward");
        pair.switch(Side::Old).await;
        pair.new.sql("app", "ALTER TABLE m ALTER n DROP NOT NULL; INSERT INTO m VALUES (1)");
        arrived(&pair, Side::New, "in reverse");
    });
}

/// Widening a key is the usual rewrite of a very large table.
#[test]
fn provably_equal_rewrites_send_no_rows() {
    scenario("replay::provably_equal_rewrites_send_no_rows", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "CREATE TABLE m (id serial PRIMARY KEY, v text); INSERT INTO m (v) VALUES ('1')");
        for (action, sends_rows) in [
            ("ALTER id TYPE bigint, ADD flag boolean NOT NULL DEFAULT false", false),
            ("ALTER v TYPE numeric(10, 2) USING nullif(trim(v), '')::numeric", false),
            ("ADD created timestamptz NOT NULL DEFAULT now()", false),
            ("ALTER v TYPE float8 USING v + random()", true),
        ] {
            pair.old.sql("app", &format!("ALTER TABLE m {action}"));
            let sent = format!("SELECT facts ? 'empty' FROM {TAG}.ddl ORDER BY at DESC LIMIT 1");
            assert_eq!(pair.old.sql("app", &sent).trim() == "t", sends_rows, "{action}");
        }
        check_same(&pair, Side::Old, "after the rewrites");
    });
}

/// As the migration of version 1, whose publication is FOR ALL TABLES.
#[test]
fn open_transaction_loses_nothing_when_the_publication_gets_its_list() {
    scenario("replay::open_transaction_loses_nothing_when_the_publication_gets_its_list", async || {
        let pair = Pair::new(15, 18).await;
        let as_released = "UPDATE pg_publication SET puballtables = true; DELETE FROM pg_publication_rel; \
            DELETE FROM pg_depend WHERE classid = 'pg_publication_rel'::regclass";
        pair.old.sql("app", as_released);
        pair.old.sql("app", &ddl::migrate::list_first([TAG, TAG]));
        let open = transaction(&pair.old, "app", "INSERT INTO identity (v) VALUES (1)");
        pair.old.until("app", "SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction' AND backend_xid IS NOT NULL");
        pair.old.sql("app", &ddl::list_all_tables(TAG));
        pair.old.sql("app", "INSERT INTO t (v) VALUES ('fills the cache of the WAL sender')");
        commit(open);
        check_same(&pair, Side::Old, "after the transaction");
    });
}

#[test]
fn forced_row_security_is_suspended_for_the_apply_worker_only() {
    scenario("replay::forced_row_security_is_suspended_for_the_apply_worker_only", async || {
        let pair = Pair::new(15, 18).await;
        for (writer, schema) in [(Side::Old, "a"), (Side::New, "b")] {
            let script = format!("\\set schema {schema}\n{}", include_str!("row_security_cases.sql"));
            run_strictly(pair.server(writer), schema, &script);
            check_same(&pair, writer, schema);
            for server in [&pair.old, &pair.new] {
                let visible = server.sql("app", &format!("SET ROLE client; SELECT max(id) FROM {schema}.m"));
                assert_eq!(visible.trim(), "2");
            }
            pair.switch(writer).await;
        }
        pair.old.sql("app", "INSERT INTO b.m VALUES (60)");
        check_same(&pair, Side::Old, "after the rollback");

        // A function of the other role's table could read through the view.
        pair.old.sql(
            "app",
            "CREATE ROLE stranger; CREATE TABLE a.own (id int PRIMARY KEY); \
             SET ROLE client; CREATE TEMP VIEW v AS TABLE a.m; CREATE MATERIALIZED VIEW a.stored AS SELECT 1; \
             RESET ROLE; ALTER TABLE a.own OWNER TO stranger; ALTER TABLE a.own OWNER TO CURRENT_USER",
        );
        pair.old.sql("app", "SET ROLE client; CREATE VIEW a.v AS TABLE a.m");
        let refusal = refusal(&pair.old, "ALTER TABLE a.own OWNER TO stranger");
        assert!(refusal.contains("without FORCE ROW LEVEL SECURITY on a.m"), "{refusal}");
        pair.old.sql("app", "INSERT INTO a.m VALUES (61)");
        check_same(&pair, Side::Old, "after the refusal");

        // No agent replicates the membership here.
        pair.old.sql("app", "CREATE ROLE heir IN ROLE client; ALTER TABLE a.own OWNER TO heir");
        arrived(&pair, Side::Old, "an owner who is no member on the subscriber");
        pair.old.sql("app", "INSERT INTO a.m VALUES (60)");
        let is_refused = async || pair.new.log().contains("relation with row-level security enabled");
        crate::support::eventually("the refusal", is_refused).await;
    });
}

#[test]
fn partition_of_a_table_with_an_identity_needs_no_resynchronization() {
    scenario("replay::partition_of_a_table_with_an_identity_needs_no_resynchronization", async || {
        let pair = Pair::new(15, 18).await;
        for (writer, other, name) in [(Side::Old, Side::New, "a"), (Side::New, Side::Old, "b")] {
            let script = format!(
                "CREATE TABLE {name}_all (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY) PARTITION BY RANGE (id); \
                 CREATE TABLE {name}_rest PARTITION OF {name}_all DEFAULT; INSERT INTO {name}_all DEFAULT VALUES"
            );
            pair.server(writer).sql("app", &script);
            arrived(&pair, writer, name);
            assert_eq!(pair.server(other).sql("app", &format!("TABLE {name}_all")), "1\n");
            pair.switch(writer).await;
        }
    });
}

#[test]
fn lent_search_path_has_no_schema_in_which_others_can_create() {
    scenario("replay::lent_search_path_has_no_schema_in_which_others_can_create", async || {
        let pair = Pair::new(15, 18).await;
        let create = "CREATE SCHEMA lent; SET search_path = lent; CREATE TABLE m (id int PRIMARY KEY); \
            CREATE FUNCTION ok() RETURNS bool LANGUAGE sql AS 'SELECT count(*) >= 0 FROM m'; \
            ALTER TABLE m ADD CHECK (ok())";
        for (statement, is_lent) in [(create, true), ("GRANT CREATE ON SCHEMA lent TO client", false)] {
            pair.old.sql("app", statement);
            arrived(&pair, Side::Old, statement);
            let path = pair.new.sql("app", "SELECT proconfig FROM pg_proc WHERE proname = 'ok'");
            assert_eq!(path.contains("lent"), is_lent, "{path}");
        }
    });
}

#[test]
fn lending_and_removing_paths_read_no_unrelated_function() {
    scenario("replay::lending_and_removing_paths_read_no_unrelated_function", async || {
        let pair = Pair::new(15, 18).await;
        let functions = "SET pgleap.local = internal; DO $$ BEGIN FOR n IN 1..2000 LOOP \
            EXECUTE format('CREATE FUNCTION public.f%s() RETURNS int RETURN 1', n); END LOOP; END $$";
        crate::ddl::run_locally(&pair, Side::New, functions);
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY)");
        arrived(&pair, Side::Old, "the table");
        let check = format!(
            "DO $$ BEGIN PERFORM {0}.lend_paths(d, NULL), {0}.remove_lent_paths() FROM {0}.ddl d; \
             ASSERT (SELECT seq_tup_read + idx_tup_fetch < 2000 FROM pg_stat_xact_sys_tables \
               WHERE relname = 'pg_proc'); END $$",
            crate::pair::TAG
        );
        crate::ddl::run_locally(&pair, Side::New, &check);
    });
}

#[test]
fn lent_search_path_survives_unrelated_names_and_statements() {
    scenario("replay::lent_search_path_survives_unrelated_names_and_statements", async || {
        let pair = Pair::new(15, 18).await;
        for statement in [
            "CREATE SCHEMA a CREATE TABLE email (id int PRIMARY KEY)",
            "CREATE SCHEMA b CREATE TABLE email (id int PRIMARY KEY)",
            "CREATE SCHEMA util; CREATE FUNCTION util.clean(text) RETURNS text IMMUTABLE RETURN lower($1)",
            "CREATE SCHEMA lent; CREATE FUNCTION lent.ok(email text) RETURNS bool LANGUAGE plpgsql \
             AS $$ BEGIN RETURN clean(email) <> ''; END $$",
            "CREATE TABLE lent.m (v text PRIMARY KEY CHECK (lent.ok(v)))",
            "SET search_path = util; INSERT INTO lent.m VALUES ('a')",
        ] {
            pair.old.sql("app", statement);
            arrived(&pair, Side::Old, statement);
        }
        assert_eq!(pair.new.sql("app", "TABLE lent.m"), "a\n");
    });
}

#[test]
fn serializable_transactions_with_unrelated_ddl_do_not_conflict() {
    scenario("replay::serializable_transactions_with_unrelated_ddl_do_not_conflict", async || {
        let pair = Pair::new(15, 18).await;
        identities(&pair);
        for (writer, side) in [(Side::Old, "old"), (Side::New, "new")] {
            let server = pair.server(writer);
            server.sql("app", &format!("CREATE SCHEMA {side} AUTHORIZATION client"));
            let mut clients = Vec::new();
            for name in ["a", "b"] {
                clients.push((
                    format!("{side}.{name}"),
                    crate::client::connect(&server.node, "app").await.unwrap(),
                ));
            }
            for statements in [
                "BEGIN ISOLATION LEVEL SERIALIZABLE",
                "CREATE TABLE @ (id int PRIMARY KEY, n int)",
                "CREATE TABLE @_gone (); ALTER TABLE @ ADD b text; ALTER TABLE @ ADD c text; DROP TABLE @_gone",
                "INSERT INTO @ VALUES (1, 1); ALTER TABLE @ ALTER n TYPE bigint; GRANT SELECT ON @ TO other",
                "COMMIT",
                // The isolation level changes within a string.
                "BEGIN; ALTER TABLE @ ADD d int; COMMIT; BEGIN ISOLATION LEVEL SERIALIZABLE; ALTER TABLE @ ADD e int; \
                 COMMIT; ALTER TABLE @ ADD f int",
                "BEGIN ISOLATION LEVEL SERIALIZABLE; ALTER TABLE @ ADD g int; COMMIT; ALTER TABLE @ ADD h int; \
                 ALTER TABLE @ ADD i int",
            ] {
                for (table, client) in &clients {
                    client.batch_execute(&statements.replace('@', table)).await.expect(statements);
                }
            }
            arrived(&pair, writer, side);
            check_same(&pair, writer, side);
            pair.switch(writer).await;
        }
    });
}
