//! Migrations of the installed SQL. The scenario `released` runs them on what the releases really installed.

use pgleap_agent::replication::migration;
use pgleap_common::statements::ddl::{VERSION, copy_schema};
use pgleap_proto::traffic::Side;
use pgleap_system::error::{Code, Result};

use crate::client::connect_as;
use crate::ddl::{check_same, identities};
use crate::pair::{Pair, TAG, ident};
use crate::resync::with_subscription_owner;
use crate::scenario;
use crate::support::eventually;

/// pgleap's functions with their privileges, and the modes of all event triggers.
const INSTALLED: &str = "SELECT oid::regprocedure::text, md5(pg_get_functiondef(oid)) || proacl::text FROM pg_proc \
    WHERE pronamespace::regnamespace::text ~ '^pgleap' UNION ALL SELECT evtname::text, evtenabled::text FROM pg_event_trigger ORDER BY 1";

const OUTDATE: &str = "DROP FUNCTION {schema}.sql_version";

fn sql(pair: &Pair, side: Side, statements: &str) -> String {
    let statements = statements.replace("{copy}", &ident(&copy_schema(TAG))).replace("{schema}", &ident(TAG));
    let statements = format!("SET transaction_read_only = off; SET pgleap.local = internal; {statements}");
    pair.server(side).sql("app", &statements).trim().to_owned()
}

async fn migrate(pair: &Pair, side: Side) -> Result<()> {
    migration::run(&pair.server(side).node, "app", TAG, pair.old.node.major).await
}

#[test]
fn migration_reaches_a_stuck_subscriber_and_loses_no_statement() {
    scenario("sql_versions::migration_reaches_a_stuck_subscriber_and_loses_no_statement", async || {
        let pair = with_subscription_owner(Pair::new(15, 18).await);
        sql(&pair, Side::Old, OUTDATE);
        sql(&pair, Side::New, OUTDATE);
        let bug = "CREATE OR REPLACE FUNCTION {schema}.admit(entry {schema}.ddl) RETURNS boolean LANGUAGE plpgsql \
                   AS $$ BEGIN RAISE 'bug of version 2'; END $$";
        sql(&pair, Side::New, bug);
        pair.old.sql("app", "CREATE TABLE before AS SELECT random()");
        eventually("replication to stop", async || pair.new.log().contains("ERROR:  bug of version 2")).await;
        let client = connect_as(&pair.old.node, "postgres", "app").await.unwrap();
        client.batch_execute("BEGIN; CREATE TABLE during AS SELECT 1 AS id").await.unwrap();
        migrate(&pair, Side::Old).await.unwrap();
        client.batch_execute("ALTER TABLE during ADD luck float8 DEFAULT random(); COMMIT").await.unwrap();
        migrate(&pair, Side::New).await.unwrap();
        client.batch_execute("CREATE TABLE after AS SELECT random()").await.unwrap();
        check_same(&pair, Side::Old, "after the migration");
    });
}

#[test]
fn migration_gives_what_a_new_operation_installs() {
    scenario("sql_versions::migration_gives_what_a_new_operation_installs", async || {
        let pair = Pair::new(15, 18).await;
        identities(&pair);
        let sql = |statements: &str| sql(&pair, Side::Old, statements);
        sql(concat!(
            include_str!("../../src/replication/copy/target_tables.sql"),
            include_str!("../../../postgres/src/run_as/domain_checks.sql"),
            include_str!("../../src/replication/copy/target.sql")
        ));
        sql("ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO client; \
             CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'fired'; END $$; \
             CREATE EVENT TRIGGER audit ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION') EXECUTE FUNCTION audit(); \
             ALTER EVENT TRIGGER audit ENABLE ALWAYS");
        let fresh = sql(INSTALLED);
        sql("UPDATE pg_proc SET procost = 7 WHERE pronamespace::regnamespace::text ~ '^pgleap' \
             AND proname NOT IN ('policy', 'be_patient', 'is_restored', 'resyncs_automatically')");

        sql(&format!("UPDATE pg_proc SET prosrc = 'SELECT {}' WHERE proname = 'sql_version'", VERSION + 1));
        let newer = sql(INSTALLED);
        migrate(&pair, Side::Old).await.unwrap();
        assert_eq!(sql(INSTALLED), newer, "a newer version was replaced");

        sql(&format!("{OUTDATE}; ALTER FUNCTION {TAG}.admit OWNER TO client"));
        let foreign = sql(INSTALLED);
        let error = migrate(&pair, Side::Old).await.unwrap_err();
        assert!(error.is(Code::MigrationDelayed) && error.message.contains("admit"), "{error}");
        assert_eq!(sql(INSTALLED), foreign, "a failed migration has changed something");

        sql("ALTER FUNCTION {schema}.admit OWNER TO postgres");
        migrate(&pair, Side::Old).await.unwrap();
        assert_eq!(sql(INSTALLED), fresh);
    });
}

#[test]
fn migration_waits_for_a_switchover() {
    scenario("sql_versions::migration_waits_for_a_switchover", async || {
        let pair = Pair::new(15, 18).await;
        sql(&pair, Side::Old, OUTDATE);
        sql(&pair, Side::New, OUTDATE);
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        for side in [Side::Old, Side::New] {
            assert!(migrate(&pair, side).await.unwrap_err().is(Code::MigrationDelayed));
        }
        pair.switch(Side::Old).await;
        for side in [Side::Old, Side::New] {
            eventually("the migration", async || migrate(&pair, side).await.is_ok()).await;
            assert_eq!(sql(&pair, side, "SELECT {schema}.sql_version()"), VERSION.to_string());
        }
        // The subscriber's migration is no local write.
        pair.switch(Side::New).await;
    });
}
