//! Finds what DDL has changed between the preparation of a switchover and the fence. Such DDL is replicated like any other,
//! so the target only has to prove that it has the new tables, and to set the new sequences.

use std::collections::HashMap;

use futures::future::{join, try_join_all};
use pgleap_common::statements::ddl::LOADING_LSN;
use pgleap_postgres::relations::is_of_pg_repack;
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::traffic::{ChangedTable, SchemaChange};
use pgleap_system::error::retry::despite_ddl;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::sequences::{Position, Reader};
use super::sessions::Database;
use crate::replication::view::View;

/// Leaves out what routine maintenance changes (TRUNCATE, VACUUM, ANALYZE, indexes).
const TABLES: &str = "
    SELECT c.oid, @hash(concat_ws(' ', nspname, relname, relnatts))
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE (relkind, relpersistence) IN (('r', 'p'), ('p', 'p'), ('p', 'u'))
      AND nspname NOT IN ('pg_catalog', 'information_schema')";

const CHANGED_TABLES: &str = "
    SELECT nspname::text, relname::text,
      ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
      relkind = 'p' OR EXISTS (SELECT FROM pg_publication p WHERE pubname = $2::text::name
        AND (puballtables OR EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = c.oid)))
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = ANY ($1)";

const IS_REPLICATED: &str = "
    SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = $1::text::name AND relname = $2::text::name
      AND $3::text[]::name[] <@ ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = c.oid)
      AND (relkind = 'p' OR EXISTS (SELECT FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid
        WHERE srrelid = c.oid AND strpos(subname::text, $4) = 1
          AND (srsubstate = 'r' OR srsubstate = 's' AND srsublsn::text <> $5)))";

/// The tables and sequences of one database of the source, at the preparation.
pub(super) struct Schema {
    tables: HashMap<u32, i64>,
    pub reader: Reader,
}

fn context(database: &Database) -> String {
    format!("could not list the tables in database \"{}\"", database.facts.database)
}

async fn list(database: &Database) -> Result<HashMap<u32, i64>> {
    let rows = database
        .session
        .fetch(&database.session.expand(TABLES), &[])
        .await
        .with_context(|| context(database))?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

impl Schema {
    /// Has to come before the target compares the tables with its own.
    pub async fn prepare(view: &View, database: &Database) -> Result<Schema> {
        let reader = despite_ddl(|| Reader::prepare(view, database)).await?;
        Ok(Schema { tables: list(database).await?, reader })
    }

    /// After the fence: the positions of the listed sequences, and the changes if there may be any.
    pub async fn read(
        &self,
        view: &View,
        database: &Database,
    ) -> Result<(Vec<Position>, Option<SchemaChange>)> {
        let (is_current, positions) =
            join(self.reader.is_current(database), self.reader.read(database)).await;
        if is_current? {
            return Ok((positions?, None));
        }
        let name = &database.facts.database;
        let now = Schema::prepare(view, database).await?;
        let lists_sequences = !now.reader.has_same_list(&self.reader);
        let changed = Vec::from_iter(
            now.tables.keys().copied().filter(|oid| self.tables.get(oid) != now.tables.get(oid)),
        );
        let rows = database.session.fetch(CHANGED_TABLES, &[&changed, &view.publication()]).await;
        let mut change = SchemaChange { database: name.clone(), lists_sequences, ..SchemaChange::default() };
        for row in rows
            .with_context(|| context(database))?
            .iter()
            .filter(|row| !is_of_pg_repack(row.get(0), row.get(1)))
        {
            let table = ChangedTable { schema: row.get(0), name: row.get(1), columns: row.get(2) };
            if !row.get::<_, bool>(3) {
                return Err(not_replicated(database, &table));
            }
            change.tables.push(table);
        }
        if !lists_sequences {
            return Ok((now.reader.positions, Some(change)));
        }
        change.sequences = now.reader.states(&now.reader.positions);
        Ok((self.reader.positions.clone(), Some(change)))
    }
}

/// On the target, after the source's last write: refuses unless it receives these tables with all their columns.
pub(super) async fn check_replicated(
    view: &View,
    database: &Database,
    tables: &[ChangedTable],
) -> Result<()> {
    let check = |table: ChangedTable| async move {
        let ChangedTable { schema, name, columns } = &table;
        let found = database
            .session
            .fetch(
                &readable(&database.session, IS_REPLICATED),
                &[schema, name, columns, &view.subscription(), &LOADING_LSN],
            )
            .await;
        if found.with_context(|| context(database))?.is_empty() {
            Err(not_replicated(database, &table))
        } else {
            Ok(())
        }
    };
    try_join_all(tables.iter().cloned().map(check)).await.map(drop)
}

fn not_replicated(database: &Database, ChangedTable { schema, name, .. }: &ChangedTable) -> StepError {
    let message = format!(
        "table {schema}.{name} in database \"{}\" was created or altered during the switchover, and that was not replicated",
        database.facts.database
    );
    // Another attempt would not compare the schemas again.
    StepError::new(Code::AttemptTablesDiffer, message).with_hint(super::STATUS_HINT)
}
