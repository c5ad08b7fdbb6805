//! Creates the slots of a publisher's standby as soon as it is promoted, which is usually before clients have found it.

use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::pg::standby;
use pgleap_host::task::Task;
use pgleap_postgres::{Server, sql};
use pgleap_system::error::Result;

use crate::monitor::node::MonitoredNode;
use crate::replication::continuity::own_slots;

pub(super) struct Promotion {
    monitored: Arc<MonitoredNode>,
    was_standby: bool,
}

impl Promotion {
    pub fn new(monitored: Arc<MonitoredNode>) -> Promotion {
        Promotion { monitored, was_standby: false }
    }
}

#[async_trait]
impl Task for Promotion {
    async fn round(&mut self) -> Result<()> {
        let MonitoredNode { node, config, record, .. } = &*self.monitored;
        let is_standby = standby::is_configured(node.local_host()?.data_dir());
        self.was_standby |= is_standby;
        if is_standby || !self.was_standby {
            return Ok(());
        }
        // It may be stopped for a rewind or a new clone.
        let Ok(session) = sql::connect_any(node).await else { return Ok(()) };
        if sql::in_recovery(&session).await? {
            return Ok(());
        }
        // One attempt: the adoption creates the slots that are still missing.
        self.was_standby = false;
        if own_slots::after_promotion(&config.state_dir, record, &session).await? > 0 {
            self.monitored.record_event("created its replication slots after a promotion");
        }
        Ok(())
    }
}
