//! Compares a small table without a usable key: scans the whole table on both clusters, and sums the rows by bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::HashRowsRequest;
use tokio::time::sleep;

use super::job::{Job, Role, Stop};
use super::settle::{Difference, Round, RowState, Suspect, Verdict};
use super::sums::{self, Buckets};

/// Number of rows whose hashes are fetched at once.
const GROUP_ROWS: u64 = 100_000;
/// Maximum number of scans of the buckets before single rows are examined, however many buckets still differ.
const MAX_SCANS: usize = 6;
/// After this many rounds, a hash that never settles counts as different.
const MAX_ROUNDS: u32 = 60;

/// Compares the whole table, and returns the number of its rows.
pub async fn compare(job: &Job) -> Result<u64, Stop> {
    let buckets = sums::bucket_count(job.pair.estimated_rows);
    let (mut before, mut lsn, rows) = scan(job, Role::Publisher, buckets).await?;
    let (mut subscriber, ..) = scan(job, Role::Subscriber, buckets).await?;
    job.compared(rows);
    let mut open = sums::open(&before, &subscriber, &before);
    if open.is_empty() {
        return Ok(rows);
    }
    for scans in 0..MAX_SCANS {
        job.applied(lsn).await?;
        (subscriber, ..) = scan(job, Role::Subscriber, buckets).await?;
        let (after, after_lsn, _) = scan(job, Role::Publisher, buckets).await?;
        // A bucket that was equal once stays closed: its rows were right at that moment.
        let now = sums::open(&before, &subscriber, &after);
        let was = open.len();
        open.retain(|bucket| now.contains(bucket));
        (before, lsn) = (after, after_lsn);
        let held = sums::groups(&open, &before, &subscriber, GROUP_ROWS).len();
        // More scans would not reduce the buckets further, or would cost more than they save.
        if held <= 1 || (scans > 0 && open.len() * 10 > was * 9) {
            break;
        }
    }
    let mut different = 0;
    for group in sums::groups(&open, &before, &subscriber, GROUP_ROWS) {
        if job.has_reached_limit() {
            break;
        }
        different += settle(job, |role| hashes(job, role, buckets, &group)).await?;
    }
    job.tally.reread(u64::from(different == 0));
    Ok(rows)
}

async fn scan(job: &Job, role: Role, buckets: u32) -> Result<(Buckets, Lsn, u64), Stop> {
    let request = HashRowsRequest { limit: u64::from(buckets), ..job.request() };
    let reply = job.read(role, request).await?;
    Ok((sums::buckets(reply.bucket_hashes), Lsn(reply.lsn), reply.rows))
}

/// The number of rows with each hash, in these buckets.
async fn hashes(
    job: &Job,
    role: Role,
    buckets: u32,
    group: &[u32],
) -> Result<(BTreeMap<i64, u64>, Lsn), Stop> {
    let request = HashRowsRequest { buckets, bucket_set: group.to_vec(), each_row: true, ..job.request() };
    let reply = job.read(role, request).await?;
    Ok((reply.each.into_iter().map(|row| (row.hash, row.count)).collect(), Lsn(reply.lsn)))
}

/// Settles the rows that `count` finds as multisets. The row's hash takes the place of a key, and the number of
/// rows that of the content. Returns the number of differing rows.
pub async fn settle<F>(job: &Job, count: impl Fn(Role) -> F) -> Result<u64, Stop>
where
    F: Future<Output = Result<(BTreeMap<i64, u64>, Lsn), Stop>>,
{
    let (mut before, mut lsn) = count(Role::Publisher).await?;
    let mut open: Option<BTreeMap<i64, Suspect>> = None;
    let mut different = 0;
    loop {
        job.applied(lsn).await?;
        let (subscriber, _) = count(Role::Subscriber).await?;
        let (after, after_lsn) = count(Role::Publisher).await?;
        // The first round determines which rows are suspected.
        let suspects = open.get_or_insert_with(|| {
            let all: BTreeSet<i64> =
                before.keys().chain(subscriber.keys()).chain(after.keys()).copied().collect();
            all.into_iter().map(|hash| (hash, Suspect::default())).collect()
        });
        suspects.retain(|hash, suspect| {
            let of = |side: &BTreeMap<i64, u64>| RowState {
                rows: side
                    .get(hash)
                    .map(|count| i64::try_from(*count).unwrap_or(i64::MAX))
                    .into_iter()
                    .collect(),
                versions: Vec::new(),
            };
            let round = Round { before: of(&before), subscriber: of(&subscriber), after: of(&after) };
            let difference = match suspect.evaluate(&round) {
                Verdict::Equal => return false,
                // Identical rows keep being inserted or deleted, and the subscriber is between the two reads.
                Verdict::Open
                    if suspect.follows()
                        && (round.before.rows < round.subscriber.rows)
                            == (round.subscriber.rows < round.after.rows) =>
                {
                    job.tally.moving(&format!("{}: {}", job.database, job.name()), 1);
                    return false;
                }
                Verdict::Open if suspect.rounds() < MAX_ROUNDS => return true,
                Verdict::Open => Difference::NotReplicated,
                Verdict::Different(difference) => difference,
            };
            let count = |side: &BTreeMap<i64, u64>| side.get(hash).copied().unwrap_or(0);
            let what = match difference {
                Difference::NotReplicated => {
                    format!("its changes do not arrive on {}", job.subscriber.node.name)
                }
                _ => format!(
                    "{} on {}, {} on {}",
                    count(&after),
                    job.publisher.node.name,
                    count(&subscriber),
                    job.subscriber.node.name
                ),
            };
            let rows = count(&after).abs_diff(count(&subscriber)).max(1);
            different += rows;
            let example = format!("row with hash {hash}: {what}");
            job.differs(&vec![hash.to_string()], rows, example);
            false
        });
        if suspects.is_empty() || job.has_reached_limit() {
            return Ok(different);
        }
        (before, lsn) = (after, after_lsn);
        sleep(Duration::from_millis(rand::random_range(10..120))).await;
    }
}
