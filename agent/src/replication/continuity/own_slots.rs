//! Gives a primary the slots from which the other cluster replicates, now or after a switchover.

use std::path::Path;

use futures::future::join_all;
use pgleap_common::pg_version::Feature;
use pgleap_common::slot::SlotName;
use pgleap_host::fence;
use pgleap_host::state::records;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{labels, slots};
use pgleap_proto::node::Node;
use pgleap_proto::step::{DatabaseSlot, KeepTraffic};
use pgleap_proto::traffic::Side;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Result, WithContext, required};

use crate::replication::validate::record::{is_equal_since, now};
use crate::replication::wal_guard;
use crate::replication::wal_guard::trailing_slots::subscribes;

/// The label with the time at which a subscriber got new idle slots, if no gap records that.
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
    if !may_create(state_dir, record)? || !subscribes(&session, record).await? {
        return Ok(Vec::new());
    }
    let (all, mut missing) = (slots::logical(&session).await?, of(record));
    missing.retain(|own| !all.iter().any(|slot| slot.name == own.slot && !slot.is_lost()));
    for own in &missing {
        let context = || format!("could not create replication slot \"{}\"", own.slot);
        let database = sql::connect(node, &own.database).await?;
        // Without the installed SQL, a validation takes the place of a gap.
        if should_exist && !node.pglogical {
            let gap = format!(
                "SELECT {}.record_gap('an idle slot was lost, so local writes are unknown')",
                sql::ident(&cluster.tag)
            );
            database.batch_execute(&gap).await.with_context(context)?;
        } else {
            labels::put(&session, PROMOTED, &now()).await?;
        }
        slots::drop(&session, &own.slot, Evidence::RowsRemain).await?;
        create(node, &database, &own.slot).await?;
    }
    Ok(missing)
}

/// Creates the slots that a promoted publisher lacks, and returns their number. Whatever it commits before is a gap.
pub async fn after_promotion(state_dir: &Path, record: &KeepTraffic, session: &Session) -> Result<usize> {
    let node = required(&record.node, "node")?;
    let _held = fence::hold(node).await;
    if !may_create(state_dir, record)?
        || fence::state_by(session).await?.keeps_writes_out()
        || subscribes(session, record).await?
    {
        return Ok(0);
    }
    let all = slots::logical(session).await?;
    let missing = of(record).into_iter().filter(|own| all.iter().all(|slot| slot.name != own.slot));
    let each = missing
        .map(|own| async move { create(node, &sql::connect(node, &own.database).await?, &own.slot).await });
    // No statement may outlive the lock.
    Ok(join_all(each).await.into_iter().collect::<Result<Vec<()>>>()?.len())
}

/// The caller holds the node's lock, under which the undo removes the record.
fn may_create(state_dir: &Path, record: &KeepTraffic) -> Result<bool> {
    let node = &required(&record.node, "node")?.name;
    let operation = &required(&record.cluster, "cluster")?.operation;
    Ok(records::load(state_dir, operation, node)?.as_ref() == Some(record)
        && !wal_guard::has_released(state_dir, operation, node)?)
}

async fn create(node: &Node, database: &Session, slot: &str) -> Result<()> {
    let create = SlotName::Database(slot)
        .create_with(slots::plugin(node), database.version().has(Feature::FailoverSlots));
    let created = database.batch_execute(&format!("SET statement_timeout = '20s'; {create}")).await;
    created.with_context(|| format!("could not create replication slot \"{slot}\""))
}
