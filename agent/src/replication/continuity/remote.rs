//! A remote subscriber has no permits, so its timeline shows a failover. Its WAL cannot be read either, so its idle slots
//! show which transactions it has applied.

use std::time::Duration;

use pgleap_common::statements::schema_of;
use pgleap_host::fence;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::slots::READER;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_system::error::{Result, WithContext, required};
use pgleap_system::wait::Wait;
use tokio_postgres::error::SqlState;

use super::{Attachment, waldump};

/// How long the idle slot may be in use by its reader.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Also ends the slot's reader, which the next advance starts again.
const IDLE_SLOT: &str = "SELECT slot_name::text, confirmed_flush_lsn::text AS confirmed, \
      (SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = active_pid AND application_name = $2) \
    FROM pg_replication_slots WHERE database = current_database() AND slot_name ~ ('^' || $1 || '(_r)?_[0-9]+$') \
      AND confirmed_flush_lsn IS NOT NULL AND restart_lsn IS NOT NULL";

/// An Origin message (79) begins with the end of the transaction on the publisher.
const APPLIED: &str = "SELECT ('x' || encode(substring(data FROM 2 FOR 8), 'hex'))::bit(64)::bigint \
    FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL, 'proto_version', '1', \
      'publication_names', regexp_replace($1, '_[0-9]+$', '')) \
    WHERE get_byte(nullif(data, ''), 0) = 79";

/// Whether the node is a remote one whose present timeline has not been checked.
pub(super) async fn has_failed_over(record: &Attachment) -> Result<bool> {
    let node = required(&record.request.node, "node")?;
    if !node.is_remote() {
        return Ok(false);
    }
    let session = lease_any(node).await?;
    let timeline = waldump::timeline_by(node, &session).await?;
    session.release();
    Ok(timeline != Some(record.timeline))
}

/// Transactions of the publisher, by their end.
#[derive(Default)]
pub(super) struct Applied {
    pub commits: Vec<Lsn>,
    /// Earlier ones may be missing from the list although they were applied.
    pub known_from: Lsn,
}

/// What the subscriber has applied and flushed since `wal`. That is only partly known if the idle slot has been created
/// since then, which a validation precedes, or has been advanced by a switchover, which watches the workers itself.
pub(super) async fn applied(of: &Attachment, session: &Session, wal: Lsn) -> Result<Applied> {
    let context = || "could not read the applied transactions";
    let (schema, wait) = (schema_of(&of.request.subscription), Wait::of(SLOT_TIMEOUT));
    loop {
        let Some(slot) = session.query_opt(IDLE_SLOT, &[&schema, &READER]).await.with_context(context)?
        else {
            return Ok(Applied { commits: Vec::new(), known_from: Lsn(u64::MAX) });
        };
        let name: &str = slot.get(0);
        let held = fence::hold_idle_slot(required(&of.request.node, "node")?, name).await;
        let rows = session.query(APPLIED, &[&name]).await;
        drop(held);
        if rows.as_ref().is_err_and(|error| error.code() == Some(&SqlState::OBJECT_IN_USE))
            && wait.again().await
        {
            continue;
        }
        let rows = rows.with_context(context)?;
        let commits = Vec::from_iter(rows.iter().map(|row| Lsn(row.get::<_, i64>(0).cast_unsigned())));
        let first = commits.iter().copied().find(|lsn| lsn.is_valid()).unwrap_or(Lsn(u64::MAX));
        let known_from = if sql::lsn(&slot, "confirmed")? <= wal { Lsn::INVALID } else { first };
        return Ok(Applied { commits, known_from });
    }
}
