//! On each primary: keeps its idle slots in place while it is the subscriber.

use std::sync::Arc;
use std::time::Duration;

use super::nodes::MonitoredNode;
use crate::config::AgentConfig;
use crate::continuity::own_slots;
use crate::error::Code;
use crate::switchover::pause_window;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn watch(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>) {
    let (node, mut last_logged) = (monitored.record.node.clone().unwrap_or_default(), String::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A new slot would not contain the local writes.
        if pause_window::is_active(&node) || !monitored.last_local_rows().is_empty() {
            continue;
        }
        match own_slots::maintain(&config.state_dir, &monitored.record, true).await {
            Ok(created) => {
                last_logged.clear();
                for slot in created {
                    let code = Code::IdleSlotRecreated;
                    tracing::warn!(%code, node = node.name, slot = slot.slot, "recreated an idle replication slot");
                    monitored.recreated_slot(slot);
                }
            }
            Err(error) if error.to_string() != last_logged => {
                last_logged = error.to_string();
                tracing::warn!(
                    node = node.name,
                    reason = last_logged,
                    "could not maintain replication slots"
                );
            }
            Err(_) => {}
        }
    }
}
