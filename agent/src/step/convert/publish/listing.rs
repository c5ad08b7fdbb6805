//! Fills and empties the publication of a remote node. `ALTER PUBLICATION` locks each table against DDL and `VACUUM`,
//! but not against reads or writes. Small transactions keep that short, and within the size of the lock table.

use std::time::Duration;

use pgleap_common::statements::schema_of;
use pgleap_postgres::ddl::{Installed, installed};
use pgleap_postgres::sql::{Session, ident};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::error::SqlState;

const BATCH: usize = 200;
/// How long tables may stay locked by others.
const TIMEOUT: Duration = Duration::from_secs(600);
/// A batch holds other locks while it waits, so it gives up before an application could fail with a deadlock.
const BATCH_LOCK_TIMEOUT: &str = "'20ms'";
/// Autovacuum yields after `deadlock_timeout`.
const SINGLE_LOCK_TIMEOUT: &str =
    "(SELECT (setting::int + 1000)::text FROM pg_settings WHERE name = 'deadlock_timeout')";
/// Errors that concurrent DDL causes.
const CONFLICTS: [SqlState; 6] = [
    SqlState::LOCK_NOT_AVAILABLE,
    SqlState::T_R_DEADLOCK_DETECTED,
    SqlState::UNDEFINED_TABLE,
    SqlState::UNDEFINED_OBJECT,
    SqlState::INVALID_SCHEMA_NAME,
    SqlState::DUPLICATE_OBJECT,
];

/// Once the slots exist, a table needs its rows too, and the agent's upkeep publishes it.
fn unlisted(publication: &str) -> String {
    format!(
        "SELECT unnest({}.unlisted(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r'))) WHERE NOT EXISTS ( \
           SELECT FROM pg_replication_slots WHERE database = current_database() AND starts_with(slot_name, $1))",
        ident(schema_of(publication))
    )
}

async fn names(session: &Session, publication: &str, tables: &str) -> Result<Vec<String>> {
    let sql = format!(
        "SELECT format('ONLY %s.%I', relnamespace::regnamespace, relname) FROM pg_class WHERE oid IN ({tables})"
    );
    let rows = session.query(&sql, &[&publication]).await;
    let rows = rows.with_context(|| format!("could not read publication \"{publication}\""))?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Whether [`fill`] has work to do. Never on a local node.
pub async fn is_incomplete(session: &Session, publication: &str) -> Result<bool> {
    Ok(session.is_remote()
        && installed(session, schema_of(publication)).await? == Installed::Current
        && !names(session, publication, &unlisted(publication)).await?.is_empty())
}

/// Adds the tables that the publication lacks.
pub async fn fill(session: &Session, publication: &str) -> Result<()> {
    change(session, publication, "ADD", &unlisted(publication)).await
}

/// Drops the publication. That locks each entry, though no table, so a long list is shortened first.
pub async fn remove(session: &Session, publication: &str) -> Result<()> {
    let surplus = format!(
        "SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
           JOIN pg_class c ON c.oid = prrelid \
         WHERE pubname::text = $1 AND has_schema_privilege(relnamespace, 'USAGE') ORDER BY relpages DESC OFFSET {BATCH}"
    );
    change(session, publication, "DROP", &surplus).await?;
    let schema = schema_of(publication);
    let mut sql = format!("DROP PUBLICATION IF EXISTS {}", ident(publication));
    if installed(session, schema).await? == Installed::Current {
        // Waits for transactions that have added a table.
        sql = format!("LOCK TABLE {}.by_hand IN EXCLUSIVE MODE; {sql}", ident(schema));
    }
    session.batch_execute(&sql).await.with_context(|| format!("could not drop publication \"{publication}\""))
}

/// Adds or drops tables until the query `tables` returns none.
async fn change(session: &Session, publication: &str, action: &str, tables: &str) -> Result<()> {
    let wait = Wait::of(TIMEOUT);
    let alter = format!("ALTER PUBLICATION {} {action} TABLE", ident(publication));
    loop {
        let mut locked = None;
        for batch in names(session, publication, tables).await?.chunks(BATCH) {
            if attempt(session, &alter, &batch.join(", "), BATCH_LOCK_TIMEOUT).await? {
                continue;
            }
            for table in batch {
                if !attempt(session, &alter, table, SINGLE_LOCK_TIMEOUT).await? {
                    locked = Some(table.trim_start_matches("ONLY ").to_owned());
                }
            }
        }
        let Some(table) = locked else { return Ok(()) };
        if !wait.again().await {
            let message = format!("could not lock table {table} to change publication \"{publication}\"");
            return Err(StepError::new(Code::CannotPublish, message)
                .with_hint("Wait until VACUUM or DDL on this table has finished, then retry."));
        }
    }
}

/// Returns false after a conflict.
async fn attempt(session: &Session, alter: &str, tables: &str, lock_timeout: &str) -> Result<bool> {
    let sql = format!("SELECT set_config('lock_timeout', {lock_timeout}, true); {alter} {tables}");
    match session.batch_execute(&sql).await {
        Err(error) if error.code().is_some_and(|code| CONFLICTS.contains(code)) => Ok(false),
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            Err(StepError::from_error(&error)
                .with_code(Code::CannotPublish)
                .context("could not change the published tables")
                .with_hint("Grant the role that owns this object to pgleap's login, then retry."))
        }
        done => done.map(|()| true).with_context(|| "could not change the published tables"),
    }
}
