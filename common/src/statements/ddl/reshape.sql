-- Gives the subscriber's tables the columns of the publisher's, before a resynchronization copies their rows. A table
-- that is altered keeps the OIDs of its types, which clients cache, and the objects that depend on it.

-- The columns in their order, as parts of statements.
CREATE FUNCTION {schema}.column_clauses(id oid) RETURNS jsonb[] LANGUAGE sql STABLE AS $$
  SELECT ARRAY(
    SELECT jsonb_build_object(
      'name', attname,
      'number', attnum,
      'type', concat(format_type(atttypid, atttypmod), ' COLLATE ' || @regcollation(nullif(attcollation, 0))),
      'not_null', attnotnull,
      'generated', 'GENERATED ALWAYS AS (' || pg_get_expr(adbin, id)
        || CASE @attgenerated(a) WHEN 's' THEN ') STORED' WHEN 'v' THEN ') VIRTUAL' END,
      'identity', (
        SELECT format('GENERATED %s AS IDENTITY (SEQUENCE NAME %s %s)',
          CASE identity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, sequence, options)
        FROM {schema}.own_sequences(id) WHERE of_column = attname AND identity IS NOT NULL
      ))
    FROM pg_attribute a LEFT JOIN pg_attrdef ON (adrelid, adnum) = (id, attnum)
    WHERE attrelid = id AND attnum > 0 AND NOT attisdropped
    ORDER BY attnum
  )
$$;

-- Describes the table that a definition would create in the place of this one.
CREATE FUNCTION {schema}.model(id oid, definition jsonb, OUT columns jsonb[], OUT shape text, OUT method oid,
  OUT tablespace name) LANGUAGE plpgsql AS $$
DECLARE old regclass;
BEGIN
  FOREACH old IN ARRAY id || ARRAY(SELECT sequence::oid FROM {schema}.own_sequences(id)) LOOP
    EXECUTE format('ALTER TABLE %s RENAME TO %I', old, {schema_name} || '_' || old::oid);
  END LOOP;
  PERFORM {schema}.run_part(definition);
  SELECT {schema}.column_clauses(c.oid), {schema}.shape(c.oid), relam, spcname INTO columns, shape, method, tablespace
  FROM pg_class c LEFT JOIN pg_tablespace s ON s.oid = reltablespace
  WHERE c.oid = {schema}.relation(definition -> 'name');
  RAISE SQLSTATE 'PGLEB';
EXCEPTION WHEN SQLSTATE 'PGLEB' THEN NULL;
END $$;

-- Lets relations be dropped. Their definitions make them members again.
CREATE FUNCTION {schema}.leave_extensions(relations oid[]) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.run_parts(ARRAY(
    SELECT jsonb_build_object('statement', format('ALTER EXTENSION %I DROP %s %s', extname, o.type, o.identity))
    FROM pg_depend JOIN pg_extension e ON e.oid = refobjid, pg_identify_object(classid, objid, 0) AS o
    WHERE classid = 'pg_class'::regclass AND objid = ANY (relations) AND deptype = 'e'
  ))
$$;

-- Removes what depends on these columns, or on the whole table if that is NULL, and what `definitions` restores: views,
-- memberships in publications, and the ownership of sequences.
CREATE FUNCTION {schema}.release_columns(of_table oid, numbers int[], definitions jsonb) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  views oid[] := ARRAY(
    WITH RECURSIVE dependent(id) AS (
      SELECT of_table
      UNION
      SELECT ev_class FROM dependent, pg_depend JOIN pg_rewrite w ON (classid, objid) = (w.tableoid, w.oid)
      WHERE (refclassid, refobjid) = ('pg_class'::regclass, id) AND rulename = '_RETURN'
        AND (id <> of_table OR numbers IS NULL OR refobjsubid = ANY (numbers))
    )
    SELECT id FROM dependent, jsonb_array_elements(definitions) WITH ORDINALITY AS e(d, at)
    WHERE id <> of_table AND id = {schema}.relation(d -> 'name')
    ORDER BY at DESC
  );
  statement text;
BEGIN
  PERFORM {schema}.leave_extensions(views);
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('DROP %s %s', o.type, o.identity)
    FROM unnest(views) AS id, pg_identify_object('pg_class'::regclass, id, 0) AS o
    UNION ALL
    SELECT DISTINCT format('ALTER PUBLICATION %I DROP TABLE ONLY %s', pubname, of_table::regclass)
    FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid
      JOIN pg_depend ON (classid, objid) = (r.tableoid, r.oid)
    WHERE prrelid = of_table AND refobjsubid = ANY (numbers)
    UNION ALL
    SELECT format('ALTER SEQUENCE %s OWNED BY NONE', sequence)
    FROM {schema}.own_sequences(of_table) JOIN pg_attribute ON (attrelid, attname) = (of_table, of_column)
    WHERE identity IS NULL AND (numbers IS NULL OR attnum = ANY (numbers))
  ) LOOP
    EXECUTE statement;
  END LOOP;
END $$;

-- A dropped column also disappears from the values of the row type that other tables store, so those are compared.
CREATE FUNCTION {schema}.compare_stored_rows(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN
    WITH RECURSIVE container(type) AS (
      SELECT reltype FROM pg_class WHERE oid = of_table
      UNION
      SELECT CASE classid WHEN refclassid THEN objid ELSE (SELECT reltype FROM pg_class WHERE oid = objid) END
      FROM container JOIN pg_depend ON (refclassid, refobjid) = ('pg_type'::regclass, type)
      WHERE classid IN ('pg_type'::regclass, 'pg_class'::regclass)
    )
    SELECT c.oid::regclass AS name, relkind, step
    FROM container JOIN pg_type t ON t.oid = type JOIN pg_class c ON c.oid = typrelid
      LEFT JOIN {schema}.tasks() ON relation = c.oid AND tag = 'RESYNC'
    WHERE c.oid <> of_table AND relkind IN ('r', 'm')
  LOOP
    -- After a gap, the subscriber may have the only copy of such a value.
    IF one.relkind = 'm' OR {schema}.gap() IS NOT NULL THEN
      RAISE '% stores values of its row type', one.name;
    ELSIF one.step IS NULL THEN
      PERFORM {schema}.set_task(one.name, 'COMPARE', 'comparing', '{"blocks": true}');
    ELSIF one.step <> 'stale' THEN
      PERFORM {schema}.make_stale(one.name);
    END IF;
  END LOOP;
END $$;

-- Alters an empty table without parents and children. A column can only be appended, so all that follow a missing one
-- are added again. A column of another type counts as missing, unless the function `converts` it.
CREATE FUNCTION {schema}.alter_columns(id oid, definition jsonb, definitions jsonb, converts boolean) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  model record;
  next int := 1;
  present jsonb;
  wanted jsonb;
  alter_column text;
  changed int[] := '{}';
  drops text[] := '{}';
  conversions text[] := '{}';
  additions text[] := '{}';
  action text;
BEGIN
  model := {schema}.model(id, definition);
  FOREACH present IN ARRAY {schema}.column_clauses(id) LOOP
    wanted := model.columns[next];
    IF (present -> 'name', present -> 'generated') IS DISTINCT FROM (wanted -> 'name', wanted -> 'generated')
      OR present -> 'type' <> wanted -> 'type' AND NOT converts
    THEN
      changed := changed || (present ->> 'number')::int;
      -- A generated column goes before those that it uses.
      action := format('DROP COLUMN %I', present ->> 'name');
      drops := CASE WHEN present ->> 'generated' IS NULL THEN drops || action ELSE action || drops END;
      CONTINUE;
    END IF;
    next := next + 1;
    alter_column := format('ALTER %I ', present ->> 'name');
    IF present -> 'type' <> wanted -> 'type' THEN
      changed := changed || (present ->> 'number')::int;
      conversions := conversions || format('%s TYPE %s USING NULL', alter_column, wanted ->> 'type');
    END IF;
    IF wanted -> 'not_null' > present -> 'not_null' THEN
      additions := additions || (alter_column || 'SET NOT NULL');
    END IF;
    IF present -> 'identity' <> wanted -> 'identity' THEN
      drops := drops || (alter_column || 'DROP IDENTITY IF EXISTS');
      additions := additions || (alter_column || 'ADD ' || (wanted ->> 'identity'));
    END IF;
  END LOOP;
  FOREACH wanted IN ARRAY model.columns[next:] LOOP
    additions := additions || concat_ws(' ', 'ADD COLUMN', quote_ident(wanted ->> 'name'), wanted ->> 'type',
      wanted ->> 'generated', CASE wanted -> 'not_null' WHEN 'true' THEN 'NOT NULL' END);
    -- Within ADD COLUMN it would rewrite the table, which is refused if others store its row type.
    additions := additions || (format('ALTER %I ADD ', wanted ->> 'name') || (wanted ->> 'identity'));
  END LOOP;
  PERFORM {schema}.release_columns(id, changed, definitions), {schema}.compare_stored_rows(id);
  FOREACH action IN ARRAY array_remove(
    (SELECT ARRAY['NOT OF'] FROM pg_class WHERE oid = id AND reloftype <> 0)
      || drops || nullif(array_to_string(conversions, ', '), '') || additions,
    NULL)
  LOOP
    PERFORM {schema}.run_part(jsonb_build_object(
      'role', definition -> 'owner', 'statement', format('ALTER TABLE %s %s', id::regclass, action)));
  END LOOP;
  IF model.tablespace IS NOT NULL THEN
    EXECUTE format('ALTER TABLE %s SET TABLESPACE %I', id::regclass, model.tablespace);
  END IF;
  IF model.shape LIKE 'r p%' THEN EXECUTE format('ALTER TABLE %s SET LOGGED', id::regclass); END IF;
  IF (SELECT ({schema}.shape(id), relam) <> (model.shape, model.method) FROM pg_class WHERE oid = id) THEN
    RAISE 'ALTER TABLE cannot change the kind, partition key or access method of %', id::regclass;
  ELSIF EXISTS (
    SELECT FROM pg_attribute, jsonb_array_elements(definition -> 'parts') AS p
    WHERE attrelid = id AND attisdropped AND p ->> 'key' LIKE 'RULE %' AND p ->> 'statement' ~ '\mRETURNING\M'
  ) THEN
    RAISE 'a table with dropped columns cannot get a rule with RETURNING';
  END IF;
END $$;

-- Empties the tables, detaches them, and alters those whose shape differs. `establish` restores their parts.
CREATE FUNCTION {schema}.alter_tables(tables oid[], definitions jsonb, converts boolean) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  described jsonb[] := ARRAY(
    SELECT d FROM jsonb_array_elements(definitions) AS d WHERE {schema}.relation(d -> 'name') = ANY (tables)
  );
  definition jsonb;
  id oid;
BEGIN
  IF cardinality(described) < cardinality(tables) THEN RAISE 'the publisher has not described all descendants'; END IF;
  PERFORM {schema}.refuse_untrusted_partitions(tables, '{}',
    EXISTS (SELECT FROM unnest(tables) AS t WHERE {schema}.has_other_owner(t)));
  FOREACH id IN ARRAY ARRAY(SELECT oid FROM pg_class WHERE oid = ANY (tables) AND relkind = 'r') LOOP
    PERFORM {schema}.restore_checks(id, {schema}.empty_without_checks(id, false));
  END LOOP;
  PERFORM {schema}.run_parts(ARRAY(
    SELECT jsonb_build_object('statement', removal, 'role', role)
    FROM unnest(tables) AS t, {schema}.parts(t) WHERE key LIKE 'parent %'
  ));
  FOREACH definition IN ARRAY described LOOP
    id := {schema}.relation(definition -> 'name');
    CONTINUE WHEN {schema}.shape(id) = definition ->> 'shape';
    IF definition -> 'parts' @> '[{"key": "extension"}]' AND (SELECT relacl IS NOT NULL FROM pg_class WHERE oid = id)
      AND NOT EXISTS (SELECT FROM {schema}.parts(id) WHERE key = 'extension')
    THEN
      RAISE 'its privileges would become initial ones of its extension';
    END IF;
    -- A key stays, because a view can depend on it.
    PERFORM {schema}.run_parts(ARRAY(
      SELECT jsonb_build_object('statement', removal) FROM {schema}.parts(id)
      WHERE stage = 10 OR key ~ '^(default|index|policy|statistics|foreign key) '
        OR key LIKE 'constraint %' AND role IS NOT NULL
      ORDER BY stage DESC
    ));
    PERFORM {schema}.give_relation(id, definition ->> 'owner');
    PERFORM {schema}.alter_columns(id, definition, definitions, converts);
  END LOOP;
END $$;

-- Alters those of the tables whose shape differs, or else drops them with their descendants. A dependent object that is
-- in the way and not in `definitions` is an error.
CREATE FUNCTION {schema}.drop_misshapen(definitions jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  tables oid[] := ARRAY(
    SELECT DISTINCT unnest({schema}.with_descendants(id))
    FROM jsonb_array_elements(definitions) AS d, {schema}.relation(d -> 'name') AS id
    WHERE d ->> 'kind' IN ('r', 'p') AND {schema}.shape(id) <> d ->> 'shape'
  );
  converts boolean;
  reason text;
BEGIN
  IF tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.run_parts(ARRAY(
    SELECT jsonb_build_object('statement', removal)
    FROM unnest(tables) AS t, {schema}.parts(t) WHERE key LIKE 'foreign key %'
  ));
  FOREACH converts IN ARRAY ARRAY[true, false] LOOP
    BEGIN
      PERFORM {schema}.alter_tables(tables, definitions, converts);
      RETURN;
    EXCEPTION WHEN OTHERS THEN
      IF {schema}.is_transient(SQLSTATE) AND SQLSTATE !~ '^XX' THEN RAISE; END IF;
      reason := SQLERRM;
    END;
  END LOOP;
  RAISE LOG 'pgleap: could not alter table % in place: %', definitions #>> '{0,name,1}', reason;
  PERFORM {schema}.release_columns(t, NULL, definitions) FROM unnest(tables) AS t;
  PERFORM {schema}.leave_extensions(tables);
  EXECUTE 'DROP TABLE ' || array_to_string(tables::regclass[], ', ');
END $$;
