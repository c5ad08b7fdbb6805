//! Loads one table of a wave: whole and frozen, or in ranges that each commit with their record.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use pgleap_common::units::count;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::SourceTable;
use pgleap_system::error::{Result, StepError};
use pgleap_system::report::Reporter;
use tokio_postgres::Row;

use super::table::{self, Piece, Table, Transaction};

struct WaveTable<'a> {
    table: &'a Table<'a>,
    source: SourceTable,
    relation: u32,
    /// Of the snapshot.
    lsn: String,
}

/// `waiting` is the table's row of the view with that name.
pub(super) async fn load(table: &Table<'_>, waiting: &Row, range_size: u64, report: &Reporter) -> Result<()> {
    let (target, meter, size) =
        (table.loader.target, table.loader.meter, waiting.get::<_, i64>("bytes").unsigned_abs());
    let this = WaveTable {
        table,
        source: table.describe().await?,
        relation: waiting.get("relation"),
        lsn: Lsn(table.loader.snapshot.lsn).to_string(),
    };
    let WaveTable { source, relation, lsn, .. } = &this;
    let open = "SELECT {copy}.check_columns($1, $2), {copy}.open_table($1, $3)";
    target.query(open, &[relation, &source.columns, &waiting.get::<_, &str>("task")]).await?;
    if !source.is_populated {
        target.query("SELECT {copy}.empty($1), {copy}.close_table($1, $2, false)", &[relation, lsn]).await?;
    } else if let Some(pages) = table::range_pages(source, range_size) {
        let finished = this.finished_ranges().await?;
        if !finished.is_empty() {
            report.log(
                "pgleap",
                format!("kept {} of {}", count(finished.len(), "range", "ranges"), table.label),
            );
        }
        let pages = finished.first().map_or(pages, |row| row.get("pages"));
        let rows = finished.iter().map(|row| row.get::<_, i64>("rows").unsigned_abs()).sum();
        let finished = BTreeSet::from_iter(finished.iter().map(|row| row.get::<_, u32>("first_page")));
        let due = table::first_pages(source, pages).filter(|first| !finished.contains(first));
        let due = due.map(|first_page| Piece::Range { first_page, pages }).collect();
        table.copy(source, due, &this, &meter.line(table.label.clone(), size, (rows, source.rows))).await?;
        target.query("SELECT {copy}.close_table($1, $2, true)", &[relation, lsn]).await?;
    } else {
        let line = meter.line(table.label.clone(), size, (0, source.rows));
        table.copy(source, vec![Piece::Whole], &this, &line).await?;
    }
    meter.table_done(size);
    Ok(())
}

impl WaveTable<'_> {
    /// Ranges of another file, or with other columns, cannot be combined.
    fn version(&self) -> String {
        let SourceTable { oid, file, columns, .. } = &self.source;
        blake3::hash(format!("{oid} {file} {columns:?}").as_bytes()).to_string()
    }

    /// Keeps the ranges of an earlier snapshot whose rows have not changed since.
    async fn finished_ranges(&self) -> Result<Vec<Row>> {
        let (WaveTable { table, relation, lsn, .. }, target) = (self, self.table.loader.target);
        let sql = "SELECT first_page, pages, rows, horizon FROM {copy}.pieces \
            WHERE relation = $1 AND lsn::text <> $2 AND version = $3";
        let verify = |row: Row| async move {
            let first_page = row.get(0);
            if table.count_unchanged(first_page, row.get(1), row.get(3)).await? == row.get::<_, i64>(2) {
                let keep =
                    "UPDATE {copy}.pieces SET lsn = $3::text::pg_lsn WHERE relation = $1 AND first_page = $2";
                target.query(keep, &[relation, &first_page, lsn]).await?;
            }
            Ok::<(), StepError>(())
        };
        let earlier = target.query(sql, &[relation, lsn, &self.version()]).await?;
        stream::iter(earlier).map(verify).buffer_unordered(table.loader.jobs).try_collect::<()>().await?;
        target.query("SELECT {copy}.drop_outdated($1, $2)", &[relation, lsn]).await?;
        target
            .query("SELECT first_page, pages, rows FROM {copy}.pieces WHERE relation = $1", &[relation])
            .await
    }
}

/// `open_table` has hidden the table's code.
impl Transaction for WaveTable<'_> {
    fn truncates(&self, piece: Piece) -> bool {
        piece == Piece::Whole
    }

    fn before(&self, piece: Piece) -> String {
        match piece {
            Piece::Whole => {
                format!("SELECT {}.empty({})", self.table.loader.target.fill("{copy}"), self.relation)
            }
            Piece::Range { .. } => String::new(),
        }
    }

    fn after(&self, piece: Piece, rows: u64) -> String {
        let (WaveTable { relation, lsn, .. }, loader) = (self, self.table.loader);
        let schema = loader.target.fill("{copy}");
        match piece {
            Piece::Whole => format!("SELECT {schema}.close_table({relation}, '{lsn}', true)"),
            Piece::Range { first_page, pages } => format!(
                "INSERT INTO {schema}.pieces VALUES ({relation}, {first_page}, {pages}, '{}', {rows}, '{lsn}', {})",
                self.version(),
                loader.snapshot.horizon
            ),
        }
    }
}
