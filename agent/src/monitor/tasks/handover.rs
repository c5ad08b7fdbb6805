//! Completes interrupted handovers on every node, and prepares the next one on the subscriber's primary.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::fence::pause_window;
use pgleap_host::task::Task;
use pgleap_postgres::shared;
use pgleap_proto::traffic::Condition;
use pgleap_system::error::{Code, Result, StepError};
use tokio::time::Instant;
use tokio_postgres::error::SqlState;

use crate::monitor::node::{MonitoredNode, Source};
use crate::switchover::handover::{self, Background};

/// Each copy connects to every database of both primaries, and scans their large objects and unlogged tables.
const COPY_INTERVAL: Duration = Duration::from_secs(60);

pub(super) async fn recover(monitored: Arc<MonitoredNode>) -> Result<()> {
    let session = shared::session(&monitored.node, monitored.home()).await?;
    handover::recover(&monitored.node, &session)
        .await
        .map_err(|error| error.context("subscriptions or jobs have not resumed"))
}

async fn as_subscriber(monitored: &MonitoredNode) -> Result<Option<Background>> {
    if !monitored.subscribes().await? {
        return Ok(None);
    }
    Background::connect(&monitored.config, &monitored.cluster, monitored.record.side(), &monitored.tls)
        .await
        .map(Some)
}

pub(super) struct Consumers {
    monitored: Arc<MonitoredNode>,
    /// The publisher's WAL position in the last two rounds, the older one first.
    positions: [u64; 2],
}

impl Consumers {
    pub fn new(monitored: Arc<MonitoredNode>) -> Consumers {
        Consumers { monitored, positions: [0; 2] }
    }
}

#[async_trait]
impl Task for Consumers {
    async fn round(&mut self) -> Result<()> {
        let Some(background) = as_subscriber(&self.monitored).await? else { return Ok(()) };
        let publisher = background.follow_consumers().await?;
        let late =
            publisher.consumers.iter().filter(|one| one.pid != 0 && one.confirmed_lsn < self.positions[0]);
        let conditions = late.map(|one| Condition {
            cause: "it lags too far to be taken over".to_owned(),
            ..Condition::notice(Code::HandoverDelayed, "", format!("the consumer of slot \"{}\"", one.slot))
        });
        self.monitored.set_conditions(Source::Consumers, conditions);
        self.positions = [self.positions[1], publisher.lsn];
        Ok(())
    }
}

pub(super) struct Copies {
    monitored: Arc<MonitoredNode>,
    due: Instant,
}

impl Copies {
    pub fn new(monitored: Arc<MonitoredNode>) -> Copies {
        Copies { monitored, due: Instant::now() }
    }
}

#[async_trait]
impl Task for Copies {
    async fn round(&mut self) -> Result<()> {
        if self.due > Instant::now() {
            return Ok(());
        }
        let Some(background) = as_subscriber(&self.monitored).await? else { return Ok(()) };
        let MonitoredNode { node, cluster, .. } = &*self.monitored;
        let mut result = Ok(());
        for database in &cluster.databases {
            if !pause_window::is_active(node) {
                result = result.and(background.copy_large_objects(database).await.or_else(ignore_limits));
            }
            if !pause_window::is_active(node) {
                result = result.and(background.copy_unlogged_tables(database).await.or_else(ignore_limits));
            }
        }
        result.map_err(|error| error.context("large objects or unlogged tables are outdated"))?;
        self.due = Instant::now() + COPY_INTERVAL;
        Ok(())
    }
}

/// No retry helps with data above the limits. A switchover asks for consent to leave it behind.
fn ignore_limits(error: StepError) -> Result<()> {
    let is_limit = error.is(Code::HandoverFailed) && error.has_sqlstate(&SqlState::PROGRAM_LIMIT_EXCEEDED);
    if is_limit { Ok(()) } else { Err(error) }
}
