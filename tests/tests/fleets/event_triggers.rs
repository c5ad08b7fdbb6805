//! Users' event triggers fire once for each statement of the application, and never for pgleap's.

use anyhow::{Result, ensure};
use pgleap_tests::harness::{Fleet, FleetOptions, Server};
use pgleap_tests::scenario::LIMIT;

const SCHEMA: &str = "
CREATE EXTENSION pg_trgm VERSION '1.3';
CREATE TABLE log (id serial PRIMARY KEY, entry text);
CREATE TABLE items (id int PRIMARY KEY); INSERT INTO items VALUES (1); ALTER TABLE items OWNER TO app;
CREATE FUNCTION log() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
  BEGIN INSERT INTO public.log (entry) VALUES (tg_event || ' ' || tg_tag); END $$;
CREATE FUNCTION reject() RETURNS event_trigger LANGUAGE plpgsql AS $$
  BEGIN IF current_setting('app.migrating', true) IS DISTINCT FROM 'on' THEN RAISE 'no % now', tg_tag; END IF; END $$;
CREATE FUNCTION log_login() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
  IF current_setting('is_superuser') = 'on' AND current_setting('application_name') ~ '^(pg_|pgleap$|vacuumdb)' THEN
    INSERT INTO public.log (entry) VALUES ('login ' || current_setting('application_name'));
  END IF; END $$;
CREATE EVENT TRIGGER log_end ON ddl_command_end EXECUTE FUNCTION log();
CREATE EVENT TRIGGER log_drop ON sql_drop EXECUTE FUNCTION log(); ALTER EVENT TRIGGER log_drop ENABLE ALWAYS;
CREATE EVENT TRIGGER log_start ON ddl_command_start EXECUTE FUNCTION log();
ALTER EVENT TRIGGER log_start ENABLE REPLICA;
CREATE EVENT TRIGGER reject ON ddl_command_start EXECUTE FUNCTION reject(); ALTER EVENT TRIGGER reject ENABLE ALWAYS;
COMMENT ON EVENT TRIGGER reject IS E'Only\\nmigrations'";

const LATE: &str = "SET transaction_read_only = off;
CREATE EVENT TRIGGER late ON ddl_command_end EXECUTE FUNCTION reject(); ALTER EVENT TRIGGER late ENABLE ALWAYS";

/// pgleap gives the table a replica identity within the first statement.
const MIGRATION: &str = "SET app.migrating = on; CREATE TABLE keyless (v int); DROP TABLE keyless";
const LOGGED: &str = "ddl_command_end CREATE TABLE;sql_drop DROP TABLE;ddl_command_end DROP TABLE;";

async fn has_logged(server: &Server, migrations: usize) -> Result<()> {
    let log = server
        .until("shop", "SELECT coalesce(string_agg(entry || ';', '' ORDER BY id), '') FROM log")
        .await?;
    ensure!(log == LOGGED.repeat(migrations), "{}: {log}", server.name);
    Ok(())
}

async fn run(version: &str, is_copy: bool, verbs: &[&str], end: &[&str]) -> Result<()> {
    let mut options = FleetOptions::default();
    options.old.version = version.to_string();
    let mut fleet = Fleet::make(options).await?;
    fleet.file.copy.extend(is_copy.then(|| ("wave_time".into(), "'10min'".into())));
    let publisher = fleet.old.primary();
    publisher.execute("postgres", "CREATE DATABASE shop").await?;
    publisher.execute("shop", SCHEMA).await?;
    if fleet.file.old_version >= 17 {
        publisher.execute("shop", "CREATE EVENT TRIGGER login ON login EXECUTE FUNCTION log_login()").await?;
    }
    fleet.apply().await?;
    let refused = fleet.pgleap(&["start", "ledger", "--accept-warnings"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("log_drop"), "{}", refused.text());
    fleet.file.waivers.push("event-triggers".into());
    fleet.apply().await?;
    let (mut publisher, mut subscriber) = (fleet.old.primary(), fleet.new_leader());
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    fleet.wait_done(LIMIT).await?;
    has_logged(subscriber, 0).await?;
    for server in [publisher, subscriber] {
        server.execute("shop", LATE).await?;
        server
            .until("shop", "SELECT 1 FROM pg_event_trigger WHERE evtname = 'late' AND evtenabled = 'O'")
            .await?;
    }
    for (earlier, &verb) in verbs.iter().enumerate() {
        ensure!(publisher.execute("shop", "CREATE TABLE refused ()").await.is_err());
        publisher.execute("shop", MIGRATION).await?;
        fleet.pgleap_ok(&["resync", "ledger", "--database", "shop", "--tables", "items"]).await?;
        fleet.pgleap_ok(&["validate", "ledger", "--indexes"]).await?;
        fleet.pgleap_ok(&[verb, "ledger", "--accept", "direct-clients,types"]).await?;
        (publisher, subscriber) = (subscriber, publisher);
        has_logged(publisher, earlier + 1).await?;
        has_logged(subscriber, earlier + 1).await?;
    }
    fleet.pgleap_ok(end).await?;
    has_logged(publisher, verbs.len()).await?;
    let modes = "SELECT string_agg(concat_ws(' ', evtname, evtenabled, obj_description(oid, 'pg_event_trigger')), ', ' \
        ORDER BY evtname) FROM pg_event_trigger WHERE evtname <> 'login'";
    let modes = publisher.until("shop", modes).await?;
    ensure!(modes == "late A, log_drop A, log_end O, log_start R, reject A Only\nmigrations", "{modes}");
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_pg_upgrade_until_finish() -> Result<()> {
    run("17-older", false, &["switchover", "reverse", "switchover"], &["finish", "ledger", "--yes"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_copy_until_cancel() -> Result<()> {
    run("13", true, &["switchover", "reverse"], &["cancel", "ledger", "--yes", "--wait"]).await
}
