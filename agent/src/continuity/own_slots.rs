//! Gives a primary on this host the slots that its role needs: trailing slots as the publisher, and usable idle
//! slots as the subscriber.

use std::path::Path;

use pgleap_common::statements::{self, SPARE_SLOTS, trailing_slot};
use pgleap_proto::step::{DatabaseSlot, KeepTraffic};
use pgleap_proto::traffic::Side;

use crate::error::{Result, WithContext, required};
use crate::fence;
use crate::pg::slots::{self, Slot};
use crate::pg::sql::{self, literal};
use crate::state::records;
use crate::wal_guard;

/// `max_trail` bounds the WAL that trailing slots retain if nothing advances them.
const SERVER: &str = "SELECT pg_is_in_recovery() AS standby, \
    (SELECT bool_and(subenabled) IS TRUE FROM pg_subscription WHERE subname::text = $1) AS subscribes, \
    current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots) AS free, \
    greatest(pg_size_bytes(current_setting('max_wal_size')), pg_size_bytes('1 GB')) AS max_trail";

/// The slots from which the other cluster replicates, on the cluster of this record's node.
pub fn of(record: &KeepTraffic) -> Vec<DatabaseSlot> {
    let slots = record.cluster.iter().flat_map(|cluster| &cluster.databases).map(|one| {
        let slot = if record.side() == Side::Old { &one.forward_slot } else { &one.reverse_slot };
        DatabaseSlot { database: one.database.clone(), slot: slot.clone(), lsn: 0 }
    });
    slots.collect()
}

/// Creates and drops slots as needed. Returns the idle slots that it has created. If they `should_exist`, the tables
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
    let subscription = if record.side() == Side::Old { &cluster.reverse_tag } else { &cluster.tag };
    let context = || format!("could not maintain the replication slots of node {}", node.name);
    let server = session.query_one(SERVER, &[subscription]).await.with_context(context)?;
    if !is_current || server.get("standby") || is_released {
        return Ok(Vec::new());
    }
    let subscribes: bool = server.get("subscribes");
    let (mut free, max_trail) =
        (server.get::<_, i64>("free"), server.get::<_, i64>("max_trail").unsigned_abs());
    let (all, mut created) = (slots::logical(&session).await?, Vec::new());
    let find = |name: &str| all.iter().find(|slot| slot.name == name);
    for own in of(record) {
        let name = trailing_slot(&own.slot);
        let (main, trailing) = (find(&own.slot).filter(|slot| !slot.is_lost()), find(&name));
        let is_useful = |trailing: &Slot| {
            let is_near = |main: &Slot| main.confirmed.0.saturating_sub(trailing.confirmed.0) <= max_trail;
            !subscribes && !trailing.is_lost() && main.is_some_and(is_near)
        };
        // The slot is also missing for a moment while the subscriber rewinds it.
        if trailing.is_some_and(|trailing| !is_useful(trailing)) && !is_being_rewound(&session, &own).await? {
            slots::drop(&session, &name).await?;
        }
        let create = if subscribes && main.is_none() {
            if should_exist {
                let gap = format!(
                    "SELECT {}.record_gap('an idle slot was lost, so local writes are unknown')",
                    sql::ident(&cluster.tag)
                );
                sql::connect(node, &own.database).await?.batch_execute(&gap).await.with_context(context)?;
            }
            slots::drop(&session, &own.slot).await?;
            created.push(own.clone());
            statements::create_slot(&own.slot, node.major >= 17)
        } else if !subscribes
            && record.trailing_slots
            && trailing.is_none()
            && free > SPARE_SLOTS
            && main.is_some_and(|main| main.active_pid.is_some() && main.confirmed.is_valid())
        {
            format!("SELECT pg_copy_logical_replication_slot({}, {})", literal(&own.slot), literal(&name))
        } else {
            continue;
        };
        free -= 1;
        let database = sql::connect(node, &own.database).await?;
        database
            .batch_execute(&format!("SET statement_timeout = '20s'; {create}"))
            .await
            .with_context(context)?;
    }
    Ok(created)
}

async fn is_being_rewound(session: &sql::Session, slot: &DatabaseSlot) -> Result<bool> {
    let sql = "SELECT FROM pg_stat_activity WHERE backend_type = 'walsender' AND application_name = 'pgleap' AND datname::text = $1";
    Ok(session.execute(sql, &[&slot.database]).await.with_context(|| "could not read pg_stat_activity")? > 0)
}
