//! Adds and removes the triggers that replicate `TRUNCATE` if the old cluster runs version 10 (`ddl/truncate.sql`).
//! Adding one locks its table against DDL and `VACUUM`, but not against reads or writes.

use pgleap_system::error::{Result, WithContext};

use crate::batches::in_batches;
use crate::ddl;
use crate::sql::{Session, ident};

/// The first version of the installed SQL that has these triggers.
const SINCE: i32 = 17;

const LOCKED: &str =
    "ARRAY(SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation')";

fn unwatched(schema: &str) -> String {
    format!("SELECT unnest({}.unwatched(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r')))", ident(schema))
}

/// One of the tables that lack their trigger.
pub async fn missing(session: &Session, schema: &str) -> Result<Option<String>> {
    if ddl::version(session, schema).await? < SINCE {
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
    if ddl::version(session, schema).await? < SINCE {
        return Ok(());
    }
    let schema = ident(schema);
    let watched = format!("SELECT {schema}.watched()");
    let remove = |tables: &str| {
        format!("LOCK TABLE {tables} IN ROW EXCLUSIVE MODE; SELECT {schema}.unwatch_tables({LOCKED})")
    };
    in_batches(session, &watched, &remove, "remove pgleap's trigger").await
}
