//! Reads suspected rows repeatedly until each is settled (by the rules of [`super::settle`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsRequest, RowKey};
use tokio::time::{Instant, sleep};

use super::hash;
use super::job::{Job, Key, Role, Stop};
use super::settle::{Difference, Round, RowState, Suspect, Verdict};

/// Number of suspected rows to keep in memory. They share a wait for the lag.
pub const GROUP_ROWS: usize = 100_000;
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

/// Settles rows of a table that has a key. Returns how many differ.
pub async fn settle(job: &Job, mut keys: Vec<Key>) -> Result<u64, Stop> {
    let mut different = 0;
    // Each batch waits for the lag. So first let all rows share a wait, for as long as that clears most of them.
    while keys.len() > job.chunk.lookups() {
        let mut expected = Vec::new();
        let mut latest = Lsn::INVALID;
        for batch in keys.chunks(job.chunk.lookups()) {
            let (mut found, lsn) = read(job, Role::Publisher, batch.iter(), &[]).await?;
            expected
                .extend(batch.iter().map(|key| (key.clone(), found.remove(key).unwrap_or_default().rows)));
            latest = lsn;
        }
        job.applied(latest).await?;
        let before = keys.len();
        keys = unlike_on_subscriber(job, expected).await?;
        if keys.len() > before / 2 {
            break;
        }
    }
    for batch in keys.chunks(job.chunk.lookups()) {
        if job.has_reached_limit() {
            break;
        }
        different += settle_batch(job, batch).await?;
    }
    Ok(different)
}

/// The keys under which the subscriber does not have these hashes.
pub async fn unlike_on_subscriber(job: &Job, expected: Vec<(Key, Vec<i64>)>) -> Result<Vec<Key>, Stop> {
    let mut unlike = Vec::new();
    for batch in expected.chunks(job.chunk.lookups()) {
        let keys = Vec::from_iter(batch.iter().map(|(key, _)| key));
        let (mut found, _) = read(job, Role::Subscriber, keys.into_iter(), &[]).await?;
        for (key, hashes) in batch {
            if found.remove(key).unwrap_or_default().rows != *hashes {
                unlike.push(key.clone());
            }
        }
    }
    Ok(unlike)
}

async fn settle_batch(job: &Job, keys: &[Key]) -> Result<u64, Stop> {
    let mut open: BTreeMap<Key, Suspect> = keys.iter().map(|key| (key.clone(), Suspect::default())).collect();
    let (mut before, mut lsn) = read(job, Role::Publisher, open.keys(), &[]).await?;
    let mut different = 0;
    while !open.is_empty() {
        job.applied(lsn).await?;
        let (subscriber, _) = read(job, Role::Subscriber, open.keys(), &[]).await?;
        let (after, after_lsn) = read(job, Role::Publisher, open.keys(), &[]).await?;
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
    role: Role,
    keys: impl Iterator<Item = &'k Key>,
    columns: &[String],
) -> Result<(BTreeMap<Key, RowState>, Lsn), Stop> {
    let keys = keys.map(|key| RowKey { column: key.clone() }).collect();
    let request = HashRowsRequest { keys, columns: columns.to_vec(), ..job.request() };
    let reply = job.read(role, request).await?;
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
    let states = async |role: Role| {
        let mut states: BTreeMap<Key, BTreeSet<Vec<i64>>> = BTreeMap::new();
        while Instant::now() < until {
            let (mut observed, _) = read(job, role, keys.iter().copied(), columns).await?;
            for &key in &keys {
                states.entry(key.clone()).or_default().insert(observed.remove(key).unwrap_or_default().rows);
            }
        }
        Ok::<_, Stop>(states)
    };
    let (publisher, subscriber) = tokio::try_join!(states(Role::Publisher), states(Role::Subscriber))?;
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
    job.differs(key, 1, example);
    Ok(1)
}

/// Columns that do not change on the publisher and differ on the subscriber.
async fn wrong_columns(job: &Job, key: &Key) -> Result<Vec<String>, Stop> {
    let names = hash::column_names(&job.subscriber.node, &job.database, &job.pair.schema, &job.pair.table);
    let mut wrong = Vec::new();
    for name in names.await.map_err(Stop::from_read_error)? {
        let column = [name.clone()];
        let mut before = read(job, Role::Publisher, std::iter::once(key), &column).await?;
        let mut proofs = 0;
        for _ in 0..4 {
            job.applied(before.1).await?;
            let (subscriber, _) = read(job, Role::Subscriber, std::iter::once(key), &column).await?;
            let after = read(job, Role::Publisher, std::iter::once(key), &column).await?;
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
    job.differs(key, 1, format!("{}: {what}", show(key)));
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
