//! On the subscriber's primary: keeps its idle slots in place, and advances them. That lets the server remove WAL, and
//! saves a switchover from waiting for it.

use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::task::{Task, lock};
use pgleap_postgres::sql;
use pgleap_postgres::subscriptions::{self, Launcher};
use pgleap_proto::node::Node;
use pgleap_proto::step::DatabaseSlot;
use pgleap_proto::traffic::{Condition, ObserveReply};
use pgleap_system::error::{Code, Result};

use crate::monitor::node::{MonitoredNode, Source};
use crate::replication::continuity::own_slots;
use crate::switchover::{advance_in_background, end_readers};

pub(super) struct Advance {
    monitored: Arc<MonitoredNode>,
    launcher: Launcher,
}

impl Advance {
    pub fn new(monitored: Arc<MonitoredNode>) -> Advance {
        Advance { monitored, launcher: Launcher::woken() }
    }
}

impl Drop for Advance {
    fn drop(&mut self) {
        end_readers(&self.monitored.node);
    }
}

#[async_trait]
impl Task for Advance {
    async fn round(&mut self) -> Result<()> {
        let monitored @ MonitoredNode { node, cluster, .. } = &*self.monitored;
        let moved =
            advance_in_background(cluster, node, monitored.side.into(), &monitored.config.state_dir).await;
        let moved = moved.map(|idle| monitored.set_local_writes(idle.local_rows));
        moved.and(wake_launcher(node, monitored.subscription(), &mut self.launcher).await)
    }
}

/// Reminds the launcher of a subscription without a worker. If a worker ends while the launcher waits for
/// another one to attach, the launcher forgets to restart it.
async fn wake_launcher(node: &Node, name: &str, launcher: &mut Launcher) -> Result<()> {
    let session = sql::connect_any(node).await?;
    match subscriptions::without_worker(&session, name).await? {
        None => launcher.is_done(),
        Some(database) if launcher.is_due() => {
            launcher.remind(&sql::connect(node, &database).await?, name).await?
        }
        Some(_) => {}
    }
    Ok(())
}

pub(super) async fn recreate(monitored: Arc<MonitoredNode>) -> Result<()> {
    if !monitored.last_local_rows().is_empty() {
        "a new slot would not contain the node's local writes; save them, and then restart its agent"
            .clone_into(&mut lock(&monitored.idle_slot_failure));
        return Ok(());
    }
    let created = own_slots::maintain(&monitored.config.state_dir, &monitored.record, true).await;
    *lock(&monitored.idle_slot_failure) = created.as_ref().err().map(ToString::to_string).unwrap_or_default();
    for DatabaseSlot { database, slot, .. } in created? {
        monitored.record_event(&format!("recreated idle replication slot \"{slot}\""));
        let notice = Condition::notice(Code::IdleSlotRecreated, &database, slot);
        monitored.set_conditions(Source::Slot(database), [notice]);
    }
    Ok(())
}

/// Adds the missing idle slots to the observation of a fenced node.
pub(in crate::monitor) fn report(monitored: &MonitoredNode, reply: &mut ObserveReply) {
    reply.without_idle_slot = without_idle_slot(reply);
    reply.idle_slot_failure.clone_from(&lock(&monitored.idle_slot_failure));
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
