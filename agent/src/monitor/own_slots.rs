//! On each primary: keeps its idle slots in place while it is the subscriber.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pgleap_proto::traffic::ObserveReply;

use super::nodes::MonitoredNode;
use crate::config::AgentConfig;
use crate::continuity::own_slots;
use crate::error::Code;
use crate::fence::pause_window;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn watch(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>) {
    let node = monitored.record.node.clone().unwrap_or_default();
    // Returns whether the reason has changed.
    let set_failure = |reason: &str| {
        let mut known = monitored.idle_slot_failure.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *known, reason.to_owned()) != reason
    };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if pause_window::is_active(&node) || monitored.is_open() {
            continue;
        }
        if !monitored.last_local_rows().is_empty() {
            set_failure(
                "a new slot would not contain the node's local writes; save them, and then restart its agent",
            );
            continue;
        }
        match own_slots::maintain(&config.state_dir, &monitored.record, true).await {
            Ok(created) => {
                set_failure("");
                for slot in created {
                    let code = Code::IdleSlotRecreated;
                    tracing::warn!(%code, node = node.name, slot = slot.slot, "recreated an idle replication slot");
                    monitored.recreated_slot(slot);
                }
            }
            Err(error) => {
                let reason = error.to_string();
                if set_failure(&reason) {
                    tracing::warn!(node = node.name, reason, "could not maintain the idle slots");
                }
            }
        }
    }
}

/// Adds the missing idle slots to the observation of a fenced node.
pub(super) fn report(monitored: &MonitoredNode, reply: &mut ObserveReply) {
    reply.without_idle_slot = without_idle_slot(reply);
    reply
        .idle_slot_failure
        .clone_from(&monitored.idle_slot_failure.lock().unwrap_or_else(PoisonError::into_inner));
}

fn without_idle_slot(reply: &ObserveReply) -> Vec<String> {
    let has_slot = |database: &str| reply.slots.iter().any(|slot| slot.database == database && !slot.lost);
    reply.following.iter().filter(|database| !reply.in_recovery && !has_slot(database)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::traffic::SlotState;

    use super::*;

    #[test]
    fn subscribing_primary_needs_a_valid_slot_in_each_database() {
        let slots = [("valid", false), ("invalid", true)].map(|(database, lost)| SlotState {
            database: database.into(),
            lost,
            ..SlotState::default()
        });
        let following = ["valid", "invalid", "dropped"].map(String::from).into();
        let reply = ObserveReply { following, slots: slots.into(), ..ObserveReply::default() };
        assert_eq!(without_idle_slot(&reply), ["invalid", "dropped"]);
        assert!(without_idle_slot(&ObserveReply { in_recovery: true, ..reply }).is_empty());
    }
}
