//! On the publisher: reports a slot that was dropped or invalidated. A remote subscriber's log cannot show that.

use std::sync::Arc;

use pgleap_postgres::{slots, sql};
use pgleap_system::error::{Code, Result, StepError};

use crate::monitor::node::MonitoredNode;
use crate::replication::continuity::own_slots;
use crate::replication::wal_guard;

pub(super) async fn round(monitored: Arc<MonitoredNode>) -> Result<()> {
    let MonitoredNode { node, config, cluster, record, .. } = &*monitored;
    let Some(server) = monitored.sample().and_then(|sample| sample.server.ok()) else { return Ok(()) };
    let is_usable = |name: &str| server.slots.iter().any(|slot| slot.slot == name && !slot.lost);
    let Some(lost) = own_slots::of(record).into_iter().find(|own| !is_usable(&own.slot)) else {
        return Ok(());
    };
    // These have their own reports.
    if server.in_recovery || wal_guard::has_released(&config.state_dir, &cluster.operation, &node.name)? {
        return Ok(());
    }
    // The sample may be older than the slot of a new database.
    if slots::find(&sql::connect_any(node).await?, &lost.slot).await?.is_some_and(|slot| !slot.is_lost()) {
        return Ok(());
    }
    let message =
        format!("replication slot \"{}\" on node {} was dropped or invalidated", lost.slot, node.name);
    Err(StepError::new(Code::AttemptSlotLost, message)
        .with_detail(format!("Database \"{}\" is no longer replicated.", lost.database))
        .with_hint(format!(
            "End the operation, or drop the slot if it exists and run SELECT pg_create_logical_replication_slot('{}', \
             'pgoutput') in that database. Its tables are then compared and repaired.",
            lost.slot
        )))
}
