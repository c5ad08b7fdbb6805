//! Compares all tables of all databases: several at a time, and large ones in several parts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::StreamExt;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::ddl;
use pgleap_postgres::relations;
use pgleap_proto::Lsn;
use pgleap_proto::agent::TableFacts;
use pgleap_proto::step::ValidatedOutput;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::report::Reporter;
use tokio_postgres::error::SqlState;

use super::applied::Applied;
use super::job::{ChunkSize, Job, Stop};
use super::keyed::{self, Segment};
use super::pairing::{self, Listed, Pair, Paired, Strategy};
use super::record::Progress;
use super::side::Side;
use super::tally::Tally;
use super::{identity, keyless, paged, subscription};

/// Maximum number of times to read the lists of tables. Tables that are created meanwhile are compared, too.
const MAX_LISTINGS: usize = 4;

/// What to compare.
pub struct Comparison {
    /// The publisher.
    pub publisher: Arc<Side>,
    /// The subscriber.
    pub subscriber: Arc<Side>,
    /// How to wait for the subscriber.
    pub applied: Arc<dyn Applied>,
    /// Subscription on the subscriber, whose publication determines the tables. `None` if nothing is
    /// replicated; all tables are compared then.
    pub subscription: Option<String>,
    /// Databases to compare, one after the other.
    pub databases: Vec<String>,
    /// Number of parts to compare at the same time.
    pub parallel: usize,
    /// Rows in a chunk.
    pub chunk_rows: u64,
    /// The time limit of one read.
    pub max_snapshot: Duration,
    /// What is compared already, and which tables and share of their rows to compare.
    pub progress: Arc<Progress>,
}

/// A part of a table, or all of it.
struct Unit {
    job: Arc<Job>,
    segment: Option<Segment>,
    /// All segments of the table.
    all: Arc<Vec<Segment>>,
    /// Number of unfinished units of the same table.
    left: Arc<AtomicUsize>,
    disordered: Arc<AtomicBool>,
}

impl Comparison {
    /// Compares everything. Differences are part of the output and not an error.
    ///
    /// # Errors
    /// When a cluster cannot be read, when the two clusters hash differently, or when the subscription has stopped.
    pub async fn run(&self, report: Reporter) -> Result<ValidatedOutput> {
        // Until here, an interrupted comparison can still be resumed.
        self.check_scope().await?;
        self.progress.flush()?;
        let compared = self.compare(report).await;
        let note = self.publisher.end().await;
        let compared = compared.map(|mut output| {
            output.notes.extend(note);
            output
        });
        match &compared {
            Ok(output) => self.progress.end(output)?,
            // Repairing replication may change rows that were already compared.
            Err(error) if error.is(Code::ValidationStalled) || error.is(Code::ReplicationObjectMissing) => {
                self.progress.discard()?
            }
            Err(_) => self.progress.flush()?,
        }
        compared
    }

    async fn compare(&self, report: Reporter) -> Result<ValidatedOutput> {
        let tally = Arc::new(Tally::new(report, self.subscriber.throttle.clone()));
        let scope = self.progress.scope();
        if !scope.is_without_sample() {
            tally.note(format!(
                "this is a sample of {}% of each large table with a key; other tables are read whole",
                scope.sample_percent
            ));
        }
        let (tables, rows) = self.progress.compared();
        tally.earlier(tables, rows);
        for database in &self.databases {
            self.database(database, &tally).await?;
        }
        Ok(tally.output())
    }

    /// Refuses a user's pattern that no table matches, before anything is compared. In the background, a table that
    /// only the subscriber has is a difference, and must not hold up the others.
    async fn check_scope(&self) -> Result<()> {
        let scope = self.progress.scope();
        if scope.tables.is_empty() || self.progress.is_background {
            return Ok(());
        }
        let mut tables = Vec::new();
        for database in &self.databases {
            tables.extend(self.publisher.tables(database, "", self.row_text()).await?.tables);
        }
        match scope.unmatched(&tables) {
            None => Ok(()),
            Some(pattern) => Err(StepError::unspecified(format!(
                "no table on node {} matches \"{pattern}\"",
                self.publisher.node.name
            ))
            .with_hint("Write names as pgleap prints them, schema.table or table, with * for any text.")),
        }
    }

    async fn database(&self, database: &str, tally: &Arc<Tally>) -> Result<()> {
        // Finished tables, with the error of those that could not be read.
        let earlier = self.progress.finished(database);
        let mut done: BTreeMap<String, Option<StepError>> =
            earlier.into_iter().map(|name| (name, None)).collect();
        let mut extensions = BTreeMap::new();
        let has_gap = self.progress.with_gap.iter().any(|name| name == database);
        let first = identity::read(&self.subscriber.node, database).await?;
        // The OIDs of the tables that were found equal, under whatever name.
        let (mut identities, mut equal) = (first.clone(), BTreeSet::new());
        let mut listed = self.list(database).await?;
        for listing in 0.. {
            for name in self.progress.identify(database, &identities) {
                if (identities.contains_key(&name) || listed.pending.contains(&name))
                    && done.remove(&name).is_some()
                {
                    tally.forget(database, &name);
                }
            }
            equal.extend(
                self.progress.finished(database).iter().filter_map(|name| Some(identities.get(name)?.oid)),
            );
            if listing == MAX_LISTINGS {
                break;
            }
            for name in listed.pairs.iter().map(name_of) {
                if done.get(&name).and_then(Option::as_ref).is_some_and(was_altered) {
                    done.remove(&name);
                    self.progress.forget((database, &name));
                    tally.forget(database, &name);
                }
            }
            let todo: Vec<Pair> =
                listed.pairs.iter().filter(|pair| !done.contains_key(&name_of(pair))).cloned().collect();
            if todo.is_empty() && listed.pending.is_empty() {
                break;
            }
            tally.expect(todo.len(), todo.iter().map(|pair| self.rows_to_compare(pair)).sum());
            for note in std::mem::take(&mut listed.notes) {
                tally.note(note);
            }
            extensions.extend(
                todo.iter().filter(|p| !p.extension.is_empty()).map(|p| (name_of(p), p.extension.clone())),
            );
            let names: Vec<String> = todo.iter().map(name_of).collect();
            let mut failed = self.tables(database, (todo, listed.row_text), tally).await?;
            done.extend(names.into_iter().map(|name| (name.clone(), failed.remove(&name))));
            identities = identity::read(&self.subscriber.node, database).await?;
            listed = self.list(database).await?;
        }
        let mut late = listed.pairs.clone();
        late.retain(|pair| !done.contains_key(&name_of(pair)));
        if has_gap {
            tally.expect(late.len(), late.iter().map(|pair| self.rows_to_compare(pair)).sum());
            done.extend(late.iter().map(|pair| (name_of(pair), None)));
            let late = (std::mem::take(&mut late), listed.row_text);
            for (name, error) in self.tables(database, late, tally).await? {
                tally.differs(database, &name, 0, Some(format!("could not be compared: {error}")));
            }
        }
        let pending = listed.pending.iter().filter(|name| !done.contains_key(*name)).cloned();
        let mut late = BTreeSet::from_iter(late.iter().map(name_of).chain(pending));
        let scope = self.progress.scope();
        for (earlier, name, oid) in identity::renamed(&first, &identities) {
            let is_compared = equal.contains(&oid) || done.contains_key(name);
            if !is_compared && scope.has_rows_of(earlier) && scope.has_rows_of(name) {
                late.remove(name);
                tally.expect(1, 0.0);
                tally.finished(&format!("{database}: {name}"));
                let reason = "could not be compared, because it keeps being renamed".to_owned();
                tally.differs(database, name, 0, Some(Code::TablesNotCompared.annotate(reason)));
            }
        }
        for name in late {
            tally.note(format!(
                "{database}: {name}: not compared, because it appeared at the end of the comparison"
            ));
        }
        conclude(database, &listed, done, tally);
        if has_gap {
            return Ok(());
        }
        for (name, extension) in extensions {
            let why = format!(
                "the table belongs to extension {extension}, which populates it and was updated on the new \
                 cluster; check whether it also contains application rows"
            );
            tally.demote_to_note(database, &name, &why);
        }
        Ok(())
    }

    /// The tables of both clusters, paired. A difference counts only if it outlasts the DDL that was on its way.
    async fn list(&self, database: &str) -> Result<Paired> {
        let (first, earlier) = self.list_once(database, &[]).await?;
        if first.differences.is_empty() || self.subscription.is_none() {
            return Ok(first);
        }
        let now = self.publisher.slot_positions(Vec::new(), false).await?.current_lsn;
        self.applied.reached(database, Lsn(now)).await?;
        let (mut second, _) = self.list_once(database, &earlier).await?;
        let recent = second.differences.extract_if(.., |difference| !first.differences.contains(difference));
        second.pending = recent.map(|(name, _)| name).collect();
        Ok(second)
    }

    /// Also returns the publisher's tables. `earlier` has those of the previous listing.
    async fn list_once(&self, database: &str, earlier: &[TableFacts]) -> Result<(Paired, Vec<TableFacts>)> {
        let known = match &self.subscription {
            Some(name) => Some(subscription::read(&self.subscriber.node, database, name).await?),
            None => None,
        };
        let publication = known.as_ref().map_or("", |known| known.publication.as_str());
        let mut row_text = self.row_text();
        // In this order, the subscriber has no DDL that the publisher's list lacks.
        let mut subscriber = self.subscriber.tables(database, "", row_text).await?;
        let mut publisher = self.publisher.tables(database, publication, row_text).await?;
        if publisher.encoding != subscriber.encoding {
            row_text |= super::statement::AS_UTF8;
            subscriber = self.subscriber.tables(database, "", row_text).await?;
            publisher = self.publisher.tables(database, publication, row_text).await?;
        }
        pairing::ignore_altered_columns(earlier, &publisher.tables, &mut subscriber.tables);
        // The tables of DDL replication hold separate state in each cluster. The schema has the name of the
        // subscription of the new cluster, to which that of the old cluster adds `_r`.
        let schema = self.subscription.as_deref().map(|name| name.strip_suffix("_r").unwrap_or(name));
        let is_ddl_table = |facts: &TableFacts| {
            Some(facts.schema.as_str()) == schema && ddl::TABLES.contains(&facts.table.as_str())
        };
        let is_excluded = |facts: &TableFacts| {
            is_ddl_table(facts) || relations::is_of_pg_repack(&facts.schema, &facts.table)
        };
        let scope = self.progress.scope();
        let id = |facts: &TableFacts| (facts.schema.clone(), facts.table.clone());
        let all = publisher.tables.iter().chain(&subscriber.tables);
        let wanted: BTreeSet<(String, String)> = all.filter(|facts| scope.includes(facts)).map(id).collect();
        for tables in [&mut publisher.tables, &mut subscriber.tables] {
            tables.retain(|facts| !is_excluded(facts) && wanted.contains(&id(facts)));
        }
        if publisher.calibration != subscriber.calibration {
            return Err(StepError::new(
                Code::HashesIncomparable,
                format!(
                    "cannot compare rows, because nodes {} and {} print or hash equal values differently in \
                 database \"{database}\"",
                    self.publisher.node.name, self.subscriber.node.name
                ),
            )
            .with_detail("The cause can be a different byte order, or a build with other defaults.")
            .with_evidence([
                format!("{}: {}", self.publisher.node.name, publisher.calibration),
                format!("{}: {}", self.subscriber.node.name, subscriber.calibration),
            ]));
        }
        let on_publisher = Listed { node: &self.publisher.node.name, tables: &publisher.tables };
        let on_subscriber = Listed { node: &self.subscriber.node.name, tables: &subscriber.tables };
        let mut paired =
            pairing::pair(database, on_publisher, on_subscriber, known.as_ref().map(|known| &known.tables));
        if scope.skips_rows {
            paired.pairs.clear();
        }
        Ok((Paired { row_text, ..paired }, publisher.tables))
    }

    /// About how many rows of a table are compared.
    fn rows_to_compare(&self, pair: &Pair) -> f64 {
        let scope = self.progress.scope();
        let small = pair.estimated_rows <= self.chunk_rows as f64;
        if small || scope.is_without_sample() || matches!(pair.strategy, Strategy::Buckets { .. }) {
            return pair.estimated_rows;
        }
        pair.estimated_rows * f64::from(scope.sample_percent) / 100.0
    }

    fn row_text(&self) -> u32 {
        let oldest = PgVersion(self.publisher.node.major.min(self.subscriber.node.major));
        let unless = |feature, flag| if oldest.has(feature) { 0 } else { flag };
        unless(Feature::ShortestFloats, super::statement::BINARY_FLOATS)
            | unless(Feature::ExtendedHashes, super::statement::MD5)
    }

    /// Compares these tables. Returns those that could not be compared.
    async fn tables(
        &self,
        database: &str,
        (pairs, row_text): (Vec<Pair>, u32),
        tally: &Arc<Tally>,
    ) -> Result<BTreeMap<String, StepError>> {
        let job = |pair| Job {
            database: database.to_owned(),
            pair,
            publisher: self.publisher.clone(),
            subscriber: self.subscriber.clone(),
            applied: self.applied.clone(),
            tally: tally.clone(),
            chunk: ChunkSize::new(self.chunk_rows.max(1)),
            differing: Default::default(),
            max_snapshot: self.max_snapshot,
            scope: self.progress.scope(),
            row_text,
        };
        let mut failed = BTreeMap::new();
        let mut units = Vec::new();
        let parallel = self.parallel.max(1);
        let mut without_key: BTreeMap<String, Pair> = BTreeMap::new();
        let is_sample = !self.progress.scope().is_without_sample();
        for pair in pairs {
            let name = name_of(&pair);
            if !pair.suits_pages(is_sample) || self.progress.left(database, &name).is_some() {
                units.extend(self.units(job(pair)));
                continue;
            }
            let job = job(pair.clone().for_pages());
            match Box::pin(paged::compare(&job, &self.progress, parallel)).await {
                Ok(rows) => self.note(&job, None, rows)?,
                Err(Stop::Unpageable(why)) if job.pair.strategy != pair.strategy => {
                    tally.note(format!("{database}: {name}: compared without its key, because {why}"));
                    without_key.insert(name.clone(), pair);
                }
                Err(Stop::Unpageable(why)) => {
                    tally.note(format!(
                        "{database}: {name}: compared by a method that reads pages repeatedly, because {why}"
                    ));
                    units.extend(self.units(job));
                    continue;
                }
                Err(stop) => drop(failed.insert(name.clone(), stop.into_table_error()?)),
            }
            tally.finished(&format!("{database}: {name}"));
        }
        let mut running = futures::stream::iter(units).map(compare).buffer_unordered(parallel);
        while let Some((Unit { job, segment, all, .. }, outcome)) = running.next().await {
            let name = job.name();
            match outcome {
                Ok(rows) => {
                    self.note(&job, segment.as_ref().map(|segment| (segment, all.as_slice())), rows)?
                }
                Err(Stop::Disordered) => {
                    tally.note(format!(
                        "{database}: {name}: compared by full scans, because its key sorts differently on {} and {}",
                        self.subscriber.node.name, self.publisher.node.name
                    ));
                    self.progress.forget((database, &name));
                    without_key.insert(name, job.pair.clone());
                }
                // It has few pages, but large values.
                Err(Stop::TooSlow) if segment.is_none() => drop(without_key.insert(name, job.pair.clone())),
                Err(stop) => {
                    failed.entry(name).or_insert(stop.into_table_error()?);
                }
            }
        }
        drop(running);
        for (name, pair) in without_key {
            let job = job(Pair { strategy: Strategy::Buckets { why: String::new() }, ..pair });
            match Box::pin(paged::compare(&job, &self.progress, parallel)).await {
                Ok(rows) => self.note(&job, None, rows)?,
                Err(stop) => drop(failed.insert(name, stop.into_table_error()?)),
            }
        }
        Ok(failed)
    }

    /// Records a compared part of a table, so that it is left out after an interruption. `part` has the segment,
    /// and all segments of the table; `None`: the whole table.
    fn note(&self, job: &Job, part: Option<(&Segment, &[Segment])>, rows: u64) -> Result<()> {
        let name = job.name();
        let table = (job.database.as_str(), name.as_str());
        if job.tally.different_rows(&job.database, &name) > 0 {
            self.progress.forget(table);
            return Ok(());
        }
        match part {
            Some((segment, all)) => self.progress.segment(table, segment, all, rows),
            None => self.progress.table(table, rows),
        }
    }

    /// The parts in which to compare a table.
    fn units(&self, job: Job) -> Vec<Unit> {
        let job = Arc::new(job);
        let all = match job.pair.strategy {
            // A sample takes its chunks from the whole table.
            Strategy::Key(_) if !job.scope.is_without_sample() => keyed::segments(&[]),
            Strategy::Key(_) => keyed::segments(&job.pair.splits),
            Strategy::Buckets { .. } => Vec::new(),
        };
        let segments: Vec<Option<Segment>> = match self.progress.left(&job.database, &job.name()) {
            _ if all.is_empty() => vec![None],
            Some(left) => left.into_iter().map(Some).collect(),
            None => all.iter().cloned().map(Some).collect(),
        };
        let (left, disordered) =
            (Arc::new(AtomicUsize::new(segments.len())), Arc::new(AtomicBool::new(false)));
        let all = Arc::new(all);
        let unit = |segment| Unit {
            job: job.clone(),
            segment,
            all: all.clone(),
            left: left.clone(),
            disordered: disordered.clone(),
        };
        segments.into_iter().map(unit).collect()
    }
}

fn name_of(pair: &Pair) -> String {
    format!("{}.{}", pair.schema, pair.table)
}

/// The last lists count, because a table may have appeared or disappeared on both clusters meanwhile.
fn conclude(database: &str, listed: &Paired, done: BTreeMap<String, Option<StepError>>, tally: &Tally) {
    let there: BTreeSet<String> = listed.pairs.iter().map(name_of).collect();
    for (name, what) in &listed.differences {
        tally.differs(database, name, 0, Some(what.clone()));
    }
    let differ: BTreeSet<&String> = listed.differences.iter().map(|(name, _)| name).collect();
    for (name, error) in done {
        let gone = !there.contains(&name) && !differ.contains(&name) && !listed.pending.contains(&name);
        match error {
            _ if gone => {
                tally.demote_to_note(database, &name, "but the table was dropped or renamed");
                tally.note(format!("{database}: {name}: dropped or renamed during the comparison"));
            }
            Some(error) if there.contains(&name) || listed.pending.contains(&name) => {
                let notice = Code::TablesNotCompared.annotate(format!("could not be compared: {error}"));
                tally.differs(database, &name, 0, Some(notice));
            }
            _ => {}
        }
    }
}

/// Whether DDL has interfered with the comparison of a table, which is then repeated.
fn was_altered(error: &StepError) -> bool {
    error.has_sqlstate(&SqlState::UNDEFINED_COLUMN) || error.has_sqlstate(&SqlState::UNDEFINED_TABLE)
}

async fn compare(unit: Unit) -> (Unit, Result<u64, Stop>) {
    let outcome = match &unit.segment {
        // Another part of the table has found that ranges do not work for it.
        Some(_) if unit.disordered.load(Relaxed) => Err(Stop::Disordered),
        Some(segment) => keyed::compare(&unit.job, segment.clone()).await,
        None => keyless::compare(&unit.job).await,
    };
    if matches!(outcome, Err(Stop::Disordered)) {
        unit.disordered.store(true, Relaxed);
    }
    if unit.left.fetch_sub(1, Relaxed) == 1 {
        unit.job.tally.finished(&format!("{}: {}", unit.job.database, unit.job.name()));
    }
    (unit, outcome)
}
