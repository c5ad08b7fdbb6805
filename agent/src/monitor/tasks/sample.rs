//! On each node: takes the samples from which its health, its role and the status follow.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::pg::apply::ApplyWatch;
use pgleap_host::task::{Task, lock};
use pgleap_system::error::{Code, Result, StepError};
use tokio::time::{Instant, timeout};

use crate::monitor::node::MonitoredNode;
use crate::monitor::primaries::Primaries;
use crate::monitor::sampler::Sampler;

/// Timeout of one sample, after which its sessions are closed. It is long, because reconnecting makes a busy
/// server slower still. The previous sample becomes stale much earlier.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Sampling {
    monitored: Arc<MonitoredNode>,
    primaries: Arc<Primaries>,
    sampler: Sampler,
    workers: ApplyWatch,
    started: Instant,
}

impl Sampling {
    pub fn new(monitored: Arc<MonitoredNode>, primaries: Arc<Primaries>) -> Sampling {
        let sampler = Sampler::new(monitored.record.clone(), monitored.side);
        Sampling { monitored, primaries, sampler, workers: ApplyWatch::default(), started: Instant::now() }
    }

    /// A session may still be waiting for a response that never arrives.
    fn timed_out(&mut self) -> StepError {
        self.sampler = Sampler::new(self.monitored.record.clone(), self.monitored.side);
        StepError::timeout(Code::ServerDown, format!("node {} does not respond", self.monitored.name()))
    }
}

#[async_trait]
impl Task for Sampling {
    async fn round(&mut self) -> Result<()> {
        self.started = Instant::now();
        let sampled = timeout(SAMPLE_TIMEOUT, self.sampler.sample(&self.primaries)).await;
        let mut sample = sampled.map_err(|_| self.timed_out())?;
        let mut result = Ok(());
        if self.sampler.is_write_owner && sample.fenced == Some(false) {
            self.workers = ApplyWatch::default();
        } else if sample.server.as_ref().is_ok_and(|server| !server.in_recovery) {
            let states = timeout(SAMPLE_TIMEOUT, self.sampler.apply(&mut self.workers)).await;
            result = states.map_err(|_| self.timed_out()).flatten().map(|states| sample.apply = states);
        }
        *lock(&self.monitored.sample) = Some(sample);
        result
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        // The write owner's primary has no lag to follow.
        Some(if self.sampler.is_write_owner {
            2 * period
        } else {
            period.saturating_sub(self.started.elapsed())
        })
    }
}
