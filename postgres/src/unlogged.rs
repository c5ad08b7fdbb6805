//! Reads the unlogged tables of one database.

use std::borrow::Cow;
use std::pin::pin;

use futures::TryStreamExt;
use pgleap_proto::handover::MAX_UNLOGGED_BYTES;
use pgleap_proto::traffic::{RowBatch, UnloggedTable};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::sql::{Session, ident};

const BATCH_BYTES: usize = 1 << 20;
/// Text can be much larger than compressed values.
const MAX_TEXT_BYTES: usize = 4 * MAX_UNLOGGED_BYTES as usize;

/// The size is that of the first segments, which needs no lock and suffices for the limit.
const TABLES: &str = "SELECT current_database()::text, nspname::text, relname::text, \
      (SELECT coalesce(sum((pg_stat_file(pg_relation_filepath(id), true)).size), 0) \
        FROM unnest(ARRAY[c.oid, reltoastrelid]) AS id)::bigint \
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE relpersistence = 'u' AND relkind = 'r' AND NOT (nspname ~ '^pgleap_' AND relname = 'state') ORDER BY 2, 3";

/// The tables, and their size in bytes.
pub async fn list(session: &Session) -> Result<(Vec<UnloggedTable>, u64)> {
    list_as(session, !session.is_remote()).await
}

/// Only a superuser can read the size of a table without locking it.
pub fn for_role(sql: &str, is_superuser: bool) -> Cow<'_, str> {
    if is_superuser {
        return sql.into();
    }
    sql.replace("(pg_stat_file(pg_relation_filepath(", "pg_relation_size(")
        .replace(", true)).size", "")
        .into()
}

/// As [`list`], for any role.
pub async fn list_as(session: &Session, is_superuser: bool) -> Result<(Vec<UnloggedTable>, u64)> {
    let rows = session
        .fetch(&for_role(TABLES, is_superuser), &[])
        .await
        .with_context(|| "could not list the unlogged tables")?;
    let table = |row: &Row| UnloggedTable { database: row.get(0), schema: row.get(1), name: row.get(2) };
    Ok((rows.iter().map(table).collect(), rows.iter().map(|row| row.get::<_, i64>(3).unsigned_abs()).sum()))
}

/// The tables, if they are small enough to be copied. Otherwise the error has the SQLSTATE `PROGRAM_LIMIT_EXCEEDED`.
pub async fn within_limit(session: &Session) -> Result<Vec<UnloggedTable>> {
    let (tables, bytes) = list(session).await?;
    if bytes > MAX_UNLOGGED_BYTES {
        return Err(StepError::new(Code::HandoverFailed, "the unlogged tables are too large to copy")
            .with_sqlstate(&SqlState::PROGRAM_LIMIT_EXCEEDED));
    }
    Ok(tables)
}

/// The contents of a table.
pub struct Contents {
    /// The first has the columns, and the others have the rows.
    pub batches: Vec<RowBatch>,
    /// Independent of the order of rows and columns.
    pub digest: u64,
}

/// Reads a table with `COPY`, which plans nothing and therefore calls none of its owner's functions.
pub async fn read(session: &Session, table: &UnloggedTable) -> Result<Contents> {
    let name = format!("{}.{}", ident(&table.schema), ident(&table.name));
    let context = || format!("could not read unlogged table {name} in database \"{}\"", table.database);
    let sql = "SELECT ARRAY(SELECT attname::text FROM pg_attribute \
          WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped \
        AND @attgenerated(pg_attribute) = '' ORDER BY attname) FROM pg_class c \
        WHERE oid = $1::text::regclass AND relpersistence = 'u'";
    let columns: Vec<String> =
        session.fetch_one(&session.expand(sql), &[&name]).await.with_context(context)?.get(0);
    let list = columns.iter().map(|column| ident(column)).collect::<Vec<_>>().join(", ");
    let list = if list.is_empty() { list } else { format!("({list})") };
    if session.is_remote() {
        // A policy would hide rows from the login, and run its author's code.
        session.batch_execute("SET row_security = off").await.with_context(context)?;
    }
    let lines = session.copy_out(&format!("COPY {name} {list} TO STDOUT (FORMAT csv, FORCE_QUOTE *)")).await;
    let mut lines = pin!(lines.with_context(context)?);
    let mut contents = Contents { batches: vec![RowBatch { columns, rows: Vec::new() }], digest: 0 };
    let (mut bytes, mut batch_end) = (0, 0);
    while let Some(line) = lines.try_next().await.with_context(context)? {
        // Apart from backslashes, this is the syntax of a record.
        let line = session.charset().decode(&line);
        let row = format!("({})", line.strip_suffix('\n').unwrap_or(&line).replace('\\', "\\\\"));
        let hash = blake3::hash(row.as_bytes()).as_bytes().first_chunk().copied().unwrap_or_default();
        contents.digest = contents.digest.wrapping_add(u64::from_le_bytes(hash));
        bytes += row.len();
        match contents.batches.last_mut() {
            Some(batch) if bytes <= batch_end => batch.rows.push(row),
            _ if bytes > MAX_TEXT_BYTES => {
                return Err(StepError::new(Code::HandoverFailed, "its rows are too large").context(context()));
            }
            _ => {
                contents.batches.push(RowBatch { columns: Vec::new(), rows: vec![row] });
                batch_end = bytes + BATCH_BYTES;
            }
        }
    }
    Ok(contents)
}
