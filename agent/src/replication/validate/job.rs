//! One table under comparison, and what all methods of comparing it share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsReply, HashRowsRequest};
use pgleap_system::error::{Result, StepError};

use super::applied::Applied;
use super::pairing::{Pair, Strategy};
use super::scope::Scope;
use super::side::Side;
use super::tally::Tally;

/// Number of rows to look up in one request.
const BATCH_ROWS: usize = 500;
/// The comparison of a table stops after this many differing rows. The table is wrong, and a list of all rows
/// would not help.
const MAX_DIFFERING_ROWS: u64 = 1000;

/// One of the two clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Publisher,
    Subscriber,
}

/// The number of rows to read in one snapshot. It shrinks after a timeout, and slowly grows back.
pub struct ChunkSize {
    most: u64,
    rows: AtomicU64,
}

impl ChunkSize {
    pub fn new(most: u64) -> ChunkSize {
        ChunkSize { most, rows: most.into() }
    }

    pub fn rows(&self) -> u64 {
        self.rows.load(Relaxed)
    }

    /// The same for rows that are looked up one by one.
    pub fn lookups(&self) -> usize {
        BATCH_ROWS.min(self.rows() as usize)
    }

    /// Returns whether that was possible.
    pub fn shrink(&self) -> bool {
        self.rows.swap(self.rows().div_ceil(4), Relaxed) > 1
    }

    fn grow(&self) {
        let rows = self.rows();
        self.rows.store(self.most.min(rows + rows.div_ceil(64)), Relaxed);
    }
}

/// Why the comparison of a table ended early.
#[derive(Debug)]
pub enum Stop {
    /// The whole validation cannot continue.
    Fatal(StepError),
    /// This table cannot be compared.
    Table(StepError),
    /// The subscriber orders the key differently than the publisher.
    Disordered,
    /// A read has exceeded the time limit of a snapshot.
    TooSlow,
    /// The locations or hashes of the table's rows have changed.
    Rewritten,
    /// The table cannot be compared by pages, for this reason.
    Unpageable(&'static str),
}

/// One table under comparison.
pub struct Job {
    /// Database of the table.
    pub database: String,
    /// What is known of the table.
    pub pair: Pair,
    /// The publisher.
    pub publisher: Arc<Side>,
    /// The subscriber.
    pub subscriber: Arc<Side>,
    /// How to wait for the subscriber.
    pub applied: Arc<dyn Applied>,
    /// Collects the results.
    pub tally: Arc<Tally>,
    /// Rows in a chunk.
    pub chunk: ChunkSize,
    /// The rows that are known to differ. A row may be examined more than once.
    pub differing: Mutex<BTreeSet<Key>>,
    /// The time limit of one read.
    pub max_snapshot: Duration,
    /// Share of the rows to compare.
    pub scope: Scope,
    /// How both agents write a row as text before they hash it.
    pub row_text: u32,
}

impl Stop {
    /// The reason for a failed read. A temporary problem that lasted through all attempts (a lost agent, a
    /// server that is down, a lock held for minutes) stops the whole validation. Otherwise every table would
    /// wait for it again.
    pub fn from_read_error(error: StepError) -> Stop {
        if error.is_permanent() { Stop::Table(error) } else { Stop::Fatal(error) }
    }

    /// Why the table is not compared, if no other method is left. Fails if the whole validation has to stop.
    pub fn into_table_error(self) -> Result<StepError> {
        Ok(match self {
            Stop::Fatal(error) => return Err(error),
            Stop::Table(error) => error,
            Stop::Disordered => StepError::unspecified("unexpected sort order in a table without a key"),
            Stop::TooSlow => StepError::unspecified("reading it takes longer than max_snapshot"),
            Stop::Rewritten => StepError::unspecified("it was rewritten or altered"),
            Stop::Unpageable(why) => StepError::unspecified(why),
        })
    }
}

/// The text of each key column.
pub type Key = Vec<String>;

impl Job {
    /// `schema.table`.
    pub fn name(&self) -> String {
        format!("{}.{}", self.pair.schema, self.pair.table)
    }

    /// A request for this table. It has the key if the table is compared by key.
    pub fn request(&self) -> HashRowsRequest {
        HashRowsRequest {
            database: self.database.clone(),
            schema: self.pair.schema.clone(),
            table: self.pair.table.clone(),
            key: match &self.pair.strategy {
                Strategy::Key(key) => key.clone(),
                Strategy::Buckets { .. } => Vec::new(),
            },
            row_text: self.row_text,
            timeout_ms: self.max_snapshot.as_millis() as u64,
            ..Default::default()
        }
    }

    /// Row hashes of one cluster.
    pub async fn read(&self, role: Role, request: HashRowsRequest) -> Result<HashRowsReply, Stop> {
        let side = if role == Role::Publisher { &self.publisher } else { &self.subscriber };
        let is_lookup = !request.keys.is_empty() || !request.tids.is_empty();
        let is_empty = request.pages.is_some_and(|pages| pages.start >= pages.end);
        let reply = if self.pair.is_large() && !is_lookup && !is_empty {
            side.hash_many_rows(request).await
        } else {
            side.hash_rows(request).await
        };
        let reply = reply.map_err(Stop::from_read_error)?;
        if reply.timed_out { Err(Stop::TooSlow) } else { Ok(reply) }
    }

    /// Counts a chunk.
    pub fn compared(&self, rows: u64) {
        self.tally.compared(&format!("{}: {}", self.database, self.name()), rows);
        self.chunk.grow();
    }

    /// Records a difference, once for each key.
    pub fn differs(&self, key: &Key, rows: u64, example: String) {
        if self.differing.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone()) {
            self.tally.differs(&self.database, &self.name(), rows, Some(example));
        }
    }

    /// Waits until the subscriber has applied everything that the publisher had at `lsn`.
    ///
    /// # Errors
    /// Always fatal: nothing can be compared without it.
    pub async fn applied(&self, lsn: Lsn) -> Result<(), Stop> {
        self.applied.reached(&self.database, lsn).await.map_err(Stop::Fatal)
    }

    /// Whether enough differing rows are known. Adds a note about that once.
    pub fn has_reached_limit(&self) -> bool {
        let enough = self.tally.different_rows(&self.database, &self.name()) >= MAX_DIFFERING_ROWS;
        if enough {
            self.tally.note(format!(
                "{}: {}: the comparison stopped after {MAX_DIFFERING_ROWS} differing rows; there may be more",
                self.database,
                self.name()
            ));
        }
        enough
    }
}
