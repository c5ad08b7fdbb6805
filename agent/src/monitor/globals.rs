//! On the primary that subscribes: replicates roles and settings between switchovers, and reports what is missing.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use tokio::time::Instant;

use super::keeper::MonitoredNode;
use crate::config::AgentConfig;
use crate::error::{Result, required};
use crate::globals::{self, Mode, Problem, Report, Subscriber, legacy};
use crate::pg::sql;
use crate::switchover::rush;

/// Time between two pulls.
const EVERY: Duration = Duration::from_secs(1);
/// With thousands of roles a pull takes long. The next one waits this many times as long, up to [`RETRY`].
const REST: u32 = 20;
/// Time between two merges while the publisher's state does not change. They try failed changes again.
const RETRY: Duration = Duration::from_secs(10);
/// Time between two looks for the rows of [`legacy::AlterSystem`], each of which needs a login.
const LEGACY_EVERY: Duration = Duration::from_secs(3);
/// A failure is reported after this time, so that a restart of the other agent causes no alarm.
const GRACE: Duration = Duration::from_secs(15);
/// The most problems that a node reports.
const MOST: usize = 50;

struct Watch {
    node: Arc<MonitoredNode>,
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    /// The connection, the result of its last merge, and when that ended.
    last: Option<(Subscriber, Report, Instant)>,
    legacy_done: HashSet<String>,
}

pub(super) async fn watch(node: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    let cluster = node.record.cluster.clone().unwrap_or_default();
    let Some(home) = globals::home(cluster.databases.iter().map(|one| one.database.as_str())) else { return };
    let primary = node.record.node.clone().unwrap_or_default();
    let mut watch = Watch { node: node.clone(), config, tls, last: None, legacy_done: HashSet::new() };
    let (mut succeeded, mut pause) = (Instant::now(), Duration::ZERO);
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, EVERY)).await;
        // A switchover merges by itself.
        if rush::lasts(&primary) {
            continue;
        }
        let begun = Instant::now();
        let mut problems = match watch.pull(home).await {
            Ok(least) => {
                (succeeded, pause) = (Instant::now(), (begun.elapsed() * REST).clamp(least, RETRY));
                watch.last.as_ref().map(|(_, report, _)| report.problems.clone()).unwrap_or_default()
            }
            Err(error) => {
                tracing::debug!(
                    node = node.name(),
                    reason = error.message,
                    "roles and settings were not merged"
                );
                if succeeded.elapsed() < GRACE || !watch.subscribes(home).await.unwrap_or(false) {
                    continue;
                }
                vec![Problem::unknown(error.message)]
            }
        };
        problems.sort_by_key(|problem| !problem.blocks);
        node.left_globals(
            problems.into_iter().take(MOST).map(|problem| problem.into_left_ddl(home)).collect(),
        );
    }
}

impl Watch {
    async fn subscribes(&self, home: &str) -> Result<bool> {
        let record = &self.node.record;
        let session = self.node.session(required(&record.node, "node")?, home).await?;
        globals::subscribes(&session, required(&record.cluster, "cluster")?, self.node.side).await
    }

    /// Returns the least time until the next call. After an error it connects anew.
    async fn pull(&mut self, home: &str) -> Result<Duration> {
        let (record, side, last) = (&self.node.record, self.node.side, self.last.take());
        let (primary, cluster) = (required(&record.node, "node")?, required(&record.cluster, "cluster")?);
        let session = self.node.session(primary, home).await?;
        let subscribes = globals::subscribes(&session, cluster, side).await?;
        match Mode::of(&session, &cluster.tag).await? {
            Mode::Agents if subscribes => {}
            Mode::Table if !sql::in_recovery(&session).await? => {
                let session = sql::connect(primary, home).await?;
                let rows = legacy::AlterSystem::prepare(&session, primary, &cluster.tag, side.name()).await?;
                if subscribes {
                    rows.while_subscribed(&session).await?;
                } else {
                    rows.after_switchover(&session, &mut self.legacy_done).await?;
                }
                return Ok(LEGACY_EVERY);
            }
            _ => return Ok(EVERY),
        }
        let subscriber = match last {
            Some((subscriber, report, at)) => {
                if at.elapsed() < RETRY && !report.waiting && !subscriber.has_changed(&report.digest).await? {
                    self.last = Some((subscriber, report, at));
                    return Ok(EVERY);
                }
                subscriber
            }
            None => Subscriber::connect(&self.config, cluster, side, &self.tls).await?,
        };
        let report = subscriber.replicate(&session).await?;
        self.last = Some((subscriber, report, Instant::now()));
        Ok(EVERY)
    }
}
