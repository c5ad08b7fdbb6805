-- `pgleap ddl run`. A script is a row of table ddl that only the subscriber has, with outcome 'pending' until the
-- agent has run it. Its fact `done` is the number of statements that are committed.

CREATE FUNCTION {schema}.add_maintenance(script text)
RETURNS text LANGUAGE plpgsql {settings} SET session_replication_role = origin AS $$
DECLARE added uuid;
BEGIN
  -- The whole string is parsed before its first statement fails.
  BEGIN
    EXECUTE 'SELECT 1 / 0; ' || script;
  EXCEPTION WHEN division_by_zero THEN NULL;
  END;
  INSERT INTO {schema}.ddl (tag, statement, settings, facts, outcome)
  VALUES ('MAINTENANCE', script, '{"search_path": "public"}', '{"done": 0}', 'pending')
  RETURNING id INTO added;
  RETURN added;
END $$;

CREATE FUNCTION {schema}.advance_maintenance(script uuid, done int) RETURNS void LANGUAGE sql {settings} AS $$
  UPDATE {schema}.ddl SET facts = facts - 'invalid' || jsonb_build_object('done', done)
  WHERE id = script AND tag = 'MAINTENANCE'
$$;

-- Whether a column of type `target` stores each value of type `source` unchanged, or rejects it. False if in doubt.
CREATE FUNCTION {schema}.preserves(target text, source text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT {schema}.holds(target, source)
    OR (target LIKE '%[]') = (source LIKE '%[]') AND CASE
      WHEN rtrim(target, '[]') IN ('smallint', 'integer', 'bigint') THEN is_number
      WHEN rtrim(target, '[]') IN ('text', 'character varying')
        THEN is_number OR rtrim(source, '[]') IN ('uuid', 'json', 'jsonb')
      ELSE false
    END
  FROM {schema}.holds('numeric', rtrim(source, '[]')) AS is_number
$$;

-- Another type can take the name of a user's type.
CREATE FUNCTION {schema}.exact_type(type oid, modifier int) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format_type(type, modifier) || CASE WHEN type >= 16384 THEN format(' (OID %s)', type) ELSE '' END
$$;

-- What the apply worker needs of each table. A switchover sets the positions of sequences by their names.
CREATE FUNCTION {schema}.apply_needs() RETURNS TABLE (relation oid, what text, number bigint, type text)
LANGUAGE sql STABLE AS $$
  SELECT srrelid, what || ' ' || srrelid::regclass, number, type
  FROM pg_subscription_rel JOIN pg_class c ON c.oid = srrelid AND relkind = 'r',
    LATERAL (
      SELECT 'table', -srrelid::bigint, NULL
      UNION ALL SELECT format('column %I of', attname), attnum, {schema}.exact_type(atttypid, atttypmod)
      FROM pg_attribute WHERE attrelid = srrelid AND attnum > 0 AND NOT attisdropped
      UNION ALL SELECT format('the key on %s of', string_agg(quote_ident(attname), ', ' ORDER BY attnum)), 10000, NULL
      FROM pg_index i JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY (indkey[0:@indnkeyatts(i) - 1])
      WHERE indrelid = srrelid AND indimmediate AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
      GROUP BY indexrelid
    ) AS need(what, number, type)
  UNION ALL
  SELECT attrelid, format('sequence %s for column %I of %s', seqrelid::regclass, attname, attrelid::regclass), 10001,
    NULL
  FROM (
      SELECT refobjid, adrelid, adnum::int FROM pg_attrdef d JOIN pg_depend ON (classid, objid) = (d.tableoid, d.oid)
      WHERE refclassid = 'pg_class'::regclass
      UNION ALL
      SELECT objid, refobjid, refobjsubid FROM pg_depend WHERE (classid, deptype) = ('pg_class'::regclass, 'i')
    ) AS used(seqrelid, attrelid, attnum)
    JOIN pg_sequence USING (seqrelid) JOIN pg_attribute USING (attrelid, attnum)
  WHERE attinhcount = 0
  UNION ALL SELECT seqrelid, 'sequence ' || seqrelid::regclass, 10002, NULL FROM pg_sequence
  UNION ALL
  SELECT attrelid, format('attribute %I of type %s', attname, attrelid::regclass), attnum, NULL
  FROM pg_class c JOIN pg_type t ON t.oid = reltype JOIN pg_attribute ON attrelid = c.oid AND NOT attisdropped
  WHERE relkind = 'c' AND EXISTS (
    SELECT FROM pg_depend
    WHERE refclassid = t.tableoid AND refobjid IN (t.oid, typarray) AND classid IN (c.tableoid, t.tableoid)
      AND deptype = 'n'
  )
$$;

-- Call this first in a transaction of a script, and `commit_maintenance` last.
CREATE FUNCTION {schema}.begin_maintenance() RETURNS void LANGUAGE sql {settings} AS $$
  SELECT {schema}.remember('needs', jsonb_agg(n)) FROM {schema}.apply_needs() AS n
  WHERE (relation, number) NOT IN (
    SELECT object, (mark ->> 'attnum')::bigint FROM {schema}.marks(NULL) WHERE state = 'added' AND mark ? 'attnum'
  )
$$;

CREATE FUNCTION {schema}.commit_maintenance(script uuid, done int) RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE object text;
BEGIN
  -- Replayed statements change other tables meanwhile.
  SELECT CASE
      WHEN after.what IS NULL THEN format('replication needs %s; drop, rename or replace it', what)
      WHEN before.what IS NULL THEN format('a switchover needs %s on both clusters; create it', what)
      ELSE format('type %s could change the values that are replicated into %s; alter it', after.type, what)
    END
    INTO object
  FROM jsonb_to_recordset({schema}.recall('needs')) AS before(relation oid, what text, number bigint, type text)
    FULL JOIN {schema}.apply_needs() AS after USING (what, number)
  WHERE coalesce(before.relation, after.relation)
      IN (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock')
    AND (after.what IS NULL OR before.what IS NULL AND what = 'sequence ' || after.relation::regclass
      OR after.type <> before.type AND NOT {schema}.preserves(after.type, before.type))
  ORDER BY number LIMIT 1;
  IF FOUND THEN RAISE feature_not_supported USING MESSAGE = object || ' on the publisher instead'; END IF;
  SELECT srrelid::regclass INTO object
  FROM pg_subscription_rel JOIN pg_stat_xact_user_tables ON relid = srrelid
  WHERE n_tup_ins + n_tup_upd + n_tup_del > 0 AND {schema}.is_replicated(schemaname) LIMIT 1;
  IF FOUND THEN
    RAISE feature_not_supported USING
      MESSAGE = format('maintenance must not write rows of table %s; write them on the publisher', object);
  END IF;
  IF NOT {schema}.is_subscriber() THEN
    RAISE feature_not_supported USING MESSAGE = 'the subscription is no longer enabled';
  END IF;
  PERFORM {schema}.advance_maintenance(script, done);
END $$;

-- Runs a statement in the sandbox. Without `role`, it runs as the owner of the first relation that it names, or else of
-- the database.
CREATE FUNCTION {schema}.run_maintenance(statement text, role name, settings jsonb)
RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE
  source jsonb := (SELECT to_jsonb(s) FROM {schema}.split(statement, true) AS s);
  head constant text := '^ALTER\s+TABLE\s+(?:IF\s+EXISTS\M\s*)?(?:ONLY\M\s*)?{name}\s*\*?';
  rest jsonb := source;
  found text[];
  relation oid;
  columns name[];
BEGIN
  WHILE relation IS NULL LOOP
    found := regexp_match(rest ->> 'code', '^(.*?\m(?:TABLE|SEQUENCE|VIEW|INDEX|ON|FROM)\M)(.*)$', 'i');
    EXIT WHEN found IS NULL;
    rest := jsonb_build_object('statement', right(rest ->> 'statement', length(found[2])), 'code', found[2],
      'outline', found[2]);
    relation := {schema}.find_relation(
      {schema}.part(rest, '^(\s*(?:IF\s+EXISTS\M\s*)?(?:ONLY\M\s*)?)((?!ON\M|IF\M){identifier}(?:\.{identifier})?)'),
      settings ->> 'search_path');
  END LOOP;
  role := coalesce(role, (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = relation),
    (SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = current_database()));
  IF relation IS NOT NULL AND source ->> 'outline' ~* head THEN
    columns := ARRAY(
      SELECT (parse_ident(name))[1]
      FROM {schema}.actions(source),
        {schema}.part(action,
          '^((?:' || head || ')?\s*ALTER\M\s*(?:COLUMN\M\s*)?)({identifier})\s*(?:\mSET\s+DATA\s+)?\mTYPE\M') AS name
      WHERE name IS NOT NULL
    );
  END IF;
  IF columns <> '{}' THEN
    PERFORM {schema}.alter_types(relation, columns,
      CASE WHEN source ->> 'outline' ~* '\mONLY\M' THEN 'ONLY' ELSE '' END,
      {schema}.part(source, '(' || head || ')(.*)$'), role, settings);
  ELSE
    -- The sandbox is within a transaction.
    statement := coalesce({schema}.replace_part(source, '^(CREATE\s+(?:UNIQUE\s+)?INDEX\s+)(CONCURRENTLY)\M', ''),
      statement);
    PERFORM {schema}.run_as(role, statement, settings);
  END IF;
END $$;

-- The session's settings are in effect here, so every name is qualified.
CREATE FUNCTION {schema}.session_settings() RETURNS jsonb LANGUAGE sql AS $$
  SELECT pg_catalog.jsonb_strip_nulls(pg_catalog.jsonb_build_object({replayed_settings}))
$$;

-- The sequences and foreign keys that are narrower than their widened columns.
CREATE FUNCTION {schema}.unwidened() RETURNS SETOF text LANGUAGE sql STABLE {settings} AS $$
  SELECT DISTINCT format('%s has type %s, but %s.%I has type %s', what, narrow::regtype, object::regclass, name,
    atttypid::regtype)
  FROM {schema}.marks(NULL) JOIN pg_attribute a ON (attrelid, attname) = (object, name::name),
    LATERAL (
      SELECT 'sequence ' || seqrelid::regclass, seqtypid
      FROM pg_attrdef f JOIN pg_depend ON (classid, objid) = (f.tableoid, f.oid) JOIN pg_sequence ON seqrelid = refobjid
      WHERE (adrelid, adnum) = (object, a.attnum)
      UNION ALL
      SELECT format('the referencing column %s.%I', conrelid::regclass, r.attname), r.atttypid
      FROM pg_constraint JOIN pg_attribute r
        ON (r.attrelid, r.attnum) = (conrelid, conkey[array_position(confkey, a.attnum)])
      WHERE confrelid = object AND @conparentid(pg_constraint) = 0
    ) AS related(what, narrow)
  WHERE kind = 'column' AND attinhcount = 0 AND narrow <> atttypid
    AND {schema}.holds(atttypid::regtype::text, narrow::regtype::text)
  ORDER BY 1 LIMIT 20
$$;
