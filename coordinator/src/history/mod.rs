//! The samples behind the charts, in memory only. The Raft leader takes them, and the followers copy them.

pub(crate) mod problems;
mod sampler;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgleap_proto::fleet::ChartSample;

pub(crate) use sampler::Sampler;

/// Time between two samples.
pub(crate) const INTERVAL_SECONDS: i64 = 5;
/// Older samples are merged into one for each [`COARSE_SECONDS`].
pub(crate) const DETAIL_SECONDS: i64 = 3600;
pub(crate) const COARSE_SECONDS: i64 = 60;
pub(crate) const RETENTION_SECONDS: i64 = 24 * 3600;
/// The limit for one operation, even if the clock jumps.
const MAX_SAMPLES: usize = 2200;
const MAX_SAMPLES_IN_REPLY: usize = 10_000;

/// What is sampled. Coordinators exchange values in this order, so a new one goes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Series {
    LagBytes,
    LagSeconds,
    Written,
    Applied,
    RetainedWal,
    FreeDisk,
    Transactions,
    Latency,
    Waiting,
}

impl Series {
    const ALL: [Series; 9] = [
        Self::LagBytes,
        Self::LagSeconds,
        Self::Written,
        Self::Applied,
        Self::RetainedWal,
        Self::FreeDisk,
        Self::Transactions,
        Self::Latency,
        Self::Waiting,
    ];

    /// The known values.
    pub fn of(self, samples: &[Sample]) -> impl Iterator<Item = f64> {
        samples.iter().filter_map(move |sample| sample.get(self))
    }

    /// The mean of a rate, and the worst of anything else, so that a spike stays visible.
    pub fn summarize(self, samples: &[Sample]) -> Option<f64> {
        let values = self.of(samples);
        match self {
            Self::Written | Self::Applied | Self::Transactions => {
                values.reduce(|sum, value| sum + value).map(|sum| sum / self.of(samples).count() as f64)
            }
            Self::FreeDisk => values.reduce(f64::min),
            Self::LagBytes | Self::LagSeconds | Self::RetainedWal | Self::Latency | Self::Waiting => {
                values.reduce(f64::max)
            }
        }
    }
}

/// One operation at one time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    /// Seconds since 1970.
    pub at: i64,
    /// NaN: unknown.
    values: [f32; Series::ALL.len()],
}

impl Sample {
    pub fn new(at: i64, value: impl Fn(Series) -> Option<f64>) -> Sample {
        Sample { at, values: Series::ALL.map(|series| value(series).map_or(f32::NAN, |value| value as f32)) }
    }

    pub fn get(&self, series: Series) -> Option<f64> {
        Some(f64::from(self.values[series as usize])).filter(|value| value.is_finite())
    }
}

/// Merges the samples of each period of this length.
pub(crate) fn merged(samples: &[Sample], seconds: i64) -> Vec<Sample> {
    let merge = |period: &[Sample]| match period {
        [only] => Some(*only),
        _ => Some(Sample::new(period.last()?.at, |series| series.summarize(period))),
    };
    samples.chunk_by(|one, next| one.at / seconds == next.at / seconds).filter_map(merge).collect()
}

/// The samples of each operation, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<BTreeMap<String, Vec<Sample>>>);

impl History {
    pub fn of(&self, operation: &str) -> Vec<Sample> {
        self.lock().get(operation).cloned().unwrap_or_default()
    }

    /// The oldest samples that a follower with these latest ones lacks.
    pub fn after(&self, latest: &HashMap<String, i64>) -> Vec<ChartSample> {
        let all = self.lock();
        let missing = all.iter().flat_map(|(operation, samples)| {
            let known = samples.partition_point(|sample| Some(&sample.at) <= latest.get(operation));
            samples.iter().skip(known).map(|sample| ChartSample {
                operation: operation.clone(),
                at: sample.at,
                values: sample.values.into(),
            })
        });
        missing.take(MAX_SAMPLES_IN_REPLY).collect()
    }

    fn latest(&self) -> HashMap<String, i64> {
        self.lock()
            .iter()
            .filter_map(|(operation, samples)| Some((operation.clone(), samples.last()?.at)))
            .collect()
    }

    fn import(&self, samples: Vec<ChartSample>) {
        for ChartSample { operation, at, values } in samples {
            self.push(
                operation,
                Sample::new(at, |series| values.get(series as usize).copied().map(f64::from)),
            );
        }
    }

    fn push(&self, operation: String, sample: Sample) {
        let mut all = self.lock();
        let samples = all.entry(operation).or_default();
        // The clock may have been set back.
        samples.truncate(samples.partition_point(|earlier| earlier.at < sample.at));
        samples.drain(..(samples.len() + 1).saturating_sub(MAX_SAMPLES));
        samples.push(sample);
    }

    fn compact(&self, now: i64) {
        self.lock().retain(|_, samples| {
            let expired = samples.partition_point(|sample| sample.at <= now - RETENTION_SECONDS);
            let old = samples.partition_point(|sample| {
                sample.at / COARSE_SECONDS < (now - DETAIL_SECONDS) / COARSE_SECONDS
            });
            samples.splice(..old, merged(&samples[expired..old], COARSE_SECONDS));
            !samples.is_empty()
        });
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Sample>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_is_kept_with_its_spikes_and_copied_to_followers() {
        let (leader, follower, end) = (History::default(), History::default(), RETENTION_SECONDS + 7200);
        for at in (0..=end).step_by(5) {
            let value = if at == 9005 { 12.0 } else { 0.0 };
            leader.push("a".into(), Sample::new(at, |series| (series != Series::Latency).then_some(value)));
            if at % 120 == 0 {
                leader.compact(at);
            }
        }
        follower.import(leader.after(&follower.latest()));
        assert!(leader.after(&follower.latest()).is_empty());
        let samples = follower.of("a");
        assert_eq!((samples.len(), samples[0].at), (23 * 60 + 721, 7255));
        let highest = [Series::LagBytes, Series::Written, Series::Latency]
            .map(|series| series.of(&samples).reduce(f64::max));
        assert_eq!(highest, [Some(12.0), Some(1.0), None]);
        leader.compact(end + RETENTION_SECONDS);
        assert!(leader.lock().is_empty());
    }
}
