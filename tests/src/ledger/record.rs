//! The record of a load: every transaction of every worker, and how long no commit was acknowledged.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::effect::{Effect, Logged, Outcome};
use super::{Options, Target};

/// The record of one worker.
#[derive(Debug, Clone)]
pub struct WorkerRecord {
    /// Number of the worker.
    pub worker: i32,
    /// Its transactions, in the order in which it ran them.
    pub transactions: Vec<Logged>,
    /// How many connections it opened. There is more than one if a connection broke.
    pub connections: u64,
    /// How many connections were refused.
    pub refused: u64,
    /// Contradictions between the server and earlier acknowledged transactions.
    pub contradictions: Vec<String>,
}

impl WorkerRecord {
    pub(super) fn new(worker: i32) -> WorkerRecord {
        WorkerRecord {
            worker,
            transactions: Vec::new(),
            connections: 0,
            refused: 0,
            contradictions: Vec::new(),
        }
    }
}

/// The record of one database.
#[derive(Debug, Clone)]
pub struct DatabaseRecord {
    /// Name of the database.
    pub database: String,
    /// The record of each worker.
    pub workers: Vec<WorkerRecord>,
}

/// The record of a whole load.
#[derive(Debug, Clone)]
pub struct Record {
    /// The record of each database, in the order of the targets.
    pub databases: Vec<DatabaseRecord>,
    /// Number of the first worker.
    pub first_worker: i32,
    /// Number of workers for each database.
    pub workers: i32,
    /// How long the load ran.
    pub seconds: f64,
}

impl Record {
    pub(super) fn new(targets: &[Target], options: &Options) -> Record {
        let database =
            |target: &Target| DatabaseRecord { database: target.database.clone(), workers: Vec::new() };
        Record {
            databases: targets.iter().map(database).collect(),
            first_worker: options.first_worker,
            workers: i32::try_from(options.workers).unwrap_or(i32::MAX),
            seconds: 0.0,
        }
    }

    /// Returns all transactions, each with the number of its worker.
    pub fn transactions(&self) -> impl Iterator<Item = (i32, &Logged)> {
        let workers = self.databases.iter().flat_map(|database| &database.workers);
        workers.flat_map(|worker| worker.transactions.iter().map(|logged| (worker.worker, logged)))
    }

    /// Returns the number of acknowledged commits.
    pub fn acknowledged(&self) -> u64 {
        self.transactions().filter(|(_, logged)| logged.outcome == Outcome::Acknowledged).count() as u64
    }

    /// Returns how many rows acknowledged transactions inserted, updated or deleted, including rows of the
    /// ledger table and rows that triggers wrote.
    pub fn rows_written(&self) -> u64 {
        let acknowledged = self.transactions().filter(|(_, logged)| logged.outcome == Outcome::Acknowledged);
        acknowledged.map(|(_, logged)| 1 + logged.effects.iter().map(Effect::rows).sum::<u64>()).sum()
    }

    /// Returns the number of transactions that failed although they should have succeeded, including those of
    /// unknown outcome.
    pub fn failed(&self) -> u64 {
        let failed = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_) | Outcome::Unknown(_));
        self.transactions().filter(|(_, logged)| failed(&logged.outcome)).count() as u64
    }

    /// Checks that no transaction failed.
    pub fn none_failed(&self) -> Result<()> {
        ensure!(self.failed() == 0, "transactions failed: {:?}", self.failures());
        Ok(())
    }

    /// Returns the different reasons of failures, for messages.
    pub fn failures(&self) -> Vec<String> {
        let mut reasons: Vec<String> = self
            .transactions()
            .filter_map(|(_, logged)| match &logged.outcome {
                Outcome::Failed(why) | Outcome::Unknown(why) => Some(why.clone()),
                _ => None,
            })
            .collect();
        reasons.sort();
        reasons.dedup();
        reasons
    }

    /// Returns the longest time without an acknowledged commit of any worker on any database.
    pub fn longest_gap(&self) -> Duration {
        let mut times: Vec<Duration> = self.acknowledged_at(|_| true);
        times.sort_unstable();
        longest(&times)
    }

    /// Returns the longest time that a single worker waited for an acknowledged commit.
    pub fn longest_worker_gap(&self) -> Duration {
        let workers = self.databases.iter().flat_map(|database| &database.workers);
        workers
            .map(|worker| {
                let acknowledged = worker.transactions.iter();
                let acknowledged = acknowledged.filter(|logged| logged.outcome == Outcome::Acknowledged);
                longest(&acknowledged.map(|logged| logged.at).collect::<Vec<_>>())
            })
            .max()
            .unwrap_or_default()
    }

    /// Returns all times longer than `least` without an acknowledged commit of any worker on any database:
    /// when each began, and how long it lasted.
    pub fn stalls(&self, least: Duration) -> Vec<(Duration, Duration)> {
        let mut times: Vec<Duration> = self.acknowledged_at(|_| true);
        times.sort_unstable();
        let gaps = times.windows(2).map(|pair| (pair[0], pair[1].saturating_sub(pair[0])));
        gaps.filter(|(_, gap)| *gap > least).collect()
    }

    /// Returns the longest time without an acknowledged commit that overlaps the time between `from` and
    /// `to`. This is the stall caused by what happened between them.
    pub fn stall(&self, from: Duration, to: Duration) -> Duration {
        let mut times: Vec<Duration> = self.acknowledged_at(|_| true);
        times.sort_unstable();
        let gaps = times.windows(2).filter(|pair| pair[1] >= from && pair[0] <= to);
        gaps.map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or_default()
    }

    /// Returns the number of refused connections plus the number of connections made after another one broke.
    pub fn reconnections(&self) -> u64 {
        let workers = self.databases.iter().flat_map(|database| &database.workers);
        workers.map(|worker| worker.refused + worker.connections.saturating_sub(1)).sum()
    }

    fn acknowledged_at(&self, counts: impl Fn(i32) -> bool) -> Vec<Duration> {
        let all = self
            .transactions()
            .filter(|(worker, logged)| counts(*worker) && logged.outcome == Outcome::Acknowledged);
        all.map(|(_, logged)| logged.at).collect()
    }
}

fn longest(times: &[Duration]) -> Duration {
    times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or_default()
}
