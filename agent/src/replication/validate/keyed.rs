//! Compares a table in ranges of its key.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_proto::Lsn;
use pgleap_proto::agent::HashRowsRequest;
use serde::{Deserialize, Serialize};

use super::job::{Job, Role, Stop};
use super::suspects;

/// Number of differing ranges to examine together, so that one wait for the lag is enough for all of them.
const MAX_PENDING_RANGES: usize = 16;

/// A part of a table to compare in one go: keys after `after`, up to and including `upto`. Empty for no
/// bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// Exclusive lower bound: the first key column, or nothing.
    pub after: Vec<String>,
    /// Inclusive upper bound, likewise.
    pub upto: Vec<String>,
}

/// Cuts a table at these values of the first key column.
pub fn segments(splits: &[String]) -> Vec<Segment> {
    let mut segments = Vec::with_capacity(splits.len() + 1);
    let mut after = Vec::new();
    for split in splits {
        let upto = vec![split.clone()];
        segments.push(Segment { after: std::mem::replace(&mut after, upto.clone()), upto });
    }
    segments.push(Segment { after, upto: Vec::new() });
    segments
}

/// One range of keys whose sums differed when the publisher was at this position.
struct Range {
    after: Vec<String>,
    upto: Vec<String>,
    lsn: Lsn,
}

/// Compares one segment, chunk by chunk, and returns the number of rows that it compared. Both clusters hash a
/// chunk at the same time, while the publisher looks for the end of the next one in the key's index.
pub(super) async fn compare(job: &Job, segment: Segment) -> Result<u64, Stop> {
    let mut cursor = Cursor { left: Some(segment), differing: Vec::new(), compared: 0 };
    loop {
        // Other segments may shrink the chunks to one row at the same time.
        let was_larger = job.chunk.rows() > 1;
        match advance(job, &mut cursor).await {
            Err(Stop::TooSlow) if job.chunk.shrink() || was_larger => {}
            outcome => return outcome.map(|()| cursor.compared),
        }
    }
}

/// Where to continue with smaller chunks.
struct Cursor {
    left: Option<Segment>,
    differing: Vec<Range>,
    compared: u64,
}

async fn advance(job: &Job, cursor: &mut Cursor) -> Result<(), Stop> {
    let mut end = match &cursor.left {
        Some(left) => end_of_chunk(job, &left.after, &left.upto).await?,
        None => None,
    };
    while let Some(left) = cursor.left.clone().filter(|_| !job.has_reached_limit()) {
        let upto = end.clone().unwrap_or_else(|| left.upto.clone());
        let next = async {
            match &end {
                Some(end) => end_of_chunk(job, end, &left.upto).await,
                None => Ok(None),
            }
        };
        // Of a sample, at least the last chunk.
        let next = if job.scope.takes_chunk() || (end.is_none() && cursor.compared == 0) {
            let chunk = HashRowsRequest { after: left.after.clone(), upto: upto.clone(), ..job.request() };
            let hash = |role| job.read(role, chunk.clone());
            let (publisher, subscriber, next) =
                tokio::try_join!(hash(Role::Publisher), hash(Role::Subscriber), next)?;
            if subscriber.disordered {
                return Err(Stop::Disordered);
            }
            job.compared(publisher.rows);
            cursor.compared += publisher.rows;
            if (subscriber.rows, &subscriber.sum) != (publisher.rows, &publisher.sum) {
                cursor.differing.push(Range { after: left.after, upto, lsn: Lsn(publisher.lsn) });
            }
            next
        } else {
            next.await?
        };
        cursor.left = end.map(|after| Segment { after, upto: left.upto });
        end = next;
        if cursor.differing.len() >= MAX_PENDING_RANGES {
            compare_rows(job, &cursor.differing).await?;
            cursor.differing.clear();
        }
    }
    compare_rows(job, &cursor.differing).await
}

/// Key of the last row of the next chunk. `None`: the rest of the segment has fewer rows.
async fn end_of_chunk(job: &Job, after: &[String], upto: &[String]) -> Result<Option<Vec<String>>, Stop> {
    let request = HashRowsRequest {
        after: after.to_vec(),
        upto: upto.to_vec(),
        limit: job.chunk.rows(),
        only_last: true,
        ..job.request()
    };
    let reply = job.read(Role::Publisher, request).await?;
    Ok(Some(reply.last).filter(|last| !last.is_empty()))
}

/// Waits for the lag, finds the rows that differ in these ranges, and settles them.
async fn compare_rows(job: &Job, ranges: &[Range]) -> Result<(), Stop> {
    let Some(latest) = ranges.iter().map(|range| range.lsn).max() else { return Ok(()) };
    // Every transaction that was running when the sums were taken is applied now. Transactions from now on
    // cause a few more suspected rows, which costs less than a wait for each range.
    job.applied(latest).await?;
    let mut suspects = BTreeSet::new();
    let parts = ranges.len() as u64;
    for range in ranges {
        if job.has_reached_limit() {
            return Ok(());
        }
        let (publisher, subscriber) =
            tokio::try_join!(rows(job, Role::Publisher, range), rows(job, Role::Subscriber, range))?;
        let all: BTreeSet<&Vec<String>> = publisher.keys().chain(subscriber.keys()).collect();
        suspects.extend(all.into_iter().filter(|&key| publisher.get(key) != subscriber.get(key)).cloned());
    }
    let different = suspects::settle(job, suspects.into_iter().collect()).await?;
    // Each differing row belongs to at least one part that is not equal. This is exact enough for a count of
    // parts that were read twice.
    job.tally.reread(parts.saturating_sub(different));
    Ok(())
}

/// Every row of the range: hashes by key.
async fn rows(job: &Job, role: Role, range: &Range) -> Result<BTreeMap<Vec<String>, Vec<i64>>, Stop> {
    let mut rows: BTreeMap<Vec<String>, Vec<i64>> = BTreeMap::new();
    let mut after = range.after.clone();
    loop {
        let request = HashRowsRequest {
            after,
            upto: range.upto.clone(),
            each_row: true,
            limit: job.chunk.rows(),
            ..job.request()
        };
        let reply = job.read(role, request).await?;
        if reply.disordered {
            return Err(Stop::Disordered);
        }
        for row in reply.each {
            rows.entry(row.key).or_default().push(row.hash);
        }
        if reply.last.is_empty() {
            break;
        }
        after = reply.last;
    }
    for hashes in rows.values_mut() {
        hashes.sort_unstable();
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_cover_everything_once() {
        let of = |splits: &[&str]| segments(&splits.iter().map(|&s| s.to_owned()).collect::<Vec<_>>());
        let bounds: Vec<_> =
            of(&["10", "20"]).into_iter().map(|s| (s.after.join(","), s.upto.join(","))).collect();
        let expected = [("", "10"), ("10", "20"), ("20", "")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(bounds, expected);
        assert_eq!(of(&[]), [Segment { after: vec![], upto: vec![] }]);
    }
}
