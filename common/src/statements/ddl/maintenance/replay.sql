-- Replays the publisher's statements although maintenance has made the clusters differ.

-- Whether either cluster has had maintenance in this database.
CREATE FUNCTION {schema}.expects_maintenance(facts jsonb) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT (facts ? 'has_maintenance' OR {schema}.has_maintenance()) IS TRUE
$$;

-- Whether the statement only adds or drops indexes and constraints, as maintenance has already done.
CREATE FUNCTION {schema}.is_anticipated(entry {schema}.ddl) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  action constant text := '(ADD\s+(CONSTRAINT|UNIQUE|CHECK|FOREIGN|PRIMARY|EXCLUDE)|DROP\s+CONSTRAINT)\M[^,]*';
  relation oid;
  present jsonb;
BEGIN
  IF entry.tag NOT IN ('CREATE INDEX', 'ALTER TABLE') OR NOT {schema}.expects_maintenance(entry.facts) THEN
    RETURN false;
  ELSIF entry.tag = 'CREATE INDEX' THEN
    relation := (SELECT indrelid FROM pg_index WHERE indexrelid = to_regclass(entry.facts ->> 'object'));
  ELSIF (
    SELECT bool_and(outline ~* format('^[^,]*\m%1$s(,\s*%1$s)*$', action)) FROM {schema}.split(entry.statement, true)
  ) THEN
    relation := {schema}.relation(entry.facts #> '{outlines,0,name}');
  END IF;
  IF relation IS NULL THEN RETURN false; END IF;
  present := (
    SELECT jsonb_object_agg(key, state)
    FROM {schema}.describe_all(jsonb_build_array(jsonb_build_array('pg_class'::regclass::oid, relation)))
  );
  RETURN (
    SELECT bool_and(is_equal) FROM (
      SELECT present ->> key IS NOT DISTINCT FROM value
      FROM jsonb_each_text(entry.facts -> 'states') WHERE key ~ '^(index|table constraint) .*: definition$'
      UNION ALL
      -- NOT NULL constraints are not described.
      SELECT NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = relation AND {schema}.key(tableoid, oid) = dropped)
      FROM jsonb_object_keys(entry.facts -> 'dropped') AS dropped
      UNION ALL
      SELECT false FROM jsonb_each_text(entry.facts -> 'states') WHERE key ~ ': not null$' AND present ->> key <> value
    ) AS compared(is_equal)
  ) IS TRUE;
END $$;

-- Gives a table that the statement is about to attach the column types that its parent has here.
CREATE FUNCTION {schema}.match_parents(entry {schema}.ddl) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  IF NOT {schema}.expects_maintenance(entry.facts) THEN RETURN; END IF;
  FOR one IN
    SELECT own.attrelid AS relation, array_agg(attname) AS columns,
      string_agg(format('ALTER %I TYPE %s', attname, wanted), ', ') AS actions
    FROM jsonb_array_elements(entry.facts -> 'outlines') AS o,
      pg_attribute own JOIN pg_attribute parent USING (attname),
      format_type(own.atttypid, own.atttypmod) AS present, format_type(parent.atttypid, parent.atttypmod) AS wanted
    WHERE own.attrelid = {schema}.relation(o -> 'name') AND parent.attrelid = {schema}.relation(o #> '{ancestors,0}')
      AND own.attnum > 0 AND present <> wanted AND ({schema}.holds(wanted, present) OR {schema}.holds(present, wanted))
    GROUP BY 1
  LOOP
    PERFORM {schema}.alter_types(one.relation, one.columns, '', one.actions,
      {schema}.owner('pg_class'::regclass, one.relation), '{"search_path": "pg_catalog"}');
    PERFORM {schema}.set_mark(t, 'column', c, 'derived')
    FROM unnest({schema}.with_descendants(one.relation)) AS t, unnest(one.columns) AS c;
  END LOOP;
END $$;
ALTER FUNCTION {schema}.match_parents SET pgleap.local = 'internal';

-- Whether the statement gives a table the columns or indexes of another one.
CREATE FUNCTION {schema}.derives(statement text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT EXISTS (
    SELECT FROM {schema}.split(statement, true)
    WHERE code ~* '\m(PARTITION\s+OF|ATTACH\s+PARTITION|INHERITS?)\M|[(,]\s*LIKE\M'
  )
$$;

-- Marks the indexes and constraints that a table has thereby got on this cluster alone.
CREATE FUNCTION {schema}.mark_inherited(facts jsonb, statement text, replay jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF NOT {schema}.expects_maintenance(facts) OR NOT {schema}.derives(statement) THEN RETURN; END IF;
  PERFORM {schema}.set_mark(relation, kind, name, 'added', '{"recorded": true}')
  FROM jsonb_array_elements(replay -> 'objects') AS o, CAST(o ->> 1 AS oid) AS relation,
    LATERAL (
      SELECT 'index', relname, c.tableoid, c.oid, c.xmin, c.cmin FROM pg_index JOIN pg_class c ON c.oid = indexrelid
      WHERE indrelid = relation AND c.oid NOT IN (SELECT conindid FROM pg_constraint WHERE conrelid = relation)
      UNION ALL SELECT 'constraint', conname, tableoid, oid, xmin, cmin FROM pg_constraint
      WHERE conrelid = relation AND contype IN ('c', 'p', 'u', 'x')
    ) AS part(kind, name, class, id, xmin, cmin)
  WHERE replay ? 'span' AND {schema}.is_written(xmin, cmin, (replay ->> 'span')::bigint[])
    AND NOT facts -> 'states' ? ({schema}.key(class, id) || ': definition');
END $$;

-- The facts without the states in which a replay differs only because of maintenance: a partition, a copy of a table or
-- a view has taken its types or indexes from a relation that differs. Marks these differences.
CREATE FUNCTION {schema}.without_maintained(facts jsonb, statement text, replay jsonb)
RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  derives boolean;
  one record;
  own record;
  other text;
BEGIN
  IF NOT facts ? 'states' OR NOT {schema}.expects_maintenance(facts) THEN RETURN facts; END IF;
  derives := {schema}.derives(statement);
  FOR one IN
    SELECT d.*, c.oid AS relation, relkind, relnamespace, object,
      replace(relnamespace::regnamespace::text, '"', '') AS of_schema
    FROM {schema}.differences(facts, replay) AS d,
      jsonb_array_elements(replay -> 'objects') AS o
      JOIN pg_class c ON (c.tableoid, c.oid) = ((o ->> 0)::oid, (o ->> 1)::oid),
      {schema}.key(c.tableoid, c.oid) AS object
  LOOP
    IF one.key = one.object || ': partitioning definition' THEN
      -- The bounds of type bigint are printed in quotes.
      CONTINUE WHEN replace(one.expected, '''', '') IS DISTINCT FROM replace(one.actual, '''', '');
    ELSIF one.key = one.object || ': parameters' THEN
      CONTINUE WHEN NOT derives AND NOT EXISTS (SELECT FROM {schema}.marks(one.relation));
      PERFORM {schema}.set_mark(one.relation, 'sequence', '', 'derived') WHERE derives;
    ELSIF strpos(one.key, one.object || ' column ') = 1 THEN
      SELECT attname, replace(format_type(atttypid, atttypmod), '"', '') AS type INTO own
      FROM pg_attribute WHERE attrelid = one.relation AND one.key = format('%s column %s', one.object, attname);
      CONTINUE WHEN NOT FOUND;
      IF one.relkind NOT IN ('v', 'm') THEN
        -- The collation and the like follow the type.
        other := left(one.expected, length(one.expected) - length(one.actual) + length(own.type));
        CONTINUE WHEN other || substr(one.actual, length(own.type) + 1) <> one.expected
          OR NOT ({schema}.holds(own.type, other) OR {schema}.holds(other, own.type));
        PERFORM {schema}.set_mark(one.relation, 'column', own.attname, 'derived')
        WHERE ('column', own.attname::text) NOT IN (SELECT kind, name FROM {schema}.marks(one.relation));
      END IF;
    ELSE
      SELECT kind, holder, substr(one.key, length(head) + 1, length(one.key) - length(head || tail)) AS name INTO own
      FROM (
        VALUES ('index', one.relnamespace, format('index %s.', one.of_schema), ': definition'),
          ('constraint', one.relation, 'table constraint ', format(' on %s: definition', substr(one.object, 7)))
      ) AS form(kind, holder, head, tail)
      WHERE one.relkind IN ('r', 'p') AND strpos(one.key, head) = 1 AND right(one.key, length(tail)) = tail;
      CONTINUE WHEN NOT FOUND;
      IF (own.kind, own.name) NOT IN (
        SELECT kind, name FROM {schema}.relation_marks(one.relation) WHERE state IN ('dropped', 'replaced')
      ) THEN
        CONTINUE WHEN NOT derives;
        PERFORM {schema}.set_mark(CASE WHEN one.actual IS NULL THEN own.holder ELSE one.relation END, own.kind,
          own.name, CASE WHEN one.actual IS NULL THEN 'dropped' ELSE 'replaced' END, '{"recorded": true}');
      END IF;
    END IF;
    facts := facts #- ARRAY['states', one.key];
  END LOOP;
  RETURN facts;
END $$;

-- Blocks a switchover until an operator has seen this.
CREATE FUNCTION {schema}.report_lost_maintenance(object text, reason text, statement text)
RETURNS void LANGUAGE sql {settings} SET session_replication_role = origin AS $$
  INSERT INTO {schema}.ddl (tag, statement, settings, facts, problem, outcome)
  VALUES ('MAINTENANCE', statement, '{}', jsonb_build_object('object', object), reason, 'failed: ' || reason)
$$;

-- Reports a widened column or sequence that a replay has narrowed again, or has replaced by a narrower one of the same
-- name. Forgets the indexes and constraints that the publisher has now dropped too.
CREATE FUNCTION {schema}.check_maintenance(entry {schema}.ddl) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  IF entry.tag !~ 'TABLE|SEQUENCE|INDEX|INTO' OR NOT {schema}.has_maintenance() THEN RETURN; END IF;
  DELETE FROM {schema}.local_changes
  WHERE id = ANY (ARRAY(
    SELECT id FROM {schema}.marks(NULL)
    WHERE entry.facts -> 'dropped' <> '{}' AND state = 'dropped'
      AND entry.facts -> 'dropped' ?| ARRAY[{schema}.key('index', object::regnamespace || '.' || name),
        {schema}.key('table constraint', name || ' on ' || object::regclass)]
  ));
  FOR one IN
    SELECT DISTINCT ON (id) id, mark ->> 'type' AS wanted, found.*
    FROM {schema}.find_marks(NULL),
      LATERAL (
        SELECT attrelid::regclass, 'column ' || quote_ident(attname), format_type(atttypid, atttypmod)
        FROM pg_attribute
        WHERE (attrelid, attnum) = (object, (mark ->> 'attnum')::int)
          OR (attrelid, attname) = ({schema}.relation(mark -> 'of'), (mark ->> 'name')::name)
        UNION ALL SELECT seqrelid::regclass, 'it', seqtypid::regtype::text FROM pg_sequence WHERE seqrelid = object
      ) AS found(relation, what, present)
    WHERE mark ? 'type' AND {schema}.holds(mark ->> 'type', present) AND NOT {schema}.holds(present, mark ->> 'type')
      AND NOT {schema}.is_stale(relation)
  LOOP
    DELETE FROM {schema}.local_changes WHERE id = one.id;
    PERFORM {schema}.report_lost_maintenance(one.relation::text,
      format('after the publisher''s %s, %s has type %s instead of %s', entry.tag, one.what, one.present, one.wanted),
      entry.statement);
  END LOOP;
END $$;
