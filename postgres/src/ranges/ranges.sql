-- `ranges`: the whole numbers that each sequence (attnum 0) and numeric column allows, within those of bigint.
-- `fed`: where the values of each sequence end up, also through foreign keys.
WITH RECURSIVE types(id, base, modifier) AS (
  SELECT id, id, -1 FROM unnest('{int2, int4, int8, numeric}'::regtype[]::oid[]) AS id
  UNION ALL SELECT t.oid, base, greatest(modifier, typtypmod) FROM types JOIN pg_type t ON typbasetype = id
), bounds(relation, attnum, attname, minimum, maximum) AS (
  SELECT seqrelid, 0::int2, '', seqmin, seqmax FROM pg_sequence
  UNION ALL
  SELECT attrelid, attnum, attname::text, -maximum - (base <> 'numeric'::regtype)::int, maximum
  FROM pg_attribute JOIN types ON id = atttypid,
    LATERAL (SELECT greatest(modifier, atttypmod) - 4) AS m(packed),
    -- The precision minus the scale, which has 11 bits and a sign.
    LATERAL (SELECT (packed >> 16) - (((packed & 2047) # 1024) - 1024)) AS d(digits),
    LATERAL (
      SELECT CASE
        WHEN base = 'int2'::regtype THEN 32767
        WHEN base = 'int4'::regtype THEN 2147483647
        WHEN packed > 0 AND digits < 19 THEN ('0' || repeat('9', digits))::int8
        ELSE 9223372036854775807
      END
    ) AS b(maximum)
  WHERE attrelid >= 16384 AND attnum > 0
), ranges AS (
  SELECT nspname::text, relname::text, attname, minimum, maximum, relation, attnum, relkind,
    @relispartition(c) AS relispartition
  FROM bounds JOIN pg_class c ON c.oid = relation JOIN pg_namespace n ON n.oid = relnamespace
  WHERE (attnum = 0 OR relkind IN ('r', 'p')) AND nspname !~ '^(pg_|pgleap_|information_schema$)'
), fed(sequence, relation, attnum) AS (
  SELECT seqrelid, seqrelid, 0::int2 FROM pg_sequence
  UNION
  SELECT objid, refobjid, refobjsubid::int2 FROM pg_depend JOIN pg_sequence ON seqrelid = objid
  WHERE classid = 'pg_class'::regclass AND refclassid = classid AND refobjsubid > 0
  UNION
  SELECT refobjid, adrelid, adnum
  FROM pg_attrdef f JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = f.oid
    JOIN pg_sequence ON refclassid = 'pg_class'::regclass AND seqrelid = refobjid
  UNION
  SELECT sequence, conrelid, conkey[array_position(confkey, attnum)]
  FROM fed JOIN pg_constraint ON confrelid = relation AND attnum = ANY (confkey)
)
