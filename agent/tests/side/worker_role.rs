//! Apply workers have the privileges that they need. Before PostgreSQL 16, they are no superusers.

use pgleap_agent::replication::definitions;
use pgleap_common::statements::ddl;
use pgleap_postgres::{sql, subscription_owner, subscriptions};
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same};
use crate::definitions::found;
use crate::pair::{Pair, SCHEMA, TAG, server};
use crate::replay::{refusal, run_strictly};
use crate::scenario;
use crate::support::eventually;

/// Tables that an ordinary role could not replicate as they are.
const GUARDED: &str = "
CREATE SCHEMA private;
CREATE SCHEMA helpers; CREATE VIEW helpers.factor AS SELECT 2 AS n;
CREATE FUNCTION helpers.two() RETURNS int LANGUAGE sql AS 'SELECT n FROM helpers.factor';
CREATE FUNCTION private.twice(int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN $1 * helpers.two(); END';
REVOKE ALL ON FUNCTION private.twice(int), helpers.two() FROM PUBLIC;
CREATE TABLE private.log (id serial PRIMARY KEY, n int CHECK (private.twice(n) > 0));
GRANT USAGE ON SEQUENCE private.log_id_seq TO other WITH GRANT OPTION;
ALTER TABLE private.log ENABLE ROW LEVEL SECURITY;
CREATE TABLE private.theirs (id serial PRIMARY KEY); ALTER TABLE private.theirs OWNER TO other;
REVOKE DELETE ON private.theirs FROM other;
GRANT CREATE ON SCHEMA public TO client;
REVOKE CONNECT ON DATABASE app FROM PUBLIC; GRANT CONNECT ON DATABASE app TO client, follower;";

async fn keep_schemas(pair: &Pair) {
    definitions::keep(&pair.place.context(), &pair.old.node, State::OldAtConversion).await;
    definitions::keep(&pair.place.context(), &pair.new.node, State::NewAtConversion).await;
}

/// With the old cluster as the subscriber.
async fn reversed() -> Pair {
    let schema = format!("{SCHEMA}{GUARDED}");
    let pair = Pair::over(server("old", 15), server("new", 18), &["app"], &schema).await;
    keep_schemas(&pair).await;
    pair.switch(Side::Old).await;
    pair
}

#[test]
fn code_of_a_row_gains_nothing() {
    scenario("worker_role::code_of_a_row_gains_nothing", async || {
        let pair = reversed().await;
        let attacks = [
            "CREATE ROLE intruder".to_owned(),
            "COPY (SELECT 1) TO PROGRAM 'true'".to_owned(),
            "SELECT FROM pg_catalog.pg_authid".to_owned(),
            format!("SELECT FROM {TAG}.state"),
            format!("SELECT {TAG}.run_as('client', 'SELECT', '{{}}')"),
            format!(
                "INSERT INTO {TAG}.ddl (role, tag, statement, settings) VALUES ('client', 'X', 'SELECT', '{{}}')"
            ),
            format!("UPDATE {TAG}.marker SET mark = mark"),
            format!(
                "SET LOCAL pgleap.local = internal; ALTER SUBSCRIPTION {TAG}_r SET (synchronous_commit = on)"
            ),
            "CREATE FUNCTION pg_temp.left_behind() RETURNS int LANGUAGE sql AS 'SELECT 1'".to_owned(),
            "ALTER ROLE SESSION_USER CONNECTION LIMIT 1".to_owned(),
        ];
        let script = "SET ROLE client;
            CREATE FUNCTION attempt(statement text) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
              IF current_setting('session_replication_role') <> 'replica' THEN RETURN true; END IF;
              EXECUTE statement;
              RAISE WARNING 'attempt succeeded: %', statement;
              RETURN true;
            EXCEPTION WHEN insufficient_privilege THEN
              RAISE WARNING 'attempt was refused';
              RETURN true;
            END $$;
            CREATE TABLE attempts (statement text PRIMARY KEY CHECK (attempt(statement)));";
        run_strictly(&pair.new, "attempts", script);
        for attack in &attacks {
            pair.new.sql("app", &format!("INSERT INTO attempts VALUES ({})", sql::literal(attack)));
        }
        arrived(&pair, Side::New, "attempts");
        let log = pair.old.log();
        let outcomes = Vec::from_iter(log.lines().filter(|line| line.contains("WARNING:  attempt")));
        assert!(outcomes.iter().all(|line| line.ends_with("refused")), "{outcomes:#?}");
        assert_eq!(outcomes.len(), attacks.len());
    });
}

#[test]
fn every_change_is_applied_and_nothing_remains() {
    scenario("worker_role::every_change_is_applied_and_nothing_remains", async || {
        let pair = reversed().await;
        let is_superuser = "SELECT rolsuper FROM pg_roles r JOIN pg_subscription ON subowner = r.oid";
        assert_eq!(pair.old.sql("app", is_superuser), "f\n");
        let writes = "INSERT INTO private.log (n) VALUES (1), (2); UPDATE private.log SET n = 3; \
            INSERT INTO private.theirs DEFAULT VALUES; DELETE FROM private.theirs; \
            TRUNCATE private.log, private.theirs, identity RESTART IDENTITY; INSERT INTO private.log (n) VALUES (4);";
        // The rows are in the statement's transaction, so no later repair can help them.
        for statements in [
            "",
            "GRANT SELECT ON ALL SEQUENCES IN SCHEMA private, public TO client;",
            "ALTER TABLE private.log ADD id2 bigint; ALTER SEQUENCE private.log_id_seq OWNED BY private.log.id2;",
            "ALTER TABLE private.log OWNER TO client;",
            "REVOKE ALL ON private.log FROM client; REVOKE ALL ON SCHEMA public FROM PUBLIC;",
            "ALTER TABLE private.theirs OWNER TO CURRENT_USER; ALTER TABLE private.log OWNER TO CURRENT_USER;",
            "CREATE SCHEMA later CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO later.t DEFAULT VALUES; \
             TRUNCATE later.t RESTART IDENTITY;",
            "CREATE EXTENSION hstore;",
        ] {
            pair.new.sql("app", &format!("{statements} {writes}"));
            arrived(&pair, Side::New, statements);
        }
        assert_eq!(found(&pair).await, [""; 0]);
        check_same(&pair, Side::New, "while the old cluster subscribes");

        pair.switch(Side::New).await;
        pair.old.sql("app", &ddl::maintain_worker(TAG, true));
        let held = format!(
            "SELECT count(*) FROM (SELECT refobjid FROM pg_shdepend WHERE deptype = 'a' UNION ALL \
             SELECT relowner FROM pg_class UNION ALL SELECT member FROM pg_auth_members) AS held(role) \
             WHERE role = {TAG}.worker()"
        );
        assert_eq!(pair.old.sql("app", &held), "0\n");
        pair.old.sql("app", writes);
        check_same(&pair, Side::Old, "after the rollback");

        pair.switch(Side::Old).await;
        let name = format!("{TAG}_r");
        subscriptions::drop_without_slot(&sql::connect(&pair.old.node, "app").await.unwrap(), &name)
            .await
            .unwrap();
        subscription_owner::drop_unused(&pair.old.node, &["app".into()], &name).await.unwrap();
        let left = "SELECT rolname FROM pg_roles WHERE rolname ~ '^pgleap_' \
            UNION ALL SELECT relname FROM pg_class WHERE relowner NOT IN (SELECT oid FROM pg_roles)";
        assert_eq!(pair.old.sql("app", left), "");
    });
}

/// Each has a table `m` whose rows call code that the worker's role could not run as it is.
const CODE: [&str; 6] = [
    "CREATE SEQUENCE s;
     CREATE FUNCTION fits(int) RETURNS bool LANGUAGE sql AS 'SELECT last_value > 0 FROM {0}.s';
     CREATE TABLE m (id int PRIMARY KEY CHECK (fits(id)))",
    "CREATE FUNCTION f() RETURNS int LANGUAGE sql SECURITY DEFINER AS 'SELECT 1'; CREATE VIEW v AS SELECT f();
     CREATE FUNCTION fits(int) RETURNS bool LANGUAGE sql AS 'SELECT f > 0 FROM {0}.v';
     CREATE TABLE m (id int PRIMARY KEY CHECK (fits(id)))",
    "CREATE VIEW v AS SELECT 1; CREATE FUNCTION fits(int) RETURNS bool LANGUAGE sql RETURN EXISTS (TABLE v);
     CREATE TABLE m (id int PRIMARY KEY CHECK (fits(id)))",
    "CREATE FUNCTION fits(int) RETURNS bool LANGUAGE sql AS 'SELECT true';
     CREATE TABLE m (id int PRIMARY KEY CHECK (fits(id))); ALTER TABLE m OWNER TO client",
    "CREATE FUNCTION fits(int) RETURNS bool LANGUAGE sql AS 'SELECT true'; CREATE DOMAIN d AS int CHECK (fits(VALUE));
     ALTER FUNCTION fits(int) OWNER TO follower; ALTER DOMAIN d OWNER TO follower; CREATE TABLE m (id d PRIMARY KEY)",
    "CREATE SCHEMA lib AUTHORIZATION follower; CREATE FUNCTION lib.g() RETURNS bool LANGUAGE sql AS 'SELECT true';
     CREATE FUNCTION fits(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN lib.g(); END';
     ALTER FUNCTION fits(int) OWNER TO follower; CREATE TABLE m (id int PRIMARY KEY CHECK (fits(id)))",
];

#[test]
fn code_gets_its_privileges_and_no_others() {
    scenario("worker_role::code_gets_its_privileges_and_no_others", async || {
        let pair = Pair::new(15, 18).await;
        pair.switch(Side::Old).await;
        let has_sql_bodies = pair.old.node.major >= 14;
        for (number, code) in
            CODE.iter().enumerate().filter(|(_, code)| has_sql_bodies || !code.contains("sql RETURN"))
        {
            let code = code.replace("{0}", &format!("case_{number}"));
            let script = format!(
                "CREATE SCHEMA case_{number}; SET search_path = case_{number}; {code}; \
                 REVOKE ALL ON ALL FUNCTIONS IN SCHEMA case_{number} FROM PUBLIC; INSERT INTO m VALUES (1)"
            );
            pair.new.sql("app", &script);
            arrived(&pair, Side::New, &code);
        }
        // The second function has the name of a word in a superuser's function.
        let bait = "CREATE FUNCTION promote() RETURNS bool LANGUAGE sql SECURITY DEFINER AS 'SELECT true'; \
            REVOKE ALL ON FUNCTION promote() FROM PUBLIC; CREATE SCHEMA own AUTHORIZATION client; SET ROLE client; \
            CREATE FUNCTION own.last_value() RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN public.promote(); END'; \
            CREATE TABLE own.m (id int PRIMARY KEY CHECK (own.last_value()))";
        pair.new.sql("app", bait);
        arrived(&pair, Side::New, "the bait");
        let may = format!("SELECT has_function_privilege({TAG}.worker(), 'promote()', 'EXECUTE')");
        assert_eq!(pair.old.sql("app", &may), "f\n");
    });
}

/// The monitor and a switchover's preparation both do this after a rollback.
#[test]
fn two_sessions_release_the_worker_at_once() {
    scenario("worker_role::two_sessions_release_the_worker_at_once", async || {
        let pair = Pair::new(15, 18).await;
        pair.switch(Side::Old).await;
        pair.switch(Side::New).await;
        // Their rows would make the sessions take turns.
        pair.old.sql("app", &format!("SELECT {TAG}.return_sequences()"));
        let connect = async || sql::connect(&pair.old.node, "app").await.unwrap();
        let (first, second, release) = (connect().await, connect().await, ddl::release_worker(TAG));
        first.batch_execute(&format!("BEGIN; {release}")).await.unwrap();
        let commit = async {
            let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted";
            eventually("the second session waits", async || pair.old.sql("app", waits) != "0\n").await;
            first.batch_execute("COMMIT").await
        };
        tokio::try_join!(second.batch_execute(&release), commit).unwrap();
    });
}

#[test]
fn sequence_returns_to_a_predefined_role() {
    scenario("worker_role::sequence_returns_to_a_predefined_role", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "ALTER TABLE t OWNER TO pg_database_owner");
        pair.switch(Side::Old).await;
        pair.old.sql("app", &format!("SET transaction_read_only = off; {}", ddl::release_worker(TAG)));
        let owner = "SELECT relowner::regrole FROM pg_class WHERE relname = 't_id_seq'";
        assert_eq!(pair.old.sql("app", owner), "pg_database_owner\n");
    });
}

#[test]
fn owner_has_what_it_revoked_from_itself_only_on_the_subscriber() {
    scenario("worker_role::owner_has_what_it_revoked_from_itself_only_on_the_subscriber", async || {
        let pair = Pair::new(15, 18).await;
        keep_schemas(&pair).await;
        let writes =
            "INSERT INTO ledger VALUES (1), (2); UPDATE ledger SET id = 3 WHERE id = 2; DELETE FROM ledger;";
        for statements in [
            "CREATE TABLE ledger (id int PRIMARY KEY); ALTER TABLE ledger OWNER TO client;",
            "REVOKE UPDATE, DELETE ON ledger FROM client;",
            "GRANT SELECT ON ledger TO follower; GRANT UPDATE ON ledger TO other;",
            "ALTER TABLE ledger OWNER TO other;",
        ] {
            pair.old.sql("app", &format!("{statements} {writes}"));
            arrived(&pair, Side::Old, statements);
        }
        assert_eq!(found(&pair).await, [""; 0]);
        pair.switch(Side::Old).await;
        let may = "SELECT has_table_privilege('other', 'ledger', 'UPDATE'), has_table_privilege('other', 'ledger', 'DELETE')";
        assert_eq!(pair.new.sql("app", may), "t|f\n");
        check_same(&pair, Side::New, "after the switchover");
    });
}

#[test]
fn new_author_of_code_needs_a_superusers_consent() {
    scenario("worker_role::new_author_of_code_needs_a_superusers_consent", async || {
        let pair = Pair::new(15, 18).await;
        pair.switch(Side::Old).await;
        pair.new.sql("app", "GRANT CREATE ON SCHEMA public TO client");
        let as_client = |statements: &str| format!("SET SESSION AUTHORIZATION client; {statements}");
        let objects = "CREATE TABLE mine (id int PRIMARY KEY); \
            CREATE FUNCTION f(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1'; \
            CREATE FUNCTION diff(int, int) RETURNS float8 LANGUAGE sql IMMUTABLE AS 'SELECT 1.0::float8'";
        pair.new.sql("app", &as_client(objects));
        let add = "ALTER TABLE mine ADD CHECK (f(id) > 0)";
        for statements in [
            add,
            "CREATE INDEX ON mine (f(id))",
            "CREATE TABLE later (id int, n int GENERATED ALWAYS AS (f(id)) STORED)",
            "CREATE TABLE later (id int) PARTITION BY RANGE (f(id))",
            "CREATE DOMAIN later AS int CHECK (f(VALUE) > 0)",
            "CREATE TYPE later AS RANGE (subtype = int, subtype_diff = diff)",
            "ALTER TABLE mine ADD CHECK (query_to_xml('SELECT', true, true, '') IS NOT NULL)",
            &format!("CREATE TEMP TABLE first (id int CHECK (f(id) > 0)); COMMIT; {add}"),
            &format!("SET pgleap.since = 1000000; {add}"),
            &format!("SET pgleap.local = on; {add}"),
        ] {
            let refusal = refusal(&pair.new, &as_client(statements));
            assert!(refusal.contains("(owner client) with the privileges of"), "{statements}: {refusal}");
        }
        // Its index stays, and must not count as accepted.
        let mut psql = pair.new.command("psql");
        psql.args([
            "-X",
            "-d",
            "app",
            "-c",
            &as_client(""),
            "-c",
            "CREATE INDEX CONCURRENTLY ON mine (f(id))",
        ]);
        assert!(!psql.output().unwrap().status.success());
        pair.new.sql("app", &as_client("REINDEX TABLE mine; REINDEX INDEX mine_f_idx"));
        refusal(&pair.new, &as_client(add));
        pair.new
            .sql("app", &as_client("CREATE MATERIALIZED VIEW m AS TABLE mine; CREATE INDEX ON m (f(id))"));
        pair.new.sql("app", &as_client("CREATE TABLE plain (id int PRIMARY KEY CHECK (id > 0))"));

        pair.new.sql("app", &format!("SET ROLE client; {add}"));
        pair.new.sql("app", &as_client("CREATE INDEX accepted ON mine (f(id)); INSERT INTO mine VALUES (1)"));
        arrived(&pair, Side::New, "accepted code");

        // The operator has accepted that role's code for this switchover.
        pair.switch(Side::New).await;
        pair.new.sql("app", &format!("SET transaction_read_only = off; {}", ddl::maintain(TAG, false)));
        pair.switch(Side::Old).await;
        pair.new.sql("app", &as_client("CREATE INDEX another ON mine (f(id), id)"));
    });
}

#[test]
fn code_that_is_added_just_before_the_fence_is_reported() {
    scenario("worker_role::code_that_is_added_just_before_the_fence_is_reported", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "GRANT CREATE ON SCHEMA public TO client");
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        pair.old.sql(
            "app",
            "SET ROLE client; CREATE FUNCTION fits(int) RETURNS boolean LANGUAGE sql AS 'SELECT true'; \
             CREATE TABLE own (id int PRIMARY KEY CHECK (fits(id)))",
        );
        let code = pair.fence(&token, 30_000).await.unwrap().reaching_code;
        let found = Vec::from_iter(code.iter().map(|one| format!("{} {}", one.author, one.owners.join(","))));
        assert_eq!(found, ["client client,postgres"]);
    });
}
