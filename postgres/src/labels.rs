//! Small records that belong to one cluster. They are rows of `pg_shseclabel` that label no object, so they reach
//! standbys, but neither dumps nor logical replication. Every role can read them.

use pgleap_system::error::{Result, WithContext};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::catalog_writes;
use super::sql::Session;

/// The record with this key.
pub async fn get<T: DeserializeOwned>(session: &Session, key: &str) -> Result<Option<T>> {
    let context = || format!("could not read record \"{key}\"");
    let sql =
        "SELECT label FROM pg_shseclabel WHERE objoid = 0 AND classoid = 0 AND provider = 'pgleap ' || $1";
    let rows = session.fetch(sql, &[&key]).await.with_context(context)?;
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
    session.fetch(catalog_writes::PUT_LABEL, &[&key, &json]).await.map(drop).with_context(context)
}

/// The keys of the records that name the node from which large objects or unlogged tables were last copied. Without a
/// suffix, it is the key of their default.
pub const SOURCE: &str = "source of";

/// Makes these records match no node, because even the same one may have been rewound meanwhile.
pub async fn distrust_sources(session: &Session) -> Result<()> {
    put(session, SOURCE, &"").await?;
    session
        .fetch(catalog_writes::CLEAR_LABELS, &[&SOURCE])
        .await
        .map(drop)
        .with_context(|| "could not record the failover")
}

/// Removes the records whose keys start with this.
pub async fn remove(session: &Session, prefix: &str) -> Result<()> {
    session
        .fetch(catalog_writes::REMOVE_LABELS, &[&prefix])
        .await
        .map(drop)
        .with_context(|| "could not remove pgleap's records")
}
