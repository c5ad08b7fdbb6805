-- Marks what was changed on this cluster alone while it was the subscriber. docs/design/maintenance.md explains it.
--
-- A mark is a row of local_changes with the key `maintenance OID JSON`. The OID is that of the relation or, for a
-- dropped index, of its schema. The JSON object has:
--   kind, name  the part of the relation, such as index and its name
--   attnum      for the properties of a column, so that the mark follows a rename
--   state       added, dropped, replaced or changed; derived if it only follows from other maintenance
--   recorded    whether the mark survives `pgleap resync`
--   type, of    the new type of a column or sequence, and the name that the relation had then
--   by          for a dropped index, the session's role unless it is a superuser; the mark applies to its tables only

CREATE FUNCTION {schema}.find_marks(of_object oid) RETURNS TABLE (id uuid, object oid, mark jsonb)
LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
DECLARE prefix text := concat('maintenance ', of_object || ' ');
BEGIN
  RETURN QUERY
    SELECT c.id, split_part(key, ' ', 2)::oid, substr(key, strpos(key, '{'))::jsonb
    FROM {schema}.local_changes c WHERE key >= prefix AND key < prefix || '~';
END $$;

CREATE FUNCTION {schema}.has_maintenance() RETURNS boolean LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
BEGIN
  RETURN EXISTS (SELECT FROM {schema}.local_changes WHERE key >= 'maintenance ' AND key < 'maintenance ~');
END $$;

-- The marks of one object or, for NULL, of all, with the present names of their columns.
CREATE FUNCTION {schema}.marks(of_object oid)
RETURNS TABLE (id uuid, object oid, kind text, name text, state text, mark jsonb) LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN QUERY
    SELECT m.id, m.object, m.mark ->> 'kind', coalesce(attname::text COLLATE "default", m.mark ->> 'name'),
      m.mark ->> 'state', m.mark
    FROM {schema}.find_marks(of_object) AS m
      LEFT JOIN pg_attribute ON attrelid = m.object AND attnum = (m.mark ->> 'attnum')::int
    WHERE attisdropped IS NOT TRUE;
END $$;

-- Including those of the indexes that were dropped in its schema.
CREATE FUNCTION {schema}.relation_marks(relation oid)
RETURNS TABLE (id uuid, object oid, kind text, name text, state text, mark jsonb) LANGUAGE sql STABLE AS $$
  SELECT m.* FROM pg_class c, unnest(ARRAY[c.oid, relnamespace]) AS o, {schema}.marks(o) AS m
  WHERE c.oid = relation AND pg_has_role((m.mark ->> 'by')::oid, relowner, 'MEMBER') IS NOT FALSE
$$;

-- Whether `pgleap ddl run` is running the present statement. The parameter has its id and the statement's number.
CREATE FUNCTION {schema}.is_recorded_maintenance() RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT concat(current_setting('pgleap.maintenance', true)) <> '' AND {schema}.is_superuser(session_user)
$$;

-- Replaces the mark of a part. One that is added after it was dropped has been replaced.
CREATE FUNCTION {schema}.set_mark(of_object oid, of_kind text, of_name text, new_state text, more jsonb DEFAULT '{}')
RETURNS void LANGUAGE plpgsql AS $$
DECLARE earlier record;
BEGIN
  FOR earlier IN SELECT * FROM {schema}.relation_marks(of_object) WHERE (kind, name) = (of_kind, of_name) LOOP
    DELETE FROM {schema}.local_changes WHERE id = earlier.id;
    IF new_state = 'added' AND earlier.state IN ('dropped', 'replaced') THEN new_state := 'replaced'; END IF;
  END LOOP;
  INSERT INTO {schema}.local_changes (key)
  VALUES (format('maintenance %s %s', of_object,
    jsonb_strip_nulls(jsonb_build_object('recorded', {schema}.is_recorded_maintenance()) || more
      || jsonb_build_object('kind', of_kind, 'name', of_name, 'state', new_state,
        'attnum', (
          SELECT attnum FROM pg_attribute
          WHERE attrelid = of_object AND attname = of_name::name
            AND of_kind IN ('column', 'default', 'not null', 'storage', 'statistics target', 'compression', 'identity')
        )))));
END $$;

-- Whether one type has every value of another one, and prints it alike. False if in doubt.
CREATE FUNCTION {schema}.holds(wide text, narrow text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT (w = n
    OR w[4] = n[4] AND (
      array_position(numbers, w[1]) > array_position(numbers, n[1])
        AND (w[2] IS NULL OR w[2]::int >= 19 AND w[3] = '0')
      OR (w[1] = n[1] OR ARRAY[w[1], n[1]] <@ '{text,character varying}')
        AND w[1] IN ('text', 'character varying', 'numeric')
        AND (w[2] IS NULL OR w[2]::int >= n[2]::int AND w[3] IS NOT DISTINCT FROM n[3])
    ) OR replace(wide, '"', '') = replace(narrow, '"', '')) IS TRUE
  FROM (VALUES ('^([a-z ]+)(?:\((\d+)(?:,(\d+))?\))?(\[\]|)$', '{smallint,integer,bigint,numeric}'::text[]))
      AS given(pattern, numbers),
    regexp_match(replace(wide, '"', ''), pattern) AS w, regexp_match(replace(narrow, '"', ''), pattern) AS n
$$;

-- Marks what the present statement has created or changed. A rewrite writes many catalog rows without changing them, so
-- the statement's text has to agree.
CREATE FUNCTION {schema}.mark_changed(tag text, source jsonb, relations oid[], span bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  outline text := coalesce(source ->> 'outline', 'ADD TYPE');
  creates boolean := tag LIKE 'CREATE%' OR tag = 'ALTER POLICY' OR outline ~* '\m(ADD|RENAME|ENABLE|DISABLE)\M'
    OR tag = 'ALTER INDEX';
  family oid[] := ARRAY(SELECT DISTINCT unnest({schema}.with_descendants(r)) FROM unnest(relations) AS r);
BEGIN
  PERFORM {schema}.set_mark(attrelid, kind, attname,
    CASE
      WHEN tag <> 'ALTER TABLE' THEN 'derived'
      WHEN kind = 'column' AND attname IN (SELECT added FROM {schema}.actions(source) WHERE source ? 'statement')
        THEN 'added'
      ELSE 'changed'
    END,
    CASE
      WHEN kind = 'column' AND attinhcount = 0 AND tag = 'ALTER TABLE'
        THEN jsonb_build_object('type', format_type(atttypid, atttypmod), 'of', {schema}.names(ARRAY[attrelid]) -> 0)
      ELSE '{}'
    END)
  FROM pg_attribute,
    (
      VALUES ('column', 'TYPE|RENAME|CREATE|ADD(?!\s+(CONSTRAINT|PRIMARY|UNIQUE|CHECK|FOREIGN)\M)'),
        ('default', '(SET|DROP)\s+DEFAULT'), ('not null', '(SET|DROP)\s+NOT|ADD\M.*\mPRIMARY'), ('storage', 'STORAGE'),
        ('statistics target', 'STATISTICS'), ('compression', 'COMPRESSION'), ('identity', 'IDENTITY|SET\s+GENERATED')
    ) AS property(kind, words)
  WHERE tag IN ('ALTER TABLE', 'CREATE TABLE') AND attrelid = ANY (family) AND attnum > 0 AND NOT attisdropped
    AND {schema}.is_written(xmin, cmin, span) AND outline ~* ('\m(' || words || ')\M')
    AND (strpos(lower(source ->> 'statement'), lower(replace(attname, '"', '""'))) > 0) IS NOT FALSE;
  PERFORM {schema}.set_mark(seqrelid, 'sequence', '', 'changed', jsonb_build_object('type', seqtypid::regtype::text))
  FROM pg_sequence WHERE seqrelid = ANY (relations) AND {schema}.is_written(xmin, cmin, span);
  PERFORM {schema}.set_mark({schema}.target(tag), 'option', lower(option[1]), 'changed')
  FROM regexp_matches(source ->> 'code', '\m(?:RE)?SET\s*(\([^)]*)', 'gi') AS list,
    regexp_matches(list[1], '[(,]\s*([\w.]+)', 'g') AS option
  WHERE tag = 'ALTER TABLE';
  PERFORM {schema}.set_mark(relation, kind, name,
    CASE WHEN tag LIKE 'CREATE%' OR outline ~* '\mADD\M' THEN 'added' ELSE 'replaced' END)
  FROM (
    SELECT indrelid, 'index', relname, c.xmin, c.cmin FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE tag ~ 'INDEX|^CREATE'
    -- A concurrent build has written its rows in earlier transactions.
    UNION ALL SELECT indrelid, 'index', relname, NULL, NULL FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE tag = 'CREATE INDEX' AND c.oid = (SELECT {schema}.target(tag))
    UNION ALL SELECT conrelid, 'constraint', conname, xmin, cmin FROM pg_constraint WHERE contype <> 'n'
    UNION ALL SELECT tgrelid, 'trigger', tgname, xmin, cmin FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT polrelid, 'policy', polname, xmin, cmin FROM pg_policy
    UNION ALL SELECT ev_class, 'rule', rulename, xmin, cmin FROM pg_rewrite
  ) AS part(relation, kind, name, xmin, cmin)
  WHERE creates AND relation = ANY (family) AND {schema}.is_written(xmin, cmin, span) IS NOT FALSE;
  PERFORM {schema}.set_mark(stxrelid, 'statistics', object_identity, 'added')
  FROM pg_event_trigger_ddl_commands() JOIN pg_statistic_ext s ON (s.tableoid, s.oid) = (classid, objid)
  WHERE tag = 'CREATE STATISTICS';
  -- The agent cannot include this in the statement's last transaction.
  IF {schema}.is_recorded_maintenance() AND outline ~* '\mINDEX\s+CONCURRENTLY\M' THEN
    PERFORM {schema}.advance_maintenance(step[1]::uuid, step[2]::int)
    FROM string_to_array(current_setting('pgleap.maintenance'), ' ') AS step;
  END IF;
END $$;

-- The tables in which the statement has set the type of a marked column. They need a comparison even without a rewrite,
-- because a type that the subscriber had until now may have rounded values. An integer type rejects them instead.
CREATE FUNCTION {schema}.retyped(tag text, statement text, relations oid[], span bigint[])
RETURNS oid[] LANGUAGE plpgsql AS $$
BEGIN
  IF tag <> 'ALTER TABLE' OR statement !~* '\mTYPE\M' OR NOT {schema}.has_maintenance() THEN RETURN '{}'; END IF;
  RETURN {schema}.logged(ARRAY(
    SELECT attrelid
    FROM (SELECT DISTINCT unnest({schema}.with_descendants(r)) FROM unnest(relations) AS r) AS family(member),
      {schema}.marks(member) JOIN pg_attribute a ON (attrelid, attname) = (object, name::name)
    WHERE kind = 'column' AND {schema}.is_written(a.xmin, a.cmin, span)
      AND NOT {schema}.holds('bigint', atttypid::regtype::text)
  ));
END $$;

-- For the event sql_drop. What a replay drops is missing on both clusters, and gets no mark.
CREATE FUNCTION {schema}.mark_dropped(tag text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  IF {schema}.is_replay() AND NOT {schema}.has_maintenance() THEN RETURN; END IF;
  -- Another table may yet take the name of a widened one.
  DELETE FROM {schema}.local_changes
  WHERE id = ANY (ARRAY(
    SELECT m.id FROM pg_event_trigger_dropped_objects(), {schema}.find_marks(objid) AS m
    WHERE classid = 'pg_class'::regclass AND objsubid = 0 AND NOT mark ? 'of'
  ));
  FOR one IN
    SELECT replace(object_type, 'table ', '') AS kind, address_names[cardinality(address_names)] AS name,
      CASE object_type
        WHEN 'index' THEN to_regnamespace(quote_ident(schema_name))::oid
        ELSE {schema}.relation(to_jsonb(address_names))
      END AS object
    FROM pg_event_trigger_dropped_objects()
    WHERE NOT is_temporary AND NOT {schema}.is_replay() AND object_identity !~ '^"RI_ConstraintTrigger'
      AND (object_type IN ('table constraint', 'trigger', 'policy', 'rule')
        OR (object_type, tag) = ('index', 'DROP INDEX'))
  LOOP
    -- CASCADE also drops parts of other roles' tables.
    PERFORM {schema}.set_mark(one.object, one.kind, one.name, 'dropped',
      jsonb_build_object('by', CASE WHEN one.kind = 'index' AND NOT rolsuper THEN r.oid END))
    FROM pg_authid r
    WHERE rolname = session_user AND one.object IS NOT NULL
      AND (one.kind = 'index' OR pg_has_role(r.oid, (SELECT relowner FROM pg_class WHERE oid = one.object), 'MEMBER'));
  END LOOP;
END $$;

-- For `pgleap diff`: the marked parts of all relations. `relation` is NULL for an index that was dropped in the schema.
CREATE FUNCTION {schema}.maintained() RETURNS TABLE (of_schema text, relation text, kind text, name text)
LANGUAGE sql STABLE {settings} AS $$
  SELECT nspname::text, relname::text, CASE state WHEN 'replaced' THEN 'definition' ELSE kind END, name
  FROM {schema}.marks(NULL) LEFT JOIN pg_class c ON c.oid = object
    JOIN pg_namespace n ON n.oid = coalesce(relnamespace, object)
  WHERE NOT mark ? 'by'
  UNION ALL
  SELECT nspname::text, relname::text, kind, name
  FROM {schema}.marks(NULL) JOIN pg_namespace n ON n.oid = object JOIN pg_class ON relnamespace = object
  WHERE mark ? 'by' AND relkind IN ('r', 'p', 'm') AND pg_has_role((mark ->> 'by')::oid, relowner, 'MEMBER')
$$;
