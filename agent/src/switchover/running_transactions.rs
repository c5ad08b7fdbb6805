//! Writes a list of the running transactions into WAL. Logical decoding starts at the last such record that
//! was confirmed. The server writes one only every 15 seconds (bgwriter.c, `LOG_SNAPSHOT_INTERVAL_MS`).
//! Without a fresh record, moving a slot or reading its remaining changes would read all WAL since then while
//! clients wait.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::{Purpose, SlotName};
use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Result, WithContext};

/// Longest wait for open transactions. The server writes the record even if they do not end.
const STATEMENT_TIMEOUT_MS: u32 = 50;

fn is_cheap(node: &Node) -> bool {
    PgVersion(node.major).has(Feature::LogStandbySnapshot) && !node.is_remote()
}

/// Writes the record if that is cheap (as superuser, from PostgreSQL 16 on).
pub(super) async fn note(node: &Node, session: &Session) -> Result<()> {
    if is_cheap(node) {
        let noted = session.fetch("SELECT pg_log_standby_snapshot()", &[]).await;
        noted.with_context(|| "could not log the running transactions")?;
    }
    Ok(())
}

/// Writes the record on every major, before clients wait. Before PostgreSQL 16 only creating a logical slot
/// does that (slot.c, `ReplicationSlotReserveWal`), so this creates a temporary slot and drops it at once.
/// The record only saves time: if there is no free slot, the switchover continues without it.
pub(super) async fn note_before(node: &Node, session: &Session) -> Result<()> {
    if is_cheap(node) {
        return note(node, session).await;
    }
    if !session.version().has(Feature::TemporarySlots) {
        return Ok(());
    }
    // Sends each statement separately: `statement_timeout` counts from the first statement of a message.
    let context = || "could not log the running transactions";
    session
        .batch_execute(&format!("SET statement_timeout = '{STATEMENT_TIMEOUT_MS}ms'"))
        .await
        .with_context(context)?;
    let slot = SlotName::Session(Purpose::RunningTransactions);
    let name = slot.sql();
    if let Err(error) = session.batch_execute(&slot.create(false)).await {
        tracing::debug!(node = node.name, %error, "could not create a slot to log the running transactions");
    }
    session.batch_execute("SET statement_timeout = 0").await.with_context(context)?;
    let drop = format!(
        "SELECT {}(slot_name) FROM pg_replication_slots WHERE slot_name = {name}",
        Statement::DropSlot.sql(Evidence::Scratch)
    );
    session.batch_execute(&drop).await.with_context(context)
}
