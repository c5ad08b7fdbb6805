-- Changes the types of columns, including those for which ALTER TABLE refuses because other objects use them.

-- Drops the views, triggers, policies and rules that use these columns, and returns what `restore_users` needs.
CREATE FUNCTION {schema}.drop_users(tables oid[], columns name[])
RETURNS jsonb LANGUAGE plpgsql SET pgleap.local = 'internal' AS $$
DECLARE
  views jsonb := '[]';
  parts jsonb := '{}';
  drops text[] := '{}';
  modes jsonb;
  one record;
BEGIN
  PERFORM {schema}.set_muted(false);
  -- A partition's copy of a trigger goes with the parent's, but has its own mode. Before version 15, it is internal.
  SELECT jsonb_agg(jsonb_build_object('relation', tgrelid::regclass::text, 'name', tgname, 'mode', tgenabled))
  INTO modes FROM pg_trigger
  WHERE tgrelid = ANY (tables) AND (NOT tgisinternal OR tgfoid >= 16384) AND NOT {schema}.is_own_trigger(tgfoid);
  FOR one IN
    WITH RECURSIVE dependent(class, id, depth) AS (
      SELECT classid, objid, 0
      FROM pg_depend LEFT JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
      WHERE refclassid = 'pg_class'::regclass AND refobjid = ANY (tables)
        AND (attname = ANY (columns) OR columns IS NULL AND deptype = 'n')
      UNION
      SELECT classid, objid, depth + 1
      FROM dependent JOIN pg_rewrite w ON (w.tableoid, w.oid) = (class, id) AND rulename = '_RETURN'
        JOIN pg_depend ON refclassid = 'pg_class'::regclass AND refobjid = ev_class AND objid <> id
      WHERE depth < 100
    )
    SELECT relation, is_view, relkind, relispopulated,
      (pg_identify_object(CASE WHEN is_view THEN c.tableoid ELSE class END,
        CASE WHEN is_view THEN relation ELSE id END, 0)).*
    FROM (SELECT class, id, max(depth) AS depth FROM dependent GROUP BY 1, 2) AS found
      JOIN (
        SELECT tableoid, oid, ev_class, rulename = '_RETURN' FROM pg_rewrite
        UNION ALL SELECT tableoid, oid, polrelid, false FROM pg_policy
        UNION ALL SELECT tableoid, oid, tgrelid, false FROM pg_trigger
        WHERE NOT tgisinternal AND @tgparentid(pg_trigger) = 0
      ) AS o(class, id, relation, is_view) USING (class, id)
      JOIN pg_class c ON c.oid = relation
    ORDER BY depth
  LOOP
    drops := format('DROP %s %s', one.type, one.identity) || drops;
    IF one.is_view THEN
      views := views || (
        SELECT d || jsonb_build_object('needs_rows', one.relkind = 'm' AND one.relispopulated)
        FROM jsonb_array_elements({schema}.with_marks({schema}.definitions(one.relation))) AS d LIMIT 1
      );
    ELSE
      parts := parts || jsonb_build_object(one.relation::regclass::text,
        (SELECT jsonb_agg(p) FROM {schema}.parts(one.relation) AS p WHERE key ~* '^(comment )?(trigger|policy|rule) '));
    END IF;
  END LOOP;
  EXECUTE array_to_string(drops, '; ');
  RETURN jsonb_build_object('views', views, 'parts', parts, 'modes', coalesce(modes, '[]'));
END $$;

CREATE FUNCTION {schema}.restore_users(users jsonb) RETURNS void LANGUAGE plpgsql SET pgleap.local = 'internal' AS $$
DECLARE one record;
BEGIN
  PERFORM {schema}.establish_marked(users -> 'views', false) WHERE users -> 'views' <> '[]';
  PERFORM {schema}.set_muted(false);
  FOR one IN SELECT key::regclass AS relation, value AS parts FROM jsonb_each(users -> 'parts') LOOP
    PERFORM {schema}.run_parts(ARRAY(
      SELECT p FROM jsonb_array_elements(one.parts) AS p
      WHERE p ->> 'key' NOT IN (SELECT key FROM {schema}.parts(one.relation)) ORDER BY p -> 'stage'
    ));
  END LOOP;
  PERFORM {schema}.set_trigger_mode(array_agg(t.oid), m.mode)
  FROM jsonb_to_recordset(users -> 'modes') AS m(relation text, name name, mode "char")
    JOIN pg_trigger t ON tgrelid = to_regclass(m.relation) AND tgname = m.name
  GROUP BY m.mode;
  PERFORM {schema}.note_triggers(
    ARRAY(SELECT oid FROM pg_trigger WHERE tgrelid = ANY ({schema}.with_descendants(key::regclass))), true)
  FROM jsonb_object_keys(users -> 'parts') AS key;
  PERFORM {schema}.set_muted(true);
  -- PostgreSQL runs the query as the view's owner.
  FOR one IN SELECT d FROM jsonb_array_elements(users -> 'views') AS d WHERE d -> 'needs_rows' = 'true' LOOP
    EXECUTE format('REFRESH MATERIALIZED VIEW %s', {schema}.relation(one.d -> 'name')::regclass);
  END LOOP;
END $$;

-- Drops a partitioned table but keeps its leaf partitions, and returns the definitions of all of them.
CREATE FUNCTION {schema}.dissolve(root oid) RETURNS jsonb LANGUAGE plpgsql SET pgleap.local = 'internal' AS $$
DECLARE
  family oid[] := {schema}.with_descendants(root);
  parents regclass[] := ARRAY(SELECT partrelid FROM pg_partitioned_table WHERE partrelid = ANY (family));
  definitions jsonb := {schema}.with_marks({schema}.definitions(root));
BEGIN
  IF {schema}.ancestors(root) <> '{}' THEN
    RAISE wrong_object_type USING MESSAGE = format('cannot alter a column of partition %s', root::regclass);
  END IF;
  PERFORM {schema}.refuse_untrusted_partitions(family, '{}', definitions @> '[{"has_other_owner": true}]');
  PERFORM {schema}.run_parts(ARRAY(
    SELECT jsonb_build_object('statement', removal, 'role', CASE stage WHEN 5 THEN role END)
    FROM unnest(family) AS t, {schema}.parts(t)
    WHERE key ~ '^(foreign key|parent) ' OR key LIKE 'TRIGGER %' AND t = ANY (parents) ORDER BY stage DESC
  ));
  EXECUTE (
    SELECT concat(string_agg(format('ALTER SEQUENCE %s OWNED BY NONE; ', sequence), ''))
    FROM unnest(parents) AS t, {schema}.own_sequences(t) WHERE identity IS NULL
  ) || 'DROP TABLE ' || array_to_string(parents, ', ');
  RETURN definitions;
END $$;

-- Runs the actions of ALTER TABLE, which change the types of these columns. `scope` is ONLY or empty. A column of a
-- partition key is changed in the partitions, whose parents are then created again.
CREATE FUNCTION {schema}.alter_types(root oid, columns name[], scope text, actions text, role name, settings jsonb)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  family oid[] := {schema}.with_descendants(root);
  leaves regclass[] := ARRAY(SELECT oid FROM pg_class WHERE oid = ANY (family) AND relkind <> 'p');
  is_key boolean := scope = '' AND leaves <> '{}'
    AND EXISTS (
      SELECT FROM pg_partitioned_table JOIN pg_attribute ON attrelid = partrelid AND attnum = ANY (partattrs)
      WHERE partrelid = ANY (family) AND attname = ANY (columns)
    )
    -- Other actions would have to reach the parents too, and a foreign table has no definition.
    AND (SELECT cardinality(string_to_array(outline, ',')) FROM {schema}.split(actions, true)) = cardinality(columns)
    AND NOT EXISTS (SELECT FROM pg_foreign_table WHERE ftrelid = ANY (family));
  users jsonb := {schema}.drop_users(family, CASE WHEN NOT is_key THEN columns END);
  definitions jsonb;
  one record;
BEGIN
  IF NOT is_key THEN
    PERFORM {schema}.run_as(role, format('ALTER TABLE %s %s %s', scope, root::regclass, actions), settings);
  ELSE
    definitions := {schema}.dissolve(root);
    PERFORM {schema}.run_as(role, format('ALTER TABLE %s %s', t, actions), settings) FROM unnest(leaves) AS t;
    FOR one IN
      SELECT attname, atttypid, atttypmod FROM pg_attribute WHERE attrelid = leaves[1] AND attname = ANY (columns)
    LOOP
      definitions := (
        SELECT jsonb_agg({schema}.with_type(d, one.attname, one.atttypid, one.atttypmod))
        FROM jsonb_array_elements(definitions) AS d
      );
    END LOOP;
    PERFORM {schema}.establish_marked(definitions, false), {schema}.watch_truncates();
  END IF;
  PERFORM {schema}.restore_users(users);
END $$;
