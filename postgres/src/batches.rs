//! Runs a statement that locks many published tables in small transactions. That keeps the locks short, and within the
//! size of the lock table.

use std::time::Duration;

use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::error::SqlState;

use crate::sql::Session;

/// The most tables in one transaction.
pub const BATCH: usize = 200;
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

/// The tables whose OIDs the query `tables` returns, each as `ONLY name`.
pub async fn names(session: &Session, tables: &str) -> Result<Vec<String>> {
    let sql = format!(
        "SELECT format('ONLY %s.%I', relnamespace::regnamespace, relname) FROM pg_class WHERE oid IN ({tables})"
    );
    let rows = session.query(&sql, &[]).await.with_context(|| "could not list the published tables")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Runs a statement for lists of the tables whose OIDs the query `tables` returns, until it returns none.
pub async fn in_batches(
    session: &Session,
    tables: &str,
    statement: &(dyn Fn(&str) -> String + Sync),
    purpose: &str,
) -> Result<()> {
    let wait = Wait::of(TIMEOUT);
    loop {
        let mut locked = None;
        for batch in names(session, tables).await?.chunks(BATCH) {
            if attempt(session, &statement(&batch.join(", ")), BATCH_LOCK_TIMEOUT).await? {
                continue;
            }
            for table in batch {
                if !attempt(session, &statement(table), SINGLE_LOCK_TIMEOUT).await? {
                    locked = Some(table.trim_start_matches("ONLY ").to_owned());
                }
            }
        }
        let Some(table) = locked else { return Ok(()) };
        if !wait.again().await {
            let message = format!("could not lock table {table} to {purpose}");
            return Err(StepError::new(Code::CannotPublish, message)
                .with_hint("Wait until VACUUM or DDL on this table has finished, then retry."));
        }
    }
}

/// Returns false after a conflict.
async fn attempt(session: &Session, statement: &str, lock_timeout: &str) -> Result<bool> {
    let sql = format!("SELECT set_config('lock_timeout', {lock_timeout}, true); {statement}");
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
