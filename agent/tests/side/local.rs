//! No role can use pgleap's parameters to make the clusters differ unnoticed.

use pgleap_common::statements::ddl::APPLIED_CODE;
use pgleap_postgres::hazards::CODE_AUTHORS;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;

use crate::client::connect;
use crate::ddl::{arrived, check_same, identities, run_locally};
use crate::gaps::pair_with;
use crate::pair::{Pair, TAG};
use crate::resync::{finish, resync_automatically};
use crate::scenario;

const SCHEMA: &str = "GRANT CREATE ON SCHEMA public TO client; SET ROLE client; CREATE TYPE mood AS ENUM ('sad'); \
    CREATE FUNCTION tax(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 1'; \
    CREATE TABLE taxed (id int PRIMARY KEY, tax int GENERATED ALWAYS AS (tax(id)) STORED); \
    CREATE TABLE price (id int PRIMARY KEY, cents bigint, mood mood); INSERT INTO price VALUES (1, 5, 'sad');";
const CONVERT: &str = "ALTER TABLE price ALTER cents TYPE bigint USING cents * 10";

/// Returns the error's message.
async fn as_owner(pair: &Pair, statements: &str) -> Option<String> {
    let error = connect(&pair.old.node, "app").await.unwrap().batch_execute(statements).await.err()?;
    Some(error.as_db_error().unwrap().message().to_owned())
}

#[test]
fn owner_cannot_hide_statements_on_the_publisher() {
    scenario("local::owner_cannot_hide_statements_on_the_publisher", async || {
        let pair = pair_with(SCHEMA).await;
        identities(&pair);
        let hidden = ["SET pgleap.applying = on", "SET pgleap.local = internal; SET pgleap.role = postgres"];
        for (at, setting) in hidden.iter().enumerate() {
            assert_eq!(
                as_owner(&pair, &format!("{setting}; {CONVERT}; CREATE TABLE keyless_{at} (n int)")).await,
                None
            );
        }
        let local = "SET pgleap.local = on; SET application_name = pgleap";
        for statement in [
            CONVERT,
            "CREATE TABLE scratch (id int PRIMARY KEY)",
            "DROP TABLE price",
            "ALTER TABLE price DROP cents",
            "ALTER TABLE price ADD note text",
            "ALTER INDEX price RENAME TO other",
            "DO $$ BEGIN EXECUTE 'ALTER TABLE price REN' || 'AME cents TO other'; END $$",
            "ALTER TYPE mood RENAME VALUE 'sad' TO 'glad'",
            "CREATE OR REPLACE FUNCTION tax(int) RETURNS int IMMUTABLE RETURN 2",
            "DROP TYPE mood CASCADE",
        ] {
            let error = as_owner(&pair, &format!("{local}; {statement}")).await;
            assert!(
                error.as_ref().is_some_and(|text| text.contains("only a superuser")),
                "{statement}: {error:?}"
            );
        }
        arrived(&pair, Side::Old, "the statements");
        assert_eq!(pair.new.sql("app", "SELECT cents FROM price"), "500\n");
        finish(&pair, Side::New).await;
        check_same(&pair, Side::Old, "after the statements");

        let harmless = "CREATE INDEX first ON price (cents); ALTER INDEX first RENAME TO own; \
            ALTER TABLE price SET (fillfactor = 50), ADD CHECK (id > 0); \
            CREATE TEMPORARY TABLE work (n int)";
        assert_eq!(as_owner(&pair, &format!("{local}; {harmless}")).await, None);
        arrived(&pair, Side::Old, "the local statements");
        assert_eq!(pair.new.sql("app", "SELECT to_regclass('own')"), "\n");

        let policy = format!("{TAG}.policy() RETURNS text LANGUAGE sql AS $$ SELECT 'refuse' $$");
        pair.old.sql("app", &format!("SET pgleap.local = internal; CREATE OR REPLACE FUNCTION {policy}"));
        for setting in hidden.iter().chain([&local]) {
            let error = as_owner(&pair, &format!("{setting}; DROP INDEX own")).await;
            assert!(error.is_some_and(|text| text.contains("is not allowed")), "{setting}");
        }
        pair.old.sql("app", "SET pgleap.local = on; DROP INDEX own");
    });
}

#[test]
fn local_changes_of_rows_are_compared_and_not_undone() {
    scenario("local::local_changes_of_rows_are_compared_and_not_undone", async || {
        let pair = pair_with(SCHEMA).await;
        resync_automatically(&pair);
        let tasks = || pair.new.sql("app", &format!("SELECT tag, relation::regclass FROM {TAG}.tasks()"));
        pair.old.sql("app", &format!("SET pgleap.local = on; {CONVERT}"));
        arrived(&pair, Side::Old, "the statement");
        assert_eq!(tasks(), "COMPARE|price\n");
        finish(&pair, Side::New).await;
        assert_eq!(tasks(), "");

        let login = "SET SESSION AUTHORIZATION client; SET pgleap.applying = on; SET pgleap.local = internal";
        run_locally(
            &pair,
            Side::New,
            &format!("{login}; ALTER TABLE price DROP cents, ADD cents bigint DEFAULT 7"),
        );
        assert_eq!(tasks(), "COMPARE|price\n");
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle_with(&token, &fenced, true).await.unwrap_err();
        assert!(error.is(Code::DdlNotReplicated) && error.message.contains("being compared"), "{error}");
    });
}

#[test]
fn code_that_an_apply_worker_runs_is_found() {
    scenario("local::code_that_an_apply_worker_runs_is_found", async || {
        let server = crate::pair::server("old", 15);
        assert_eq!(server.sql("app", CODE_AUTHORS), "");
        let names = ["checked", "generated", "indexed", "only_default"];
        let functions =
            names.map(|name| format!("CREATE FUNCTION {name}(int) RETURNS int IMMUTABLE RETURN $1;"));
        let table = "CREATE TABLE m (a int DEFAULT only_default(1) CHECK (checked(a) > 0), \
            b int GENERATED ALWAYS AS (generated(a)) STORED); CREATE INDEX ON m (indexed(a))";
        server.sql(
            "app",
            &format!(
                "GRANT CREATE ON SCHEMA public TO PUBLIC; SET ROLE client; {} {table}",
                functions.concat()
            ),
        );
        assert_eq!(server.sql("app", CODE_AUTHORS), "PUBLIC\nclient\n");
        let expected = names.map(|name| format!("{name}(integer) (owner client)\n"));
        assert_eq!(
            server.sql(
                "app",
                &pgleap_common::pg_version::PgVersion(15)
                    .sql(&format!("SELECT name FROM ({APPLIED_CODE}) AS code"))
            ),
            expected[..3].concat()
        );
    });
}
