//! Tables are read by name, so a result counts only if the name has meant the same table all the time. The subscriber's
//! catalog shows that: it replays every renaming, and does so before a difference is settled.

use std::collections::BTreeMap;

use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};

/// The row type is renamed with its table. Unlike the row in `pg_class`, it is left alone by `TRUNCATE` and `GRANT`.
const IDENTITIES: &str = "SELECT nspname || '.' || relname, c.oid, t.xmin::text::int8 \
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_type t ON t.oid = reltype \
    WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub oid: u32,
    /// Changes with each renaming, also with one that restores the earlier name.
    version: i64,
}

/// By `schema.table`.
pub type Identities = BTreeMap<String, Identity>;

pub async fn read(node: &Node, database: &str) -> Result<Identities> {
    let rows = sql::connect(node, database).await?.query(IDENTITIES, &[]).await;
    let rows = rows.with_context(|| {
        format!("could not list the tables of database \"{database}\" on node {}", node.name)
    })?;
    Ok(rows.iter().map(|row| (row.get(0), Identity { oid: row.get(1), version: row.get(2) })).collect())
}

/// The tables that have been renamed, each with its earlier name, its current one and its OID.
pub fn renamed<'a>(
    earlier: &'a Identities,
    now: &'a Identities,
) -> impl Iterator<Item = (&'a str, &'a str, u32)> {
    let by_oid = BTreeMap::from_iter(earlier.iter().map(|(name, identity)| (identity.oid, (name, identity))));
    now.iter().filter_map(move |(name, identity)| {
        let earlier = by_oid.get(&identity.oid).filter(|earlier| **earlier != (name, identity))?;
        Some((earlier.0.as_str(), name.as_str(), identity.oid))
    })
}
