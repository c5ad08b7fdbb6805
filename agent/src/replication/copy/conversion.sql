-- What conversion.rs has to report or test. $1 is the new encoding, and $2 says whether it or the locale changes.
-- Collation 100 is the database's default.
WITH change AS (
  SELECT $1::name <> old AS recodes,
    $1 <> old AND NOT ($1 = 'UTF8' AND old IN ('LATIN1', 'LATIN2', 'LATIN9')) AS may_reject,
    -- These have several codes for some characters.
    $1 <> old AND (old::text || $1) ~ 'EUC|MULE' AS may_merge
  FROM getdatabaseencoding() AS old
),
tables AS (
  SELECT c.oid, nspname::text, relname::text, relkind
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE c.oid >= 16384 AND relkind IN ('r', 'm', 'p') AND relpersistence <> 't'
),
keys AS (
  SELECT indexrelid, indrelid, coalesce(pg_get_expr(indpred, indrelid), 'true') AS predicate,
    array_agg(key ORDER BY attnum) AS keys,
    array_agg(
      CASE
        WHEN typname = 'citext' THEN 'citext'
        WHEN attcollation = 0 THEN ''
        WHEN attcollation <> 100 THEN 'text'
        ELSE coalesce(substring(key FROM '\m(lower|upper)\('), 'text')
      END
      ORDER BY attnum) AS kinds,
    bool_or(typname = 'citext' OR concat(indexprs, indpred) ~ ':inputcollid 100\M') AS uses_locale
  FROM pg_index
    JOIN pg_attribute ON attrelid = indexrelid AND attnum <= @indnkeyatts(pg_index)
    JOIN pg_type t ON t.oid = atttypid,
    pg_get_indexdef(indexrelid, attnum, false) AS key
  WHERE $2 AND indexrelid >= 16384 AND indisunique AND indisvalid
  GROUP BY 1, 2, 3
),
found(kind, object) AS (
  SELECT 'obstacle', format('table %s is partitioned by a hash that differs on the new cluster', partrelid::regclass)
  FROM pg_partitioned_table, change
  WHERE partstrat = 'h' AND recodes AND 0 <> ANY (partcollation::oid[])
  UNION ALL
  SELECT DISTINCT 'obstacle', format('name %I is too long in %s', name, $1)
  FROM change,
    (
      SELECT relname FROM pg_class
      UNION ALL SELECT attname FROM pg_attribute
      UNION ALL SELECT typname FROM pg_type
      UNION ALL SELECT proname FROM pg_proc
      UNION ALL SELECT nspname FROM pg_namespace
      UNION ALL SELECT conname FROM pg_constraint
      UNION ALL SELECT enumlabel FROM pg_enum
    ) AS names(name)
  WHERE CASE WHEN recodes THEN length(convert_to(name::text, $1)) > current_setting('max_identifier_length')::int END
  UNION ALL SELECT 'values', oid::regclass::text FROM tables, change WHERE may_reject AND relkind = 'r'
  UNION ALL
  SELECT 'locale', 'the partitions of ' || partrelid::regclass
  FROM pg_partitioned_table
  WHERE $2 AND (partstrat = 'r' AND 100 = ANY (partcollation::oid[]) OR partexprs::text ~ ':inputcollid 100\M')
  UNION ALL
  SELECT 'locale', pg_describe_object(tableoid, oid, 0)
  FROM pg_constraint
  WHERE $2 AND oid >= 16384
    AND CASE WHEN conbin::text ~ ':inputcollid 100\M' THEN pg_get_constraintdef(oid) ~ '\w\(| [<>]=? |~' END
  UNION ALL SELECT 'locale', 'unique index ' || indexrelid::regclass FROM keys WHERE uses_locale
)
SELECT kind, object, NULL, NULL, NULL, NULL, NULL
FROM found
UNION ALL
-- The new cluster has these SQL functions in another version, so the rehearsal does not test them.
SELECT DISTINCT ON (p.oid, c.relowner) 'plan',
  format('function %s needs ALTER FUNCTION ... SET search_path for table %s',
  p.oid::regprocedure, indrelid::regclass), nspname, t.relname, NULL::text[], NULL::text[], NULL
FROM pg_proc p
  JOIN pg_depend member ON (member.classid, member.objid, member.deptype) = (p.tableoid, p.oid, 'e')
  JOIN pg_depend d ON (d.refclassid, d.refobjid, d.classid) = (p.tableoid, p.oid, 'pg_class'::regclass)
  JOIN pg_index ON indexrelid = d.objid
  JOIN tables t ON t.oid = indrelid AND t.relkind = 'r'
  JOIN pg_class c ON c.oid = indrelid
WHERE prolang = 14 AND proconfig IS NULL
UNION ALL
SELECT 'keys', indexrelid::regclass::text, nspname, relname, keys, kinds, predicate
FROM keys JOIN tables ON oid = indrelid, change
WHERE relkind = 'r' AND (kinds && '{lower,upper,citext}' OR may_merge AND kinds && '{text}')
