//! The queries for what `pg_upgrade` preserves beyond the definitions. Every major prints it alike, so it needs no
//! snapshot. Each object's details are an object of their own kind.

use super::queries::Query;

/// `o`: objects with their owners and privileges. `is_changed`: these are no longer the initial ones.
macro_rules! with_objects {
    ($select:literal) => {
        concat!(include_str!("objects.sql"), $select)
    };
}

pub(super) const QUERIES: [Query; 6] = [
    Query {
        what: "column order",
        aspects: &["position"],
        sql: "SELECT 'details of ' || r.kind, r.nspname, r.relname, '', '', a.attname::text,
  (row_number() OVER (PARTITION BY r.oid ORDER BY a.attnum))::text
FROM r JOIN pg_attribute a ON a.attrelid = r.oid AND a.attnum > 0 AND NOT a.attisdropped
WHERE r.relkind IN ('r', 'p', 'f', 'c') ORDER BY r.oid, a.attnum",
    },
    // A table's row type counts only if a column or function has it.
    Query {
        what: "OIDs of types",
        aspects: &["oid"],
        sql: "SELECT 'details of type', n.nspname, t.typname::text, '', 'OID', '', t.oid || ', array ' || t.typarray
FROM pg_type t JOIN n ON n.oid = t.typnamespace LEFT JOIN pg_class c ON c.oid = t.typrelid
WHERE t.typarray <> 0 AND (coalesce(c.relkind, 'c') = 'c' OR EXISTS (SELECT FROM pg_depend
  WHERE refclassid = 'pg_type'::regclass AND refobjid IN (t.oid, t.typarray) AND deptype = 'n'))",
    },
    Query {
        what: "versions of extensions",
        aspects: &["version"],
        sql: "SELECT 'details of extension', '', extname::text, '', '', '', 'VERSION ' || extversion FROM pg_extension",
    },
    // Only some majors list the objects that they derive from a member.
    Query {
        what: "members of extensions",
        aspects: &["member", "changed", "owner", "privileges"],
        sql: with_objects!(
            "SELECT 'details of extension', '', x.extname::text, '',
  i.type || ' ' || regexp_replace(i.identity, '\"|pg_catalog[.]', '', 'g'),
  '', '', CASE WHEN o.is_changed THEN '' END, o.owner, o.privileges
FROM pg_extension x JOIN pg_depend d ON d.refclassid = x.tableoid AND d.refobjid = x.oid AND d.deptype = 'e'
LEFT JOIN o ON (o.class, o.id) = (d.classid, d.objid), pg_identify_object(d.classid, d.objid, 0) i
WHERE NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, objsubid, deptype) = (d.classid, d.objid, 0, 'i'))
ORDER BY 5"
        ),
    },
    Query {
        what: "privileges of system objects",
        aspects: &["system privileges"],
        sql: with_objects!(
            "SELECT 'details of schema', '', 'pg_catalog', '', i.type || ' ' || translate(i.identity, '\"', ''), '',
  o.privileges
FROM (SELECT * FROM o WHERE id < 16384 AND is_changed OFFSET 0) o, pg_identify_object(o.class, o.id, 0) i
WHERE i.schema = 'pg_catalog'
UNION ALL SELECT 'details of schema', '', 'pg_catalog', '', '', '', '' ORDER BY 5"
        ),
    },
    Query {
        what: "other owners and privileges",
        aspects: &["owner", "privileges"],
        sql: with_objects!(
            "SELECT 'details of ' || i.type, '', '', regexp_replace(i.identity, '\"|pg_catalog[.]', '', 'g'), '', '',
  CASE WHEN o.class <> 'pg_type'::regclass THEN o.owner END, o.privileges
FROM (SELECT * FROM o WHERE id >= 16384 AND class NOT IN ('pg_class'::regclass, 'pg_proc'::regclass)
    AND NOT EXISTS (SELECT FROM e WHERE (e.classid, e.objid) = (o.class, o.id)) OFFSET 0) o,
  pg_identify_object(o.class, o.id, 0) i
WHERE coalesce(i.schema, i.name) !~ '^(pg_|pgleap_|information_schema$)'"
        ),
    },
];
