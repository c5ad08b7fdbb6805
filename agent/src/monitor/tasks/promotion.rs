//! Creates the slots of a publisher's standby as soon as it is promoted, which is usually before clients have found it.
//! Not from PostgreSQL 17 on, where they could be mistaken for synchronized slots.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_host::pg::standby;
use pgleap_host::task::Task;
use pgleap_postgres::{Server, sql};
use pgleap_system::error::Result;

use crate::monitor::node::MonitoredNode;
use crate::replication::continuity::own_slots;

pub(super) struct Promotion {
    monitored: Arc<MonitoredNode>,
    was_standby: bool,
    is_done: bool,
}

impl Promotion {
    pub fn new(monitored: Arc<MonitoredNode>) -> Promotion {
        let is_done = PgVersion(monitored.node.major).has(Feature::FailoverSlots) || monitored.node.pglogical;
        Promotion { monitored, was_standby: false, is_done }
    }
}

#[async_trait]
impl Task for Promotion {
    async fn round(&mut self) -> Result<()> {
        let MonitoredNode { node, config, record, .. } = &*self.monitored;
        let is_standby = standby::is_configured(node.local_host()?.data_dir());
        self.was_standby |= is_standby;
        if self.is_done || is_standby || !self.was_standby {
            return Ok(());
        }
        // It may be stopped for a rewind or a new clone.
        let Ok(session) = sql::connect_any(node).await else { return Ok(()) };
        if sql::in_recovery(&session).await? {
            return Ok(());
        }
        // Only once, because the coordinator takes a primary's own slots as proof that it has not been rewound.
        self.is_done = true;
        // The guard must not wait for the node's lock.
        if self.monitored.sample().is_some_and(|sample| sample.writer == Some(self.monitored.side.other())) {
            return Ok(());
        }
        if own_slots::after_promotion(&config.state_dir, record, &session).await? > 0 {
            self.monitored.record_event("created its replication slots after a promotion");
        }
        Ok(())
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        (!self.is_done).then_some(period)
    }
}
