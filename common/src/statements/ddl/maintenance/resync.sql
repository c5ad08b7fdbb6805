-- Keeps maintenance through a resynchronization, by making the same changes in the publisher's definitions.

-- The marks refer to OIDs and column numbers, which `establish` may change, so they travel with the definitions.
CREATE FUNCTION {schema}.with_marks(definitions jsonb) RETURNS jsonb LANGUAGE sql STABLE AS $$
  SELECT jsonb_agg(d || jsonb_build_object('marks', ARRAY(
    SELECT mark || jsonb_build_object('name', name) FROM {schema}.marks(coalesce({schema}.relation(d -> 'name'), 0))
  )) ORDER BY at)
  FROM jsonb_array_elements(definitions) WITH ORDINALITY AS e(d, at)
$$;

CREATE FUNCTION {schema}.establish_marked(definitions jsonb, before_copy boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  PERFORM {schema}.establish(definitions, before_copy);
  FOR one IN
    SELECT {schema}.relation(d -> 'name') AS relation, m ->> 'kind' AS kind, m ->> 'name' AS name, m
    FROM jsonb_array_elements(definitions) AS d, jsonb_array_elements(d -> 'marks') AS m
  LOOP
    CONTINUE WHEN (one.kind, one.name) IN (SELECT kind, name FROM {schema}.marks(one.relation));
    PERFORM {schema}.set_mark(one.relation, one.kind, one.name, one.m ->> 'state', one.m);
    PERFORM {schema}.set_mark(sequence, 'sequence', '', 'derived')
    FROM {schema}.own_sequences(one.relation)
    WHERE one.kind = 'column' AND of_column = one.name::name AND identity IS NOT NULL;
  END LOOP;
END $$;

-- A regular expression for a quoted name.
CREATE FUNCTION {schema}.name_pattern(name text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT '"' || regexp_replace(replace(name, '"', '""'), '[][\\^$.|?*+(){}]', '\\\&', 'g') || '"'
$$;

-- The type of a column in a table's definition, as format_type prints it with all names quoted.
CREATE FUNCTION {schema}.defined_type(definition jsonb, of_column name) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT substring(definition ->> 'statement' FROM '(?: \(|, )' || {schema}.name_pattern(of_column)
    || ' ((?:[a-z.]| (?=[a-z])|"[^"]*"|\([^)]*\)|\[\])+)')
$$;

-- The definition with another type for a column. An identity without a limit of its own gets that of the type.
CREATE FUNCTION {schema}.with_type(definition jsonb, of_column name, id oid, modifier int)
RETURNS jsonb LANGUAGE plpgsql STABLE {portable} AS $$
DECLARE
  old text := ' ' || {schema}.defined_type(definition, of_column);
  new text := ' ' || format_type(id, modifier);
  statement text := regexp_replace(definition ->> 'statement',
    '(ALTER ' || {schema}.name_pattern(of_column) || ' ADD [^;]*) MAXVALUE (32767|2147483647|9223372036854775807) ',
    '\1 ');
  shape text := definition ->> 'shape';
  before text;
BEGIN
  -- In the shape, a backslash is left of each quote.
  FOREACH before IN ARRAY ARRAY['{', ','] LOOP
    before := before || replace(of_column, '\', '\\');
    shape := replace(shape, replace(before || old || ' ', '"', '\'), replace(before || new || ' ', '"', '\'));
  END LOOP;
  RETURN definition || jsonb_build_object(
    'statement', replace(statement, quote_ident(of_column) || old, quote_ident(of_column) || new),
    'shape', shape,
    'marks', definition -> 'marks' || jsonb_build_object('kind', 'column', 'name', of_column, 'state', 'derived'));
END $$;

CREATE FUNCTION {schema}.refuse_discard(relation regclass, what text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  RAISE 'it would undo maintenance on % of %; make the same change on the publisher, or pass --accept loss:maintenance',
    what, relation;
END $$;

-- A table keeps its wider columns, and gets the types of `parent`.
CREATE FUNCTION {schema}.keep_columns(definition jsonb, relation oid, parent oid) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT DISTINCT ON (attname) attrelid, attname, atttypid, atttypmod, state,
      format_type(atttypid, atttypmod) AS own, {schema}.defined_type(definition, attname) AS other
    FROM unnest(ARRAY[parent, relation]) WITH ORDINALITY AS source(id, rank)
      JOIN pg_attribute ON attrelid = source.id AND attnum > 0 AND NOT attisdropped
      LEFT JOIN {schema}.marks(coalesce(source.id, 0)) ON kind = 'column' AND name::name = attname
    ORDER BY attname, rank
  LOOP
    CONTINUE WHEN replace(one.own, '"', '') = replace(one.other, '"', '');
    -- A table that was derived from a widened one while this cluster was the publisher has no marks.
    IF {schema}.holds(one.own, one.other)
        AND (one.state IS NOT NULL OR {schema}.holds('bigint', one.own) AND {schema}.has_maintenance())
      OR one.attrelid = parent AND NOT {schema}.is_stale(parent) AND {schema}.holds(one.other, one.own)
    THEN
      definition := {schema}.with_type(definition, one.attname, one.atttypid, one.atttypmod);
    ELSIF one.state <> 'derived' AND NOT {schema}.holds(one.other, one.own) THEN
      PERFORM {schema}.refuse_discard(one.attrelid, 'column ' || quote_ident(one.attname));
    END IF;
  END LOOP;
  RETURN definition;
END $$;

-- A serial column that has become an identity remains one.
CREATE FUNCTION {schema}.keep_identities(definition jsonb, relation oid, discards text)
RETURNS jsonb LANGUAGE plpgsql {portable} AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT name, id, sequence, options, identity, type, mark,
      CASE identity WHEN 'a' THEN 'ALWAYS' WHEN 'd' THEN 'BY DEFAULT' END AS own,
      substring(definition ->> 'statement'
        FROM ' ALTER ' || {schema}.name_pattern(name) || ' ADD GENERATED (ALWAYS|BY DEFAULT)') AS other
    FROM {schema}.marks(relation) LEFT JOIN {schema}.own_sequences(relation) ON of_column = name::name
    WHERE kind = 'identity'
  LOOP
    CONTINUE WHEN one.own IS NOT DISTINCT FROM one.other;
    IF one.other IS NULL THEN
      definition := definition || jsonb_build_object(
        'statement', format('%s; ALTER TABLE %s ALTER %I ADD GENERATED %s AS IDENTITY (SEQUENCE NAME %s %s)',
          definition ->> 'statement', relation::regclass, one.name, one.own, one.sequence, one.options),
        'shape', regexp_replace(definition ->> 'shape',
          '([{,]' || btrim({schema}.name_pattern(one.name), '"') || ' \w+ )', '\1' || one.identity::text || ' '),
        'parts', ARRAY(
          SELECT p FROM jsonb_array_elements(definition -> 'parts') AS p
          WHERE p ->> 'key' NOT IN ('default ' || one.name, replace('sequence ' || one.sequence, '"', ''))
        ));
    ELSIF discards = 'all' OR discards = 'unrecorded' AND one.mark -> 'recorded' = 'false' THEN
      DELETE FROM {schema}.local_changes WHERE id = one.id;
      PERFORM {schema}.note_discarded(relation, 'identity ' || one.name);
    ELSE
      PERFORM {schema}.refuse_discard(relation, 'identity ' || one.name);
    END IF;
  END LOOP;
  RETURN definition;
END $$;

-- The keys of the parts that the marks of a relation stand for.
CREATE FUNCTION {schema}.marked_parts(relation oid) RETURNS TABLE (key text, id uuid, state text, mark jsonb)
LANGUAGE sql STABLE AS $$
  SELECT replace(format(form, kind, name, nspname, relname), '"', '') COLLATE "default", id, state, mark
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, {schema}.relation_marks(relation),
    unnest(CASE
      WHEN kind = 'index' THEN ARRAY['index %3$s.%2$s']
      WHEN kind = 'constraint' THEN ARRAY['constraint %2$s', 'foreign key %2$s of %3$s.%4$s']
      WHEN kind IN ('trigger', 'rule') THEN ARRAY[upper(kind) || ' %2$s']
      WHEN kind <> 'column' THEN ARRAY['%s %s']
    END) AS form
  WHERE c.oid = relation
  UNION ALL
  SELECT replace('sequence ' || sequence, '"', ''), id, state, mark
  FROM {schema}.own_sequences(relation), {schema}.marks(sequence)
$$;

-- A table keeps its marked parts, or their absence. `discards` is 'all', 'unrecorded' or NULL.
CREATE FUNCTION {schema}.keep_parts(definition jsonb, relation oid, discards text) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  own jsonb := (SELECT jsonb_object_agg(key, to_jsonb(p)) FROM {schema}.parts(relation) AS p);
  other jsonb := (
    SELECT jsonb_object_agg(p ->> 'key', p) FROM jsonb_array_elements(nullif(definition -> 'parts', 'null')) AS p
  );
  of_schema text := replace(definition #>> '{name,0}', '"', '');
  kept text[] := '{}';
  one record;
BEGIN
  -- A foreign key is a part of both of its tables.
  FOR one IN
    SELECT m.*, own -> key AS mine, other -> key AS theirs, replace(mark ->> 'name', '"', '') AS name
    FROM (
        SELECT relation UNION SELECT {schema}.relation(value -> 'other') FROM jsonb_each(own || other)
      ) AS related(t),
      {schema}.marked_parts(t) AS m
    WHERE (t = relation OR key LIKE 'foreign key %') AND own -> key -> 'state' IS DISTINCT FROM other -> key -> 'state'
  LOOP
    CONTINUE WHEN CASE WHEN one.mine IS NULL THEN one.state IN ('added', 'replaced') ELSE one.state = 'dropped' END;
    IF one.key LIKE 'sequence %' AND substring(one.mine ->> 'statement' FROM ' MAXVALUE (-?\d+) START')::bigint
      > substring(one.theirs ->> 'statement' FROM ' MAXVALUE (-?\d+) START')::bigint
    THEN
      NULL;
    ELSIF one.state = 'derived' OR discards = 'all' OR discards = 'unrecorded' AND one.mark -> 'recorded' = 'false' THEN
      DELETE FROM {schema}.local_changes WHERE id = one.id;
      PERFORM {schema}.note_discarded(relation, one.key);
      CONTINUE;
    -- The late parts are absent during the copy, and only the publisher's come back.
    ELSIF (one.mine ->> 'stage')::int >= 10 OR one.state = 'added' AND one.theirs IS NOT NULL THEN
      PERFORM {schema}.refuse_discard(relation, one.key);
    END IF;
    -- With the parts that describe it further.
    kept := kept || one.key || ARRAY(
      SELECT key FROM jsonb_each(own || other)
      WHERE strpos(key, format('comment %s %s on ', one.mark ->> 'kind', one.name)) = 1
        OR one.theirs IS NULL AND strpos(key, ' ON SEQUENCE ' || substring(one.key FROM '^sequence (.*)') || ' ') > 0
        OR one.mark ->> 'kind' IN ('index', 'constraint')
          AND (substring(key FROM '^(?:comment index|tablespace of|target \d+ of) (.*)') = of_schema || '.' || one.name
            OR key = 'clustered index' AND substring(value ->> 'state' FROM ' CLUSTER ON (.*)') = one.name)
    );
  END LOOP;
  -- The bounds of type bigint are printed in quotes.
  kept := kept || ARRAY(
    SELECT key FROM jsonb_each(own)
    WHERE key LIKE 'parent %' AND value -> 'state' <> other -> key -> 'state'
      AND regexp_replace(value ->> 'state', '''(-?\d+)''', '\1', 'g')
        = regexp_replace(other -> key ->> 'state', '''(-?\d+)''', '\1', 'g')
  );
  RETURN definition || jsonb_build_object('parts', ARRAY(
    SELECT p FROM jsonb_array_elements(nullif(definition -> 'parts', 'null')) AS p WHERE p ->> 'key' <> ALL (kept)
    UNION ALL SELECT value FROM jsonb_each(own) WHERE key = ANY (kept)
    -- What it has from its parent comes and goes with the parent's part.
    UNION ALL
    SELECT value || '{"statement": "", "role": null}' FROM jsonb_each(own)
    WHERE NOT other ? key AND key <> ALL (kept) AND key IN (
      SELECT replace('index ' || indexrelid::regclass, '"', '')
      FROM pg_index JOIN pg_inherits ON inhrelid = indexrelid WHERE indrelid = relation
      UNION ALL
      SELECT replace('constraint ' || conname::text COLLATE "default", '"', '')
      FROM pg_constraint WHERE conrelid = relation AND coninhcount > 0
    )
  ));
END $$;

-- For the agent's event.
CREATE FUNCTION {schema}.note_discarded(relation regclass, what text) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.remember('discarded',
    coalesce({schema}.recall('discarded'), '[]') || to_jsonb(format('%s of %s', what, relation)))
$$;

-- The definitions that the publisher has sent for this task, as this cluster needs them.
CREATE FUNCTION {schema}.keep_maintenance(answer jsonb, task jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  discards text := CASE task ->> 'step' WHEN 'stale' THEN task ->> 'discards' END;
  definition jsonb;
  relation oid;
  parent oid;
  result jsonb[] := '{}';
BEGIN
  IF NOT {schema}.expects_maintenance(answer) THEN RETURN answer -> 'definitions'; END IF;
  -- The publisher's partitions have inherited these from an index that was dropped here.
  PERFORM {schema}.set_mark(own.oid, 'index', names #>> '{0,1}', 'dropped', mark)
  FROM jsonb_array_elements(answer -> 'inherited_indexes') AS names
    JOIN pg_namespace own ON own.nspname = (names #>> '{0,0}')::name
    JOIN pg_namespace n ON n.nspname = (names #>> '{-1,0}')::name
    JOIN {schema}.marks(NULL) ON (object, name) = (n.oid, names #>> '{-1,1}')
  WHERE {schema}.relation(names -> -1) IS NULL
    AND (own.oid, names #>> '{0,1}') NOT IN (SELECT object, name FROM {schema}.marks(NULL));
  FOR definition IN SELECT * FROM jsonb_array_elements(answer -> 'definitions') LOOP
    relation := {schema}.relation(definition -> 'name');
    IF relation IS NOT NULL THEN
      PERFORM {schema}.set_mark(relation, kind, name, 'derived'),
        CASE
          WHEN NOT {schema}.holds(format_type(atttypid, atttypmod), {schema}.defined_type(definition, attname))
            THEN {schema}.note_discarded(relation, 'column ' || name)
        END
      FROM {schema}.marks(relation) JOIN pg_attribute ON (attrelid, attname) = (relation, name::name)
      WHERE kind = 'column' AND state <> 'derived'
        AND (discards = 'all' OR discards = 'unrecorded' AND mark -> 'recorded' = 'false');
      definition := {schema}.keep_parts({schema}.keep_identities(definition, relation, discards), relation, discards);
    END IF;
    definition := {schema}.with_marks(jsonb_build_array(definition)) -> 0;
    IF definition ->> 'kind' IN ('r', 'p') THEN
      parent := {schema}.relation(definition -> 'ancestors' -> -1);
      IF task ->> 'step' = 'stale' THEN definition := {schema}.keep_columns(definition, relation, parent); END IF;
    ELSIF definition -> 'marks' @> '[{"name": "_RETURN"}]' AND discards IS DISTINCT FROM 'all' THEN
      definition := definition || (({schema}.definitions(relation) -> 0) - 'parts');
    END IF;
    result := result || definition;
  END LOOP;
  RETURN to_jsonb(result);
END $$;
