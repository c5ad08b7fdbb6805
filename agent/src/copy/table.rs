//! Loads one table: whole and frozen, or in ranges of pages.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt, TryStreamExt, stream};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::units::count;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{PieceRequest, SourceTable};
use tokio_postgres::Row;

use super::meter::Line;
use super::target::failure;
use super::wave::Loader;
use super::{is_transient, reader};
use crate::error::{Code, Result, StepError};
use crate::pg::sql::{ident, literal};

/// A piece yields to DDL this often before its table is left to a later wave.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Table<'a> {
    loader: &'a Loader<'a>,
    pub relation: u32,
    pub label: String,
    task: String,
    size: u64,
    request: PieceRequest,
}

/// Ranges of another file, or with other columns, cannot be combined.
fn version(source: &SourceTable) -> String {
    blake3::hash(format!("{} {} {:?}", source.oid, source.file, source.columns).as_bytes()).to_string()
}

impl<'a> Table<'a> {
    pub fn new(loader: &'a Loader<'a>, row: &Row) -> Table<'a> {
        let (snapshot, encoding) = (Some(loader.source.of(loader.snapshot)), loader.encoding.clone());
        let request = PieceRequest {
            snapshot,
            schema: row.get("of_schema"),
            table: row.get("name"),
            encoding,
            ..PieceRequest::default()
        };
        let label = format!("{}.{}", request.schema, request.table);
        Table {
            loader,
            relation: row.get("relation"),
            label,
            task: row.get("task"),
            size: row.get::<_, i64>("bytes").unsigned_abs(),
            request,
        }
    }

    fn lsn(&self) -> String {
        Lsn(self.loader.snapshot.lsn).to_string()
    }

    pub async fn load(&self) -> Result<()> {
        let Loader { target, source, meter, options, jobs, .. } = self.loader;
        let table = &self
            .retried(|| async { source.reply(source.client().describe_table(self.request.clone()).await) })
            .await?;
        target
            .query(
                "SELECT {copy}.check_columns($1, $2), {copy}.open_table($1, $3)",
                &[&self.relation, &table.columns, &self.task],
            )
            .await?;
        if !table.is_populated {
            target
                .query(
                    "SELECT {copy}.empty($1), {copy}.close_table($1, $2, false)",
                    &[&self.relation, &self.lsn()],
                )
                .await?;
        } else if table.can_split && table.bytes > options.range_size {
            let finished = self.finished_ranges(table).await?;
            let ranges = u32::try_from(table.bytes.div_ceil(options.range_size)).unwrap_or(u32::MAX);
            let pages = finished.first().map_or(table.pages.div_ceil(ranges).max(1), |row| row.get("pages"));
            let rows = finished.iter().map(|row| row.get::<_, i64>("rows").unsigned_abs()).sum();
            let (line, finished) = (
                &meter.line(self.label.clone(), self.size, (rows, table.rows)),
                BTreeSet::from_iter(finished.iter().map(|row| row.get::<_, u32>("first_page"))),
            );
            let due = Vec::from_iter(
                (0..table.pages).step_by(pages as usize).filter(|first| !finished.contains(first)),
            );
            stream::iter(due)
                .map(|first| self.retried(move || self.piece(table, (first, pages), line)))
                .buffer_unordered(*jobs)
                .try_collect::<()>()
                .await?;
            target.query("SELECT {copy}.close_table($1, $2, true)", &[&self.relation, &self.lsn()]).await?;
        } else {
            let line = &meter.line(self.label.clone(), self.size, (0, table.rows));
            self.retried(|| self.piece(table, (0, 0), line)).await?;
        }
        meter.table_done(self.size);
        Ok(())
    }

    /// Keeps the ranges of an earlier snapshot whose rows have not changed since.
    async fn finished_ranges(&self, table: &SourceTable) -> Result<Vec<Row>> {
        let (Loader { cx, target, source, .. }, lsn) = (self.loader, &self.lsn());
        let sql = "SELECT first_page, pages, rows, horizon FROM {copy}.pieces WHERE relation = $1 AND lsn::text <> $2 AND version = $3";
        let verify = |row: Row| async move {
            let request = PieceRequest {
                first_page: row.get(0),
                pages: row.get(1),
                horizon: row.get(3),
                ..self.request.clone()
            };
            if self
                .retried(|| async { source.reply(source.client().count_unchanged(request.clone()).await) })
                .await?
                .rows
                == row.get::<_, i64>(2)
            {
                target.query("UPDATE {copy}.pieces SET lsn = $3::text::pg_lsn WHERE relation = $1 AND first_page = $2", &[&self.relation, &request.first_page, lsn]).await?;
            }
            Ok::<(), StepError>(())
        };
        let earlier = target.query(sql, &[&self.relation, lsn, &version(table)]).await?;
        stream::iter(earlier).map(verify).buffer_unordered(self.loader.jobs).try_collect::<()>().await?;
        target.query("SELECT {copy}.drop_outdated($1, $2)", &[&self.relation, lsn]).await?;
        let kept = target
            .query("SELECT first_page, pages, rows FROM {copy}.pieces WHERE relation = $1", &[&self.relation])
            .await?;
        if !kept.is_empty() {
            cx.report
                .log("pgleap", format!("kept {} of {}", count(kept.len(), "range", "ranges"), self.label));
        }
        Ok(kept)
    }

    async fn retried<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T> {
        let _permit = self.loader.permits.acquire().await;
        for _ in 1..MAX_ATTEMPTS {
            match attempt().await {
                Err(error)
                    if is_transient(&error)
                        && !error.is(Code::PeerAgentUnreachable)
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

    /// One transaction has the rows and the record of them.
    async fn piece(
        &self,
        table: &SourceTable,
        (first_page, pages): (u32, u32),
        line: &Line<'_>,
    ) -> Result<()> {
        let (Loader { target, source, snapshot, encoding, .. }, relation) = (self.loader, self.relation);
        let binary = table.is_binary_safe
            && (!table.has_user_types || PgVersion(target.node.major).has(Feature::PortableContainers));
        let (session, schema, (columns, format)) =
            (target.session().await?, target.fill("{copy}"), reader::columns_and_format(table, binary));
        let name = format!("{}.{}", ident(&self.request.schema), ident(&self.request.table));
        let copy = session
            .prepare(&format!("COPY {name} {columns} FROM STDIN (FORMAT {format}, FREEZE {})", pages == 0))
            .await
            .map_err(failure)?;
        let prepare = format!(
            "BEGIN; SELECT {schema}.empty({relation}) WHERE {pages} = 0; SET LOCAL client_encoding = {}",
            literal(encoding)
        );
        session.batch_execute(&prepare).await.map_err(failure)?;

        let mut batches = source.reply(
            source
                .client()
                .read_piece(PieceRequest { first_page, pages, binary, ..self.request.clone() })
                .await,
        )?;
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
        let (rows, lsn) = (sink.finish().await.map_err(failure)?, self.lsn());
        let record = match pages {
            0 => format!("SELECT {schema}.close_table({relation}, '{lsn}', true)"),
            _ => format!(
                "INSERT INTO {schema}.pieces VALUES ({relation}, {first_page}, {pages}, '{}', {rows}, '{lsn}', {})",
                version(table),
                snapshot.horizon
            ),
        };
        session.batch_execute(&format!("{record}; COMMIT")).await.map_err(failure)?;
        target.release(session);
        Ok(())
    }
}
