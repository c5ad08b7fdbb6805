//! Compares the tables and sequences of the source before and after its fence. A table that was made since the
//! switchover was prepared comes along, but nothing was prepared for its sequences.

use futures::future::try_join_all;

use super::sequences::Reader;
use super::sessions::{Database, Sessions};
use crate::error::{Code, Result, StepError, WithContext};

/// One figure for the names of all tables and their numbers of columns. Leaves out what changes by itself
/// (TRUNCATE, VACUUM, ANALYZE, indexes).
const TABLES: &str = "SELECT count(*), coalesce(sum(hashtextextended(concat_ws(' ', c.oid, c.relnamespace, c.relname, \
    c.relnatts), 0)), 0)::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND n.nspname NOT IN ('pg_catalog', 'information_schema')";

/// Differs after every change of a table, sequence or schema, and costs a fraction of looking at them. It also
/// differs after some other changes (TRUNCATE, VACUUM FREEZE).
const VERSIONS: &str = "SELECT (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_class WHERE relkind IN ('r', 'p', 'S') AND relpersistence <> 't') || ' ' || \
    (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_sequence) || ' ' || \
    (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_namespace)";

/// The tables of one database: how many, the figure, and the versions of their definitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tables {
    count: i64,
    figure: String,
    versions: String,
}

async fn versions(database: &Database) -> Result<String> {
    let row = database.session.fetch_one(VERSIONS, &[]).await;
    Ok(row.with_context(|| doing(database))?.get(0))
}

fn doing(database: &Database) -> String {
    format!("looking at the tables of database \"{}\"", database.facts.database)
}

async fn read(database: &Database) -> Result<Tables> {
    // First, so that it differs after any change that the rest has missed.
    let versions = versions(database).await?;
    let row = database.session.fetch_one(TABLES, &[]).await.with_context(|| doing(database))?;
    Ok(Tables { count: row.get(0), figure: row.get(1), versions })
}

/// Reads the tables of every database, in the order of the databases. Has to come before the sequences are listed.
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
        if (now.count, &now.figure) == (before.count, &before.figure) {
            return Ok(());
        }
        Err(StepError::new(Code::AttemptTablesDiffer, format!(
            "tables of database \"{}\" of node {node} were made, dropped or changed since the switchover was prepared ({} tables then, {} \
             now): try again, so that their sequences come along",
            database.facts.database, before.count, now.count
        )))
    });
    try_join_all(each).await.map(drop)
}
