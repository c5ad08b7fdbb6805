//! Compares a large table in the order of its pages. `docs/design/validation.md` explains why no row is missed.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsRequest, RowHash};
use tokio_postgres::error::SqlState;

use super::job::{Job, Role, Stop};
use super::pairing::Strategy;
use super::record::Progress;
use super::scan::{Scan, stored};
use super::spool::Spool;
use super::suspects::{self, GROUP_ROWS};
use super::unmatched::Unmatched;
use super::{keyless, located};

/// How often a table is started, if it keeps being rewritten.
const MAX_STARTS: usize = 3;
/// An optimistic rate of the search for written rows: 1 GB a second.
const SEARCHED_PAGES_PER_SECOND: f64 = 131_072.0;
const SEARCH_TOO_SLOW: Stop = Stop::Unpageable("one scan of it takes longer than max_snapshot");

/// Compares the whole table, and returns the number of its rows.
pub async fn compare(job: &Job, progress: &Progress, parallel: usize) -> Result<u64, Stop> {
    let has_key = matches!(job.pair.strategy, Strategy::Key(_));
    let searchable = job.max_snapshot.as_secs_f64() * SEARCHED_PAGES_PER_SECOND;
    if has_key && job.pair.pages as f64 > searchable {
        return Err(SEARCH_TOO_SLOW);
    }
    for _ in 0..MAX_STARTS {
        let mut scan = Scan::open(job, progress, parallel)?;
        let outcome = loop {
            let outcome =
                if has_key { with_key(&mut scan, progress).await } else { without_key(&mut scan).await };
            match outcome {
                Err(Stop::TooSlow) if job.chunk.shrink() => {}
                Err(Stop::Fatal(error)) => return Err(Stop::Fatal(error)),
                outcome => break outcome,
            }
        };
        progress.save_passes((&job.database, &job.name()), &[]).map_err(Stop::Fatal)?;
        let Err(stop) = outcome else { return Ok(scan.rows()) };
        job.tally.retract(scan.rows());
        if !matches!(stop, Stop::Rewritten) {
            return Err(stop);
        }
    }
    Err(Stop::Unpageable("it was repeatedly rewritten or altered"))
}

async fn with_key(scan: &mut Scan<'_>, progress: &Progress) -> Result<(), Stop> {
    scan.pass(0).await?;
    let mut groups = scan.unmatched(1);
    while let Some(group) = groups.try_next().await? {
        let keys = BTreeSet::from_iter(still_there(scan, group).await?.into_iter().map(|row| row.key));
        suspects::settle(scan.job, keys.into_iter().collect()).await?;
        if scan.job.has_reached_limit() {
            return Ok(());
        }
    }
    // Last, so that it includes the unmatched rows that were no longer there.
    compare_written(scan, progress).await
}

/// Compares the rows that the publisher has written since the pass began. One snapshot has them all, wherever they
/// have moved.
async fn compare_written(scan: &Scan<'_>, progress: &Progress) -> Result<(), Stop> {
    let job = scan.job;
    let request = HashRowsRequest { written_since: scan.horizon(), ..job.request() };
    let (mut rows, last) =
        match job.publisher.written_rows(request, || progress.temporary_file().map(Spool::new)).await {
            Ok((_, last)) if last.timed_out => return Err(SEARCH_TOO_SLOW),
            Err(error) if error.has_sqlstate(&SqlState::LOCK_NOT_AVAILABLE) => {
                return Err(Stop::Unpageable("other statements keep locking it"));
            }
            outcome => outcome.map_err(Stop::from_read_error)?,
        };
    scan.check(Role::Publisher, &last)?;
    job.applied(Lsn(last.lsn)).await?;
    let mut keys = Vec::new();
    while let Some(reply) = stored(rows.pop())?.filter(|_| !job.has_reached_limit()) {
        let expected = reply.each.into_iter().map(|row| (row.key, vec![row.hash])).collect();
        keys.extend(suspects::unlike_on_subscriber(job, expected).await?);
        if keys.len() >= GROUP_ROWS {
            suspects::settle(job, std::mem::take(&mut keys)).await?;
        }
    }
    suspects::settle(job, keys).await.map(drop)
}

async fn without_key(scan: &mut Scan<'_>) -> Result<(), Stop> {
    scan.pass(0).await?;
    if scan.unmatched(1).try_next().await?.unwrap_or_default().is_empty() {
        return Ok(());
    }
    // A row that was inserted or deleted during the first pass matches in the second.
    scan.pass(1).await?;
    let scan = &*scan;
    scan.job.applied(scan.storage(Role::Publisher).await?.1).await?;
    let mut groups = scan.unmatched(2);
    loop {
        let mut hashes = BTreeSet::new();
        while hashes.len() < GROUP_ROWS
            && let Some(group) = groups.try_next().await?
        {
            hashes.extend(still_there(scan, group).await?.into_iter().map(|row| row.hash));
        }
        if hashes.is_empty() || scan.job.has_reached_limit() {
            return Ok(());
        }
        keyless::settle(scan.job, |role| count(scan, role, &hashes)).await?;
    }
}

/// Those of the rows that have not been updated or deleted.
async fn still_there(scan: &Scan<'_>, mut rows: Vec<Unmatched>) -> Result<Vec<RowHash>, Stop> {
    rows.sort_unstable_by_key(|row| row.tid);
    let hashes = BTreeSet::from_iter(rows.iter().map(|row| row.hash));
    let mut found = Vec::new();
    for (role, sign) in [(Role::Publisher, 1), (Role::Subscriber, -1)] {
        let tids = Vec::from_iter(rows.iter().filter(|row| row.surplus.signum() == sign).map(|row| row.tid));
        for tids in tids.chunks(scan.job.chunk.lookups()) {
            let request = HashRowsRequest { tids: tids.to_vec(), ..scan.job.request() };
            found.extend(scan.read(role, request).await?.each);
        }
    }
    // Another row may have taken the place. With a key, it costs only a lookup.
    found.retain(|row| !row.key.is_empty() || hashes.contains(&row.hash));
    Ok(found)
}

/// The number of rows with each of these hashes.
async fn count(
    scan: &Scan<'_>,
    role: Role,
    hashes: &BTreeSet<i64>,
) -> Result<(BTreeMap<i64, u64>, Lsn), Stop> {
    let (storage, mut lsn) = scan.storage(role).await?;
    let mut counts = BTreeMap::new();
    let mut ranges = scan.ranges(0, storage.pages);
    while let Some(pages) = ranges.next().await {
        let reply = scan.read_pages(role, pages).await?;
        for (hash, _) in located::rows(&reply).filter(|(hash, _)| hashes.contains(hash)) {
            *counts.entry(hash).or_default() += 1;
        }
        lsn = Lsn(reply.lsn);
    }
    Ok((counts, lsn))
}
