//! On the primary that subscribes: replicates roles and settings between switchovers, and reports what is
//! missing.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use tokio::time::Instant;

use super::nodes::MonitoredNode;
use crate::config::AgentConfig;
use crate::error::{Result, required};
use crate::fence::pause_window;
use crate::globals::{self, Mode, Problem, Report, Subscriber, legacy};
use crate::pg::shared;
use crate::pg::sql;

/// Time between two pulls.
const PULL_INTERVAL: Duration = Duration::from_secs(1);
/// With thousands of roles a pull takes long. The next one waits this many times as long, up to
/// [`MERGE_RETRY_INTERVAL`].
const BACKOFF_FACTOR: u32 = 20;
/// Time between two merges while the publisher's state does not change. They try failed changes again.
const MERGE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between two polls for the rows of [`legacy::AlterSystem`], each of which needs a login.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A failure is reported after this time, so that a restart of the other agent causes no alarm.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The most problems that a node reports.
const MAX_PROBLEMS: usize = 50;

struct Watch {
    node: Arc<MonitoredNode>,
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    /// The connection, the result of its last merge, and when that ended.
    last: Option<(Subscriber, Report, Instant)>,
    legacy_done: HashSet<String>,
    /// Whether the operation may have the table `shared`.
    is_legacy: bool,
}

pub(super) async fn watch(node: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    let cluster = node.record.cluster.clone().unwrap_or_default();
    let Some(home) = globals::home(cluster.databases.iter().map(|one| one.database.as_str())) else { return };
    let primary = node.record.node.clone().unwrap_or_default();
    let mut watch =
        Watch { node: node.clone(), config, tls, last: None, legacy_done: HashSet::new(), is_legacy: true };
    let (mut succeeded, mut pause) = (Instant::now(), Duration::ZERO);
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, PULL_INTERVAL)).await;
        // A switchover merges automatically.
        if pause_window::is_active(&primary) {
            continue;
        }
        let begun = Instant::now();
        let mut problems = match watch.pull(home).await {
            Ok(least) => {
                (succeeded, pause) =
                    (Instant::now(), (begun.elapsed() * BACKOFF_FACTOR).clamp(least, MERGE_RETRY_INTERVAL));
                watch.last.as_ref().map(|(_, report, _)| report.problems.clone()).unwrap_or_default()
            }
            Err(error) => {
                tracing::debug!(
                    node = node.name(),
                    reason = %error,
                    "could not merge roles and settings"
                );
                if succeeded.elapsed() < FAILURE_GRACE_PERIOD
                    || !watch.subscribes(home).await.unwrap_or(false)
                {
                    continue;
                }
                vec![Problem::unknown(error.to_string())]
            }
        };
        problems.sort_by_key(|problem| !problem.blocks);
        node.left_globals(
            problems.into_iter().take(MAX_PROBLEMS).map(|problem| problem.into_left_ddl(home)).collect(),
        );
    }
}

impl Watch {
    async fn subscribes(&self, home: &str) -> Result<bool> {
        let record = &self.node.record;
        let session = shared::session(required(&record.node, "node")?, home).await?;
        globals::subscribes(&session, required(&record.cluster, "cluster")?, self.node.side).await
    }

    /// Returns the minimum delay until the next call. After an error it reconnects.
    async fn pull(&mut self, home: &str) -> Result<Duration> {
        let (record, side, last) = (&self.node.record, self.node.side, self.last.take());
        let (primary, cluster) = (required(&record.node, "node")?, required(&record.cluster, "cluster")?);
        if !self.is_legacy && self.node.is_open() {
            return Ok(PULL_INTERVAL);
        }
        let session = shared::session(primary, home).await?;
        let subscribes = globals::subscribes(&session, cluster, side).await?;
        let mode = Mode::of(&session, &cluster.tag).await?;
        self.is_legacy = mode == Mode::Table;
        match mode {
            Mode::Agents if subscribes => {}
            Mode::Table if !sql::in_recovery(&session).await? => {
                let session = sql::connect(primary, home).await?;
                let rows = legacy::AlterSystem::prepare(&session, primary, &cluster.tag, side.name()).await?;
                if subscribes {
                    rows.while_subscribed(&session).await?;
                } else {
                    rows.after_switchover(&session, &mut self.legacy_done).await?;
                }
                return Ok(LEGACY_POLL_INTERVAL);
            }
            _ => return Ok(PULL_INTERVAL),
        }
        let subscriber = match last {
            Some((subscriber, report, at)) => {
                if at.elapsed() < MERGE_RETRY_INTERVAL
                    && !report.waiting
                    && !subscriber.has_changed(&report.digest).await?
                {
                    self.last = Some((subscriber, report, at));
                    return Ok(PULL_INTERVAL);
                }
                subscriber
            }
            None => Subscriber::connect(&self.config, cluster, side, &self.tls).await?,
        };
        let report = subscriber.replicate(&session).await?;
        self.last = Some((subscriber, report, Instant::now()));
        Ok(PULL_INTERVAL)
    }
}
