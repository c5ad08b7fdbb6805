//! What extensions consist of.

use std::collections::BTreeSet;

use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::types::Json;
use tokio_postgres::{Error, Row};

use crate::sql::{self, Session};
use crate::{catalog_writes, upstream};

const OWNERS: &str =
    "SELECT coalesce(json_object_agg(extname, pg_get_userbyid(extowner)), '{}') FROM pg_extension";

/// Gives the extensions of a database their owners on the publisher. Any restore leaves them to its superuser.
pub async fn copy_owners(node: &Node, publisher: &Conninfo, database: &str) -> Result<()> {
    let owners: serde_json::Value = upstream::query(node, publisher, database, OWNERS).await?;
    let session = sql::connect(node, database).await?;
    // The subscription commits later, so no standby can have it without this.
    session
        .batch_execute("SET synchronous_commit = local")
        .await
        .with_context(|| "could not set parameters")?;
    let given = session.execute(catalog_writes::GIVE_EXTENSIONS, &[&owners.to_string()]).await;
    given
        .map(drop)
        .with_context(|| format!("could not set the owners of the extensions in database \"{database}\""))
}

/// Joins `m` to an extension `e`: whether it has rows, C functions, and privileges that were granted or revoked.
#[macro_export]
macro_rules! content_of_extensions {
    () => {
        "CROSS JOIN LATERAL (
        SELECT bool_or(o.has_rows) AS has_rows, bool_or(o.in_c) AS has_library,
               bool_or(o.acl IS DISTINCT FROM i.initprivs) AS has_rights
        FROM pg_catalog.pg_depend d
        JOIN (SELECT 'pg_catalog.pg_class'::regclass AS class, oid, relacl AS acl, \
          relkind IN ('r', 'p', 'm', 'f', 'S') AS has_rows, false AS in_c
                  FROM pg_catalog.pg_class
              UNION ALL SELECT 'pg_catalog.pg_proc'::regclass, oid, proacl, false,
                  prolang = (SELECT oid FROM pg_catalog.pg_language WHERE lanname = 'c') FROM pg_catalog.pg_proc
              UNION ALL SELECT 'pg_catalog.pg_type'::regclass, oid, typacl, false, false FROM pg_catalog.pg_type
              UNION ALL SELECT 'pg_catalog.pg_namespace'::regclass, oid, nspacl, false, false \
              FROM pg_catalog.pg_namespace) o
            ON o.class = d.classid AND o.oid = d.objid
        LEFT JOIN pg_catalog.pg_init_privs i ON i.classoid = d.classid AND i.objoid = d.objid AND i.objsubid = 0
        WHERE d.refclassid = 'pg_catalog.pg_extension'::regclass AND d.refobjid = e.oid AND d.deptype = 'e') m"
    };
}
pub use content_of_extensions;

const MEMBERS: &str = include_str!("extension_members.sql");

const STORED_COLUMNS: &str = include_str!("stored_columns.sql");

/// Runs the update of an extension in a transaction, which the caller has to end. Returns the columns of existing tables
/// that it has added, dropped, or given another representation.
pub async fn begin_update(session: &Session, extension: &str, update: &str) -> Result<Vec<String>, Error> {
    session.batch_execute("BEGIN").await?;
    let before = stored_columns(session).await?;
    keeping_privileges(session, extension, update).await?;
    let mut after = stored_columns(session).await?;
    let tables = BTreeSet::from_iter(before.iter().map(|column| &column.table));
    after.retain(|column| tables.contains(&column.table));
    let changed =
        before.symmetric_difference(&after).map(|column| format!("{}.{}", column.table, column.name));
    Ok(BTreeSet::from_iter(changed).into_iter().collect())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StoredColumn {
    table: String,
    name: String,
    representation: String,
}

async fn stored_columns(session: &Session) -> Result<BTreeSet<StoredColumn>, Error> {
    let column = |row: &Row| StoredColumn { table: row.get(0), name: row.get(1), representation: row.get(2) };
    Ok(session.query(STORED_COLUMNS, &[]).await?.iter().map(column).collect())
}

/// If the update replaces a function or a view, the replacement gets the same grants and revocations.
async fn keeping_privileges(session: &Session, extension: &str, update: &str) -> Result<(), Error> {
    let before = session.query(MEMBERS, &[&extension]).await?;
    session.batch_execute(update).await?;
    let after = session.query(MEMBERS, &[&extension]).await?;
    for old in &before {
        let is_successor = |new: &&Row| {
            ["object", "unique_name"]
                .into_iter()
                .any(|key| old.get::<_, &str>(key) == new.get::<_, &str>(key))
                && old.get::<_, u32>("id") != new.get::<_, u32>("id")
        };
        for [action, role] in old.get::<_, Json<Vec<[String; 2]>>>("changes").0 {
            if let Some(new) = after.iter().find(is_successor) {
                session
                    .batch_execute(&format!("{action} ON {} {role}", new.get::<_, &str>("object")))
                    .await?;
            }
        }
    }
    Ok(())
}
