//! Reads a table on both clusters in ranges of pages, each in its own snapshot, and keeps the unmatched rows.
//!
//! A pass sees exactly once each row that is not written while it runs. It may see any other row never or repeatedly.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsReply, HashRowsRequest, PageRange, TableStorage};
use pgleap_system::error::WithContext;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::job::{Job, Role, Stop};
use super::located::{self, MAX_PAGES};
use super::record::Progress;
use super::spool::write_at;
use super::suspects::GROUP_ROWS;
use super::unmatched::{Merge, Run, Unmatched, encode_run};

/// Rows of both clusters to keep in memory. Each takes 24 bytes.
const MAX_PENDING_ROWS: usize = 2_000_000;
/// The most work that is repeated after a crash.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// For a table without statistics.
const DEFAULT_ROWS_PER_PAGE: f64 = 100.0;

/// The state of one pass over both clusters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Pass {
    /// At the start, by [`Role`]. Pages that are added later have only rows that were written since.
    storage: [TableStorage; 2],
    next_page: u64,
    /// Read on the publisher.
    rows: u64,
    runs: Vec<Run>,
}

/// The passes over one table.
pub struct Scan<'a> {
    pub job: &'a Job,
    progress: &'a Progress,
    /// Number of ranges to read at the same time.
    parallel: usize,
    file: Arc<File>,
    passes: Vec<Pass>,
}

/// The outcome of an access to a file of row hashes.
pub fn stored<T>(outcome: io::Result<T>) -> Result<T, Stop> {
    outcome.with_context(|| "could not use the row hashes in the state directory").map_err(Stop::Fatal)
}

impl<'a> Scan<'a> {
    /// Continues where an interrupted comparison was.
    pub fn open(job: &'a Job, progress: &'a Progress, parallel: usize) -> Result<Scan<'a>, Stop> {
        let (file, passes) = stored(progress.passes((&job.database, &job.name())))?;
        let mut scan = Scan { job, progress, parallel, file: Arc::new(file), passes };
        if stored(scan.file.metadata())?.len() < scan.file_end() {
            scan.passes.clear();
        }
        job.compared(scan.rows());
        Ok(scan)
    }

    /// The publisher's rows in the first pass.
    pub fn rows(&self) -> u64 {
        self.passes.first().map_or(0, |pass| pass.rows)
    }

    /// The first pass has seen every row that a transaction with a lower ID had written on the publisher.
    pub fn horizon(&self) -> u64 {
        self.passes.first().map_or(0, |pass| pass.storage[Role::Publisher as usize].horizon)
    }

    /// Fails unless the reply is about the table as the first pass has found it.
    pub fn check(&self, role: Role, reply: &HashRowsReply) -> Result<(), Stop> {
        let first = self.passes.first().map(|pass| &pass.storage[role as usize]);
        match &reply.storage {
            Some(now) if first.is_none_or(|first| first.version == now.version) => Ok(()),
            _ => Err(Stop::Rewritten),
        }
    }

    /// Reads rows by their location.
    pub async fn read(&self, role: Role, request: HashRowsRequest) -> Result<HashRowsReply, Stop> {
        let reply = self.job.read(role, request).await?;
        self.check(role, &reply).map(|()| reply)
    }

    pub async fn read_pages(&self, role: Role, pages: PageRange) -> Result<HashRowsReply, Stop> {
        self.read(role, HashRowsRequest { pages: Some(pages), ..self.job.request() }).await
    }

    /// The table's present storage, and the node's position.
    pub async fn storage(&self, role: Role) -> Result<(TableStorage, Lsn), Stop> {
        let reply = self.read_pages(role, PageRange::default()).await?;
        Ok((reply.storage.unwrap_or_default(), Lsn(reply.lsn)))
    }

    /// Cuts these pages into ranges that have about the rows of a chunk.
    pub fn ranges(&self, mut start: u64, end: u64) -> BoxStream<'a, PageRange> {
        let job = self.job;
        let density = job.pair.estimated_rows / job.pair.pages.max(1) as f64;
        let density = if density > 0.0 { density.max(1.0) } else { DEFAULT_ROWS_PER_PAGE };
        let next = move || {
            let pages = ((job.chunk.rows() as f64 / density) as u64).clamp(1, MAX_PAGES);
            let range = PageRange { start, end: end.min(start + pages) };
            start = range.end;
            (range.start < end).then_some(range)
        };
        stream::iter(std::iter::from_fn(next)).boxed()
    }

    /// Completes the pass with this index.
    pub async fn pass(&mut self, index: usize) -> Result<(), Stop> {
        if index == self.passes.len() {
            let (publisher, lsn) = self.storage(Role::Publisher).await?;
            self.job.applied(lsn).await?;
            let (subscriber, _) = self.storage(Role::Subscriber).await?;
            self.passes.push(Pass {
                storage: [publisher, subscriber],
                next_page: 0,
                rows: 0,
                runs: Vec::new(),
            });
        }
        let mut pass = self.passes[index].clone();
        while pass.storage.iter().any(|storage| pass.next_page < storage.pages) {
            let mut pending = Vec::new();
            let outcome = self.read_until_checkpoint(&mut pass, index == 0, &mut pending).await;
            let run = stored(self.write_run(pending).await)?;
            pass.runs.extend((!run.is_empty()).then_some(run));
            self.passes[index] = pass.clone();
            self.progress
                .save_passes((&self.job.database, &self.job.name()), &self.passes)
                .map_err(Stop::Fatal)?;
            outcome?;
        }
        Ok(())
    }

    async fn read_until_checkpoint(
        &self,
        pass: &mut Pass,
        is_first: bool,
        pending: &mut Vec<Unmatched>,
    ) -> Result<(), Stop> {
        let ends = pass.storage.each_ref().map(|storage| storage.pages);
        let both = |range: PageRange| async move {
            let read = |role: Role| {
                self.read_pages(role, PageRange { end: range.end.min(ends[role as usize]), ..range })
            };
            Ok::<_, Stop>((range.end, tokio::try_join!(read(Role::Publisher), read(Role::Subscriber))?))
        };
        let started = Instant::now();
        // The ranges in progress are completed, so that no page is read again.
        let is_due = CancellationToken::new();
        let ranges = self.ranges(pass.next_page, ends[0].max(ends[1])).take_until(is_due.cancelled());
        let mut replies = ranges.map(both).buffered(self.parallel).boxed();
        while let Some((end, (publisher, subscriber))) = replies.try_next().await? {
            for (reply, surplus) in [(&publisher, 1), (&subscriber, -1)] {
                pending.extend(located::rows(reply).map(|(hash, tid)| Unmatched { hash, surplus, tid }));
            }
            pass.next_page = end;
            pass.rows += publisher.rows;
            self.job.compared(if is_first { publisher.rows } else { 0 });
            if pending.len() >= MAX_PENDING_ROWS || started.elapsed() >= CHECKPOINT_INTERVAL {
                is_due.cancel();
            }
        }
        Ok(())
    }

    fn file_end(&self) -> u64 {
        self.passes.iter().filter_map(|pass| pass.runs.last()).map(|run| run.end).max().unwrap_or(0)
    }

    async fn write_run(&self, rows: Vec<Unmatched>) -> io::Result<Run> {
        let bytes = spawn_blocking(move || encode_run(rows)).await?;
        // Not in another thread, which could outlive a canceled comparison and overwrite a run of the next one.
        let run = write_at(&self.file, &bytes, self.file_end())?;
        let file = self.file.clone();
        spawn_blocking(move || file.sync_data()).await??;
        Ok(run)
    }

    /// The rows that are unmatched in each of the first `passes`, in groups.
    pub fn unmatched(&self, passes: usize) -> BoxStream<'static, Result<Vec<Unmatched>, Stop>> {
        let (out, groups) = mpsc::channel(1);
        let file = self.file.clone();
        let passes = self.passes[..passes].to_vec();
        let merged = spawn_blocking(move || {
            let merges = passes.iter().map(|pass| Merge::new(&file, &pass.runs));
            let mut earlier = merges.collect::<io::Result<Vec<_>>>()?;
            let mut group = Vec::new();
            let Some(mut last) = earlier.pop() else { return Ok(group) };
            'rows: while let Some(row) = last.next_upto(i64::MAX)? {
                for pass in &mut earlier {
                    if !pass.contains(row.hash)? {
                        continue 'rows;
                    }
                }
                group.push(row);
                if group.len() == GROUP_ROWS && out.blocking_send(Ok(std::mem::take(&mut group))).is_err() {
                    break;
                }
            }
            Ok(group)
        });
        let rest = async { stored(merged.await.unwrap_or_else(|panic| Err(io::Error::from(panic)))) };
        ReceiverStream::new(groups).chain(stream::once(rest)).boxed()
    }
}
