//! On the primary that subscribes: replicates roles and settings between switchovers, and reports what is
//! missing.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::task::Task;
use pgleap_postgres::shared;
use pgleap_system::error::Result;
use tokio::time::Instant;

use crate::monitor::node::{MonitoredNode, Source};
use crate::replication::globals::{self, Problem, Report, Subscriber};

/// With thousands of roles a pull takes long. The next one waits this many times as long, up to
/// [`MERGE_RETRY_INTERVAL`].
const BACKOFF_FACTOR: u32 = 20;
/// Time between two merges while the publisher's state does not change. They try failed changes again.
const MERGE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A failure is reported after this time, so that a restart of the other agent causes no alarm.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The most problems that a node reports.
const MAX_PROBLEMS: usize = 50;

pub(super) struct Globals {
    monitored: Arc<MonitoredNode>,
    /// The connection, the result of its last merge, and when that ended.
    last: Option<(Subscriber, Report, Instant)>,
    succeeded: Instant,
    delay: Duration,
}

impl Globals {
    pub fn new(monitored: Arc<MonitoredNode>) -> Globals {
        Globals { monitored, last: None, succeeded: Instant::now(), delay: Duration::ZERO }
    }
}

#[async_trait]
impl Task for Globals {
    async fn round(&mut self) -> Result<()> {
        let monitored = self.monitored.clone();
        let Some(home) = globals::home(monitored.databases()) else { return Ok(()) };
        let begun = Instant::now();
        let pulled = self.pull(home).await;
        self.delay = Duration::ZERO;
        let mut problems = match &pulled {
            Ok(()) => {
                self.succeeded = Instant::now();
                self.delay = (begun.elapsed() * BACKOFF_FACTOR).min(MERGE_RETRY_INTERVAL);
                self.last.as_ref().map(|(_, report, _)| report.problems.clone()).unwrap_or_default()
            }
            Err(error) => {
                if self.succeeded.elapsed() < FAILURE_GRACE_PERIOD || !monitored.subscribes().await? {
                    return pulled;
                }
                vec![Problem::unknown(error.to_string())]
            }
        };
        problems.sort_by_key(|problem| !problem.blocks);
        let conditions = problems.into_iter().take(MAX_PROBLEMS).map(|problem| problem.into_condition(home));
        monitored.set_conditions(Source::Globals, conditions);
        pulled
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        Some(period.max(self.delay))
    }
}

impl Globals {
    /// After an error it reconnects.
    async fn pull(&mut self, home: &str) -> Result<()> {
        let MonitoredNode { node: primary, cluster, config, tls, .. } = &*self.monitored;
        let side = self.monitored.side;
        let last = self.last.take();
        if self.monitored.is_open() {
            return Ok(());
        }
        let session = shared::session(primary, home).await?;
        if !globals::subscribes(&session, cluster, side).await?
            || !globals::are_replicated(&session, &cluster.tag).await?
        {
            return Ok(());
        }
        let subscriber = match last {
            Some((subscriber, report, at)) => {
                if at.elapsed() < MERGE_RETRY_INTERVAL
                    && !report.waiting
                    && !subscriber.has_changed(&report.digest).await?
                {
                    self.last = Some((subscriber, report, at));
                    return Ok(());
                }
                subscriber
            }
            None => Subscriber::connect(config, cluster, side, tls).await?,
        };
        let report = subscriber.replicate(&session).await?;
        self.last = Some((subscriber, report, Instant::now()));
        Ok(())
    }
}
