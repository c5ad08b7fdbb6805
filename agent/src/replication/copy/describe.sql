-- A table as the snapshot has it. Binary COPY is limited to types that are known to mean the same on every server; the
-- `reg*` types, for example, are sent as OIDs.
SELECT json_build_object(
  'oid', c.oid::bigint,
  'owner', relowner::bigint,
  'file', relfilenode::bigint,
  'columns', coalesce(columns, '{}'),
  'pages', coalesce(pg_relation_size(c.oid), 0) / current_setting('block_size')::int,
  'bytes', coalesce(pg_table_size(c.oid), 0),
  'rows', greatest(reltuples, 0)::bigint,
  'is_view', relkind = 'm',
  'is_populated', relispopulated,
  'has_generated_columns', has_generated IS TRUE,
  'can_split', relam = 2 AND NOT relforcerowsecurity
    AND (has_table_privilege(relowner, c.oid, 'SELECT') AND has_schema_privilege(relowner, n.oid, 'USAGE')) IS TRUE,
  'is_binary_safe', is_safe IS TRUE,
  'has_user_types', has_user_types IS TRUE)
FROM pg_class c
  JOIN pg_namespace n ON n.oid = relnamespace,
  LATERAL (
    SELECT array_agg(attname::text ORDER BY attnum), array_agg(atttypid), bool_or(@attgenerated(a) <> '')
    FROM pg_attribute a WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND @attgenerated(a) <> 'v'
  ) AS attributes(columns, types, has_generated),
  LATERAL (
    WITH RECURSIVE part(id) AS (
      SELECT unnest(types)
      UNION
      SELECT unnest(
        ARRAY[typbasetype, typelem] || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0)
        || ARRAY(SELECT rngsubtype FROM pg_range WHERE rngtypid = id))
      FROM part JOIN pg_type t ON t.oid = id
    )
    SELECT bool_and(
        typtype IN ('c', 'd', 'e', 'r')
        OR typinput = 'array_in'::regproc
        OR id < 10000
          AND typname::text = ANY (string_to_array(
            'bool bytea char name int2 int4 int8 float4 float8 numeric money text bpchar varchar json jsonb uuid date '
            'time timetz timestamp timestamptz interval '
            'inet cidr macaddr macaddr8 bit varbit point lseg box path polygon circle pg_lsn oid',
            ' '))),
      bool_or(id >= 10000)
    FROM part JOIN pg_type t ON t.oid = id
  ) AS parts(is_safe, has_user_types)
WHERE nspname = $1 AND relname = $2 AND relkind IN ('r', 'm') AND c.oid >= 16384
