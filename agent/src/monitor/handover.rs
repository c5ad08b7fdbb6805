//! Completes interrupted handovers on every node, and prepares the next one on the subscriber's primary.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::statements::ddl::HANDOVER;
use pgleap_common::tls::TlsIdentity;
use tokio::time::{Instant, sleep};

use super::nodes::MonitoredNode;
use crate::config::AgentConfig;
use crate::error::redact::redacted;
use crate::error::{Result, StepError, required};
use crate::fence::pause_window;
use crate::globals;
use crate::pg::shared;
use crate::switchover::handover::{self, Background};

const RECOVERY_INTERVAL: Duration = Duration::from_secs(5);
const CONSUMER_INTERVAL: Duration = Duration::from_secs(10);
/// Each round connects to every database of both primaries, and scans their large objects and unlogged tables.
const COPY_INTERVAL: Duration = Duration::from_secs(60);

/// Shows the problem of a task in the status once it has lasted two rounds. A single one may have met a restart or DDL.
pub(super) struct Notice {
    tag: &'static str,
    task: &'static str,
    has_failed: bool,
}

impl Notice {
    pub(super) fn new(task: &'static str) -> Notice {
        Notice::tagged(HANDOVER, task)
    }

    pub(super) fn tagged(tag: &'static str, task: &'static str) -> Notice {
        Notice { tag, task, has_failed: false }
    }

    pub(super) fn record<T>(&mut self, monitored: &MonitoredNode, result: Result<T>) -> Option<T> {
        let lasts = std::mem::replace(&mut self.has_failed, result.is_err());
        monitored.task_problem(
            self.tag,
            self.task,
            result.as_ref().err().filter(|_| lasts).map(|error| redacted(&error.message)),
        );
        result.ok()
    }
}

pub(super) async fn recover(monitored: Arc<MonitoredNode>) {
    let mut notice = Notice::new("subscriptions or jobs have not resumed");
    loop {
        notice.record(&monitored, recover_once(&monitored).await);
        sleep(RECOVERY_INTERVAL).await;
    }
}

async fn recover_once(monitored: &MonitoredNode) -> Result<()> {
    let node = required(&monitored.record.node, "node")?;
    let Some(home) = home(monitored).filter(|_| !pause_window::is_active(node)) else { return Ok(()) };
    // The sampler reports a server that is down.
    let Ok(session) = shared::session(node, home).await else { return Ok(()) };
    handover::recover(node, &session).await
}

fn home(monitored: &MonitoredNode) -> Option<&str> {
    globals::home(monitored.record.cluster.as_ref()?.databases.iter().map(|one| one.database.as_str()))
}

pub(super) async fn prepare(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    let mut consumers = Notice::new("logical consumers cannot be taken over");
    let mut copies = Notice::new("large objects or unlogged tables are outdated");
    let (mut next_copy, mut previous_lsn) = (Instant::now(), 0);
    loop {
        sleep(CONSUMER_INTERVAL).await;
        // The sampler reports a server or an agent that is down.
        let Ok(Some(background)) = as_subscriber(&monitored, &config, &tls).await else {
            consumers.record(&monitored, Ok(()));
            copies.record(&monitored, Ok(()));
            (next_copy, previous_lsn) = (Instant::now(), 0);
            continue;
        };
        let followed = background.follow_consumers().await.and_then(|publisher| {
            let due = std::mem::replace(&mut previous_lsn, publisher.lsn);
            let late =
                publisher.consumers.iter().find(|consumer| consumer.pid != 0 && consumer.confirmed_lsn < due);
            late.map_or(Ok(()), |consumer| {
                Err(StepError::unspecified(format!(
                    "slot \"{}\" lags by more than {} s",
                    consumer.slot,
                    CONSUMER_INTERVAL.as_secs()
                )))
            })
        });
        consumers.record(&monitored, followed);
        if next_copy <= Instant::now() {
            copies.record(&monitored, copy(&monitored, &background).await);
            next_copy = Instant::now() + COPY_INTERVAL;
        }
    }
}

/// `None` on the publisher, and during a switchover.
async fn as_subscriber(
    monitored: &MonitoredNode,
    config: &AgentConfig,
    tls: &TlsIdentity,
) -> Result<Option<Background>> {
    let (node, cluster) =
        (required(&monitored.record.node, "node")?, required(&monitored.record.cluster, "cluster")?);
    let Some(home) = home(monitored).filter(|_| !pause_window::is_active(node)) else { return Ok(None) };
    if !globals::subscribes(&*shared::session(node, home).await?, cluster, monitored.side).await? {
        return Ok(None);
    }
    Background::connect(config, cluster, monitored.record.side(), tls).await.map(Some)
}

async fn copy(monitored: &MonitoredNode, background: &Background) -> Result<()> {
    let (node, mut result) = (required(&monitored.record.node, "node")?, Ok(()));
    for database in &required(&monitored.record.cluster, "cluster")?.databases {
        if !pause_window::is_active(node) {
            result = result.and(background.copy_large_objects(database).await);
        }
        if !pause_window::is_active(node) {
            result = result.and(background.copy_unlogged_tables(database).await);
        }
    }
    result
}
