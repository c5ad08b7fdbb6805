//! Lists the sequences of a database, and detects changes of that list.

use pgleap_common::pg_version::Feature;
use pgleap_postgres::sql::ident;
use pgleap_proto::traffic::{Cluster, SequenceState};
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Error;

use super::BATCH_SIZE;
use crate::switchover::sessions::Database;

/// Lists all permanent sequences, without their positions. Leaves out those of the system and of pgleap, and
/// includes those of extensions other than a provider's. With a remote node, a superuser's extension keeps its own
/// sequences like its tables, unless a user's column needs them.
pub(super) async fn list(database: &Database, cluster: &Cluster) -> Result<Vec<(u32, SequenceState)>> {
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
    let sql = database.session.version().without_locking_sequences(sql);
    let rows = database.session.query(&*sql, &[&cluster.tag, &cluster.has_remote()]).await;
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

pub(super) fn has_catalog(database: &Database) -> bool {
    database.session.version().has(Feature::SequenceCatalog)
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

pub(super) async fn versions(database: &Database) -> Result<String> {
    let sql = database.session.version().without_locking_sequences(VERSIONS);
    let row = database.session.fetch_one(&sql, &[]).await;
    Ok(row
        .with_context(|| format!("could not check for DDL in database \"{}\"", database.facts.database))?
        .get(0))
}
