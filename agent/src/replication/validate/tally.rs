//! Counts what was compared, collects the differences, and reports progress.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgleap_proto::step::{TableDifference, ValidatedOutput};
use pgleap_system::report::Reporter;

use super::side::Throttle;
use tokio::time::Instant;

/// Time between two progress events.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Number of examples to keep for each table.
const MAX_EXAMPLES: usize = 10;

/// The counts, shared by all parts of a comparison.
pub struct Tally {
    report: Reporter,
    throttle: Option<Throttle>,
    /// Estimated rows of all tables of the databases listed so far.
    expected: AtomicU64,
    tables: AtomicU64,
    tables_expected: AtomicU64,
    rows: AtomicU64,
    chunks: AtomicU64,
    reread: AtomicU64,
    moving: AtomicU64,
    found: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    differing: BTreeMap<(String, String), TableDifference>,
    notes: Vec<String>,
    reported: Option<Instant>,
}

impl Tally {
    /// A tally with all counts at zero.
    pub fn new(report: Reporter, throttle: Option<Throttle>) -> Tally {
        Tally {
            report,
            throttle,
            expected: AtomicU64::default(),
            tables: AtomicU64::default(),
            tables_expected: AtomicU64::default(),
            rows: AtomicU64::default(),
            chunks: AtomicU64::default(),
            reread: AtomicU64::default(),
            moving: AtomicU64::default(),
            found: Mutex::default(),
        }
    }

    /// Counts what was compared before an interruption.
    pub fn earlier(&self, tables: u64, rows: u64) {
        for (count, more) in [
            (&self.tables, tables),
            (&self.tables_expected, tables),
            (&self.rows, rows),
            (&self.expected, rows),
        ] {
            count.fetch_add(more, Relaxed);
        }
    }

    /// Announces more tables to compare, with about this many rows.
    pub fn expect(&self, tables: usize, rows: f64) {
        self.tables_expected.fetch_add(tables as u64, Relaxed);
        // The cast saturates, and an estimate is never negative here.
        self.expected.fetch_add(rows as u64, Relaxed);
    }

    /// Counts a compared part of a table.
    pub fn compared(&self, what: &str, rows: u64) {
        self.rows.fetch_add(rows, Relaxed);
        self.chunks.fetch_add(1, Relaxed);
        self.progress(what, false);
    }

    /// Takes back rows that are compared again.
    pub fn retract(&self, rows: u64) {
        self.rows.fetch_sub(rows, Relaxed);
    }

    /// Counts a finished table.
    pub fn finished(&self, what: &str) {
        self.tables.fetch_add(1, Relaxed);
        self.progress(what, self.tables.load(Relaxed) == self.tables_expected.load(Relaxed));
    }

    /// Discards the result of a finished table, which is compared again.
    pub fn forget(&self, database: &str, table: &str) {
        self.tables.fetch_sub(1, Relaxed);
        self.tables_expected.fetch_sub(1, Relaxed);
        self.lock().differing.remove(&(database.to_owned(), table.to_owned()));
    }

    /// Counts parts that differed at first and turned out equal.
    pub fn reread(&self, parts: u64) {
        self.reread.fetch_add(parts, Relaxed);
    }

    /// Counts rows that are replicated, but change too often to be read equal.
    pub fn moving(&self, what: &str, rows: u64) {
        self.moving.fetch_add(rows, Relaxed);
        let line = format!(
            "{what}: {} too often to be compared; all changes arrive",
            pgleap_common::units::count(rows, "row changes", "rows change")
        );
        self.report.log("pgleap", line);
    }

    /// Records a difference: this many more rows of the table (0 if it concerns the whole table), and an
    /// example.
    pub fn differs(&self, database: &str, table: &str, rows: u64, example: Option<String>) {
        let mut found = self.lock();
        let entry = found.differing.entry((database.to_owned(), table.to_owned())).or_default();
        if entry.table.is_empty() {
            (entry.database, entry.table) = (database.to_owned(), table.to_owned());
        }
        entry.rows += rows;
        let Some(example) =
            example.filter(|e| entry.examples.len() < MAX_EXAMPLES && !entry.examples.contains(e))
        else {
            return;
        };
        entry.examples.push(example.clone());
        drop(found);
        self.report.log("pgleap", format!("DIFFERENT: {database}: {table}: {example}"));
    }

    /// Number of rows of the table that are known to differ.
    pub fn different_rows(&self, database: &str, table: &str) -> u64 {
        self.lock().differing.get(&(database.to_owned(), table.to_owned())).map_or(0, |entry| entry.rows)
    }

    /// Adds a note for the operator, once.
    pub fn note(&self, note: String) {
        let mut found = self.lock();
        if !found.notes.contains(&note) {
            found.notes.push(note.clone());
            drop(found);
            self.report.log("pgleap", note);
        }
    }

    /// Moves the differences of a table to the notes. The operator should know them, but they do not fail the
    /// validation.
    pub fn demote_to_note(&self, database: &str, table: &str, why: &str) {
        let found = self.lock().differing.remove(&(database.to_owned(), table.to_owned()));
        if let Some(difference) = found {
            let rows = pgleap_common::units::count(difference.rows, "row differs", "rows differ");
            self.note(format!("{database}: {table}: {rows}: {why}"));
        }
    }

    /// The result.
    pub fn output(&self) -> ValidatedOutput {
        let found = self.lock();
        ValidatedOutput {
            tables: self.tables.load(Relaxed),
            rows: self.rows.load(Relaxed),
            chunks: self.chunks.load(Relaxed),
            reread: self.reread.load(Relaxed),
            differing: found.differing.values().cloned().collect(),
            moving: self.moving.load(Relaxed),
            notes: found.notes.clone(),
            scope: String::new(),
        }
    }

    fn progress(&self, what: &str, always: bool) {
        let mut found = self.lock();
        if !always && found.reported.is_some_and(|at| at.elapsed() < PROGRESS_INTERVAL) {
            return;
        }
        found.reported = Some(Instant::now());
        let differing = found.differing.len();
        drop(found);
        let (tables, of) = (self.tables.load(Relaxed), self.tables_expected.load(Relaxed));
        let rows = self.rows.load(Relaxed);
        let mut message =
            format!("{tables} of {of} tables, {} parts read again; {what}", self.reread.load(Relaxed));
        if differing > 0 {
            message.push_str(&format!(
                "; {}",
                pgleap_common::units::count(differing, "table differs", "tables differ")
            ));
        }
        if let Some(Ok(rate @ 1..)) = self.throttle.as_ref().map(Throttle::rate) {
            message.push_str(&format!("; throttled to {}/s", pgleap_common::units::bytes(rate)));
        }
        // The estimate may be too low. The progress never exceeds the expected number.
        let expected = self.expected.load(Relaxed).max(rows);
        self.report.progress(rows, expected, "rows", message);
    }

    fn lock(&self) -> MutexGuard<'_, Findings> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
