-- The stored columns that an extension can change: those of its tables, and those whose type is not built in. The third
-- column describes how their values are stored, through domains, arrays, ranges and composite types.
WITH RECURSIVE columns AS (
  SELECT attrelid, attname, atttypid
  FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
  WHERE relkind IN ('r', 'm') AND relpersistence <> 't' AND c.oid >= 16384 AND attnum > 0 AND NOT attisdropped
    AND (atttypid >= 16384
      OR c.oid IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e'))
),
parts (whole, part) AS (
  SELECT DISTINCT atttypid, atttypid FROM columns
  UNION
  SELECT whole, inner_type
  FROM parts JOIN pg_type t ON t.oid = part, LATERAL (
    VALUES (typbasetype), (typelem)
    UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped
    UNION ALL SELECT rngsubtype FROM pg_range r WHERE t.oid IN (rngtypid, (to_jsonb(r) ->> 'rngmultitypid')::oid)
  ) AS contained (inner_type)
  WHERE inner_type <> 0
),
representations AS (
  SELECT whole,
    array_agg(
      ROW(part, typlen, typbyval, typalign, typbasetype, typelem,
        ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 ORDER BY attnum))::text
      ORDER BY part) AS representation
  FROM parts JOIN pg_type t ON t.oid = part
  GROUP BY whole
)
SELECT attrelid::regclass::text, quote_ident(attname), representation::text
FROM columns JOIN representations ON whole = atttypid
