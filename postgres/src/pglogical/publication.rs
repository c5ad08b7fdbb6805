//! A publication is a replication set, and a schema with the functions of `publication.sql`.

use std::time::Duration;

use pgleap_common::statements::{ddl, schema_of};
use pgleap_system::error::{Code, Result, WithCode, WithContext};
use pgleap_system::report::Reporter;

use super::{catalogs, extension};
use crate::sql::{Session, ident, literal};
use crate::{identities, truncates};

const BORROWED: [&str; 8] = [
    "major",
    "add_internal_trigger",
    "drop_triggers",
    "invalidate",
    "lock_tables",
    "show_triggers",
    "watched",
    "unwatch_tables",
];

/// The event triggers go first, or they would fire while their function is being dropped.
const REMOVE: &str = "DO $$ DECLARE trigger_name name; BEGIN \
      FOR trigger_name IN SELECT evtname FROM pg_event_trigger WHERE evtfoid = '{schema}.refuse_ddl'::regproc LOOP \
        EXECUTE format('DROP EVENT TRIGGER %I', trigger_name); \
      END LOOP; \
      DROP SCHEMA {schema} CASCADE; \
      IF to_regclass('pglogical.replication_set') IS NOT NULL THEN \
        DELETE FROM pglogical.replication_set_table; DELETE FROM pglogical.replication_set; \
      END IF; \
      IF EXISTS (SELECT FROM pg_settings WHERE name = 'output_plugin_libraries') THEN \
        EXECUTE format('ALTER DATABASE %I RESET output_plugin_libraries', current_database()); \
      END IF; \
    END $$";

fn schema(publication: &str) -> String {
    format!("{publication}_pglogical")
}

async fn exists(session: &Session, name: &str) -> Result<bool> {
    let found = session.execute("SELECT FROM pg_publication WHERE pubname::text = $1", &[&name]).await;
    Ok(found.with_context(|| "could not look up publications")? > 0)
}

/// Whether the session's database has the publication, with all its tables and their triggers.
pub async fn is_complete(session: &Session, name: &str) -> Result<bool> {
    if !exists(session, name).await? {
        return Ok(false);
    }
    let row = session.query_one(&format!("SELECT {}.unlisted() = '{{}}'", ident(&schema(name))), &[]).await;
    Ok(row.with_context(|| "could not list the published tables")?.get(0)
        && truncates::missing(session, &schema(name)).await?.is_none())
}

/// Creates or completes it. From then on, DDL is refused. `limit` is for transactions that have changed tables before.
pub async fn create(
    session: &Session,
    name: &str,
    database: &str,
    limit: Duration,
    report: &Reporter,
) -> Result<()> {
    let context = || format!("could not create replication set \"{name}\" in database \"{database}\"");
    let (own, list) = (ident(&schema(name)), format!("SELECT {}.list_tables()", ident(&schema(name))));
    if !exists(session, name).await? {
        let script = include_str!("publication.sql")
            .replace("{tables}", catalogs::TABLES)
            .replace("{schema}", &own)
            .replace("{publication}", &format!("{}::text", literal(name)));
        let (extension, borrowed) =
            (extension::creation(session).await?, ddl::functions(&schema(name), &BORROWED));
        let all = format!(
            "SET LOCAL check_function_bodies = off; {extension}; CREATE SCHEMA {own}; {borrowed}\n{script}\n{list}"
        );
        session.batch_execute(&all).await.with_context(context).with_code(Code::CannotPublish)?;
    }
    identities::wait_for_older_changes(session, database, limit, report).await?;
    session.batch_execute(&list).await.with_context(context).with_code(Code::CannotPublish)?;
    truncates::watch(session, &schema(name)).await
}

/// Removes it, if it exists.
pub async fn remove(session: &Session, name: &str) -> Result<()> {
    if !exists(session, name).await? {
        return Ok(());
    }
    truncates::unwatch(session, &schema(name)).await?;
    let statements = REMOVE.replace("{schema}", &ident(&schema(name)));
    extension::release(session, schema_of(name), &statements).await
}
