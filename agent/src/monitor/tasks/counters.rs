//! On the subscriber's primary: keeps its [counters](pgleap_postgres::counters) ahead of the publisher's.

use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::fence::pause_window;
use pgleap_host::task::Task;
use pgleap_postgres::{counters, shared, sql};
use pgleap_proto::agent::Counters;
use pgleap_system::error::Result;

use crate::monitor::node::MonitoredNode;
use crate::replication::globals::Link;

const MAX_LAG_BYTES: u64 = 1 << 20;
const MAX_LAG_MS: u64 = 3_000;

pub(super) struct Lead {
    monitored: Arc<MonitoredNode>,
    /// The connection to the publisher's agent, with the counters that it last reported.
    last: Option<(Link, Counters)>,
    /// The publisher's position in the previous round.
    written: Option<u64>,
}

impl Lead {
    pub fn new(monitored: Arc<MonitoredNode>) -> Lead {
        Lead { monitored, last: None, written: None }
    }
}

#[async_trait]
impl Task for Lead {
    async fn round(&mut self) -> Result<()> {
        let monitored @ MonitoredNode { node, cluster, .. } = &*self.monitored;
        let (link, previous) = self.last.take().unzip();
        if !monitored.subscribes().await? {
            return Ok(());
        }
        let link = match link {
            Some(link) => link,
            None => Link::connect(cluster, monitored.side, &monitored.tls).await?,
        };
        let has_backlog = match monitored.sample() {
            Some(sample) => sample.lag.is_ok_and(|lag| lag.bytes > MAX_LAG_BYTES && lag.ms > MAX_LAG_MS),
            None => {
                // A busy publisher is always ahead, so only what is older than a round counts.
                let (written, applied) = link.positions().await?;
                self.written.replace(written).unwrap_or(written) > applied + MAX_LAG_BYTES
            }
        };
        // Applying a backlog consumes most of the missing values anyway.
        if has_backlog {
            return Ok(());
        }
        let session = shared::session(node, monitored.home()).await?;
        let Some((publisher, mut own)) = link.counters().await?.zip(counters::read(&session).await?) else {
            return Ok(());
        };
        let goal = counters::goal(own, publisher, previous.unwrap_or(publisher));
        if let Some(goal) = goal.map(|goal| counters::attainable(&session, own, goal))
            && counters::is_behind(own, goal)
        {
            let session = sql::connect_any(node).await?;
            while counters::is_behind(own, goal) && !pause_window::is_active(node) {
                own = counters::advance(&session, own, goal).await?;
            }
        }
        self.last = Some((link, publisher));
        Ok(())
    }
}
