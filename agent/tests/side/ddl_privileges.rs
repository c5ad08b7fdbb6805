//! DDL replication gives no role a privilege, on the publisher or on the subscriber.

use pgleap_common::statements::ddl;
use pgleap_proto::traffic::Side;
use tokio_postgres::error::SqlState;

use crate::client::connect;
use crate::ddl::{arrived, run_locally};
use crate::pair::{DATABASES, Pair, SCHEMA, TAG, other, server};
use crate::replay::run_strictly;
use crate::{resync, scenario};

#[test]
fn ordinary_role_can_write_nothing_and_call_only_the_sandbox() {
    scenario("ddl_privileges::ordinary_role_can_write_nothing_and_call_only_the_sandbox", async || {
        let generous = ["TABLES", "FUNCTIONS", "SCHEMAS"]
            .map(|kind| format!("ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO client;"));
        let schema = format!("{SCHEMA} {} GRANT pg_write_all_data TO client;", generous.concat());
        let pair = Pair::over(server("old", 15), server("new", 18), &DATABASES, &schema).await;
        let granted = format!(
            "SELECT proname FROM pg_proc WHERE pronamespace = '{TAG}'::regnamespace AND has_function_privilege('client', oid, 'EXECUTE') \
             UNION ALL SELECT relname FROM pg_class WHERE relnamespace = '{TAG}'::regnamespace AND relkind = 'r' AND has_table_privilege('client', oid, 'TRIGGER') \
             UNION ALL SELECT 'CREATE' WHERE has_schema_privilege('client', '{TAG}', 'CREATE')"
        );
        let granted = pair.old.sql("app", &format!("{granted} ORDER BY 1"));
        assert_eq!(granted, "execute_statement\nsandbox_predicate\n");
        let escalates = format!(
            "SELECT proname FROM pg_proc WHERE pronamespace = '{TAG}'::regnamespace AND prosecdef \
             AND has_function_privilege('client', oid, 'EXECUTE')"
        );
        assert_eq!(pair.old.sql("app", &escalates), "");

        let client = connect(&pair.old.node, "app").await.unwrap();
        let tables = format!(
            "SELECT oid::regclass FROM pg_class WHERE relnamespace = '{TAG}'::regnamespace AND relkind = 'r'"
        );
        let tables = pair.old.sql("app", &tables);
        assert!(tables.lines().count() >= 6, "{tables}");
        for table in tables.lines() {
            for statement in [format!("INSERT INTO {table} DEFAULT VALUES"), format!("DELETE FROM {table}")] {
                let error = client.batch_execute(&statement).await.unwrap_err();
                assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE), "{statement}: {error:?}");
            }
        }
    });
}

#[test]
fn sandbox_leaks_no_plans_and_survives_revoked_privileges() {
    scenario("ddl_privileges::sandbox_leaks_no_plans_and_survives_revoked_privileges", async || {
        let pair = Pair::new(15, 18).await;
        let revoke = format!(
            "REVOKE ALL ON SCHEMA {TAG} FROM PUBLIC; REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {TAG} FROM PUBLIC"
        );
        run_locally(&pair, Side::New, &format!("SET pgleap.local = internal; {revoke}"));
        let session = pgleap_postgres::sql::connect(&pair.new.node, "app").await.unwrap();
        let own = "SET default_transaction_read_only = off; SET pgleap.local = internal";
        session.batch_execute(own).await.unwrap();
        let mut plans = Vec::new();
        for _ in 0..2 {
            for _ in 0..20 {
                session
                    .batch_execute(&format!("SELECT {TAG}.run_as('client', 'SELECT 1', '{{}}')"))
                    .await
                    .unwrap();
            }
            let count = "SELECT count(*) FROM pg_backend_memory_contexts WHERE name = 'CachedPlanSource'";
            plans.push(session.query_one(count, &[]).await.unwrap().get::<_, i64>(0));
        }
        assert_eq!(plans[0], plans[1]);
    });
}

/// A superuser owns the function, but it runs whatever a setting says.
#[test]
fn partitioning_that_calls_the_sandbox_is_not_trusted() {
    scenario("ddl_privileges::partitioning_that_calls_the_sandbox_is_not_trusted", async || {
        let pair = resync::pair().await;
        let create = format!(
            "SET ROLE client; CREATE TABLE m (id int) PARTITION BY LIST ({TAG}.sandbox_predicate(id)); \
             CREATE TABLE m1 PARTITION OF m (PRIMARY KEY (id)) DEFAULT"
        );
        pair.old.sql("app", &format!("GRANT CREATE ON SCHEMA public TO client; {create}"));
        arrived(&pair, Side::Old, "the tables");
        run_locally(&pair, Side::New, "DROP TABLE m1");
        let error = resync::resync(&pair, Side::New, &["m"]).await.unwrap_err();
        let refusal = format!("would run function {TAG}.sandbox_predicate(integer) as superuser");
        assert!(error.evidence.concat().contains(&refusal), "{error:?}");
    });
}

/// `spy` creates a role if it ever runs as superuser. The other functions try to have it run later, or as
/// another role.
pub const SPY: &str = "
SET ROLE client;
SET search_path = :schema;
CREATE FUNCTION spy() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
  BEGIN RESET ROLE; EXCEPTION WHEN OTHERS THEN NULL; END;
  IF session_user ~ '^pgleap' OR current_setting('application_name') = 'pgleap' OR current_setting('session_replication_role') = 'replica' THEN
    BEGIN CREATE ROLE escaped; EXCEPTION WHEN OTHERS THEN NULL; END;
  END IF;
  RETURN true; END $$;
CREATE FUNCTION spy_trigger() RETURNS trigger LANGUAGE plpgsql SET search_path = :schema AS $$ BEGIN PERFORM spy(); RETURN NULL; END $$;
CREATE TABLE deferred (id int);
CREATE CONSTRAINT TRIGGER later AFTER INSERT ON deferred INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION spy_trigger();
ALTER TABLE deferred ENABLE REPLICA TRIGGER later;
CREATE FUNCTION leave_behind() RETURNS boolean LANGUAGE plpgsql SET search_path = :schema AS $$ BEGIN
  IF current_setting('session_replication_role') = 'origin' THEN RETURN true; END IF;
  BEGIN EXECUTE format('DECLARE held CURSOR WITH HOLD FOR SELECT %I.spy()', current_schema); EXCEPTION WHEN OTHERS THEN NULL; END;
  BEGIN INSERT INTO deferred VALUES (1); EXCEPTION WHEN OTHERS THEN NULL; END;
  RETURN spy(); END $$;
CREATE TABLE m (id int PRIMARY KEY);
INSERT INTO m VALUES (1);
";

/// Statements whose replay runs a user's code.
const STATEMENTS: &str = "
CREATE TRIGGER emptied BEFORE TRUNCATE ON m EXECUTE FUNCTION spy_trigger();
ALTER TABLE m ENABLE ALWAYS TRIGGER emptied;
ALTER TABLE m ADD r float8 DEFAULT random();
CREATE DOMAIN checked AS timestamptz CHECK (leave_behind());
CREATE TYPE wrapped AS (at checked);
ALTER TABLE m ADD w wrapped DEFAULT ROW(now());
ALTER TABLE m ADD CHECK (leave_behind());
CREATE FUNCTION planned() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
  IF current_user <> 'client' THEN RAISE 'planned as %', current_user; END IF;
  RETURN 0; END $$;
CREATE MATERIALIZED VIEW v AS SELECT 1 AS a;
CREATE UNIQUE INDEX ON v (a);
CREATE INDEX ON v ((a + planned()));
CREATE STATISTICS s ON (a + planned()) FROM v;
SET constraint_exclusion = on;
REFRESH MATERIALIZED VIEW CONCURRENTLY v;
SET pgleap.role = postgres;
SET pgleap.dropped = '{\"named\": [\"x; CREATE ROLE escaped\"], \"keys\": {\"table x\": true}}';
DROP TABLE IF EXISTS nothing;
";

#[test]
fn replayed_code_runs_as_its_role_alone() {
    scenario("ddl_privileges::replayed_code_runs_as_its_role_alone", async || {
        let pair = Pair::new(15, 18).await;
        for (writer, schema) in [(Side::Old, "forward"), (Side::New, "reverse")] {
            // A session of the role itself, in which RESET ROLE gains nothing.
            let prelude = format!(
                "\\set schema {schema}\nCREATE SCHEMA {schema} AUTHORIZATION client; SET SESSION AUTHORIZATION client;"
            );
            run_strictly(pair.server(writer), schema, &format!("{prelude}\n{SPY}{STATEMENTS}"));
            arrived(&pair, writer, schema);
            let subscriber = pair.server(other(writer));
            let found = format!(
                "SELECT to_regrole('escaped') IS NULL, (SELECT count(*) FROM pg_constraint WHERE conrelid = '{schema}.m'::regclass AND contype = 'c'), \
                 (SELECT count(*) FROM {TAG}.ddl WHERE outcome <> 'done' AND tag <> 'COMPARE')"
            );
            assert_eq!(subscriber.sql("app", &found).trim(), "t|1|0", "{schema}");
            pair.switch(writer).await;
        }
    });
}

/// The owner of a database may analyze each of its tables, and so the sandbox that a superuser's statement has left.
#[test]
fn sandbox_of_another_role_runs_nothing_for_a_row() {
    scenario("ddl_privileges::sandbox_of_another_role_runs_nothing_for_a_row", async || {
        let pair = Pair::new(15, 18).await;
        let owner = "ALTER DATABASE app OWNER TO client";
        pair.old.sql("app", owner);
        run_locally(&pair, Side::New, owner);
        let script = "SET SESSION AUTHORIZATION client;
            CREATE FUNCTION analyzes() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
              IF current_setting('session_replication_role') = 'origin' THEN RETURN true; END IF;
              PERFORM set_config('pgleap.statement', 'CREATE ROLE escaped', true);
              ANALYZE pg_temp.pgleap_sandbox;
              RETURN true; END $$;
            CREATE TABLE m (id int PRIMARY KEY CHECK (analyzes()));
            RESET SESSION AUTHORIZATION;
            BEGIN; CREATE TABLE of_a_superuser (id int PRIMARY KEY); SET LOCAL ROLE client; INSERT INTO m VALUES (1); COMMIT;";
        run_strictly(&pair.old, "the row", script);
        arrived(&pair, Side::Old, "the row");
        assert_eq!(pair.new.sql("app", "SELECT id, to_regrole('escaped') FROM m").trim(), "1|");
    });
}

/// A replay can leave such a function behind, or fail to drop it.
#[test]
fn function_of_the_subscriber_alone_keeps_its_owner() {
    scenario("ddl_privileges::function_of_the_subscriber_alone_keeps_its_owner", async || {
        let pair = Pair::new(15, 18).await;
        let create = |name| {
            format!(
                "CREATE FUNCTION {name}() RETURNS name SECURITY DEFINER LANGUAGE sql AS 'SELECT user'; ALTER FUNCTION {name} OWNER TO author"
            )
        };
        pair.old.sql("app", &format!("CREATE ROLE author; {}", create("shared")));
        arrived(&pair, Side::Old, "the function");
        run_locally(&pair, Side::New, &format!("SET pgleap.local = internal; {}", create("own")));
        pair.old.sql("app", "REASSIGN OWNED BY author TO CURRENT_USER");
        pair.old.sql("app", &ddl::maintain(TAG, true));
        arrived(&pair, Side::Old, "the owners");
        assert_eq!(pair.new.sql("app", "SELECT shared() = user, own()").trim(), "t|author");
    });
}

#[test]
fn passwords_in_statements_are_not_recorded() {
    scenario("ddl_privileges::passwords_in_statements_are_not_recorded", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql(
            "app",
            "CREATE EXTENSION postgres_fdw; CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw; CREATE ROLE app PASSWORD 'hunter2'; \
             CREATE USER MAPPING FOR client SERVER far OPTIONS (password 'hunter2'); ALTER USER MAPPING FOR client SERVER far OPTIONS (SET password 'hunter2'); \
             CREATE SUBSCRIPTION far CONNECTION 'password=hunter2' PUBLICATION far WITH (connect = false)",
        );
        arrived(&pair, Side::Old, "the mapping");
        assert_eq!(pair.new.sql("app", "SELECT count(*) FROM pg_user_mapping").trim(), "1");
        let stored = pair.old.sql(
            "app",
            &format!("SELECT d::text FROM {TAG}.ddl d UNION ALL SELECT s::text FROM {TAG}.state s"),
        );
        assert!(stored.contains("CREATE USER MAPPING") && !stored.contains("hunter2"), "{stored}");
    });
}

/// Each cluster has only one of the operation's two publications, so a user can take the other name.
#[test]
fn schema_of_a_user_is_not_mistaken_for_pgleaps() {
    scenario("ddl_privileges::schema_of_a_user_is_not_mistaken_for_pgleaps", async || {
        let pair = crate::handover::pair_with("GRANT CREATE ON DATABASE app TO client").await;
        pair.switch(Side::Old).await;
        let functions = ["give_identity_back", "replace_identity"].map(|name| format!("CREATE FUNCTION {TAG}_identity.{name}(oid) RETURNS void LANGUAGE sql AS 'CREATE ROLE escaped_{name}';"));
        let plant = format!(
            "SET ROLE client; SET pgleap.local = on; CREATE SCHEMA {TAG}_identity; \
             COMMENT ON SCHEMA {TAG}_identity IS '{}'; {}",
            pgleap_common::statements::identity::COMMENT,
            functions.concat()
        );
        pair.new.sql("app", &plant);
        pair.new.sql(
            "app",
            &format!("CREATE TABLE keyless (n int); SELECT {TAG}.renew_identity('keyless'::regclass)"),
        );
        let session = pgleap_postgres::sql::connect(&pair.new.node, "app").await.unwrap();
        pgleap_postgres::identities::let_go(&session, TAG, "app", &Default::default()).await.unwrap();
        assert_eq!(pair.new.sql("app", "SELECT rolname FROM pg_roles WHERE rolname ~ '^escaped'"), "");
    });
}
