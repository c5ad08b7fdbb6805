//! Checks the B-tree indexes of a node of this host with amcheck: their order, and whether they have an entry
//! for every row. An upgrade can damage an index without any error, for example if a collation sorts
//! differently on the new host.
//!
//! If a database does not have the extension, a transaction creates it, and is rolled back after each index.

use pgleap_postgres::lease;
use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::agent::TableFacts;
use pgleap_proto::node::Node;
use pgleap_proto::step::{CheckIndexes, CheckedIndexesOutput, DamagedIndex};
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Result, StepError, WithContext, required};
use pgleap_system::report::Reporter;
use tokio_postgres::error::SqlState;

use super::scope::Scope;

/// Schema for the extension in a database that does not have it.
const SCHEMA: &str = "pgleap_amcheck";

/// The indexes of users' tables, with the table that the user knows. Its TOAST table has an index, too.
const INDEXES: &str = "SELECT i.indexrelid::int8, n.nspname || '.' || x.relname, tn.nspname::text, t.relname::text, \
      coalesce(pg_catalog.pg_relation_size(i.indexrelid), 0), \
      CASE WHEN @relispartition(t) THEN (SELECT pg_catalog.array_agg(pn.nspname || '.' || p.relname) \
        FROM @partition_ancestors(t.oid) AS anc(relid) JOIN pg_catalog.pg_class p ON p.oid = anc.relid \
          AND p.oid <> t.oid \
        JOIN pg_catalog.pg_namespace pn ON pn.oid = p.relnamespace) END \
    FROM pg_catalog.pg_index i \
    JOIN pg_catalog.pg_class x ON x.oid = i.indexrelid AND x.relkind = 'i' AND x.relpersistence = 'p' \
    JOIN pg_catalog.pg_am am ON am.oid = x.relam AND am.amname = 'btree' \
    JOIN pg_catalog.pg_namespace n ON n.oid = x.relnamespace \
    JOIN pg_catalog.pg_class t ON i.indrelid IN (t.oid, t.reltoastrelid) AND t.relkind IN ('r', 'm') \
    JOIN pg_catalog.pg_namespace tn ON tn.oid = t.relnamespace \
    WHERE i.indisvalid AND i.indisready AND i.indislive AND t.oid >= 16384 \
      AND tn.nspname NOT IN ('pg_catalog', 'information_schema') \
    ORDER BY 5 DESC, 2";

struct Index {
    oid: i64,
    name: String,
    table: TableFacts,
    bytes: u64,
}

/// Checks the indexes. Damaged ones are part of the output and not an error.
pub async fn check(params: &CheckIndexes, report: &Reporter) -> Result<CheckedIndexesOutput> {
    let node = required(&params.node, "node")?;
    let scope = Scope { tables: params.tables.clone(), ..Scope::default() };
    let mut todo = Vec::new();
    for database in &params.databases {
        let session = lease::lease(node, database).await?;
        todo.push((database, list(&session, node, database).await?));
        session.release();
    }
    let tables: Vec<TableFacts> =
        todo.iter().flat_map(|(_, indexes)| indexes).map(|index| index.table.clone()).collect();
    if let Some(pattern) = scope.unmatched(&tables) {
        return Err(StepError::unspecified(format!(
            "no indexed table on node {} matches \"{pattern}\"",
            node.name
        )));
    }
    todo.iter_mut().for_each(|(_, indexes)| indexes.retain(|index| scope.includes(&index.table)));
    let total = todo.iter().flat_map(|(_, indexes)| indexes).map(|index| index.bytes).sum();
    let (mut output, mut done) = (CheckedIndexesOutput::default(), 0);
    for (database, indexes) in todo {
        if indexes.is_empty() {
            continue;
        }
        // If the caller leaves, the server ends the check that is in progress.
        let session = lease::lease(node, database).await?;
        let installed = installed_in(&session, node, database).await?;
        for Index { oid, name, table, bytes } in indexes {
            report.progress(done, total, "bytes", format!("{} indexes, {name}", output.indexes));
            let found = check_index(&session, installed.as_deref(), oid).await;
            let error = found.with_context(|| {
                format!("could not check index {name} in database \"{database}\" on node {}", node.name)
            })?;
            done += bytes;
            output.indexes += 1;
            output.damaged.extend(error.map(|error| DamagedIndex {
                database: database.clone(),
                index: name,
                table: format!("{}.{}", table.schema, table.table),
                error: redacted(error),
            }));
        }
        session.release();
    }
    report.progress(total, total, "bytes", format!("{} indexes", output.indexes));
    Ok(output)
}

async fn list(session: &Session, node: &Node, database: &str) -> Result<Vec<Index>> {
    let context = || format!("could not list the indexes of database \"{database}\" on node {}", node.name);
    let mut indexes = Vec::new();
    for row in session.fetch(&session.expand(INDEXES), &[]).await.with_context(context)? {
        let table = TableFacts {
            schema: row.try_get(2).with_context(context)?,
            table: row.try_get(3).with_context(context)?,
            partition_of: row.try_get::<_, Option<_>>(5).with_context(context)?.unwrap_or_default(),
            ..TableFacts::default()
        };
        indexes.push(Index {
            oid: row.try_get(0).with_context(context)?,
            name: row.try_get(1).with_context(context)?,
            table,
            bytes: row.try_get::<_, i64>(4).with_context(context)?.unsigned_abs(),
        });
    }
    Ok(indexes)
}

/// The schema of the extension; `None` if the database does not have it, and it can be created.
async fn installed_in(session: &Session, node: &Node, database: &str) -> Result<Option<String>> {
    let context = || format!("could not look up amcheck in database \"{database}\" on node {}", node.name);
    let row = session
        .fetch_one(
            "SELECT (SELECT n.nspname::text FROM pg_catalog.pg_extension e \
               JOIN pg_catalog.pg_namespace n ON n.oid = e.extnamespace \
               WHERE e.extname = 'amcheck'), \
             EXISTS (SELECT FROM pg_catalog.pg_available_extensions WHERE name = 'amcheck')",
            &[],
        )
        .await
        .with_context(context)?;
    let installed: Option<String> = row.try_get(0).with_context(context)?;
    if installed.is_none() && !row.try_get::<_, bool>(1).with_context(context)? {
        return Err(StepError::unspecified(format!(
            "extension \"amcheck\" is not available on host {} for PostgreSQL {}",
            node.host, node.major
        ))
        .with_hint("Install the package with PostgreSQL's contrib modules."));
    }
    Ok(installed)
}

/// What is wrong with the index; `None` if nothing is, or the index is gone.
async fn check_index(
    session: &Session,
    installed: Option<&str>,
    oid: i64,
) -> std::result::Result<Option<String>, tokio_postgres::Error> {
    let create = match installed {
        Some(_) => String::new(),
        None => format!("CREATE SCHEMA {SCHEMA}; CREATE EXTENSION amcheck WITH SCHEMA {SCHEMA}; "),
    };
    // With the exact argument types, no function that a user has added to the schema is a better match.
    let schema = ident(installed.unwrap_or(SCHEMA));
    let checked = session
        .batch_execute(&format!(
            "BEGIN; SET LOCAL lock_timeout = '30s'; SET LOCAL statement_timeout = 0; {create}\
             SELECT {schema}.bt_index_check(c.oid::pg_catalog.regclass, true) FROM pg_catalog.pg_class c \
             WHERE c.oid = {oid}"
        ))
        .await;
    session.forget_prepared();
    session.batch_execute("ROLLBACK").await?;
    match checked {
        Ok(()) => Ok(None),
        Err(error) => match error.as_db_error() {
            Some(found) if [SqlState::INDEX_CORRUPTED, SqlState::DATA_CORRUPTED].contains(found.code()) => {
                Ok(Some(found.message().to_owned()))
            }
            _ => Err(error),
        },
    }
}
