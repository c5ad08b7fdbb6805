//! A load whose *client* remembers every commit that the server acknowledged, so that a test can verify
//! each of them afterwards.
//!
//! Workers write through ordinary connections. They use inserts, updates, deletes, transactions of several
//! statements, sequences, large values, a partitioned table, and tables without a key. Every transaction also
//! writes its own number into the ledger, a table without constraints.
//!
//! Afterwards, on any server that should have the data, [`verify`] checks each transaction:
//! - An acknowledged transaction must be there exactly once.
//! - A rolled back transaction must not be there.
//! - A transaction of unknown outcome (the connection broke during COMMIT) may be there once and completely,
//!   or not at all.
//!
//! [`verify`] replays the transactions that are there, and compares the result with the content of the
//! tables.
//!
//! This module knows nothing about upgrades. When poolers or switchovers break its connections, it reconnects
//! like any client.

mod effect;
mod expect;
mod light;
mod model;
mod perform;
mod record;
mod tables;
mod verify;
mod worker;

pub use effect::{Effect, Logged, Outcome};
pub use expect::Contents;
pub use record::Record;
pub use tables::create;
pub use verify::{Verdict, verify, verify_database};

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinHandle;
use tokio_postgres::Config;

/// One database to write to.
#[derive(Debug, Clone)]
pub struct Target {
    /// Name of the database.
    pub database: String,
    /// Ways to connect to the database. The workers use them in turn; each worker keeps its own, also after a
    /// broken connection.
    pub configs: Vec<Config>,
}

impl Target {
    /// Creates a target that all workers reach in the same way.
    pub fn new(database: &str, config: Config) -> Target {
        Target { database: database.to_owned(), configs: vec![config] }
    }
}

/// Options of a load.
#[derive(Debug, Clone)]
pub struct Options {
    /// Number of connections to each database.
    pub workers: usize,
    /// Transactions per second in each database, over all its workers. 0 means as fast as possible.
    pub rate: f64,
    /// Seed of the random choices. The same seed gives the same choices.
    pub seed: u64,
    /// Number of the first worker. Two ledgers in one database need different worker numbers.
    pub first_worker: i32,
    /// How long every transaction stays open before its COMMIT.
    pub hold: Duration,
    /// Smallest and largest size of large values, in bytes.
    pub large: (usize, usize),
    /// Whether to write only characters of LATIN1.
    pub latin1: bool,
    /// Whether to run many short transactions: mostly a single statement and one round trip, and no large
    /// values.
    pub light: bool,
    /// Timeout for a statement. If it takes longer, the worker treats the connection as broken.
    pub timeout: Duration,
}

impl Options {
    /// Returns the options of a light load with this many transactions per second.
    pub fn light(rate: f64) -> Self {
        Options { rate, light: true, ..Options::default() }
    }
}

impl Default for Options {
    fn default() -> Self {
        Options {
            workers: 4,
            rate: 100.0,
            seed: 1,
            first_worker: 1,
            hold: Duration::ZERO,
            large: (20_000, 160_000),
            latin1: false,
            light: false,
            timeout: Duration::from_secs(60),
        }
    }
}

/// State that all running workers share.
#[derive(Debug)]
struct Shared {
    options: Options,
    started: Instant,
    stop: AtomicBool,
    acknowledged: AtomicU64,
    failed: AtomicU64,
}

/// A running load.
#[derive(Debug)]
pub struct Ledger {
    shared: Arc<Shared>,
    workers: Vec<(usize, JoinHandle<record::WorkerRecord>)>,
    targets: Vec<Target>,
}

impl Ledger {
    /// Adds the rows that this ledger needs to the tables that [`create`] created, and starts writing.
    pub async fn start(targets: Vec<Target>, options: Options) -> Result<Ledger> {
        for target in &targets {
            let config = target.configs.first().context("a target without a way to reach it")?;
            tables::prepare(config, &options)
                .await
                .with_context(|| format!("preparing the load in database {}", target.database))?;
        }
        let shared = Arc::new(Shared {
            options,
            started: Instant::now(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        });
        let mut workers = Vec::new();
        for (index, target) in targets.iter().enumerate() {
            for n in 0..shared.options.workers {
                let worker = shared.options.first_worker + i32::try_from(n)?;
                let config = target.configs[n % target.configs.len()].clone();
                let task = worker::run(shared.clone(), config, worker, index as u64);
                workers.push((index, tokio::spawn(task)));
            }
        }
        Ok(Ledger { shared, workers, targets })
    }

    /// Returns how long the load has been running. The times in its [`Record`] count from the same start.
    pub fn elapsed(&self) -> Duration {
        self.shared.started.elapsed()
    }

    /// Returns the number of commits acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns the number of transactions so far that failed although they should have succeeded.
    pub fn failed(&self) -> u64 {
        self.shared.failed.load(Ordering::Relaxed)
    }

    /// Stops the load once the running transactions have ended, and returns its record.
    pub async fn stop(self) -> Result<Record> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut record = Record::new(&self.targets, &self.shared.options);
        for (index, worker) in self.workers {
            record.databases[index].workers.push(worker.await?);
        }
        record.seconds = self.shared.started.elapsed().as_secs_f64();
        Ok(record)
    }
}
