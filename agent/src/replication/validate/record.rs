//! Records of comparisons in the state directory: the progress of the current one, so that it can be resumed after
//! an interruption, and the results of the latest ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgleap_host::state::records::{self, Record};
use pgleap_proto::step::ValidatedOutput;
use pgleap_proto::traffic::Comparison;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::identity::Identities;
use super::keyed::Segment;
use super::scan::Pass;
use super::scope::Scope;

/// Time between two writes of the progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Name of the record of a comparison that has not ended.
const UNFINISHED: &str = "unfinished";
/// The same for the step, which a user's comparison does not replace.
const UNFINISHED_STEP: &str = "step";
/// Names of the latest results: of everything, of a part, and of a step that has compared only a part.
const RESULTS: [&str; 3] = ["whole", "part", "sample"];
/// Number of differing tables that a status reply names.
const MAX_NAMED_TABLES: usize = 10;

/// The progress of a comparison. Only tables without a difference count, so that differences are checked
/// again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Unfinished {
    scope: Scope,
    tables: u64,
    rows: u64,
    /// Finished tables, by database.
    finished: BTreeMap<String, BTreeSet<String>>,
    /// Tables in progress, by database and name.
    left: BTreeMap<String, BTreeMap<String, Remaining>>,
    /// Tables in progress that are read by pages, by [`table_id`].
    #[serde(default)]
    passes: BTreeMap<String, Vec<Pass>>,
    /// For the step: identifies the two primaries.
    #[serde(default)]
    primaries: String,
    /// What the names in this record stand for, by database.
    #[serde(default)]
    identities: BTreeMap<String, Identities>,
}

/// What is left of a table.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Remaining {
    segments: Vec<Segment>,
    /// Rows that are compared already.
    rows: u64,
}

impl Record for Unfinished {
    const DIRECTORY: &'static str = "comparisons";
}

/// The result of a comparison.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Completed {
    /// Seconds since 1970.
    at: u64,
    tables: u64,
    rows: u64,
    differing: u64,
    scope: String,
    /// Tables that differed and were not found equal since, by database and name. `None`: only their number
    /// is known.
    #[serde(default)]
    unresolved: Option<BTreeSet<(String, String)>>,
    /// The database, name and OID of those that the subscriber had.
    #[serde(default)]
    oids: Vec<(String, String, u32)>,
}

impl Completed {
    /// Gives the unresolved tables their current names, and forgets those that were dropped.
    fn follow(&mut self, identities: &BTreeMap<String, Identities>) {
        let Some(unresolved) = &mut self.unresolved else { return };
        for (database, tables) in identities {
            let names = BTreeMap::from_iter(tables.iter().map(|(name, identity)| (identity.oid, name)));
            let mut current = Vec::new();
            for (_, name, oid) in self.oids.extract_if(.., |(of, ..)| of == database) {
                if unresolved.remove(&(database.clone(), name.clone())) {
                    // A resynchronization may have recreated it.
                    current.extend(
                        names.get(&oid).copied().or(tables.get_key_value(&name).map(|found| found.0)),
                    );
                }
            }
            unresolved.extend(current.into_iter().map(|name| (database.clone(), name.clone())));
            let known = unresolved.iter().filter(|(of, _)| of == database);
            self.oids.extend(
                known.filter_map(|(of, name)| Some((of.clone(), name.clone(), tables.get(name)?.oid))),
            );
        }
    }
}

impl Record for Completed {
    const DIRECTORY: &'static str = "comparisons";
}

/// The progress of one comparison, in memory and on the disk.
#[derive(Debug, Default)]
pub struct Progress {
    /// State directory and operation. `None`: only in memory.
    place: Option<(PathBuf, String)>,
    /// Whether it was not requested by a user. It then preserves the record of an interrupted comparison.
    pub is_background: bool,
    /// Databases with a gap in replication. Differences in their tables of extensions count like any other.
    pub with_gap: Vec<String>,
    is_step: bool,
    state: Mutex<(Unfinished, Option<Instant>)>,
}

impl Progress {
    /// A comparison that has compared nothing yet.
    pub fn begin(state_dir: &Path, operation: &str, scope: Scope) -> Progress {
        Progress::of(state_dir, operation, Unfinished { scope, ..Unfinished::default() })
    }

    /// The step's comparison. It resumes an interrupted one of the same scope and `primaries`.
    pub fn of_step(state_dir: &Path, operation: &str, scope: Scope, primaries: String) -> Result<Progress> {
        let unfinished = records::load::<Unfinished>(state_dir, operation, UNFINISHED_STEP)?
            .filter(|earlier| earlier.scope == scope && earlier.primaries == primaries)
            .unwrap_or(Unfinished { scope, primaries, ..Unfinished::default() });
        Ok(Progress { is_step: true, ..Progress::of(state_dir, operation, unfinished) })
    }

    fn name(&self) -> &'static str {
        if self.is_step { UNFINISHED_STEP } else { UNFINISHED }
    }

    /// The same comparison, of which only the result is recorded.
    pub fn in_background(self) -> Progress {
        Progress { is_background: true, ..self }
    }

    /// The place for the record of the progress.
    fn resumable(&self) -> Option<&(PathBuf, String)> {
        self.place.as_ref().filter(|_| !self.is_background)
    }

    /// Records the progress now. This replaces the record of an interrupted comparison.
    pub fn flush(&self) -> Result<()> {
        let Some((state_dir, operation)) = self.resumable() else { return Ok(()) };
        let state = self.lock();
        records::save_compact(state_dir, operation, self.name(), &state.0)?;
        remove_hashes(state_dir, operation, self.name(), |id| !state.0.passes.contains_key(id))
    }

    /// The passes over a table so far, and the file for their unmatched rows.
    pub(super) fn passes(&self, table: (&str, &str)) -> io::Result<(File, Vec<Pass>)> {
        let Some((state_dir, operation)) = self.resumable() else {
            return Ok((self.temporary_file()?, Vec::new()));
        };
        let id = table_id(table);
        let path =
            state_dir.join(Unfinished::DIRECTORY).join(operation).join(format!("{id}.{}", self.name()));
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok((file, self.lock().0.passes.get(&id).cloned().unwrap_or_default()))
    }

    /// Records the passes over a table. Without any, its file is removed.
    pub(super) fn save_passes(&self, table: (&str, &str), passes: &[Pass]) -> Result<()> {
        match passes {
            [] => self.lock().0.passes.remove(&table_id(table)),
            _ => self.lock().0.passes.insert(table_id(table), passes.to_vec()),
        };
        self.flush()
    }

    /// A file without a name.
    pub(super) fn temporary_file(&self) -> io::Result<File> {
        self.place.as_ref().map_or_else(tempfile::tempfile, |(state_dir, _)| tempfile::tempfile_in(state_dir))
    }

    /// Removes the record of the progress, so that the comparison cannot be resumed.
    pub fn discard(&self) -> Result<()> {
        self.resumable().map_or(Ok(()), |(state_dir, operation)| remove(state_dir, operation, self.name()))
    }

    /// Resumes an interrupted comparison; `None` if there is none.
    pub fn resume(state_dir: &Path, operation: &str) -> Result<Option<Progress>> {
        let unfinished = records::load(state_dir, operation, UNFINISHED)?;
        Ok(unfinished.map(|unfinished| Progress::of(state_dir, operation, unfinished)))
    }

    fn of(state_dir: &Path, operation: &str, unfinished: Unfinished) -> Progress {
        let place = Some((state_dir.to_owned(), operation.to_owned()));
        Progress { place, state: Mutex::new((unfinished, Some(Instant::now()))), ..Progress::default() }
    }

    /// What the comparison covers.
    pub fn scope(&self) -> Scope {
        self.lock().0.scope.clone()
    }

    /// Numbers of tables and rows that are compared already.
    pub fn compared(&self) -> (u64, u64) {
        let state = self.lock();
        let in_progress: u64 = state.0.left.values().flat_map(BTreeMap::values).map(|left| left.rows).sum();
        (state.0.tables, state.0.rows + in_progress)
    }

    /// Names of the finished tables of a database.
    pub fn finished(&self, database: &str) -> BTreeSet<String> {
        self.lock().0.finished.get(database).cloned().unwrap_or_default()
    }

    /// The parts that are left of a table; `None` if it has not started.
    pub fn left(&self, database: &str, table: &str) -> Option<Vec<Segment>> {
        Some(self.lock().0.left.get(database)?.get(table)?.segments.clone())
    }

    /// Records that the segment of a table has no difference. `all` has the segments with which the table
    /// started.
    pub fn segment(
        &self,
        (database, table): (&str, &str),
        segment: &Segment,
        all: &[Segment],
        rows: u64,
    ) -> Result<()> {
        let mut state = self.lock();
        let tables = state.0.left.entry(database.to_owned()).or_default();
        let left = tables
            .entry(table.to_owned())
            .or_insert_with(|| Remaining { segments: all.to_vec(), ..Remaining::default() });
        left.segments.retain(|other| other != segment);
        left.rows += rows;
        if !left.segments.is_empty() {
            return self.save(state);
        }
        let rows = left.rows;
        self.finish(state, (database, table), rows)
    }

    /// Records that a table without segments has no difference.
    pub fn table(&self, table: (&str, &str), rows: u64) -> Result<()> {
        self.finish(self.lock(), table, rows)
    }

    /// Discards the progress of a table, so that a resumed comparison starts it again.
    pub fn forget(&self, (database, table): (&str, &str)) {
        if let Some(tables) = self.lock().0.left.get_mut(database) {
            tables.remove(table);
        }
    }

    /// Records what the names of a database stand for now. Discards the progress of those that stood for another
    /// table or for none, and returns them.
    pub(super) fn identify(&self, database: &str, now: &Identities) -> BTreeSet<String> {
        let state = &mut self.lock().0;
        let Some(earlier) = state.identities.insert(database.to_owned(), now.clone()) else {
            return BTreeSet::new();
        };
        let names = earlier.keys().chain(now.keys());
        let changed = BTreeSet::from_iter(names.filter(|name| earlier.get(*name) != now.get(*name)).cloned());
        for name in &changed {
            let was_finished = state.finished.get_mut(database).is_some_and(|tables| tables.remove(name));
            state.tables -= u64::from(was_finished);
            state.left.get_mut(database).map(|tables| tables.remove(name));
            state.passes.remove(&table_id((database, name)));
        }
        changed
    }

    /// Records the result, and ends the comparison.
    pub fn end(&self, output: &ValidatedOutput) -> Result<()> {
        let Some((state_dir, operation)) = &self.place else { return Ok(()) };
        let Unfinished { scope, finished, identities, .. } = self.lock().0.clone();
        let is_whole = scope.text().is_empty();
        // Only a comparison of all its rows clears a table that differed.
        let is_cleared = |(database, table): &(String, String)| {
            is_whole
                || scope.is_without_sample()
                    && finished.get(database).is_some_and(|equal| equal.contains(table))
        };
        let remaining = |name: &str| {
            let mut earlier = records::load::<Completed>(state_dir, operation, name).ok()??;
            earlier.follow(&identities);
            earlier.unresolved.as_mut()?.retain(|table| !is_cleared(table));
            Some(earlier)
        };
        let [whole, part, sample] = RESULTS;
        let name = match self.is_step {
            _ if is_whole => whole,
            false => part,
            true => sample,
        };
        let (mut unresolved, oids) =
            remaining(name).and_then(|earlier| Some((earlier.unresolved?, earlier.oids))).unwrap_or_default();
        unresolved.extend(output.differing.iter().map(|one| (one.database.clone(), one.table.clone())));
        let mut ended = Completed {
            at: now(),
            tables: output.tables,
            rows: output.rows,
            differing: output.differing.len() as u64,
            scope: scope.text(),
            unresolved: Some(unresolved),
            oids,
        };
        ended.follow(&identities);
        records::save(state_dir, operation, name, &ended)?;
        for other in RESULTS.into_iter().filter(|other| *other != name) {
            if let Some(earlier) = remaining(other) {
                records::save(state_dir, operation, other, &earlier)?;
            }
        }
        self.discard()
    }

    fn finish(
        &self,
        mut state: MutexGuard<'_, (Unfinished, Option<Instant>)>,
        (database, table): (&str, &str),
        rows: u64,
    ) -> Result<()> {
        state.0.tables += 1;
        state.0.rows += rows;
        if let Some(tables) = state.0.left.get_mut(database) {
            tables.remove(table);
        }
        state.0.finished.entry(database.to_owned()).or_default().insert(table.to_owned());
        self.save(state)
    }

    fn save(&self, mut state: MutexGuard<'_, (Unfinished, Option<Instant>)>) -> Result<()> {
        let Some((state_dir, operation)) = self.resumable() else { return Ok(()) };
        if state.1.is_some_and(|at| at.elapsed() < SAVE_INTERVAL) {
            return Ok(());
        }
        state.1 = Some(Instant::now());
        records::save_compact(state_dir, operation, self.name(), &state.0)
    }

    fn lock(&self) -> MutexGuard<'_, (Unfinished, Option<Instant>)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a comparison of everything has ended since this time, and none of its differences remains.
pub fn is_equal_since(state_dir: &Path, operation: &str, since: u64) -> Result<bool> {
    let whole = records::load::<Completed>(state_dir, operation, RESULTS[0])?;
    Ok(whole
        .is_some_and(|whole| whole.at >= since && whole.unresolved.is_some_and(|tables| tables.is_empty())))
}

/// The latest results of an operation, for its status.
pub fn latest(state_dir: &Path, operation: &str) -> Vec<Comparison> {
    let now = now();
    let read =
        RESULTS.iter().filter_map(|name| records::load::<Completed>(state_dir, operation, name).ok()?);
    let comparison = |Completed { at, tables, rows, differing, scope, unresolved, .. }| Comparison {
        seconds_ago: now.saturating_sub(at),
        tables,
        rows,
        differing,
        scope,
        unresolved: unresolved.as_ref().map(|tables| tables.len() as u64),
        unresolved_tables: unresolved
            .iter()
            .flatten()
            .take(MAX_NAMED_TABLES)
            .map(|(database, table)| format!("{database}: {table}"))
            .collect(),
    };
    read.map(comparison).collect()
}

/// Removes the records of comparisons that have not ended, so that they cannot be resumed.
pub fn interrupt(state_dir: &Path, operation: &str) -> Result<()> {
    [UNFINISHED, UNFINISHED_STEP].iter().try_for_each(|name| remove(state_dir, operation, name))
}

fn remove(state_dir: &Path, operation: &str, name: &str) -> Result<()> {
    remove_hashes(state_dir, operation, name, |_| true)?;
    records::remove::<Unfinished>(state_dir, operation, name)
}

/// Removes files of unmatched rows. Each is named after its [`table_id`] and its comparison's record.
fn remove_hashes(
    state_dir: &Path,
    operation: &str,
    name: &str,
    is_unused: impl Fn(&str) -> bool,
) -> Result<()> {
    let record = records::path::<Unfinished>(state_dir, operation, name)?;
    for file in
        record.parent().and_then(|directory| directory.read_dir().ok()).into_iter().flatten().flatten()
    {
        if file
            .file_name()
            .to_string_lossy()
            .split_once('.')
            .is_some_and(|(id, of)| of == name && is_unused(id))
        {
            let path = file.path();
            durable::remove(&path)
                .with_context(|| format!("could not remove file \"{}\"", path.display()))?;
        }
    }
    Ok(())
}

fn table_id((database, table): (&str, &str)) -> String {
    blake3::hash(format!("{database}\0{table}").as_bytes()).to_string()
}

/// Forgets the differing tables of a database whose copy is dropped.
pub fn forget_database(state_dir: &Path, operation: &str, database: &str) -> Result<()> {
    for name in RESULTS {
        if let Some(mut result) = records::load::<Completed>(state_dir, operation, name)? {
            result.unresolved.iter_mut().for_each(|tables| tables.retain(|(of, _)| of != database));
            records::save(state_dir, operation, name, &result)?;
        }
    }
    Ok(())
}

/// Removes all records of an operation.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    RESULTS.iter().try_for_each(|name| records::remove::<Completed>(state_dir, operation, name))?;
    interrupt(state_dir, operation)
}

/// Seconds since 1970.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::step::TableDifference;

    use super::*;

    #[test]
    fn interrupted_comparison_resumes_with_remaining_segments() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        assert!(Progress::resume(at, "op-1").unwrap().is_none());
        let scope = Scope { tables: vec!["a*".into()], ..Scope::default() };
        let progress = Progress::begin(at, "op-1", scope.clone());
        assert!(Progress::resume(at, "op-1").unwrap().is_none(), "it has not started");
        progress.flush().unwrap();
        // As if the last write were long ago.
        let write_next = || progress.lock().1 = None;
        let segments = crate::replication::validate::keyed::segments(&["5".into(), "9".into()]);
        progress.segment(("d", "large"), &segments[1], &segments, 70).unwrap();
        progress.segment(("d", "wrong"), &segments[0], &segments, 10).unwrap();
        progress.forget(("d", "wrong"));
        write_next();
        progress.table(("d", "small"), 7).unwrap();

        let again = Progress::resume(at, "op-1").unwrap().unwrap();
        assert_eq!(again.scope(), scope);
        assert_eq!(again.finished("d"), BTreeSet::from(["small".into()]));
        assert_eq!(again.left("d", "large").unwrap(), [segments[0].clone(), segments[2].clone()]);
        assert_eq!((again.left("d", "wrong"), again.left("other", "large")), (None, None));
        assert_eq!(again.compared(), (1, 77));
        again.segment(("d", "large"), &segments[0], &segments, 1).unwrap();
        again.segment(("d", "large"), &segments[2], &segments, 1).unwrap();
        assert!(again.finished("d").contains("large"));

        assert!(latest(at, "op-1").is_empty());
        again.end(&ValidatedOutput { tables: 3, rows: 90, ..Default::default() }).unwrap();
        assert!(Progress::resume(at, "op-1").unwrap().is_none());
        let results = latest(at, "op-1");
        assert_eq!((results.len(), results[0].rows, results[0].scope.as_str()), (1, 90, "tables a*"));
        forget(at, "op-1").unwrap();
        assert!(latest(at, "op-1").is_empty());
    }

    #[test]
    fn an_unresolved_table_is_followed_to_its_new_name() {
        let directory = tempfile::tempdir().unwrap();
        let compare = |tables: &[(&str, u32)], table: &str, is_equal: bool| {
            let scope = Scope { tables: vec![table.into()], ..Scope::default() };
            let progress = Progress::begin(directory.path(), "op-1", scope);
            let identity =
                |oid| serde_json::from_value(serde_json::json!({"oid": oid, "version": 1})).unwrap();
            progress
                .identify("d", &tables.iter().map(|&(name, oid)| (name.to_owned(), identity(oid))).collect());
            let mut output = ValidatedOutput::default();
            if is_equal {
                progress.table(("d", table), 1).unwrap();
            } else {
                let (database, table) = ("d".into(), table.into());
                output.differing.push(TableDifference { database, table, ..Default::default() });
            }
            progress.end(&output).unwrap();
            latest(directory.path(), "op-1").remove(0).unresolved_tables
        };
        assert_eq!(compare(&[("a", 1), ("b", 2)], "a", false), ["d: a"]);
        assert_eq!(compare(&[("a", 2), ("b", 1)], "a", true), ["d: b"], "swapped");
        assert_eq!(compare(&[("a", 2), ("b", 3)], "a", true), ["d: b"], "recreated");
        assert_eq!(compare(&[("a", 2)], "missing", false), ["d: missing"], "dropped");
        assert_eq!(compare(&[("a", 2)], "a", true), ["d: missing"]);
    }

    #[test]
    fn a_differing_table_is_unresolved_until_all_its_rows_are_equal() {
        let directory = tempfile::tempdir().unwrap();
        let compare = |tables: &[&str], sample_percent, equal: &[&str], differing: &[&str]| {
            let scope = Scope {
                tables: tables.iter().map(|&table| table.into()).collect(),
                sample_percent,
                skips_rows: false,
            };
            let progress = Progress::begin(directory.path(), "op-1", scope);
            for table in equal {
                progress.table(("d", table), 1).unwrap();
            }
            let differs = |&table: &&str| TableDifference {
                database: "d".into(),
                table: table.into(),
                ..Default::default()
            };
            let differing = differing.iter().map(differs).collect();
            progress.end(&ValidatedOutput { differing, ..Default::default() }).unwrap();
            let results = latest(directory.path(), "op-1");
            results.into_iter().flat_map(|result| result.unresolved_tables).collect::<Vec<_>>()
        };
        assert_eq!(compare(&[], 0, &["c"], &["a", "b"]), ["d: a", "d: b"]);
        assert_eq!(compare(&["a", "c"], 0, &["a"], &["c"]), ["d: b", "d: c"]);
        assert_eq!(
            compare(&["a"], 0, &["a"], &[]),
            ["d: b", "d: c"],
            "another table says nothing about them"
        );
        assert_eq!(compare(&[], 5, &["a", "b", "c"], &[]), ["d: b", "d: c"], "nor does a sample");
        assert_eq!(compare(&[], 0, &["a"], &[]), [""; 0], "they were dropped");
    }
}
