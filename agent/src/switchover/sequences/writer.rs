//! Sets the positions of sequences on the subscriber.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use futures::future::try_join_all;
use pgleap_common::units::count;
use pgleap_postgres::ddl;
use pgleap_postgres::sql::ident;
use pgleap_proto::traffic::{SchemaChange, SequenceState};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::Statement;

use super::catalog::{has_catalog, versions};
use super::{
    BATCH_SIZE, Key, Position, Reader, ahead, differences, fits, includes, key, position, qualified_name,
};
use crate::replication::view::View;
use crate::switchover::retriable;
use crate::switchover::sessions::Database;

/// Sets the positions of a database's sequences in one round trip, as far as they differ.
pub struct Writer {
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
    /// The [`versions`], from before they were listed. `None`: the list is not the source's.
    versions: Option<String>,
}

impl Writer {
    /// Sets the sequences that the source has used [well ahead](ahead). If the source has `listed` other sequences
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
