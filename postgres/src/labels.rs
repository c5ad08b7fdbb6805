//! Small records that belong to one cluster. They are rows of `pg_shseclabel` that label no object, so they reach
//! standbys, but neither dumps nor logical replication. Every role can read them.
//!
//! On a remote node, each record is the comment of a role without privileges.

use pgleap_system::error::{Result, WithContext};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::catalog_writes;
use super::sql::Session;

/// The names of the roles that hold records begin with this.
pub const ROLE_PREFIX: &str = "pgleap_record_";

/// From PostgreSQL 16 on, `CREATEROLE` gives no power over other roles, so only roles that the login has created count.
const IN_ROLES: &str = "SELECT split_part(description, chr(10), 1) AS key, \
      split_part(description, chr(10), 2) AS value \
    FROM pg_roles r JOIN pg_shdescription ON objoid = r.oid AND classoid = 'pg_authid'::regclass \
    WHERE rolname ~ '^pgleap_record_' AND (current_setting('server_version_num')::int < 160000 \
      OR NOT EXISTS (SELECT FROM pg_auth_members WHERE roleid = r.oid AND pg_get_userbyid(member) <> session_user))";

/// A query for the `key` and the JSON `value` of all records.
pub fn query(session: &Session) -> &'static str {
    let in_labels = "SELECT substr(provider, 8) AS key, label AS value FROM pg_shseclabel \
        WHERE objoid = 0 AND classoid = 0 AND provider LIKE 'pgleap %'";
    if session.is_remote() { IN_ROLES } else { in_labels }
}

fn role(key: &str) -> String {
    format!("{ROLE_PREFIX}{}", &blake3::hash(key.as_bytes()).to_hex()[..16])
}

async fn keys(session: &Session, prefix: &str) -> Result<Vec<String>> {
    let sql = format!("SELECT key FROM ({}) AS record WHERE strpos(key, $1) = 1", query(session));
    let rows = session.fetch(&sql, &[&prefix]).await.with_context(|| "could not list pgleap's records")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// The record with this key.
pub async fn get<T: DeserializeOwned>(session: &Session, key: &str) -> Result<Option<T>> {
    let context = || format!("could not read record \"{key}\"");
    let sql = format!("SELECT value FROM ({}) AS record WHERE key = $1", query(session));
    let rows = session.fetch(&sql, &[&key]).await.with_context(context)?;
    rows.first().map(|row| serde_json::from_str(row.get(0))).transpose().with_context(context)
}

/// Creates or replaces a record. Keys are ASCII.
pub async fn put(session: &Session, key: &str, value: &impl Serialize) -> Result<()> {
    let context = || format!("could not write record \"{key}\"");
    // Databases with different encodings share the catalog.
    let escape = |unit: u16| match u8::try_from(unit) {
        Ok(ascii @ ..0x80) => char::from(ascii).to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    let json: String =
        serde_json::to_string(value).with_context(context)?.encode_utf16().map(escape).collect();
    if session.is_remote() {
        let comment = crate::sql::literal(&format!("{key}\n{json}"));
        let sql =
            format!("DROP ROLE IF EXISTS {0}; CREATE ROLE {0}; COMMENT ON ROLE {0} IS {comment}", role(key));
        return session.batch_execute(&sql).await.with_context(context);
    }
    session.fetch(catalog_writes::PUT_LABEL, &[&key, &json]).await.map(drop).with_context(context)
}

/// The keys of the records that name the node from which large objects or unlogged tables were last copied. Without a
/// suffix, it is the key of their default.
pub const SOURCE: &str = "source of";

/// Makes these records match no node, because even the same one may have been rewound meanwhile.
pub async fn distrust_sources(session: &Session) -> Result<()> {
    put(session, SOURCE, &"").await?;
    if session.is_remote() {
        for key in keys(session, SOURCE).await? {
            put(session, &key, &"").await?;
        }
        return Ok(());
    }
    session
        .fetch(catalog_writes::CLEAR_LABELS, &[&SOURCE])
        .await
        .map(drop)
        .with_context(|| "could not record the failover")
}

/// Removes the records whose keys start with this.
pub async fn remove(session: &Session, prefix: &str) -> Result<()> {
    if session.is_remote() {
        let keys = keys(session, prefix).await?;
        let sql = String::from_iter(keys.iter().map(|key| format!("DROP ROLE IF EXISTS {};", role(key))));
        return session.batch_execute(&sql).await.with_context(|| "could not remove pgleap's records");
    }
    session
        .fetch(catalog_writes::REMOVE_LABELS, &[&prefix])
        .await
        .map(drop)
        .with_context(|| "could not remove pgleap's records")
}
