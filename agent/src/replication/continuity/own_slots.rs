//! Gives the subscriber's primary usable idle slots, from which the other cluster replicates after a switchover.

use std::path::Path;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::SlotName;
use pgleap_host::fence;
use pgleap_host::state::records;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{labels, slots};
use pgleap_proto::step::{DatabaseSlot, KeepTraffic};
use pgleap_proto::traffic::Side;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Result, WithContext, required};

use crate::replication::validate::record::{is_equal_since, now};
use crate::replication::wal_guard;
use crate::replication::wal_guard::trailing_slots::subscribes;

/// The label with the time at which a promoted subscriber got new idle slots.
const PROMOTED: &str = "idle slots since";

/// Whether the subscriber may have local writes from just before its failover, which only the former primary's slots had.
pub async fn may_hide_writes(state_dir: &Path, operation: &str, session: &Session) -> Result<bool> {
    let Some(since) = labels::get(session, PROMOTED).await? else { return Ok(false) };
    Ok(!is_equal_since(state_dir, operation, since)?)
}

/// The slots from which the other cluster replicates, on the cluster of this record's node.
pub fn of(record: &KeepTraffic) -> Vec<DatabaseSlot> {
    let slots = record.cluster.iter().flat_map(|cluster| &cluster.databases).map(|one| {
        let slot = if record.side() == Side::Old { &one.forward_slot } else { &one.reverse_slot };
        DatabaseSlot { database: one.database.clone(), slot: slot.clone(), lsn: 0 }
    });
    slots.collect()
}

/// Creates the idle slots that are missing or invalid, and returns them. If they `should_exist`, the tables
/// are compared, because only those slots would have shown local writes.
pub async fn maintain(
    state_dir: &Path,
    record: &KeepTraffic,
    should_exist: bool,
) -> Result<Vec<DatabaseSlot>> {
    let (node, cluster) = (required(&record.node, "node")?, required(&record.cluster, "cluster")?);
    let session = sql::connect_any(node).await?;
    let _held = fence::hold(node).await;
    // The undo removes the record under the same lock.
    let is_current = records::load(state_dir, &cluster.operation, &node.name)?.as_ref() == Some(record);
    let is_released = wal_guard::has_released(state_dir, &cluster.operation, &node.name)?;
    if !is_current || is_released || !subscribes(&session, record).await? {
        return Ok(Vec::new());
    }
    let (all, mut missing) = (slots::logical(&session).await?, of(record));
    missing.retain(|own| !all.iter().any(|slot| slot.name == own.slot && !slot.is_lost()));
    for own in &missing {
        let context = || format!("could not create replication slot \"{}\"", own.slot);
        let database = sql::connect(node, &own.database).await?;
        if should_exist {
            let gap = format!(
                "SELECT {}.record_gap('an idle slot was lost, so local writes are unknown')",
                sql::ident(&cluster.tag)
            );
            database.batch_execute(&gap).await.with_context(context)?;
        } else {
            labels::put(&session, PROMOTED, &now()).await?;
        }
        slots::drop(&session, &own.slot, Evidence::RowsRemain).await?;
        let create = SlotName::Database(&own.slot).create(PgVersion(node.major).has(Feature::FailoverSlots));
        database
            .batch_execute(&format!("SET statement_timeout = '20s'; {create}"))
            .await
            .with_context(context)?;
    }
    Ok(missing)
}
