//! Clients that only read, and know how stale each result is.
//!
//! A writer increases a counter in each database, and notes when each increase was acknowledged. A reader
//! notes when it sends its query. Suppose that the reader gets a count, and that the next higher count was
//! acknowledged before the query was sent. Then the result was stale, by the time between that
//! acknowledgement and the query.
//!
//! This is exact, because both times come from one clock. Pauses of the writer do not falsify it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinHandle;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config};

use crate::harness::eventually;
use crate::harness::postgres::connect;

/// How many connections in a row must find the row. HAProxy distributes connections in turn, so they include
/// every standby.
const CONNECTIONS_TO_CHECK: usize = 8;

/// Waits until every standby has the row. Standbys may still be replaying the creation of its database.
async fn arrived(read: &Config) -> Result<()> {
    eventually("the row that is read on every replica", Duration::from_secs(60), || async {
        for _ in 0..CONNECTIONS_TO_CHECK {
            let client = connect(read).await?;
            client.query_one("SELECT n FROM load.beats WHERE id = 1", &[]).await?;
        }
        Ok(Some(()))
    })
    .await
}

/// One database: how the writer and the readers connect to it.
#[derive(Debug, Clone)]
pub struct ReadTarget {
    /// Name of the database.
    pub database: String,
    /// How to connect to the cluster that accepts writes.
    pub write: Config,
    /// How to connect through the balancer.
    pub read: Config,
}

/// Options of the readers.
#[derive(Debug, Clone)]
pub struct Options {
    /// Number of readers for each database.
    pub readers: usize,
    /// Number of queries on one connection. After them the reader connects again.
    pub queries: u32,
    /// Delay after each query.
    pub pause: Duration,
    /// Delay after each increase of the counter.
    pub beat: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let (pause, beat) = (Duration::from_millis(10), Duration::from_millis(20));
        Options { readers: 2, queries: 50, pause, beat }
    }
}

/// What the readers observed.
#[derive(Debug, Default, Clone)]
pub struct Reads {
    /// Number of successful queries.
    pub answered: u64,
    /// Failed queries and refused connections: time since the start, and reason.
    pub failures: Vec<(Duration, String)>,
    /// The stalest result: its age, when it came (since the start), and the TCP port of the server.
    pub oldest: (Duration, Duration, i32),
    /// Number of connections to each server, by the server's TCP port.
    pub connections: BTreeMap<i32, u64>,
    /// Number of acknowledged increases.
    pub beats: u64,
}

impl Reads {
    fn add(&mut self, other: Reads) {
        self.answered += other.answered;
        self.failures.extend(other.failures);
        self.oldest = self.oldest.max(other.oldest);
        for (port, times) in other.connections {
            *self.connections.entry(port).or_default() += times;
        }
    }
}

#[derive(Debug)]
struct Shared {
    options: Options,
    started: Instant,
    stop: AtomicBool,
    observed: Mutex<Reads>,
}

impl Shared {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn record(&self, reads: Reads) {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner).add(reads);
    }
}

/// When each count of one database was acknowledged. The first entry is for count 0, which exists from the
/// start.
type Beats = Arc<Mutex<Vec<Instant>>>;

/// Running readers.
#[derive(Debug)]
pub struct Readers {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
    beats: Vec<Beats>,
}

impl Readers {
    /// Creates the row in each database, and waits until every standby has it. Then starts the writer and the
    /// readers.
    pub async fn start(targets: Vec<ReadTarget>, options: Options) -> Result<Readers> {
        let shared = Arc::new(Shared {
            options,
            started: Instant::now(),
            stop: AtomicBool::new(false),
            observed: Mutex::default(),
        });
        let mut readers = Readers { shared: shared.clone(), tasks: Vec::new(), beats: Vec::new() };
        for target in targets {
            let client = connect(&target.write).await.context("connecting to make the row that is read")?;
            client.batch_execute("INSERT INTO load.beats VALUES (1, 0)").await?;
            arrived(&target.read).await?;
            let beats = Beats::new(Mutex::new(vec![Instant::now()]));
            let write = beat(shared.clone(), client, target.write.clone(), beats.clone());
            readers.tasks.push(tokio::spawn(write));
            for _ in 0..shared.options.readers {
                readers.tasks.push(tokio::spawn(read(shared.clone(), target.read.clone(), beats.clone())));
            }
            readers.beats.push(beats);
        }
        Ok(readers)
    }

    /// Returns what the readers have observed since the last call.
    pub fn take(&self) -> Reads {
        std::mem::take(&mut *self.shared.observed.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Stops the readers, and returns what they have observed since the last [`Readers::take`].
    pub async fn stop(self) -> Result<Reads> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await?;
        }
        let mut reads = self.shared.observed.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let count = |beats: &Beats| beats.lock().unwrap_or_else(PoisonError::into_inner).len() as u64 - 1;
        reads.beats = self.beats.iter().map(count).sum();
        Ok(reads)
    }
}

/// Increases the counter until the readers are stopped. Repeats an increase that failed.
async fn beat(shared: Arc<Shared>, first: Client, config: Config, beats: Beats) {
    let mut client = Some(first);
    while !shared.stopped() {
        tokio::time::sleep(shared.options.beat).await;
        let open = match client.take().filter(|client| !client.is_closed()) {
            Some(open) => open,
            None => match connect(&config).await {
                Ok(open) => open,
                Err(_) => continue,
            },
        };
        let next = beats.lock().unwrap_or_else(PoisonError::into_inner).len() as i64;
        let sql = "UPDATE load.beats SET n = $1 WHERE id = 1";
        let written = open.execute_typed(sql, &[(&next, Type::INT8)]).await;
        if matches!(written, Ok(1)) {
            beats.lock().unwrap_or_else(PoisonError::into_inner).push(Instant::now());
        }
        client = Some(open);
    }
}

async fn read(shared: Arc<Shared>, config: Config, beats: Beats) {
    while !shared.stopped() {
        let mut observed = Reads::default();
        if let Err(why) = read_once(&shared, &config, &beats, &mut observed).await {
            observed.failures.push((shared.started.elapsed(), why));
            tokio::time::sleep(shared.options.pause).await;
        }
        shared.record(observed);
    }
}

/// Runs the queries of one connection.
async fn read_once(
    shared: &Shared,
    config: &Config,
    beats: &Beats,
    observed: &mut Reads,
) -> std::result::Result<(), String> {
    let failed = |error: tokio_postgres::Error| match error.as_db_error() {
        Some(db) => format!("{}: {}", db.code().code(), db.message()),
        None => error.to_string(),
    };
    let client = connect(config).await.map_err(failed)?;
    for query in 0..shared.options.queries {
        if shared.stopped() {
            break;
        }
        let sent = Instant::now();
        let sql = "SELECT n, inet_server_port() FROM load.beats WHERE id = 1";
        let row = client.query_typed_opt(sql, &[]).await.map_err(failed)?;
        // The row is created shortly before the readers start, so a standby may not have it yet.
        let Some(row) = row else { continue };
        let (count, port): (i64, i32) = (row.get(0), row.get(1));
        if query == 0 {
            *observed.connections.entry(port).or_default() += 1;
        }
        let next = usize::try_from(count + 1).unwrap_or_default();
        let next = beats.lock().unwrap_or_else(PoisonError::into_inner).get(next).copied();
        let age = next.map(|next| sent.saturating_duration_since(next)).unwrap_or_default();
        observed.answered += 1;
        observed.oldest = observed.oldest.max((age, shared.started.elapsed(), port));
        tokio::time::sleep(shared.options.pause).await;
    }
    Ok(())
}
