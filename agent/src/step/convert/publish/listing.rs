//! Fills and empties the publication of a remote node. `ALTER PUBLICATION` locks each table against DDL and `VACUUM`,
//! but not against reads or writes.

use pgleap_common::statements::schema_of;
use pgleap_postgres::batches::{BATCH, in_batches, names};
use pgleap_postgres::ddl::has_functions;
use pgleap_postgres::sql::{Session, ident, literal};
use pgleap_system::error::{Result, WithContext};

/// Once the slots exist, a table needs its rows too, and the agent's upkeep publishes it.
fn unlisted(publication: &str) -> String {
    format!(
        "SELECT unnest({}.unlisted(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r'))) WHERE NOT EXISTS ( \
           SELECT FROM pg_replication_slots WHERE database = current_database() AND strpos(slot_name, {}) = 1)",
        ident(schema_of(publication)),
        literal(publication)
    )
}

/// Whether [`fill`] has work to do. Never on a local node.
pub async fn is_incomplete(session: &Session, publication: &str) -> Result<bool> {
    Ok(session.is_remote()
        && has_functions(session, schema_of(publication)).await?
        && !names(session, &unlisted(publication)).await?.is_empty())
}

/// Adds the tables that the publication lacks.
pub async fn fill(session: &Session, publication: &str) -> Result<()> {
    change(session, publication, "ADD", &unlisted(publication)).await
}

/// Drops the publication. That locks each entry, though no table, so a long list is shortened first.
pub async fn remove(session: &Session, publication: &str) -> Result<()> {
    let surplus = format!(
        "SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
           JOIN pg_class c ON c.oid = prrelid \
         WHERE pubname::text = {} AND has_schema_privilege(relnamespace, 'USAGE') \
         ORDER BY relpages DESC OFFSET {BATCH}",
        literal(publication)
    );
    change(session, publication, "DROP", &surplus).await?;
    let schema = schema_of(publication);
    let mut sql = format!("DROP PUBLICATION IF EXISTS {}", ident(publication));
    if has_functions(session, schema).await? {
        // Waits for transactions that have added a table.
        sql = format!("LOCK TABLE {}.by_hand IN EXCLUSIVE MODE; {sql}", ident(schema));
    }
    session.batch_execute(&sql).await.with_context(|| format!("could not drop publication \"{publication}\""))
}

/// Adds or drops tables until the query `tables` returns none.
async fn change(session: &Session, publication: &str, action: &str, tables: &str) -> Result<()> {
    let alter = |tables: &str| format!("ALTER PUBLICATION {} {action} TABLE {tables}", ident(publication));
    in_batches(session, tables, &alter, &format!("change publication \"{publication}\"")).await
}
