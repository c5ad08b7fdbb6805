//! Finds what depends on the order of some collations in a database. It changes nothing.

use pgleap_postgres::sql::Session;
use pgleap_system::error::{Result, WithContext};

/// Types whose values sort by one of the collations in $1, whatever the column's own collation is: ranges
/// over text, row types, and types made of these. `rngmultitypid` exists since 14, so the rows are read as
/// JSON.
const ORDERED: &str = "\
WITH RECURSIVE ordered (type) AS (
    SELECT r.rngtypid FROM pg_range r WHERE r.rngcollation = ANY ($1)
  UNION
    SELECT c.reltype FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
    WHERE c.reltype <> 0 AND a.attcollation = ANY ($1)
  UNION
    SELECT made.type FROM ordered o JOIN (
        SELECT t.oid AS type, t.typelem AS part FROM pg_type t WHERE t.typelem <> 0
        UNION ALL SELECT t.oid, t.typbasetype FROM pg_type t WHERE t.typtype = 'd'
        UNION ALL SELECT r.rngtypid, r.rngsubtype FROM pg_range r
        UNION ALL SELECT (to_jsonb(r) ->> 'rngmultitypid')::oid, r.rngtypid FROM pg_range r
        UNION ALL SELECT c.reltype, a.atttypid FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
                  WHERE c.reltype <> 0 AND a.attnum > 0 AND NOT a.attisdropped) AS made ON made.part = o.type)";

/// Indexes with storage that depend on one of the collations: by a column or an expression, by a type, or by
/// a comparison in an expression or condition. `pg_depend` does not contain the default collation, so the
/// query reads the stored trees (`inputcollid`, primnodes.h). The largest indexes come first, because several
/// are rebuilt at once.
const INDEXES: &str = "
SELECT format('%I.%I', n.nspname, x.relname)
FROM pg_index i JOIN pg_class x ON x.oid = i.indexrelid JOIN pg_namespace n ON n.oid = x.relnamespace
WHERE x.relkind = 'i' AND x.relpersistence <> 't' AND i.indisvalid AND pg_has_role(x.relowner, 'USAGE') AND (
      EXISTS (SELECT FROM unnest(i.indcollation::oid[]) AS k (oid) WHERE k.oid = ANY ($1))
   OR EXISTS (SELECT FROM pg_attribute a JOIN ordered o ON o.type = a.atttypid
              WHERE a.attrelid = i.indexrelid OR a.attrelid = i.indrelid AND a.attnum = ANY (i.indkey))
   OR EXISTS (SELECT FROM regexp_matches(concat(i.indexprs::text, i.indpred::text), 'inputcollid ([0-9]+)', \
     'g') AS m (found)
              WHERE m.found[1]::oid = ANY ($1)))
ORDER BY pg_relation_size(x.oid) DESC, 1";

/// Tables that assign rows to partitions by an order that may have changed.
const PARTITIONED: &str = "
SELECT format('%I.%I', n.nspname, c.relname)
FROM pg_partitioned_table p JOIN pg_class c ON c.oid = p.partrelid JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE p.partstrat = 'r' AND (
      EXISTS (SELECT FROM unnest(p.partcollation::oid[]) AS k (oid) WHERE k.oid = ANY ($1))
   OR EXISTS (SELECT FROM pg_attribute a JOIN ordered o ON o.type = a.atttypid
              WHERE a.attrelid = c.oid AND a.attnum = ANY (p.partattrs)))
ORDER BY 1";

/// Hash indexes of PostgreSQL 9.6 have another format, so `pg_upgrade` marks them as invalid.
const INVALID_HASH_INDEXES: &str = "
SELECT format('%I.%I', n.nspname, x.relname)
FROM pg_index i JOIN pg_class x ON x.oid = i.indexrelid JOIN pg_namespace n ON n.oid = x.relnamespace
JOIN pg_am m ON m.oid = x.relam
WHERE m.amname = 'hash' AND x.relpersistence <> 't' AND NOT i.indisvalid
ORDER BY pg_relation_size(i.indrelid) DESC, 1";

/// Indexes whose entries depend on which characters are letters, and on their cases.
const CHARACTER_INDEXES: &str = "
SELECT format('%I.%I', n.nspname, x.relname)
FROM pg_index i JOIN pg_class x ON x.oid = i.indexrelid JOIN pg_namespace n ON n.oid = x.relnamespace
WHERE x.relkind = 'i' AND x.relpersistence <> 't' AND i.indisvalid AND pg_has_role(x.relowner, 'USAGE') AND (
      concat(i.indexprs::text, i.indpred::text) ~ 'inputcollid [1-9]'
   OR EXISTS (SELECT FROM pg_opclass o WHERE o.oid = ANY (i.indclass) AND o.opcname ~ 'trgm|citext'))
ORDER BY pg_relation_size(x.oid) DESC, 1";

/// Those indexes, quoted and qualified.
pub(super) async fn of_characters(session: &Session) -> Result<Vec<String>> {
    let rows = session.query(CHARACTER_INDEXES, &[]).await;
    let rows = rows.with_context(|| "could not list the indexes on text expressions")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// The hash indexes that `pg_upgrade` has left unusable, quoted and qualified.
pub(super) async fn invalid_hash(session: &Session) -> Result<Vec<String>> {
    let rows = session.query(INVALID_HASH_INDEXES, &[]).await;
    let rows = rows.with_context(|| "could not list the hash indexes")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// The indexes that a rebuild corrects, quoted and qualified.
pub(super) async fn of(session: &Session, collations: &[u32]) -> Result<Vec<String>> {
    names(session, INDEXES, collations).await
}

/// The partitioned tables that a rebuild does not correct, quoted and qualified.
pub(super) async fn partitioned(session: &Session, collations: &[u32]) -> Result<Vec<String>> {
    names(session, PARTITIONED, collations).await
}

async fn names(session: &Session, sql: &str, collations: &[u32]) -> Result<Vec<String>> {
    let rows = session.query(&format!("{ORDERED}{sql}"), &[&collations]).await;
    let rows = rows.with_context(|| "could not list the objects that depend on collations")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
