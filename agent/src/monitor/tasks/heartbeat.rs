//! On each primary: writes heartbeats while it accepts writes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::task::Task;
use pgleap_postgres::{sql, subscriptions};
use pgleap_system::error::Result;

use crate::monitor::heartbeat::HeartbeatWriter;
use crate::monitor::node::MonitoredNode;

/// The task checks more often whether a primary has begun to accept writes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Heartbeat {
    monitored: Arc<MonitoredNode>,
    writer: HeartbeatWriter,
    is_writing: bool,
}

impl Heartbeat {
    pub fn new(monitored: Arc<MonitoredNode>) -> Heartbeat {
        Heartbeat { monitored, writer: HeartbeatWriter::default(), is_writing: false }
    }
}

#[async_trait]
impl Task for Heartbeat {
    async fn round(&mut self) -> Result<()> {
        let MonitoredNode { node, cluster, side, .. } = &*self.monitored;
        let databases = Vec::from_iter(self.monitored.databases().map(str::to_owned));
        let was_writing = std::mem::take(&mut self.is_writing);
        let Some(written) = self.writer.beat_if_writing(node, &cluster.tag, *side, &databases).await? else {
            return Ok(());
        };
        // The operator switched over although this cluster's subscriptions had conflicts, which acknowledges them.
        if !was_writing {
            subscriptions::reset_counts(&sql::connect_any(node).await?, self.monitored.subscription())
                .await?;
        }
        self.is_writing = true;
        // The other databases must get their heartbeats on time, so this counts as transient.
        written.map_err(|error| error.with_code(pgleap_system::error::Code::StatementInterrupted))
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        Some(if self.is_writing { HEARTBEAT_INTERVAL } else { period })
    }
}
