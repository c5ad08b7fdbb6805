//! Takes a sample of each operation from the status, the subscriber's agent and the poolers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use pgleap_core::state::{Operation, Stage, Status as Lifecycle};
use pgleap_proto::agent::PoolerStatsReply;
use pgleap_proto::fleet::web_client::WebClient;
use pgleap_proto::fleet::{OperationStatus, SamplesRequest};
use pgleap_proto::traffic::ApplyRate;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::Status;

use super::{History, INTERVAL_SECONDS, Sample, Series};
use crate::api::{Api, Extent};
use crate::leading::Leading;
use crate::raft::Raft;

/// The counters of an operation's poolers, and when they were read.
type Reading = (Instant, Vec<PoolerStatsReply>);

pub(crate) struct Sampler {
    pub api: Arc<Api>,
    pub raft: Raft,
    pub leader: Leading,
    pub history: Arc<History>,
}

impl Sampler {
    pub async fn run(self) {
        let (mut ticks, mut readings) =
            (interval(Duration::from_secs(INTERVAL_SECONDS.unsigned_abs())), BTreeMap::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.history.compact(self.raft.now().as_second());
            let result = if self.raft.latest().leading.is_some() {
                self.sample_all(&mut readings).await
            } else {
                readings.clear();
                self.copy().await
            };
            if let Err(error) = result {
                tracing::debug!(%error, "the charts lack a sample");
            }
        }
    }

    async fn copy(&self) -> Result<(), Status> {
        let reply = WebClient::new(self.leader.clone())
            .samples(SamplesRequest { after: self.history.latest() })
            .await?;
        self.history.import(reply.into_inner().samples);
        Ok(())
    }

    async fn sample_all(&self, readings: &mut BTreeMap<String, Reading>) -> Result<(), Status> {
        let (status, state) = (self.api.status_of("", Extent::Known).await?, self.raft.latest().state);
        let samples = status.operations.into_iter().filter_map(|status| {
            let operation = state
                .operations
                .get(&status.operation)
                .filter(|one| one.is_upgrading() && one.status != Lifecycle::Queued)?;
            Some(self.sample(operation, status, readings.remove(&operation.id)))
        });
        let sampled = join_all(samples).await;
        *readings = sampled.into_iter().flatten().collect();
        Ok(())
    }

    async fn sample(
        &self,
        operation: &Operation,
        mut status: OperationStatus,
        before: Option<Reading>,
    ) -> Option<(String, Reading)> {
        let (at, now) = (self.raft.now().as_second(), Instant::now());
        // Nothing may compete with the pause. The next reading includes it.
        if operation.traffic.switchover.as_ref().is_some_and(|one| one.stage != Stage::Waiting && !one.served)
        {
            return Some((status.operation, before?));
        }
        let (rates, counters) = join(self.api.apply_rates(operation), self.api.pooler_stats(operation)).await;
        status.apply_rates = rates;
        if status.traffic.is_none() {
            status.lag = self.api.lag(operation).await;
        }
        let reading = counters.map(|counters| (now, counters));
        let clients =
            before.as_ref().zip(reading.as_ref()).and_then(|(before, after)| client_rates(before, after));
        self.history.push(operation.id.clone(), Sample::new(at, |series| value(series, &status, clients)));
        Some((status.operation, reading?))
    }
}

/// What clients did between two readings.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Clients {
    transactions_per_second: f64,
    mean_seconds: f64,
    /// Seconds waited per second. Unlike a count at each sample, this includes a pause between two samples.
    mean_waiting: Option<f64>,
}

/// `None` if a pooler has reset its counters.
fn client_rates((start, before): &Reading, (end, after): &Reading) -> Option<Clients> {
    let increase = |counter: fn(&PoolerStatsReply) -> Option<f64>| -> Option<f64> {
        before
            .iter()
            .zip(after)
            .map(|(before, after)| {
                Some(counter(after)? - counter(before)?).filter(|increase| *increase >= 0.0)
            })
            .sum()
    };
    let count = increase(|stats| Some(stats.transactions))?;
    let elapsed = (*end - *start).as_secs_f64();
    Some(Clients {
        transactions_per_second: count / elapsed,
        mean_seconds: increase(|stats| Some(stats.transaction_seconds))? / count,
        mean_waiting: increase(|stats| stats.wait_seconds).map(|seconds| seconds / elapsed),
    })
}

fn value(series: Series, status: &OperationStatus, clients: Option<Clients>) -> Option<f64> {
    let wal = status.wal.as_ref().and_then(|wal| wal.kept.as_ref()).filter(|kept| kept.unknown.is_empty());
    // Heartbeats always write, so 0 means that the agent has only one reading.
    let rates = status.apply_rates.iter().filter(|rate| rate.written_bytes_per_second > 0);
    Some(match series {
        Series::LagBytes => status.lag_bytes()? as f64,
        Series::LagSeconds => u64::try_from(status.subscriber()?.lag_ms).ok()? as f64 / 1000.0,
        // All databases share the WAL, so the one that is furthest behind counts, or one that has just caught up.
        Series::Applied => {
            // A stalled database is not called lagging until it lacks 256 kB.
            let behind = |rate: &ApplyRate| {
                let is_stalled = rate.applied_bytes_per_second == 0 && rate.lag_bytes > 0;
                (rate.is_lagging || is_stalled).then_some(rate.lag_bytes)
            };
            rates.map(|rate| (behind(rate), rate.applied_bytes_per_second)).max()?.1 as f64
        }
        // Early on, only the guard knows the rate. Its average is 0 until it has enough readings.
        Series::Written => {
            rates.map(|rate| rate.written_bytes_per_second).max().or(wal
                .map(|wal| wal.bytes_per_second)
                .filter(|rate| *rate > 0 && status.traffic.is_none()))? as f64
        }
        Series::RetainedWal => wal?.bytes as f64,
        Series::FreeDisk => wal?.free_bytes as f64,
        Series::Transactions => clients?.transactions_per_second,
        Series::Latency => clients?.mean_seconds,
        Series::Waiting => clients?.mean_waiting?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_rate_is_not_capped_by_a_database_that_keeps_up() {
        let applied = |rates: [(u64, u64, u64); 2]| {
            let rates =
                rates.map(|(written_bytes_per_second, applied_bytes_per_second, lag_bytes)| ApplyRate {
                    written_bytes_per_second,
                    applied_bytes_per_second,
                    lag_bytes,
                    is_lagging: lag_bytes >= 99,
                    ..ApplyRate::default()
                });
            value(Series::Applied, &OperationStatus { apply_rates: rates.into(), ..Default::default() }, None)
        };
        assert_eq!(applied([(5, 5, 0), (5, 0, 99)]), Some(0.0));
        assert_eq!(applied([(5, 5, 0), (5, 20, 99)]), Some(20.0));
        assert_eq!(applied([(5, 5, 0), (5, 20, 0)]), Some(20.0));
        assert_eq!(applied([(5, 5, 3), (5, 0, 50)]), Some(0.0), "stalled, but not far behind");
        assert_eq!(applied([(0, 0, 0); 2]), None);
    }

    #[test]
    fn poolers_are_weighted_and_a_restart_is_unknown() {
        let start = Instant::now();
        let reading = |seconds, counters: [(f64, f64); 2]| {
            (
                start + Duration::from_secs(seconds),
                counters
                    .map(|(transactions, transaction_seconds)| PoolerStatsReply {
                        transactions,
                        transaction_seconds,
                        wait_seconds: Some(transaction_seconds * 2.0),
                    })
                    .into(),
            )
        };
        let before = reading(0, [(10.0, 1.0), (10.0, 1.0)]);
        assert_eq!(
            client_rates(&before, &reading(5, [(100.0, 6.0), (20.0, 21.0)])),
            Some(Clients { transactions_per_second: 20.0, mean_seconds: 0.25, mean_waiting: Some(10.0) })
        );
        assert_eq!(client_rates(&before, &reading(5, [(100.0, 6.0), (2.0, 0.1)])), None);
    }
}
