//! The versions of extensions and their added members, which a plain dump omits.
//!
//! No catalog says which members `ALTER EXTENSION … ADD` has added. So the subscriber installs the extensions in a
//! transaction that it rolls back, and asks for the members that it then lacks.

use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use serde::Deserialize;

use crate::replication::globals;

/// In another version, a missing member may be one of the script. Tables are needed in any case, for their rows.
/// Major versions differ in which names they quote or qualify, such as `json`.
const MISSING: &str = "SELECT id \
    FROM jsonb_to_recordset($1::text::jsonb) AS theirs(name name, version text, members jsonb) \
      JOIN pg_extension ON extname = name, \
      jsonb_to_recordset(members) AS member(id text, type text, identity text, is_later boolean) \
    WHERE (extversion = version OR is_later OR type IN ('table', 'sequence')) \
      AND (type, regexp_replace(identity, '\"|pg_catalog[.]', '', 'g')) NOT IN ( \
        SELECT own.type, regexp_replace(own.identity, '\"|pg_catalog[.]', '', 'g') \
        FROM pg_depend, pg_identify_object(classid, objid, 0) AS own WHERE deptype = 'e') \
    ORDER BY 1";

#[derive(Deserialize)]
pub(super) struct Extension {
    /// The OIDs of catalog and object, as `pg_restore --list` prints them.
    pub id: String,
    name: String,
    schema: String,
    version: String,
    owner: String,
}

impl Extension {
    /// Installs this version if the server has it, and otherwise the default one. No command changes the owner of an
    /// extension, so a superuser installs it as that role, if the role may.
    pub fn create(&self) -> String {
        let create =
            format!("CREATE EXTENSION IF NOT EXISTS {} SCHEMA {}", ident(&self.name), ident(&self.schema));
        let block = format!(
            "DECLARE owner name := {}; statement text := concat({}, \
               (SELECT format(' VERSION %L', version) FROM pg_available_extension_versions \
                 WHERE name = {} AND version = {})); \
             {}",
            literal(&self.owner),
            literal(&create),
            literal(&self.name),
            literal(&self.version),
            include_str!("create_extension.sql")
        );
        format!("DO {};\n", literal(&block))
    }
}

/// The publisher's extensions and their members, as JSON.
pub(super) async fn list(session: &Session) -> Result<String> {
    let sql =
        concat!(include_str!("extensions.sql"), "WHERE NOT ", pgleap_postgres::is_providers_extension!());
    let row = session.query_one(sql, &[]).await;
    Ok(row.with_context(|| "could not list the extensions")?.get(0))
}

pub(super) fn parse(list: &str) -> Result<Vec<Extension>> {
    serde_json::from_str(list).with_context(|| "could not decode the list of extensions")
}

/// The members in the publisher's list that the scripts do not create in this empty database.
pub(crate) async fn added_members(node: &Node, database: &str, list: &str) -> Result<Vec<String>> {
    if list.is_empty() {
        return Ok(Vec::new());
    }
    let context = || format!("could not install the extensions on node {}", node.name);
    let session = globals::for_changes(sql::connect(node, database).await?).await?;
    let mut sql = "BEGIN; SET statement_timeout = 0;".to_owned();
    for extension in parse(list)? {
        if !extension.schema.starts_with("pg_") {
            sql += &format!("CREATE SCHEMA IF NOT EXISTS {};", ident(&extension.schema));
        }
        sql += &extension.create();
    }
    session.batch_execute(&sql).await.with_context(context)?;
    let missing = session.query(MISSING, &[&list]).await.with_context(context)?;
    session.batch_execute("ROLLBACK").await.with_context(context)?;
    Ok(missing.iter().map(|row| row.get(0)).collect())
}
