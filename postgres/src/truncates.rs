//! Adds and removes the triggers that replicate `TRUNCATE` if the old cluster runs version 10 (`ddl/truncate.sql`) or 9.6.
//! Adding one locks its table against DDL and `VACUUM`, but not against reads or writes.

use pgleap_system::error::{Result, WithContext};

use crate::batches::in_batches;
use crate::sql::{Session, ident};

const LOCKED: &str =
    "ARRAY(SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation')";

fn unwatched(schema: &str) -> String {
    format!("SELECT unnest({}.unwatched(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r')))", ident(schema))
}

/// A schema that is missing or incomplete has no triggers either.
async fn is_installed(session: &Session, schema: &str) -> Result<bool> {
    let row =
        session.fetch_one("SELECT to_regproc($1 || '.watch_tables') IS NOT NULL", &[&ident(schema)]).await;
    Ok(row.with_context(|| format!("could not look up schema \"{schema}\""))?.get(0))
}

/// One of the tables that lack their trigger.
pub async fn missing(session: &Session, schema: &str) -> Result<Option<String>> {
    if !is_installed(session, schema).await? {
        return Ok(None);
    }
    let sql = format!("SELECT id::regclass::text FROM ({}) AS t(id) LIMIT 1", unwatched(schema));
    let row =
        session.query_opt(&sql, &[]).await.with_context(|| "could not list the triggers for TRUNCATE")?;
    Ok(row.map(|row| row.get(0)))
}

/// Adds the trigger to every table that needs it.
pub async fn watch(session: &Session, schema: &str) -> Result<()> {
    if missing(session, schema).await?.is_none() {
        return Ok(());
    }
    let add = |tables: &str| {
        format!(
            "LOCK TABLE {tables} IN SHARE UPDATE EXCLUSIVE MODE; SELECT {}.watch_tables({LOCKED})",
            ident(schema)
        )
    };
    in_batches(session, &unwatched(schema), &add, "replicate its TRUNCATE").await
}

/// Removes them.
pub async fn unwatch(session: &Session, schema: &str) -> Result<()> {
    if !is_installed(session, schema).await? {
        return Ok(());
    }
    let schema = ident(schema);
    let watched = format!("SELECT {schema}.watched()");
    let remove = |tables: &str| {
        format!("LOCK TABLE {tables} IN ROW EXCLUSIVE MODE; SELECT {schema}.unwatch_tables({LOCKED})")
    };
    in_batches(session, &watched, &remove, "remove pgleap's trigger").await
}
