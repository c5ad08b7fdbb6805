//! Compares the tables and sequences of the source before and after its fence. A table that was created since
//! the switchover was prepared is replicated, but nothing was prepared for its sequences.

use futures::future::try_join_all;
use pgleap_common::units::count;

use super::sequences::Reader;
use super::sessions::{Database, Sessions};
use crate::error::{Code, Result, StepError, WithContext};

/// One checksum over the names of all tables and their numbers of columns. Leaves out what routine
/// maintenance changes (TRUNCATE, VACUUM, ANALYZE, indexes).
const TABLES: &str = "SELECT count(*), coalesce(sum(hashtextextended(concat_ws(' ', c.oid, c.relnamespace, c.relname, \
    c.relnatts), 0)), 0)::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE (c.relkind, c.relpersistence) IN (('r', 'p'), ('p', 'p'), ('p', 'u')) AND n.nspname NOT IN ('pg_catalog', 'information_schema')";

/// Differs after every change of a table, sequence or schema, and costs a fraction of reading them. It also
/// differs after some other changes (TRUNCATE, VACUUM FREEZE).
const VERSIONS: &str = "SELECT (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_class WHERE relkind IN ('r', 'p', 'S') AND relpersistence <> 't') || ' ' || \
    (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_sequence) || ' ' || \
    (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_namespace)";

/// The tables of one database: their number, the checksum, and the versions of their definitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tables {
    count: i64,
    checksum: String,
    versions: String,
}

async fn versions(database: &Database) -> Result<String> {
    let row = database.session.fetch_one(VERSIONS, &[]).await;
    Ok(row.with_context(|| context(database))?.get(0))
}

fn context(database: &Database) -> String {
    format!("could not list the tables in database \"{}\"", database.facts.database)
}

async fn read(database: &Database) -> Result<Tables> {
    // First, so that it differs after any change that the rest has missed.
    let versions = versions(database).await?;
    let row = database.session.fetch_one(TABLES, &[]).await.with_context(|| context(database))?;
    Ok(Tables { count: row.get(0), checksum: row.get(1), versions })
}

/// Reads the tables of every database, in the order of the databases. Has to come before the sequences are
/// listed.
pub(super) async fn read_all(sessions: &Sessions) -> Result<Vec<Tables>> {
    try_join_all(sessions.0.iter().map(read)).await
}

/// Refuses if the tables or sequences have changed.
pub(super) async fn check_same(
    node: &str,
    sessions: &Sessions,
    before: &[Tables],
    readers: &[Reader],
) -> Result<()> {
    let each = sessions.0.iter().zip(before).zip(readers).map(|((database, before), reader)| async move {
        if versions(database).await? == before.versions {
            return Ok(());
        }
        reader.check_same(database).await?;
        let now = read(database).await?;
        if (now.count, &now.checksum) == (before.count, &before.checksum) {
            return Ok(());
        }
        Err(StepError::new(
            Code::AttemptTablesDiffer,
            format!(
                "tables in database \"{}\" of node {node} were created, dropped or altered since the \
                 switchover was prepared",
                database.facts.database
            ),
        )
        .with_detail(format!(
            "The database had {} and now has {}.",
            count(before.count, "table", "tables"),
            now.count
        ))
        .with_hint("Retry the switchover, so that their sequences are copied too."))
    });
    try_join_all(each).await.map(drop)
}
