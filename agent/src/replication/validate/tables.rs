//! Returns the list of tables that validation compares, with everything needed to read them. It only reads.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::lease;
use pgleap_proto::agent::{TableFacts, TablesReply, TablesRequest};
use pgleap_system::error::retry::despite_ddl;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::statement;

/// Parameter 1: the publication, or empty. Tables that can be published follow `is_publishable_class`
/// (pg_publication.c): permanent ordinary tables that are not part of the system. Foreign, temporary and
/// unlogged tables are not replicated.
///
/// A key must have the same order on both clusters, and its index must be in that order: btree, default operator
/// classes, the columns' own collations, one direction, no expression, no predicate, no NULLs. Types that
/// keep objects as their OIDs (`regclass` …) have no order that both clusters share, and each server prints them
/// with the quotes of its own keywords. A key also has no column whose type belongs to an ordinary user: that
/// user's functions could run wherever the value is printed or read, and here the superuser does that.
///
/// Everything that is compared with the other cluster consists of unquoted names, never of the output of
/// `quote_ident` or similar functions.
const TABLES: &str = r#"
WITH published AS (
  SELECT c.oid FROM pg_catalog.pg_publication_tables p
  JOIN pg_catalog.pg_namespace n ON n.nspname = p.schemaname
  JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = p.tablename
  WHERE p.pubname = $1),
own_types AS (
  WITH RECURSIVE based AS (SELECT t.oid, t.typowner AS owner FROM pg_catalog.pg_type t WHERE t.typtype <> 'd'
    UNION ALL SELECT t.oid, b.owner FROM pg_catalog.pg_type t JOIN based b ON b.oid = t.typbasetype
    WHERE t.typtype = 'd')
  SELECT b.oid FROM based b JOIN pg_catalog.pg_roles r ON r.oid = b.owner WHERE r.rolsuper),
keys AS (
  SELECT DISTINCT ON (i.indrelid) i.indrelid, array_agg(a.attname::text ORDER BY u.at) AS key,
    array_agg(a.attcollation ORDER BY u.at) AS collations, min(a.attnum) FILTER (WHERE u.at = 1) AS first
  FROM pg_catalog.pg_index i
  JOIN pg_catalog.pg_class ic ON ic.oid = i.indexrelid
  JOIN pg_catalog.pg_am am ON am.oid = ic.relam AND am.amname = 'btree'
  CROSS JOIN LATERAL (SELECT g.at, i.indkey[g.at - 1] AS attnum, i.indcollation[g.at - 1] AS collation,
      i.indclass[g.at - 1] AS opclass, i.indoption[g.at - 1] AS option
    FROM pg_catalog.generate_series(1, @indnkeyatts(i)) AS g(at)) AS u
  LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = u.attnum AND u.attnum > 0
  LEFT JOIN pg_catalog.pg_opclass o ON o.oid = u.opclass
  LEFT JOIN own_types own ON own.oid = a.atttypid
  WHERE i.indisunique AND i.indisvalid AND i.indislive AND i.indpred IS NULL AND i.indexprs IS NULL
    AND (i.indisprimary OR i.indimmediate)
  GROUP BY i.indrelid, i.indexrelid, i.indisprimary
  HAVING bool_and(coalesce(a.attnotnull AND o.opcdefault AND u.collation = a.attcollation
      AND own.oid IS NOT NULL AND a.atttypid <> ALL ('{OBJECTS}'::oid[]), false))
    AND count(DISTINCT u.option & 1) = 1
  ORDER BY i.indrelid, i.indisprimary DESC, max(u.at), i.indexrelid)
SELECT n.nspname::text, c.relname::text, k.key,
  (SELECT string_agg(DISTINCT CASE
      WHEN co.oid = 100
      THEN (SELECT {DATABASE_ORDER} FROM pg_catalog.pg_database d WHERE d.datname = current_database())
      ELSE @collprovider(co)::text || ' ' || co.collname || ' '
        || coalesce(@collation_actual_version(co.oid), '') END, ', ')
    FROM pg_catalog.unnest(k.collations) AS x(oid) JOIN pg_catalog.pg_collation co ON co.oid = x.oid),
  (SELECT array_agg(a.attname::text ORDER BY a.attnum) FROM pg_catalog.pg_attribute a
    WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND @attgenerated(a) <> ''),
  c.reltuples::float8,
  CASE WHEN c.reltuples > 200000 THEN
    (SELECT s.histogram_bounds::text::text[] FROM pg_catalog.pg_stats s JOIN pg_catalog.pg_attribute a
       ON a.attrelid = c.oid AND a.attnum = k.first AND a.attname = s.attname
      WHERE s.schemaname = n.nspname AND s.tablename = c.relname AND NOT s.inherited) END,
  (SELECT e.extname::text FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_extension e ON e.oid = d.refobjid
    WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.objid = c.oid AND d.objsubid = 0
      AND d.refclassid = 'pg_catalog.pg_extension'::regclass AND d.deptype = 'e' LIMIT 1),
  (SELECT pg_catalog.md5(string_agg(pg_catalog.octet_length({NAME}) || ' ' || {NAME}, ',' ORDER BY {NAME} COLLATE "C"))
    FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped),
  CASE WHEN @relispartition(c) THEN
    (SELECT array_agg(pn.nspname || '.' || p.relname) FROM @partition_ancestors(c.oid) AS anc(relid)
      JOIN pg_catalog.pg_class p ON p.oid = anc.relid AND p.oid <> c.oid
      JOIN pg_catalog.pg_namespace pn ON pn.oid = p.relnamespace) END,
  greatest(c.relpages, {SIZE} / pg_catalog.current_setting('block_size')::int8, 0),
  CASE WHEN c.relpages > 100 AND pg_catalog.cardinality(k.key) = 1 THEN
    (SELECT pg_catalog.abs(s.correlation) > 0.999 FROM pg_catalog.pg_stats s
      WHERE s.schemaname = n.nspname AND s.tablename = c.relname AND s.attname = k.key[1]::name AND NOT s.inherited) END
FROM pg_catalog.pg_class c
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN keys k ON k.indrelid = c.oid
WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.oid >= 16384
  AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'pg_toast')
  AND ($1 = '' OR EXISTS (SELECT FROM published p WHERE p.oid = c.oid)
    OR (@relispartition(c) AND EXISTS (SELECT FROM published p
      JOIN @partition_ancestors(c.oid) AS anc(relid) ON p.oid = anc.relid)))
ORDER BY c.relpages DESC, 1, 2
"#;

/// Unlike `pg_relation_size`, this takes no lock.
const FILE_SIZE: &str = "(pg_catalog.pg_stat_file(pg_catalog.pg_relation_filepath(c.oid), true)).size";
/// This needs no superuser.
const UNLOCKED_SIZE: &str = "CASE WHEN c.oid NOT IN (SELECT relation FROM pg_catalog.pg_locks \
    WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock') THEN pg_catalog.pg_relation_size(c.oid) END";

/// Name and version of the database's own collation. Up to 14 there is only libc, and the function knows the
/// version of the default collation. Later versions have a separate function.
fn database_order(major: u32) -> &'static str {
    if !PgVersion(major).has(Feature::DatabaseCollations) {
        "'c ' || d.datcollate::text || ' ' || coalesce(@collation_actual_version(100), '')"
    } else {
        "d.datlocprovider::text || ' ' || coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', d.datcollate::text) \
         || ' ' || coalesce(pg_catalog.pg_database_collation_actual_version(d.oid), '')"
    }
}

/// Maximum number of parts into which a large table is cut.
const MAX_SPLITS: usize = 31;

/// Handles one request.
pub async fn tables(request: TablesRequest) -> Result<TablesReply> {
    let node =
        request.node.clone().ok_or_else(|| StepError::unspecified("the request for tables has no node"))?;
    let context =
        || format!("could not list the tables of database \"{}\" on node {}", request.database, node.name);
    let lease = lease::lease(&node, &request.database).await?;
    if !request.publication.is_empty() {
        let there = lease
            .query_opt(
                "SELECT 1 FROM pg_catalog.pg_publication WHERE pubname = $1::text",
                &[&request.publication],
            )
            .await
            .with_context(context)?;
        if there.is_none() {
            return Err(StepError::new(
                Code::ReplicationObjectMissing,
                format!(
                    "publication \"{}\" does not exist in database \"{}\" on node {}",
                    request.publication, request.database, node.name
                ),
            )
            .with_detail(
                "Nothing is replicated from it. The publication was dropped, or the operation was canceled.",
            ));
        }
    }
    // A caller that compares no rows does not choose a hash function.
    let md5 = if lease.version().has(Feature::ExtendedHashes) { 0 } else { statement::MD5 };
    let calibration: String = lease
        .query_one(&statement::calibration(request.row_text | md5), &[])
        .await
        .with_context(context)?
        .try_get(0)
        .with_context(context)?;
    let encoding: String = lease
        .query_one("SELECT pg_catalog.current_setting('server_encoding')", &[])
        .await
        .with_context(context)?
        .try_get(0)
        .with_context(context)?;
    let as_utf8 = request.row_text & statement::AS_UTF8 != 0;
    // Keys are compared as text.
    let floats = statement::FLOATS.iter().filter(|_| request.row_text & statement::BINARY_FLOATS != 0);
    let objects = Vec::from_iter(statement::OBJECTS.iter().chain(floats).map(u32::to_string)).join(",");
    let statement = lease
        .expand(TABLES)
        .replace("{SIZE}", if node.is_remote() { UNLOCKED_SIZE } else { FILE_SIZE })
        .replace(
            "{NAME}",
            if as_utf8 { "pg_catalog.convert_to(a.attname::text, 'UTF8')::text" } else { "a.attname::text" },
        )
        .replace("{DATABASE_ORDER}", &lease.expand(database_order(node.major)))
        .replace("{OBJECTS}", &format!("{{{objects}}}"))
        .replace("$1", "$1::text");
    let rows = despite_ddl(|| async {
        lease.query(&statement, &[&request.publication]).await.with_context(context)
    })
    .await?;
    let mut tables = Vec::with_capacity(rows.len());
    for row in rows {
        let schema: String = row.try_get(0).with_context(context)?;
        if lease.uses_pglogical() && schema == "pglogical" {
            continue;
        }
        let mut key: Vec<String> = row.try_get::<_, Option<_>>(2).with_context(context)?.unwrap_or_default();
        let key_order: String = row.try_get::<_, Option<_>>(3).with_context(context)?.unwrap_or_default();
        if encoding == "SQL_ASCII" && !key_order.is_empty() {
            // Such a key may contain bytes that are not text in any encoding, and that could not be sent.
            key.clear();
        }
        let bounds: Vec<Option<String>> =
            row.try_get::<_, Option<_>>(6).with_context(context)?.unwrap_or_default();
        tables.push(TableFacts {
            schema,
            table: row.try_get(1).with_context(context)?,
            key_order: if as_utf8 && !key_order.is_empty() {
                format!("{key_order} in {encoding}")
            } else {
                key_order
            },
            generated: row.try_get::<_, Option<_>>(4).with_context(context)?.unwrap_or_default(),
            estimated_rows: row.try_get(5).with_context(context)?,
            splits: if key.is_empty() { Vec::new() } else { thin(bounds.into_iter().flatten().collect()) },
            extension: row.try_get::<_, Option<_>>(7).with_context(context)?.unwrap_or_default(),
            column_names: row.try_get::<_, Option<_>>(8).with_context(context)?.unwrap_or_default(),
            partition_of: row.try_get::<_, Option<_>>(9).with_context(context)?.unwrap_or_default(),
            pages: row.try_get::<_, i64>(10).with_context(context)?.unsigned_abs(),
            is_in_key_order: row.try_get::<_, Option<_>>(11).with_context(context)?.unwrap_or_default(),
            key,
        });
    }
    lease.release();
    Ok(TablesReply { calibration, tables, encoding })
}

/// Takes at most [`MAX_SPLITS`] of the bounds, evenly. Omits the first and the last one, which cut off
/// nothing.
fn thin(mut bounds: Vec<String>) -> Vec<String> {
    bounds.dedup();
    if bounds.len() <= 2 {
        return Vec::new();
    }
    bounds.pop();
    bounds.remove(0);
    let step = bounds.len().div_ceil(MAX_SPLITS).max(1);
    bounds.into_iter().step_by(step).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_thinned_evenly() {
        let bounds: Vec<String> = (0..=100).map(|n| n.to_string()).collect();
        let thinned = thin(bounds);
        assert!(thinned.len() <= MAX_SPLITS && thinned.len() > MAX_SPLITS / 2, "{}", thinned.len());
        assert_eq!(thinned.first().map(String::as_str), Some("1"));
        assert!(thin(vec!["1".into(), "1".into(), "2".into()]).is_empty());
    }
}
