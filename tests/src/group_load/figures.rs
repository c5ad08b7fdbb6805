//! The measurements, in the structure of `group.json`.

use serde::Serialize;

use super::disk::Stored;
use super::failover::Failover;
use super::group::Usage;

/// A summary of several measurements of one thing. Each percentile is one of the measured values.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Spread {
    /// Number of measurements.
    pub count: usize,
    /// Half of the values are not larger than this one.
    pub p50: f64,
    /// 99 of 100 values are not larger than this one.
    pub p99: f64,
    /// The largest value.
    pub max: f64,
}

impl Spread {
    /// Summarizes these values.
    pub fn of(values: &[f64]) -> Spread {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let at = |percent: f64| {
            let rank = (percent / 100.0 * sorted.len() as f64).ceil().max(1.0) as usize;
            sorted.get(rank - 1).copied().unwrap_or_default()
        };
        Spread { count: sorted.len(), p50: at(50.0), p99: at(99.0), max: at(100.0) }
    }
}

/// What a coordinator's process used.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Cost {
    /// Number of the member.
    pub member: usize,
    /// Whether the member was the leader throughout.
    pub led: bool,
    /// Resident memory before the load, in bytes.
    pub at_rest: u64,
    /// Resident memory when every operation was at its gate, in bytes.
    pub at_gate: u64,
    /// Peak of the resident memory, in bytes.
    pub peak: u64,
    /// Processor time during the load, in seconds.
    pub cpu_seconds: f64,
}

impl Cost {
    /// Computes the costs from the usage before and after the load.
    pub fn between(member: usize, led: bool, before: Usage, after: Usage) -> Cost {
        Cost {
            member: member + 1,
            led,
            at_rest: before.resident,
            at_gate: after.resident,
            peak: after.peak,
            cpu_seconds: after.cpu - before.cpu,
        }
    }
}

/// The first run: all operations at once, and no coordinator is killed.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Undisturbed {
    /// Seconds from the first `start` to the last reply to a `start`.
    pub start_seconds: f64,
    /// Seconds from the first `start` until the last operation was at its gate.
    pub seconds: f64,
    /// Number of all steps, divided by `seconds`.
    pub steps_per_second: f64,
    /// Delay from the end of a step's last dependency to its start, in milliseconds. In between, the
    /// coordinators commit twice and perform one handshake with the agent.
    pub turnaround_ms: Spread,
    /// Time for a small change, in milliseconds.
    pub commit_ms: Spread,
    /// Time for the status of one operation, in milliseconds.
    pub status_ms: Spread,
    /// Time for the status of all operations, in milliseconds.
    pub status_all_ms: Spread,
    /// What each member's process used.
    pub processes: Vec<Cost>,
    /// Content of each member's file after the member has ended.
    pub files: Vec<Stored>,
    /// Whether the leader never changed.
    pub one_leader: bool,
}

/// The second run: all operations at once, and the leader is killed repeatedly.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Disturbed {
    /// Seconds from the first `start` until the last operation was at its gate.
    pub seconds: f64,
    /// The result of each kill.
    pub failovers: Vec<Failover>,
    /// How often a new leader started a step that was already running or done.
    pub joined: u64,
    /// How many calls the agents rejected because their fencing token was stale.
    pub refused: u64,
}

/// The results for one size of fleet.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Figures {
    /// Number of simulated agents.
    pub agents: usize,
    /// Number of operations that run at once.
    pub operations: usize,
    /// Number of steps of all operations.
    pub steps: u64,
    /// Results of the first run.
    pub undisturbed: Undisturbed,
    /// Results of the second run.
    pub disturbed: Disturbed,
}

/// The results of the whole benchmark.
#[derive(Debug, Clone, Default, Serialize)]
pub struct BenchReport {
    /// Number of processors of the machine, on which everything runs.
    pub processors: usize,
    /// Time to write one page with fdatasync while nothing else runs, in milliseconds.
    pub disk_sync_ms: Spread,
    /// Mean duration of a step in the first and in the second run, in milliseconds.
    pub step_ms: [u64; 2],
    /// Results for each size of fleet.
    pub sizes: Vec<Figures>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_measured_values() {
        let spread = Spread::of(&(1..=200).rev().map(f64::from).collect::<Vec<_>>());
        assert_eq!((spread.count, spread.p50, spread.p99, spread.max), (200, 100.0, 198.0, 200.0));
        assert_eq!(Spread::of(&[]).max, 0.0);
    }
}
