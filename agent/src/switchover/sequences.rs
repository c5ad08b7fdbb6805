//! Reads the definitions and exact positions of a database's sequences, and sets the positions in the other
//! cluster. Logical replication does not replicate sequences.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use futures::future::{try_join, try_join_all};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::units::count;
use pgleap_postgres::ddl;
use pgleap_postgres::sql::{NO_VIEWS, ident};
use pgleap_proto::traffic::{Cluster, SchemaChange, SequencePositions, SequenceState};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::{Error, Statement};

use super::sessions::Database;
use super::{RETRY_HINT, retriable};
use crate::replication::view::View;

/// Number of sequences that one statement reads or sets. A larger statement would take many locks at once and
/// long to plan.
const BATCH_SIZE: usize = 200;
/// Before the switchover, each sequence that clients use is set this many values ahead on the target. Its
/// exact position is set later. The others have the same position as on the source, and clients wait for none
/// of them.
const HEADROOM: i128 = 10_000;

/// Identifies a sequence by its database, schema and name.
type Key = (String, String, String);

fn key(sequence: &SequenceState) -> Key {
    (sequence.database.clone(), sequence.schema.clone(), sequence.name.clone())
}

fn qualified_name(sequence: &SequenceState) -> String {
    format!("{}.{} in database \"{}\"", ident(&sequence.schema), ident(&sequence.name), sequence.database)
}

/// Lists all permanent sequences, without their positions. Leaves out those of the system and of pgleap, and
/// includes those of extensions other than a provider's. With a remote node, a superuser's extension keeps its own
/// sequences like its tables, unless a user's column needs them.
async fn list(database: &Database, cluster: &Cluster) -> Result<Vec<(u32, SequenceState)>> {
    let sql = concat!(
        "SELECT c.oid, n.nspname::text, c.relname::text, s.seqincrement, s.seqmin, s.seqmax, s.seqstart, \
        s.seqcycle, \
               s.seqcache FROM pg_sequence s JOIN pg_class c ON c.oid = s.seqrelid \
               JOIN pg_namespace n ON n.oid = c.relnamespace \
               WHERE c.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'information_schema') \
               AND n.nspname::text <> $1 AND c.oid NOT IN (SELECT objid FROM pg_extension e \
                 JOIN pg_depend ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
                 WHERE classid = 'pg_class'::regclass AND ",
        pgleap_postgres::is_providers_extension!(),
        ") AND NOT ($2 AND c.relowner IN (SELECT oid FROM pg_roles WHERE rolsuper) \
           AND EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e')) \
           AND NOT EXISTS (SELECT FROM pg_depend JOIN pg_attrdef a ON (a.tableoid, a.oid) = (classid, objid) \
             JOIN pg_class t ON t.oid = adrelid \
             WHERE (refclassid, refobjid) = (c.tableoid, c.oid) AND t.relowner <> c.relowner)) \
         ORDER BY c.oid"
    );
    let context = || format!("could not list the sequences in database \"{}\"", database.facts.database);
    let rows =
        database.session.query(&*with_catalog(database, sql), &[&cluster.tag, &cluster.has_remote()]).await;
    let rows = rows.with_context(context)?;
    let read = |row: &tokio_postgres::Row| {
        let sequence = SequenceState {
            database: database.facts.database.clone(),
            schema: row.get(1),
            name: row.get(2),
            increment: row.get(3),
            minimum: row.get(4),
            maximum: row.get(5),
            start: row.get(6),
            cycle: row.get(7),
            cache: row.get(8),
            ..SequenceState::default()
        };
        (row.get(0), sequence)
    };
    let mut sequences: Vec<(u32, SequenceState)> = rows.iter().map(read).collect();
    if !has_catalog(database) {
        read_options(database, &mut sequences).await.with_context(context)?;
    }
    Ok(sequences)
}

fn has_catalog(database: &Database) -> bool {
    database.session.version().has(Feature::SequenceCatalog)
}

/// Stands for `pg_sequence` on a server without it, until [`read_options`] has the values. Its `xmin` does not show
/// `ALTER SEQUENCE`, but such an operation refuses DDL.
const WITHOUT_OPTIONS: &str = "(SELECT xmin, oid AS seqrelid, 0::int8 AS seqincrement, 0::int8 AS seqmin, \
      0::int8 AS seqmax, 0::int8 AS seqstart, false AS seqcycle, 0::int8 AS seqcache \
    FROM pg_class WHERE relkind = 'S' AND relpersistence <> 't') s";

/// Adapts a statement that reads `pg_sequence s`.
fn with_catalog(database: &Database, sql: &'static str) -> Cow<'static, str> {
    if has_catalog(database) { sql.into() } else { sql.replace("pg_sequence s", WITHOUT_OPTIONS).into() }
}

/// Before PostgreSQL 10, the options are columns of each sequence.
async fn read_options(database: &Database, sequences: &mut [(u32, SequenceState)]) -> Result<(), Error> {
    for batch in sequences.chunks_mut(BATCH_SIZE) {
        let mut each = Vec::new();
        for (at, (_, sequence)) in batch.iter().enumerate() {
            let (schema, name) = (ident(&sequence.schema), ident(&sequence.name));
            each.push(format!(
                "SELECT {at}, increment_by, min_value, max_value, start_value, is_cycled, cache_value \
                 FROM {schema}.{name}"
            ));
        }
        let sql = each.join(" UNION ALL ") + " ORDER BY 1";
        let rows = database.session.query(&sql, &[]).await?;
        for ((_, sequence), row) in batch.iter_mut().zip(&rows) {
            (sequence.increment, sequence.minimum, sequence.maximum) = (row.get(1), row.get(2), row.get(3));
            (sequence.start, sequence.cycle, sequence.cache) = (row.get(4), row.get(5), row.get(6));
        }
    }
    Ok(())
}

/// Differs after every change of a table, sequence or schema, and costs a fraction of reading them. It also
/// differs after some other changes (TRUNCATE, VACUUM FREEZE).
const VERSIONS: &str = "SELECT (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_class \
      WHERE relkind IN ('r', 'p', 'S') AND relpersistence <> 't') || ' ' || \
    (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_sequence s) || ' ' || \
    (SELECT concat_ws(' ', count(*), sum(xmin::text::bigint)) FROM pg_namespace)";

async fn versions(database: &Database) -> Result<String> {
    let row = database.session.fetch_one(&with_catalog(database, VERSIONS), &[]).await;
    Ok(row
        .with_context(|| format!("could not check for DDL in database \"{}\"", database.facts.database))?
        .get(0))
}

/// Reads the positions of a database's sequences in one round trip.
pub(super) struct Reader {
    sequences: Vec<(u32, SequenceState)>,
    function: Statement,
    /// Read those that the function did not know when they were listed.
    by_name: Vec<Statement>,
    /// [`VERSIONS`], from before they were listed.
    versions: String,
    /// Their positions then.
    pub positions: Vec<Position>,
}

/// A function is a third of the work of a statement that names each sequence.
const BY_FUNCTION: &str = "SELECT $2::int8 + k.n - 1, s.last_value, s.is_called \
    FROM unnest($1::oid[]) WITH ORDINALITY AS k(oid, n), pg_get_sequence_data(k.oid::regclass) AS s";
/// Before PostgreSQL 18, the function knows only sequences that were used since they were created or
/// restarted.
const BY_OLDER_FUNCTION: &str = "SELECT $2::int8 + k.n - 1, pg_sequence_last_value(k.oid::regclass), true \
    FROM unnest($1::oid[]) WITH ORDINALITY AS k(oid, n)";
/// Before PostgreSQL 10, there is no function, so all sequences are read by name.
const BY_NO_FUNCTION: &str = "SELECT $2::int8, NULL::int8, true FROM unnest($1::oid[]) WHERE false";

impl Reader {
    /// Lists the sequences and prepares the statements.
    pub async fn prepare(view: &View, database: &Database) -> Result<Reader> {
        let restricted = database.session.batch_execute(NO_VIEWS).await;
        restricted.with_context(|| {
            format!("could not prepare a session in database \"{}\"", database.facts.database)
        })?;
        let versions = versions(database).await?;
        let sequences = list(database, &view.cluster).await?;
        let context =
            || format!("could not prepare to read the sequences in database \"{}\"", database.facts.database);
        let function = if PgVersion(view.node().major).has(Feature::SequenceData) {
            BY_FUNCTION
        } else if has_catalog(database) {
            BY_OLDER_FUNCTION
        } else {
            BY_NO_FUNCTION
        };
        let function = database.session.prepare(function).await.with_context(context)?;
        let mut reader = Reader { sequences, function, by_name: Vec::new(), versions, positions: Vec::new() };
        let known = reader.query_positions(database, &[]).await.with_context(context)?;
        reader.by_name = reader.name_unknown(database, &known).await.with_context(context)?;
        let known: Option<Vec<Position>> = known.into_iter().collect();
        reader.positions = match known {
            Some(positions) => positions,
            None => reader.read(database).await?,
        };
        Ok(reader)
    }

    /// Prepares statements for the sequences that have no position here.
    async fn name_unknown(
        &self,
        database: &Database,
        known: &[Option<Position>],
    ) -> Result<Vec<Statement>, Error> {
        let unknown = self.sequences.iter().zip(known).enumerate().filter(|(_, (_, known))| known.is_none());
        let each: Vec<String> = unknown
            .map(|(at, ((_, sequence), _))| {
                let (schema, name) = (ident(&sequence.schema), ident(&sequence.name));
                format!("SELECT {at}::int8, last_value, is_called FROM {schema}.{name}")
            })
            .collect();
        let batches: Vec<String> = each.chunks(BATCH_SIZE).map(|batch| batch.join(" UNION ALL ")).collect();
        try_join_all(batches.iter().map(|sql| database.session.prepare(sql))).await
    }

    /// The positions that the function and these statements know.
    async fn query_positions(
        &self,
        database: &Database,
        by_name: &[Statement],
    ) -> Result<Vec<Option<Position>>, Error> {
        let oids: Vec<u32> = self.sequences.iter().map(|(oid, _)| *oid).collect();
        let named = try_join_all(by_name.iter().map(|statement| database.session.query(statement, &[])));
        let batches = oids.chunks(BATCH_SIZE).zip((0_i64..).step_by(BATCH_SIZE));
        let batches = batches.map(|(oids, first)| async move {
            database.session.query(&self.function, &[&oids, &first]).await
        });
        let (rows, named) = try_join(try_join_all(batches), named).await?;
        let mut positions = vec![None; oids.len()];
        for row in rows.iter().chain(&named).flatten() {
            if let Some(position) =
                usize::try_from(row.get::<_, i64>(0)).ok().and_then(|at| positions.get_mut(at))
            {
                *position = Option::zip(row.get(1), row.get(2));
            }
        }
        Ok(positions)
    }

    /// Whether no DDL can have changed a table or a sequence since [`Reader::prepare`].
    pub async fn is_current(&self, database: &Database) -> Result<bool> {
        Ok(versions(database).await? == self.versions)
    }

    pub fn has_same_list(&self, other: &Reader) -> bool {
        self.sequences == other.sequences
    }

    /// The sequences that were listed, at these positions.
    pub fn states(&self, positions: &[Position]) -> Vec<SequenceState> {
        let both = self.sequences.iter().zip(positions);
        both.map(|((_, sequence), &(last_value, is_called))| SequenceState {
            last_value,
            is_called,
            ..sequence.clone()
        })
        .collect()
    }

    /// Reads the present positions of the sequences that were listed.
    pub async fn read(&self, database: &Database) -> Result<Vec<Position>> {
        let context = || format!("could not read the sequences in database \"{}\"", database.facts.database);
        let mut positions = self.query_positions(database, &self.by_name).await.with_context(context)?;
        if positions.contains(&None) {
            let restarted = self.name_unknown(database, &positions).await.with_context(context)?;
            let again = self.query_positions(database, &restarted).await.with_context(context)?;
            positions = positions.into_iter().zip(again).map(|(first, again)| first.or(again)).collect();
        }
        positions
            .into_iter()
            .collect::<Option<_>>()
            .ok_or_else(|| StepError::unspecified(format!("{}: some sequences are missing", context())))
    }
}

/// The positions of the source's sequences after its fence, in the order in which it had `listed` them. An
/// older agent or coordinator sends `named` instead of `packed`.
pub(super) fn positions(
    listed: &[SequenceState],
    named: &[SequenceState],
    packed: Option<&SequencePositions>,
) -> Result<Vec<Position>> {
    let positions: Vec<Position> = match packed {
        Some(packed) => packed.last_values.iter().copied().zip(packed.called.iter().copied()).collect(),
        None if named.iter().map(key).eq(listed.iter().map(key)) => named.iter().map(position).collect(),
        None => return Err(position_mismatch()),
    };
    if positions.len() == listed.len() { Ok(positions) } else { Err(position_mismatch()) }
}

fn position_mismatch() -> StepError {
    StepError::unspecified("the positions do not match the sequences that the publisher listed")
        .with_hint(RETRY_HINT)
}

/// Sets the positions of a database's sequences in one round trip, as far as they differ.
pub(super) struct Writer {
    known: BTreeMap<Key, u32>,
    /// Each sequence's place in the source's list, and its oid here.
    places: Vec<(usize, u32)>,
    /// Those that were set ahead, and will be set again.
    ahead: Vec<u32>,
    /// The places of those that have fewer values here.
    narrower: Vec<usize>,
    definitions: BTreeMap<Key, SequenceState>,
    statement: Statement,
    /// Their positions, as this agent last set or read them. Values that triggers of the apply workers take
    /// meanwhile only leave a gap.
    positions: Mutex<BTreeMap<u32, Position>>,
    /// [`VERSIONS`], from before they were listed. `None`: the list is not the source's.
    versions: Option<String>,
}

/// `last_value` and `is_called`.
pub(super) type Position = (i64, bool);

fn position(sequence: &SequenceState) -> Position {
    (sequence.last_value, sequence.is_called)
}

impl Writer {
    /// Sets the sequences that the source has used [well ahead](HEADROOM). If the source has `listed` other sequences
    /// because DDL is arriving, that is left to [`Writer::settle`].
    pub async fn prepare(view: &View, database: &Database, listed: &[SequenceState]) -> Result<Writer> {
        let mut writer = Writer::read(view, database).await?;
        writer.check_bounds(view, listed.iter().map(|state| (state, position(state))))?;
        match writer.find(view, database, listed) {
            Ok(()) => writer.set_ahead(database, listed).await?,
            Err(_) if has_recent_ddl(view, database).await? => writer.versions = None,
            Err(error) => return Err(retriable(error)),
        }
        Ok(writer)
    }

    /// After the source's last write: sets the exact `positions` of the `listed` sequences, or those of the `change`.
    pub async fn settle(
        &self,
        view: &View,
        database: &Database,
        (listed, positions): (&[SequenceState], &[Position]),
        change: Option<&SchemaChange>,
    ) -> Result<()> {
        let (listed, positions) = match change.filter(|change| change.lists_sequences) {
            Some(SchemaChange { sequences, .. }) => {
                (&sequences[..], sequences.iter().map(position).collect())
            }
            None if self.versions == Some(versions(database).await?) => {
                let narrower =
                    self.narrower.iter().filter_map(|at| Some((listed.get(*at)?, *positions.get(*at)?)));
                self.check_bounds(view, narrower)?;
                return self.set(database, positions).await;
            }
            None => (listed, positions.to_vec()),
        };
        let mut writer = Writer::read(view, database).await?;
        writer.find(view, database, listed)?;
        writer.check_bounds(view, listed.iter().zip(positions.iter().copied()))?;
        writer.set(database, &positions).await
    }

    async fn read(view: &View, database: &Database) -> Result<Writer> {
        let Reader { sequences: listed, positions: present, versions, .. } =
            Reader::prepare(view, database).await?;
        // Settle brings all of them to the disk at once.
        let sql = "SELECT count(setval(t.oid::regclass, t.value, t.called)), set_config('synchronous_commit', 'off', \
              true) \
                   FROM unnest($1::oid[], $2::int8[], $3::bool[]) AS t(oid, value, called)";
        let context =
            || format!("could not prepare to set the sequences in database \"{}\"", database.facts.database);
        let statement = database.session.prepare(sql).await.with_context(context)?;
        let known = listed.iter().map(|(oid, sequence)| (key(sequence), *oid)).collect();
        let positions = listed.iter().zip(&present).map(|((oid, _), position)| (*oid, *position)).collect();
        let definitions = listed.into_iter().map(|(_, sequence)| (key(&sequence), sequence)).collect();
        Ok(Writer {
            known,
            places: Vec::new(),
            ahead: Vec::new(),
            narrower: Vec::new(),
            definitions,
            statement,
            positions: Mutex::new(positions),
            versions: Some(versions),
        })
    }

    fn positions(&self) -> std::sync::MutexGuard<'_, BTreeMap<u32, Position>> {
        self.positions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds this database's sequences in the source's list. Fails if there are [`differences`].
    fn find(&mut self, view: &View, database: &Database, listed: &[SequenceState]) -> Result<()> {
        let own = || listed.iter().enumerate().filter(|(_, state)| state.database == database.facts.database);
        let found = differences(
            &Vec::from_iter(own().map(|(_, state)| state.clone())),
            &Vec::from_iter(self.definitions.values().cloned()),
        );
        if let Some(first) = found.first() {
            let message =
                format!("the sequences of node {} differ from those of the publisher", view.node().name);
            return Err(StepError::new(Code::SequencesDiffer, message)
                .with_detail(format!("Sequence {first}."))
                .with_hint("Make the sequence definitions equal.")
                .with_evidence(found));
        }
        self.places = own().filter_map(|(at, state)| Some((at, *self.known.get(&key(state))?))).collect();
        let is_narrower = |state| self.definitions.get(&key(state)).is_some_and(|own| !includes(own, state));
        self.narrower = own().filter(|(_, state)| is_narrower(*state)).map(|(at, _)| at).collect();
        Ok(())
    }

    /// Fails if one of the source's sequences could not continue here from its position.
    fn check_bounds<'a>(
        &self,
        view: &View,
        source: impl Iterator<Item = (&'a SequenceState, Position)>,
    ) -> Result<()> {
        for (state, position) in source {
            if let Some(own) = self.definitions.get(&key(state)).filter(|own| !fits(state, position, own)) {
                let name = &view.node().name;
                let message =
                    format!("sequence {} has outgrown its range on node {name}", qualified_name(own));
                return Err(StepError::new(Code::SequencesDiffer, message)
                    .with_detail(format!(
                        "It is at {} on the publisher, and node {name} allows {} to {}.",
                        position.0, own.minimum, own.maximum
                    ))
                    .with_hint(
                        "Widen the sequence and its columns on that node too, with \"pgleap ddl run\"; \
                         see docs/maintenance.md.",
                    ));
            }
        }
        Ok(())
    }

    async fn set_ahead(&mut self, database: &Database, listed: &[SequenceState]) -> Result<()> {
        let mut wanted: Vec<Position> = listed.iter().map(position).collect();
        for &(at, oid) in &self.places {
            if let Some((state, wanted)) = listed.get(at).zip(wanted.get_mut(at))
                && self.positions().get(&oid) != Some(wanted)
                && let Some(&SequenceState { minimum, maximum, .. }) = self.definitions.get(&key(state))
            {
                *wanted = position(&ahead(&SequenceState { minimum, maximum, ..state.clone() }));
                self.ahead.push(oid);
            }
        }
        self.set(database, &wanted).await
    }

    /// Runs the statements of [`Writer::set`], and sets nothing.
    pub async fn warm_up(&self, database: &Database) -> Result<()> {
        let (session, context) = (&database.session, || "could not prepare statements");
        versions(database).await?;
        let open = "SELECT count(pg_sequence_last_value(oid::regclass)) FROM unnest($1::oid[]) AS oid";
        let ahead = if has_catalog(database) { self.ahead.as_slice() } else { &[] };
        for batch in ahead.chunks(BATCH_SIZE) {
            session.fetch(open, &[&batch]).await.with_context(context)?;
        }
        let (oids, values, called): (&[u32], &[i64], &[bool]) = (&[], &[], &[]);
        session.query(&self.statement, &[&oids, &values, &called]).await.map(drop).with_context(context)
    }

    /// Sets this database's share of the positions, which are in the order of the source's list.
    async fn set(&self, database: &Database, positions: &[Position]) -> Result<()> {
        let mine: Vec<(u32, Position)> =
            self.places.iter().filter_map(|(at, oid)| Some((*oid, *positions.get(*at)?))).collect();
        if mine.len() != self.known.len() {
            return Err(StepError::unspecified(format!(
                "received {} for {} in database \"{}\"",
                count(mine.len(), "position", "positions"),
                count(self.known.len(), "sequence", "sequences"),
                database.facts.database
            )));
        }
        let context = || format!("could not set the sequences in database \"{}\"", database.facts.database);
        let (mut moved, mut values, mut called) = (Vec::new(), Vec::new(), Vec::new());
        for (oid, position) in mine {
            if self.positions().get(&oid) != Some(&position) {
                moved.push(oid);
                values.push(position.0);
                called.push(position.1);
            }
        }
        let batches = moved.chunks(BATCH_SIZE).zip(values.chunks(BATCH_SIZE)).zip(called.chunks(BATCH_SIZE));
        let batches = batches.map(|((oids, values), called)| async move {
            database.session.query_one(&self.statement, &[&oids, &values, &called]).await
        });
        let rows = try_join_all(batches).await.with_context(context)?;
        let set: i64 = rows.iter().map(|row| row.get::<_, i64>(0)).sum();
        if usize::try_from(set) != Ok(moved.len()) {
            return Err(StepError::new(Code::SequencesDiffer, format!("{}: some were not set", context())));
        }
        self.positions().extend(moved.into_iter().zip(values.into_iter().zip(called)));
        Ok(())
    }
}

/// Whether the application has run DDL so recently that the two clusters may have been listed on either side of it.
async fn has_recent_ddl(view: &View, database: &Database) -> Result<bool> {
    if ddl::installed(&database.session, &view.cluster.tag).await? != ddl::Installed::Current {
        return Ok(false);
    }
    let sql = format!(
        "SELECT FROM {}.ddl WHERE outcome = 'done' AND tag ~ '^(CREATE|ALTER|DROP) ' \
         AND at > now() - interval '5 min' LIMIT 1",
        ident(&view.cluster.tag)
    );
    Ok(database.session.execute(&sql, &[]).await.with_context(|| "could not check for recent DDL")? > 0)
}

/// Lists the differences between the sequences of two clusters: missing ones and other definitions, but not
/// positions, nor a range that was widened in one cluster.
fn differences(source: &[SequenceState], target: &[SequenceState]) -> Vec<String> {
    let definition =
        |sequence: &SequenceState| SequenceState { last_value: 0, is_called: false, ..sequence.clone() };
    let by_key = |sequences: &[SequenceState]| -> BTreeMap<Key, SequenceState> {
        sequences.iter().map(|sequence| (key(sequence), definition(sequence))).collect()
    };
    let (source, target) = (by_key(source), by_key(target));
    let mut found = Vec::new();
    for (key, ours) in &source {
        match target.get(key) {
            None => found.push(format!("{} is missing on the subscriber", qualified_name(ours))),
            Some(theirs) if !is_compatible(ours, theirs) => {
                found.push(format!(
                    "{} has {} instead of {}",
                    qualified_name(ours),
                    options(theirs),
                    options(ours)
                ));
            }
            Some(_) => {}
        }
    }
    let extra = target.iter().filter(|(key, _)| !source.contains_key(*key));
    found
        .extend(extra.map(|(_, theirs)| format!("{} exists only on the subscriber", qualified_name(theirs))));
    found
}

fn includes(wide: &SequenceState, narrow: &SequenceState) -> bool {
    wide.minimum <= narrow.minimum && narrow.maximum <= wide.maximum
}

fn is_compatible(one: &SequenceState, other: &SequenceState) -> bool {
    (includes(one, other) || includes(other, one))
        && *one == SequenceState { minimum: one.minimum, maximum: one.maximum, ..other.clone() }
}

/// Whether the target can take the source's position, and has a next value if the source has one.
fn fits(source: &SequenceState, (value, is_called): Position, target: &SequenceState) -> bool {
    let allows =
        |sequence: &SequenceState, value: i64| (sequence.minimum..=sequence.maximum).contains(&value);
    let next = value.checked_add(source.increment).filter(|next| is_called && allows(source, *next));
    allows(target, value) && (target.cycle || next.is_none_or(|next| allows(target, next)))
}

fn options(sequence: &SequenceState) -> String {
    let SequenceState { increment, minimum, maximum, start, cycle, cache, .. } = sequence;
    format!(
        "increment {increment}, minimum {minimum}, maximum {maximum}, start {start}, cycle {cycle}, cache {cache}"
    )
}

/// Returns a position well beyond the given one, in the direction of the sequence and within its bounds. The
/// source uses no value past it in the meantime. A sequence that cycles keeps its position, since nothing
/// lies beyond it.
fn ahead(sequence: &SequenceState) -> SequenceState {
    if sequence.cycle {
        return sequence.clone();
    }
    let wanted = i128::from(sequence.last_value) + i128::from(sequence.increment) * HEADROOM;
    let bounded = wanted.clamp(i128::from(sequence.minimum), i128::from(sequence.maximum));
    // Always fits: the bounds are 64 bits wide.
    let last_value = i64::try_from(bounded).unwrap_or(sequence.last_value);
    SequenceState { last_value, is_called: true, ..sequence.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sequence(increment: i64, minimum: i64, maximum: i64, last_value: i64) -> SequenceState {
        SequenceState {
            database: "d".into(),
            schema: "s".into(),
            name: "q".into(),
            increment,
            minimum,
            maximum,
            start: minimum,
            cache: 1,
            last_value,
            ..SequenceState::default()
        }
    }

    #[test]
    fn ahead_goes_in_the_sequences_own_direction_and_stays_in_bounds() {
        let last = |sequence: &SequenceState| ahead(sequence).last_value;
        assert_eq!(last(&sequence(1, 1, i64::MAX, 5)), 10_005);
        assert_eq!(last(&sequence(-5, i64::MIN, -1, -7)), -50_007);
        assert_eq!(last(&sequence(1, 1, 100, 5)), 100);
        assert_eq!(last(&sequence(-1, -9, -1, -2)), -9);
        assert_eq!(last(&sequence(i64::MAX, 1, i64::MAX, i64::MAX)), i64::MAX);
        let cycle = SequenceState { cycle: true, ..sequence(1, 1, 9, 5) };
        assert_eq!(ahead(&cycle), cycle);
    }

    #[test]
    fn differences_are_named_and_positions_do_not_count() {
        let one = sequence(1, 1, 9, 5);
        assert!(differences(std::slice::from_ref(&one), &[sequence(1, 1, 9, 7)]).is_empty());
        let other = differences(std::slice::from_ref(&one), &[sequence(2, 1, 9, 5)]);
        assert!(other[0].contains("increment 2") && other[0].contains("instead of increment 1"), "{other:?}");
        assert!(differences(std::slice::from_ref(&one), &[])[0].contains("is missing"));
        assert!(differences(&[], &[one])[0].contains("only on"));
    }

    #[test]
    fn a_narrower_sequence_serves_while_it_has_a_next_value() {
        let (wide, narrow) = (sequence(1, 1, 99, 1), sequence(1, 1, 9, 1));
        assert!(is_compatible(&wide, &narrow) && is_compatible(&narrow, &wide));
        assert!(!is_compatible(&narrow, &SequenceState { minimum: 0, maximum: 5, ..narrow.clone() }));
        assert!(fits(&wide, (8, true), &narrow) && fits(&wide, (9, false), &narrow));
        assert!(!fits(&wide, (9, true), &narrow) && !fits(&wide, (10, false), &narrow));
        assert!(fits(&narrow, (9, true), &narrow) && fits(&narrow, (9, true), &wide));
        assert!(!fits(&sequence(-2, -99, -1, -1), (-8, true), &sequence(-2, -9, -1, -1)));
    }

    #[test]
    fn positions_come_with_names_or_without_and_are_those_of_the_list() {
        let (listed, named) = ([sequence(1, 1, 9, 5)], [sequence(1, 1, 9, 7)]);
        let packed = SequencePositions { last_values: vec![8], called: vec![true] };
        assert_eq!(positions(&listed, &named, None).unwrap(), [(7, false)]);
        assert_eq!(positions(&listed, &[], Some(&packed)).unwrap(), [(8, true)]);
        assert!(positions(&listed, &[SequenceState::default()], None).is_err());
        assert!(positions(&listed, &[], None).is_err() && positions(&[], &[], Some(&packed)).is_err());
    }

    proptest! {
        #[test]
        fn ahead_never_leaves_the_bounds_nor_goes_back(
            increment: i64, a: i64, b: i64, c: i64
        ) {
            prop_assume!(increment != 0);
            let mut three = [a, b, c];
            three.sort_unstable();
            let sequence = sequence(increment, three[0], three[2], three[1]);
            let set = ahead(&sequence).last_value;
            prop_assert!((three[0]..=three[2]).contains(&set));
            let further = if increment > 0 { set >= three[1] } else { set <= three[1] };
            prop_assert!(further);
        }
    }
}
