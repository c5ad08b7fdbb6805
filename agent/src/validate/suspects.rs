//! Reads suspected rows repeatedly until each is settled (by the rules of [`super::settle`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsRequest, RowKey};
use tokio::time::{Instant, sleep};

use super::applied::Applied;
use super::hash;
use super::pairing::{Pair, Way};
use super::scope::Scope;
use super::settle::{Difference, Round, Seen, Standing, Suspect};
use super::side::{Side, is_transient};
use super::tally::Tally;
use crate::error::{Result, StepError};

/// Number of rows to look up in one request.
const BATCH: usize = 500;
/// The comparison of a table stops after this many differing rows. The table is wrong, and a list of all rows
/// would not help.
const ENOUGH: u64 = 1000;
/// After this many rounds, rows that were written in each round are watched closely.
const WATCH_AFTER: u32 = 4;
/// How long they are watched at a time.
const WATCH: Duration = Duration::from_millis(700);
/// After this many rounds, a row that follows counts as moving.
const MOVING_AFTER: u32 = 16;
/// After this many rounds, a row counts as different even if no single reading proves it.
const GIVE_UP: u32 = 60;
/// Number of differing rows whose columns are named.
const NAMED: u64 = 5;

/// Why the comparison of a table ended early.
#[derive(Debug)]
pub enum Stop {
    /// The whole validation cannot go on.
    Fatal(StepError),
    /// This table cannot be compared.
    Table(StepError),
    /// The follower orders the key differently than the writer.
    Disordered,
}

/// One table under comparison.
pub struct Job {
    /// Database of the table.
    pub database: String,
    /// What is known of the table.
    pub pair: Pair,
    /// The writer.
    pub writer: Arc<Side>,
    /// The follower.
    pub follower: Arc<Side>,
    /// How to wait for the follower.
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
    pub fn reading(error: StepError) -> Stop {
        if is_transient(&error) { Stop::Fatal(error) } else { Stop::Table(error) }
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
            key: match &self.pair.way {
                Way::Key(key) => key.clone(),
                Way::Buckets { .. } => Vec::new(),
            },
            row_text: self.row_text,
            ..Default::default()
        }
    }

    /// Waits until the follower has applied everything that the writer had at `lsn`.
    ///
    /// # Errors
    /// Always fatal: nothing can be compared without it.
    pub async fn applied(&self, lsn: Lsn) -> Result<(), Stop> {
        self.applied.reached(&self.database, lsn).await.map_err(Stop::Fatal)
    }

    /// Whether enough differing rows are known. Adds a note about that once.
    pub fn enough(&self) -> bool {
        let enough = self.tally.different_rows(&self.database, &self.name()) >= ENOUGH;
        if enough {
            self.tally.note(format!(
                "{}: {}: the comparison stopped after {ENOUGH} differing rows; there may be more",
                self.database,
                self.name()
            ));
        }
        enough
    }
}

/// Settles rows of a table that has a key. Returns how many differ.
///
/// # Errors
/// When a side cannot be read, or the subscription has stopped.
pub async fn settle(job: &Job, keys: Vec<Key>) -> Result<u64, Stop> {
    let mut different = 0;
    for batch in keys.chunks(BATCH) {
        if job.enough() {
            break;
        }
        different += settle_batch(job, batch).await?;
    }
    Ok(different)
}

async fn settle_batch(job: &Job, keys: &[Key]) -> Result<u64, Stop> {
    let mut open: BTreeMap<Key, Suspect> = keys.iter().map(|key| (key.clone(), Suspect::default())).collect();
    let (mut before, mut lsn) = read(job, &job.writer, open.keys(), &[]).await?;
    let mut different = 0;
    while !open.is_empty() {
        job.applied(lsn).await?;
        let (follower, _) = read(job, &job.follower, open.keys(), &[]).await?;
        let (after, after_lsn) = read(job, &job.writer, open.keys(), &[]).await?;
        let mut restless = Vec::new();
        let mut verdicts = Vec::new();
        open.retain(|key, suspect| {
            let of = |side: &BTreeMap<Key, Seen>| side.get(key).cloned().unwrap_or_default();
            let round = Round { before: of(&before), follower: of(&follower), after: of(&after) };
            match suspect.judge(&round) {
                Standing::Equal => return false,
                Standing::Different(difference) => {
                    verdicts.push((key.clone(), difference));
                    return false;
                }
                Standing::Open => {}
            }
            if suspect.rounds() >= GIVE_UP {
                verdicts.push((key.clone(), Difference::NotFollowing));
                return false;
            }
            if suspect.rounds() >= WATCH_AFTER && round.before != round.after {
                restless.push((key.clone(), suspect.rounds() >= MOVING_AFTER && suspect.follows()));
            }
            true
        });
        for (key, difference) in verdicts {
            different += 1;
            report(job, &key, difference, different).await?;
        }
        if !restless.is_empty() {
            let caught = watch(job, restless.iter().map(|(key, _)| key), &[]).await?;
            for (key, moving) in restless {
                if caught.contains(&key) {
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

/// What one side has under these keys now.
async fn read<'k>(
    job: &Job,
    side: &Side,
    keys: impl Iterator<Item = &'k Key>,
    columns: &[String],
) -> Result<(BTreeMap<Key, Seen>, Lsn), Stop> {
    let keys = keys.map(|key| RowKey { column: key.clone() }).collect();
    let request = HashRowsRequest { keys, columns: columns.to_vec(), ..job.request() };
    let reply = side.hash_rows(request).await.map_err(Stop::reading)?;
    let mut seen: BTreeMap<Key, Seen> = BTreeMap::new();
    for row in reply.each {
        let entry = seen.entry(row.key).or_default();
        entry.rows.push(row.hash);
        entry.versions.push(row.version);
    }
    for entry in seen.values_mut() {
        entry.rows.sort_unstable();
        entry.versions.sort();
    }
    Ok((seen, Lsn(reply.lsn)))
}

/// Reads both sides at the same time, as fast as they answer. Returns the rows that the follower has shown as
/// the writer did. This is for counters that are written hundreds of times a second: the writer's
/// readings then cover most of the row's states.
async fn watch(
    job: &Job,
    keys: impl Iterator<Item = &Key>,
    columns: &[String],
) -> Result<BTreeSet<Key>, Stop> {
    let keys: Vec<&Key> = keys.collect();
    let until = Instant::now() + WATCH;
    let states = async |side: &Side| {
        let mut states: BTreeMap<Key, BTreeSet<Vec<i64>>> = BTreeMap::new();
        while Instant::now() < until {
            let (mut seen, _) = read(job, side, keys.iter().copied(), columns).await?;
            for &key in &keys {
                states.entry(key.clone()).or_default().insert(seen.remove(key).unwrap_or_default().rows);
            }
        }
        Ok::<_, Stop>(states)
    };
    let (writer, follower) = tokio::try_join!(states(&job.writer), states(&job.follower))?;
    let caught =
        follower.into_iter().filter(|(key, states)| writer.get(key).is_some_and(|o| !o.is_disjoint(states)));
    Ok(caught.map(|(key, _)| key).collect())
}

/// Compares the columns of a row that never stays the same as a whole. Columns that stand still must be
/// equal, because an update sends every column except large unchanged ones. Returns 1 if the row differs.
async fn moving_row(job: &Job, key: &Key) -> Result<u64, Stop> {
    let wrong = wrong_columns(job, key).await?;
    if wrong.is_empty() {
        job.tally.moving(&format!("{}: {}", job.database, job.name()), 1);
        return Ok(0);
    }
    let example =
        format!("{}: columns {} differ, while others keep changing", show(key), wrong.join(", "));
    job.tally.differs(&job.database, &job.name(), 1, Some(example));
    Ok(1)
}

/// Columns that stand still on the writer and differ on the follower.
async fn wrong_columns(job: &Job, key: &Key) -> Result<Vec<String>, Stop> {
    let names = hash::column_names(&job.follower.node, &job.database, &job.pair.schema, &job.pair.table);
    let mut wrong = Vec::new();
    for name in names.await.map_err(Stop::reading)? {
        let column = [name.clone()];
        let mut before = read(job, &job.writer, std::iter::once(key), &column).await?;
        let mut proofs = 0;
        for _ in 0..4 {
            job.applied(before.1).await?;
            let (follower, _) = read(job, &job.follower, std::iter::once(key), &column).await?;
            let after = read(job, &job.writer, std::iter::once(key), &column).await?;
            let rows = |side: &BTreeMap<Key, Seen>| side.get(key).map(|seen| seen.rows.clone());
            let stands = rows(&before.0) == rows(&after.0);
            proofs += u32::from(stands && rows(&follower) != rows(&after.0));
            before = after;
        }
        if proofs == 4 {
            wrong.push(name);
        }
    }
    Ok(wrong)
}

async fn report(job: &Job, key: &Key, difference: Difference, nth: u64) -> Result<(), Stop> {
    let follower = &job.follower.node.name;
    let mut what = match difference {
        Difference::Missing => format!("missing on {follower}"),
        Difference::Extra => format!("only on {follower}"),
        Difference::Content => format!("different content on {follower}"),
        Difference::NotFollowing => format!("its changes do not arrive on {follower}"),
    };
    if difference == Difference::Content && nth <= NAMED {
        let wrong = wrong_columns(job, key).await?;
        if !wrong.is_empty() {
            what = format!("{what}, in {}", wrong.join(", "));
        }
        if wrong.iter().any(|column| job.pair.generated.contains(column)) {
            what.push_str(&format!(" (a generated column: {follower} computes it itself)"));
        }
    }
    job.tally.differs(&job.database, &job.name(), 1, Some(format!("{}: {what}", show(key))));
    Ok(())
}

/// A key for people, not longer than a line.
fn show(key: &Key) -> String {
    let text = format!("key ({})", key.join(", "));
    match text.char_indices().nth(200) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text,
    }
}
