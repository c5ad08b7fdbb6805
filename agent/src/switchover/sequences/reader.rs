//! Reads the exact positions of sequences.

use futures::future::{try_join, try_join_all};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::sql::{NO_VIEWS, ident};
use pgleap_proto::traffic::SequenceState;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio_postgres::{Error, Statement};

use super::catalog::{has_catalog, list, versions};
use super::{BATCH_SIZE, Position};
use crate::replication::view::View;
use crate::switchover::sessions::Database;

/// Reads the positions of a database's sequences in one round trip.
pub struct Reader {
    pub(super) sequences: Vec<(u32, SequenceState)>,
    function: Statement,
    /// Read those that the function did not know when they were listed.
    by_name: Vec<Statement>,
    /// The [`versions`], from before they were listed.
    pub(super) versions: String,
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
