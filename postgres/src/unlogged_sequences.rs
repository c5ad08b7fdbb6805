//! Repairs the unlogged sequences that a promotion has corrupted.
//!
//! Before the minor releases of August 2026, replay leaves a sequence's init fork in shared buffers (sequence.c,
//! `seq_redo`). Unless a restartpoint follows, the promotion copies a page of zeros from disk into the main fork.
//! Every command that would rewrite the sequence reads that page first, and fails. So the sequence exchanges its
//! files with a new one, as a table does in `CLUSTER`.

use pgleap_common::pg_version::Feature;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::error::SqlState;

use super::catalog_writes;
use super::sql::Session;

const SEQUENCES: &str = "SELECT seqrelid, seqrelid::regclass::text FROM pg_sequence \
    JOIN pg_class c ON c.oid = seqrelid WHERE relpersistence = 'u'";

/// Restarts the corrupted sequences of the session's database, and returns a line for the log about each.
pub async fn repair(session: &Session, database: &str) -> Result<Vec<String>> {
    let context = || format!("could not list the unlogged sequences in database \"{database}\"");
    let mut repaired = Vec::new();
    if session.is_remote() || !session.version().has(Feature::SequenceCatalog) {
        return Ok(repaired);
    }
    for row in session.query(SEQUENCES, &[]).await.with_context(context)? {
        let (oid, name): (u32, &str) = (row.get(0), row.get(1));
        let sequence = format!("unlogged sequence {name} in database \"{database}\"");
        let context = || format!("could not repair {sequence}");
        if is_corrupted(session, oid).await.with_context(|| format!("could not read {sequence}"))?
            && let Some(statements) =
                session.query_opt(catalog_writes::REPAIR_SEQUENCE, &[&oid]).await.with_context(context)?
        {
            session.batch_execute(statements.get(0)).await.with_context(context)?;
            repaired.push(format!("repaired {sequence}, which the promotion had corrupted"));
        }
    }
    Ok(repaired)
}

async fn is_corrupted(session: &Session, oid: u32) -> Result<bool, tokio_postgres::Error> {
    let read = format!("SET LOCAL lock_timeout = 100; SELECT pg_sequence_last_value('{oid}')");
    let Err(error) = session.batch_execute(&read).await else { return Ok(false) };
    match error.as_db_error() {
        // The other internal error is that the sequence has just been dropped. Neither is translated.
        Some(report) if *report.code() == SqlState::INTERNAL_ERROR => {
            Ok(report.message().starts_with("bad magic number"))
        }
        // A client is dropping it, or has read it to restart or alter it.
        Some(report) if *report.code() == SqlState::LOCK_NOT_AVAILABLE => Ok(false),
        _ => Err(error),
    }
}
