//! Migrations of the installed SQL. The scenario `released` runs them on what the releases really installed.

use pgleap_agent::replication::migrate::{self, Migration, Progress};
use pgleap_common::statements::ddl::{self, VERSION, copy_schema};
use pgleap_common::statements::{create_marker, follow_tables};
use pgleap_proto::traffic::{Cluster, Side};
use pgleap_system::error::{Code, Result};

use crate::client::connect_as;
use crate::ddl::{check_same, identities};
use crate::globals::replicate;
use crate::handover::pair_with;
use crate::pair::{Pair, SCHEMA, TAG, ident};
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
    migrate::run(&pair.server(side).node, "app", TAG, pair.old.node.major).await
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
fn switchover_is_refused_until_both_primaries_are_migrated() {
    scenario("sql_versions::switchover_is_refused_until_both_primaries_are_migrated", async || {
        let pair = Pair::new(15, 18).await;
        sql(&pair, Side::Old, OUTDATE);
        sql(&pair, Side::New, OUTDATE);
        for side in [Side::Old, Side::New] {
            let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
            let node = format!("node {} ", pair.server(side).node.name);
            assert!(error.is(Code::MigrationDelayed) && error.message.contains(&node), "{error}");
            let mut migration = migration(&pair, &pair.cluster, side, true);
            assert_eq!(migration.advance("app").await.unwrap(), Progress::Migrated);
            assert_eq!(migration.advance("app").await.unwrap(), Progress::NothingToDo);
            assert_eq!(sql(&pair, side, "SELECT {schema}.sql_version()"), VERSION.to_string());
        }
        // The subscriber's migration is no local write.
        pair.switch(Side::Old).await;
        pair.switch(Side::New).await;
    });
}

fn migration(pair: &Pair, cluster: &Cluster, side: Side, is_routed: bool) -> Migration {
    let node = &pair.server(side).node;
    let side = pgleap_agent::monitor::side(side.into()).unwrap();
    Migration::new(&pair.place.config, &pair.place.tls, cluster, side, node, is_routed)
}

/// Replaces the operation's schema with that of release 0.2. `sql_version_1.sql` is an unchanged copy of its scripts.
fn install_first_version(pair: &Pair, side: Side) {
    let script = include_str!("sql_version_1.sql")
        .replace("{on_end}", &format!("\"!{TAG}\""))
        .replace("{on_start}", &format!("\"!{TAG}_start\""))
        .replace("{on_drop}", &format!("\"!{TAG}_drop\""))
        .replace("{on_rewrite}", &format!("\"!{TAG}_rewrite\""))
        .replace("{subscriptions}", &format!("'{TAG}', '{TAG}_r'"))
        .replace("{logins}", "'follower'")
        .replace("{policy}", "'carry'")
        .replace("{later}", "1073741824");
    sql(pair, side, &format!("{}; DROP SCHEMA {{schema}} CASCADE", ddl::drop_event_triggers(TAG)));
    sql(pair, side, &format!("{}; {script}", create_marker(TAG).join("; ")));
    let for_all_tables = "UPDATE pg_publication SET puballtables = true; DELETE FROM pg_publication_rel; \
        DELETE FROM pg_depend WHERE classid = 'pg_publication_rel'::regclass";
    sql(pair, side, for_all_tables);
    sql(pair, side, &follow_tables(&if side == Side::New { TAG.to_owned() } else { format!("{TAG}_r") }));
}

#[test]
fn first_version_is_migrated_with_its_statements_roles_and_settings() {
    scenario("sql_versions::first_version_is_migrated_with_its_statements_roles_and_settings", async || {
        let pair = pair_with(SCHEMA).await;
        install_first_version(&pair, Side::New);
        install_first_version(&pair, Side::Old);
        pair.old.sql("app", "CREATE TABLE before (id int PRIMARY KEY); INSERT INTO before VALUES (1)");
        pair.old.sql("app", "CREATE ROLE early LOGIN");
        pair.old.sql("app", "ALTER SYSTEM SET work_mem = '7MB'");
        assert!(pair.arm(&pair.token(), Side::Old).await.unwrap_err().is(Code::MigrationDelayed));

        // The privilege is revoked even before the phase "route".
        let may_attach = "SELECT has_function_privilege('client', '{schema}.apply()', 'EXECUTE')";
        for side in [Side::New, Side::Old] {
            assert_eq!(sql(&pair, side, may_attach), "t");
            let progress = migration(&pair, &pair.cluster, side, false).advance("app").await.unwrap();
            assert!(matches!(progress, Progress::Waiting(_)), "{progress:?}");
            assert_eq!(sql(&pair, side, may_attach), "f");
        }
        let progress = migration(&pair, &pair.cluster, Side::New, true).advance("app").await.unwrap();
        assert!(matches!(progress, Progress::Waiting(_)), "{progress:?}");

        // While the subscriber's agent does not answer, only roles move.
        let mut unanswered = pair.cluster.clone();
        unanswered.new_leader.as_mut().unwrap().node.as_mut().unwrap().host = "elsewhere".into();
        let error = migration(&pair, &unanswered, Side::Old, true).advance("app").await.unwrap_err();
        assert!(error.is(Code::PeerAgentUnreachable), "{error}");
        pair.new.until("app", "SELECT count(*) = 1 FROM pg_roles WHERE rolname = 'early' AND rolcanlogin");

        pair.old.sql("app", "CREATE ROLE late LOGIN");
        let progress = migration(&pair, &pair.cluster, Side::Old, true).advance("app").await.unwrap();
        assert_eq!(progress, Progress::Migrated);
        pair.old.sql("app", "CREATE TABLE after AS SELECT random()");
        pair.old.sql("app", "CREATE ROLE later LOGIN");
        // Only applies if the subscriber has first taken the value that version 1 has sent.
        pair.old.sql("app", "ALTER SYSTEM SET work_mem = '9MB'");
        pair.new.until("app", "SELECT to_regclass('after') IS NOT NULL");
        assert_eq!(replicate(&pair, Side::New).await, []);
        let roles =
            "SELECT count(*) FROM pg_roles WHERE rolname IN ('early', 'late', 'later') AND rolcanlogin";
        assert_eq!(sql(&pair, Side::New, roles), "3");
        pair.new.until("app", "SELECT current_setting('work_mem') = '9MB'");
        assert_eq!(sql(&pair, Side::New, "SELECT {schema}.sql_version()"), VERSION.to_string());
        check_same(&pair, Side::Old, "after the migration");
    });
}
