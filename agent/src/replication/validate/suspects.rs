//! Reads suspected rows repeatedly until each is settled (by the rules of [`super::settle`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsRequest, RowKey};
use pgleap_system::error::{Result, StepError};
use tokio::time::{Instant, sleep};

use super::applied::Applied;
use super::hash;
use super::pairing::{Pair, Strategy};
use super::scope::Scope;
use super::settle::{Difference, Round, RowState, Suspect, Verdict};
use super::side::Side;
use super::tally::Tally;

/// Number of rows to look up in one request.
const BATCH_ROWS: usize = 500;
/// The comparison of a table stops after this many differing rows. The table is wrong, and a list of all rows
/// would not help.
const MAX_DIFFERING_ROWS: u64 = 1000;
/// After this many rounds, rows that were written in each round are sampled continuously.
const SAMPLE_AFTER_ROUNDS: u32 = 4;
/// Duration of one such sampling.
const SAMPLING_DURATION: Duration = Duration::from_millis(700);
/// After this many rounds, a row whose changes are replicated counts as moving.
const MOVING_AFTER_ROUNDS: u32 = 16;
/// After this many rounds, a row counts as different even if no single read proves it.
const MAX_ROUNDS: u32 = 60;
/// Number of differing rows whose columns are named.
const MAX_DETAILED_ROWS: u64 = 5;

/// Why the comparison of a table ended early.
#[derive(Debug)]
pub enum Stop {
    /// The whole validation cannot continue.
    Fatal(StepError),
    /// This table cannot be compared.
    Table(StepError),
    /// The subscriber orders the key differently than the publisher.
    Disordered,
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
    pub chunk_rows: u64,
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
}

type Key = Vec<String>;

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
            ..Default::default()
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

/// Settles rows of a table that has a key. Returns how many differ.
pub async fn settle(job: &Job, keys: Vec<Key>) -> Result<u64, Stop> {
    let mut different = 0;
    for batch in keys.chunks(BATCH_ROWS) {
        if job.has_reached_limit() {
            break;
        }
        different += settle_batch(job, batch).await?;
    }
    Ok(different)
}

async fn settle_batch(job: &Job, keys: &[Key]) -> Result<u64, Stop> {
    let mut open: BTreeMap<Key, Suspect> = keys.iter().map(|key| (key.clone(), Suspect::default())).collect();
    let (mut before, mut lsn) = read(job, &job.publisher, open.keys(), &[]).await?;
    let mut different = 0;
    while !open.is_empty() {
        job.applied(lsn).await?;
        let (subscriber, _) = read(job, &job.subscriber, open.keys(), &[]).await?;
        let (after, after_lsn) = read(job, &job.publisher, open.keys(), &[]).await?;
        let mut changing = Vec::new();
        let mut verdicts = Vec::new();
        open.retain(|key, suspect| {
            let of = |side: &BTreeMap<Key, RowState>| side.get(key).cloned().unwrap_or_default();
            let round = Round { before: of(&before), subscriber: of(&subscriber), after: of(&after) };
            match suspect.evaluate(&round) {
                Verdict::Equal => return false,
                Verdict::Different(difference) => {
                    verdicts.push((key.clone(), difference));
                    return false;
                }
                Verdict::Open => {}
            }
            if suspect.rounds() >= MAX_ROUNDS {
                verdicts.push((key.clone(), Difference::NotReplicated));
                return false;
            }
            if suspect.rounds() >= SAMPLE_AFTER_ROUNDS && round.before != round.after {
                changing.push((key.clone(), suspect.rounds() >= MOVING_AFTER_ROUNDS && suspect.follows()));
            }
            true
        });
        for (key, difference) in verdicts {
            different += 1;
            report(job, &key, difference, different).await?;
        }
        if !changing.is_empty() {
            let matched = sample_states(job, changing.iter().map(|(key, _)| key), &[]).await?;
            for (key, moving) in changing {
                if matched.contains(&key) {
                    open.remove(&key);
                } else if moving {
                    open.remove(&key);
                    different += moving_row(job, &key).await?;
                }
            }
        }
        (before, lsn) = (after, after_lsn);
        if !open.is_empty() {
            // An irregular pause, so that a row that is written at regular times is not read in the same
            // state each time.
            sleep(Duration::from_millis(rand::random_range(10..120))).await;
        }
    }
    Ok(different)
}

/// What one cluster has under these keys now.
async fn read<'k>(
    job: &Job,
    side: &Side,
    keys: impl Iterator<Item = &'k Key>,
    columns: &[String],
) -> Result<(BTreeMap<Key, RowState>, Lsn), Stop> {
    let keys = keys.map(|key| RowKey { column: key.clone() }).collect();
    let request = HashRowsRequest { keys, columns: columns.to_vec(), ..job.request() };
    let reply = side.hash_rows(request).await.map_err(Stop::from_read_error)?;
    let mut observed: BTreeMap<Key, RowState> = BTreeMap::new();
    for row in reply.each {
        let entry = observed.entry(row.key).or_default();
        entry.rows.push(row.hash);
        entry.versions.push(row.version);
    }
    for entry in observed.values_mut() {
        entry.rows.sort_unstable();
        entry.versions.sort();
    }
    Ok((observed, Lsn(reply.lsn)))
}

/// Reads both clusters at the same time, as fast as they respond. Returns the rows that the subscriber has shown as
/// the publisher did. This is for counters that are written hundreds of times a second: the publisher's
/// reads then cover most of the row's states.
async fn sample_states(
    job: &Job,
    keys: impl Iterator<Item = &Key>,
    columns: &[String],
) -> Result<BTreeSet<Key>, Stop> {
    let keys: Vec<&Key> = keys.collect();
    let until = Instant::now() + SAMPLING_DURATION;
    let states = async |side: &Side| {
        let mut states: BTreeMap<Key, BTreeSet<Vec<i64>>> = BTreeMap::new();
        while Instant::now() < until {
            let (mut observed, _) = read(job, side, keys.iter().copied(), columns).await?;
            for &key in &keys {
                states.entry(key.clone()).or_default().insert(observed.remove(key).unwrap_or_default().rows);
            }
        }
        Ok::<_, Stop>(states)
    };
    let (publisher, subscriber) = tokio::try_join!(states(&job.publisher), states(&job.subscriber))?;
    let matched = subscriber
        .into_iter()
        .filter(|(key, states)| publisher.get(key).is_some_and(|o| !o.is_disjoint(states)));
    Ok(matched.map(|(key, _)| key).collect())
}

/// Compares the columns of a row that never stays the same as a whole. Columns that do not change must be
/// equal, because an update sends every column except large unchanged ones. Returns 1 if the row differs.
async fn moving_row(job: &Job, key: &Key) -> Result<u64, Stop> {
    let wrong = wrong_columns(job, key).await?;
    if wrong.is_empty() {
        job.tally.moving(&format!("{}: {}", job.database, job.name()), 1);
        return Ok(0);
    }
    let example = format!("{}: columns {} differ, while others keep changing", show(key), wrong.join(", "));
    job.tally.differs(&job.database, &job.name(), 1, Some(example));
    Ok(1)
}

/// Columns that do not change on the publisher and differ on the subscriber.
async fn wrong_columns(job: &Job, key: &Key) -> Result<Vec<String>, Stop> {
    let names = hash::column_names(&job.subscriber.node, &job.database, &job.pair.schema, &job.pair.table);
    let mut wrong = Vec::new();
    for name in names.await.map_err(Stop::from_read_error)? {
        let column = [name.clone()];
        let mut before = read(job, &job.publisher, std::iter::once(key), &column).await?;
        let mut proofs = 0;
        for _ in 0..4 {
            job.applied(before.1).await?;
            let (subscriber, _) = read(job, &job.subscriber, std::iter::once(key), &column).await?;
            let after = read(job, &job.publisher, std::iter::once(key), &column).await?;
            let rows = |side: &BTreeMap<Key, RowState>| side.get(key).map(|observed| observed.rows.clone());
            let is_stable = rows(&before.0) == rows(&after.0);
            proofs += u32::from(is_stable && rows(&subscriber) != rows(&after.0));
            before = after;
        }
        if proofs == 4 {
            wrong.push(name);
        }
    }
    Ok(wrong)
}

async fn report(job: &Job, key: &Key, difference: Difference, nth: u64) -> Result<(), Stop> {
    let subscriber = &job.subscriber.node.name;
    let mut what = match difference {
        Difference::Missing => format!("missing on {subscriber}"),
        Difference::Extra => format!("only on {subscriber}"),
        Difference::Content => format!("different content on {subscriber}"),
        Difference::NotReplicated => format!("its changes do not arrive on {subscriber}"),
    };
    if difference == Difference::Content && nth <= MAX_DETAILED_ROWS {
        let wrong = wrong_columns(job, key).await?;
        if !wrong.is_empty() {
            what = format!("{what}, in {}", wrong.join(", "));
        }
        if wrong.iter().any(|column| job.pair.generated.contains(column)) {
            what.push_str(&format!(" (a generated column: {subscriber} computes it itself)"));
        }
    }
    job.tally.differs(&job.database, &job.name(), 1, Some(format!("{}: {what}", show(key))));
    Ok(())
}

/// Formats a key for messages, truncated to one line.
fn show(key: &Key) -> String {
    let text = format!("key ({})", key.join(", "));
    match text.char_indices().nth(200) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text,
    }
}
