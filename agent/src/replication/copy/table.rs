//! Moves the rows of one table, whole or in ranges of pages. A wave and a resynchronization both use it.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt, TryStreamExt, stream};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::sql::{ident, literal};
use pgleap_proto::traffic::{CopySnapshot, PieceRequest, SourceTable};
use pgleap_system::error::{Code, Result, StepError};
use tokio::sync::Semaphore;

use super::meter::{Line, Meter};
use super::reader;
use super::source::Source;
use super::target::{Target, failure};

/// A piece yields to DDL this often before its table has to wait for a later snapshot.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the tables of one snapshot share.
pub struct Loader<'a> {
    pub target: &'a Target<'a>,
    pub meter: &'a Meter,
    pub source: &'a Source,
    pub snapshot: &'a CopySnapshot,
    pub jobs: usize,
    encoding: String,
    permits: Semaphore,
}

impl<'a> Loader<'a> {
    pub async fn new(
        target: &'a Target<'a>,
        meter: &'a Meter,
        (source, snapshot): (&'a Source, &'a CopySnapshot),
        jobs: usize,
    ) -> Result<Loader<'a>> {
        let encoding = target.value("SELECT getdatabaseencoding()::text").await?;
        Ok(Loader { target, meter, source, snapshot, jobs, encoding, permits: Semaphore::new(jobs) })
    }
}

/// The rows of one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Piece {
    Whole,
    Range { first_page: u32, pages: u32 },
}

/// The number of pages in each range, unless the table is one piece.
pub fn range_pages(table: &SourceTable, range_size: u64) -> Option<u32> {
    (table.can_split && table.bytes > range_size).then(|| {
        let ranges = u32::try_from(table.bytes.div_ceil(range_size.max(1))).unwrap_or(u32::MAX);
        table.pages.div_ceil(ranges).max(1)
    })
}

/// The first page of each range.
pub fn first_pages(table: &SourceTable, pages: u32) -> impl Iterator<Item = u32> + use<> {
    (0..table.pages).step_by(pages as usize)
}

/// The statements around `COPY` in the transaction of a piece. They have to keep it from running code of users.
pub trait Transaction: Sync {
    /// Whether `before` truncates the table, which permits `FREEZE`.
    fn truncates(&self, piece: Piece) -> bool;
    fn before(&self, piece: Piece) -> String;
    /// In ASCII, because the session then has the encoding of the rows.
    fn after(&self, piece: Piece, rows: u64) -> String;
}

pub struct Table<'a> {
    pub loader: &'a Loader<'a>,
    pub label: String,
    request: PieceRequest,
}

impl<'a> Table<'a> {
    pub fn new(loader: &'a Loader<'a>, schema: String, table: String) -> Table<'a> {
        let (snapshot, encoding) = (Some(loader.source.of(loader.snapshot)), loader.encoding.clone());
        let label = format!("{schema}.{table}");
        Table {
            loader,
            label,
            request: PieceRequest { snapshot, schema, table, encoding, ..PieceRequest::default() },
        }
    }

    pub async fn describe(&self) -> Result<SourceTable> {
        let source = self.loader.source;
        self.retried(|| async { source.reply(source.client().describe_table(self.request.clone()).await) })
            .await
    }

    /// See [`reader::count_unchanged`].
    pub async fn count_unchanged(&self, first_page: u32, pages: u32, horizon: u32) -> Result<i64> {
        let (source, request) =
            (self.loader.source, PieceRequest { first_page, pages, horizon, ..self.request.clone() });
        let count = || async { source.reply(source.client().count_unchanged(request.clone()).await) };
        Ok(self.retried(count).await?.rows)
    }

    /// Copies the pieces in parallel.
    pub async fn copy(
        &self,
        table: &SourceTable,
        pieces: Vec<Piece>,
        transaction: &impl Transaction,
        line: &Line<'_>,
    ) -> Result<()> {
        stream::iter(pieces)
            .map(|piece| self.retried(move || self.piece(table, piece, transaction, line)))
            .buffer_unordered(self.loader.jobs)
            .try_collect()
            .await
    }

    async fn retried<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T> {
        let _permit = self.loader.permits.acquire().await;
        for _ in 1..MAX_ATTEMPTS {
            match attempt().await {
                Err(error)
                    if error.is_transient()
                        && !error.is_peer_unavailable()
                        && !error.is(Code::ServerDown) =>
                {
                    self.loader.source.renew(self.loader.snapshot).await?;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
        attempt().await
    }

    async fn piece(
        &self,
        table: &SourceTable,
        piece: Piece,
        transaction: &impl Transaction,
        line: &Line<'_>,
    ) -> Result<()> {
        let Loader { target, source, encoding, .. } = self.loader;
        // An older version would misread newer values, such as an infinite interval.
        let binary = table.is_binary_safe
            && source.node.major <= target.node.major
            && (!table.has_user_types || PgVersion(target.node.major).has(Feature::PortableContainers));
        let (session, (columns, format)) =
            (target.session().await?, reader::columns_and_format(table, binary));
        let name = format!("{}.{}", ident(&self.request.schema), ident(&self.request.table));
        let copy = format!(
            "COPY {name} {columns} FROM STDIN (FORMAT {format}, FREEZE {})",
            transaction.truncates(piece)
        );
        let copy = session.prepare(&copy).await.map_err(failure)?;
        let begin = format!(
            "BEGIN; {}; SET LOCAL client_encoding = {}",
            transaction.before(piece),
            literal(encoding)
        );
        session.batch_execute(&begin).await.map_err(failure)?;

        let (first_page, pages) = match piece {
            Piece::Whole => (0, 0),
            Piece::Range { first_page, pages } => (first_page, pages),
        };
        let request = PieceRequest { first_page, pages, binary, ..self.request.clone() };
        let mut batches = source.reply(source.client().read_piece(request).await)?;
        let mut sink = pin!(session.copy_in(&copy).await.map_err(failure)?);
        loop {
            let batch = batches.message().await.map_err(|status| source.error(&status))?;
            let batch = batch.ok_or_else(|| {
                StepError::new(Code::PeerAgentUnreachable, "the rows have ended unexpectedly")
            })?;
            if batch.data.is_empty() {
                break;
            }
            line.pass(batch.rows, batch.data.len() as u64).await;
            sink.send(Bytes::from(batch.data)).await.map_err(failure)?;
        }
        let rows = sink.finish().await.map_err(failure)?;
        session
            .batch_execute(&format!("{}; COMMIT", transaction.after(piece, rows)))
            .await
            .map_err(failure)?;
        target.release(session);
        Ok(())
    }
}
