-- The publisher's part of a resynchronization, which the subscriber's agent asks for. See resync.sql.

-- For each of the tables: its name, its ancestors and the columns that replication sends.
CREATE FUNCTION {schema}.outlines(tables oid[]) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (
    SELECT jsonb_agg(jsonb_build_object(
      'name', {schema}.names(ARRAY[c.oid]) -> 0,
      'ancestors', {schema}.names({schema}.ancestors(c.oid)),
      'columns', ARRAY(
        SELECT attname FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND @attgenerated(pg_attribute) = ''
        ORDER BY attnum
      )))
    FROM pg_class c WHERE c.oid = ANY (tables) AND (c.relkind, c.relpersistence) IN (('r', 'p'), ('p', 'p'), ('p', 'u'))
  );
END $$;

CREATE FUNCTION {schema}.ancestors(id oid) RETURNS oid[] LANGUAGE sql STABLE AS $$
  WITH RECURSIVE above(ancestor) AS (
    SELECT inhparent FROM pg_inherits WHERE inhrelid = id
    UNION SELECT inhparent FROM above JOIN pg_inherits ON inhrelid = ancestor
  )
  SELECT ARRAY(SELECT ancestor FROM above)
$$;

-- The outlines of the tables that match `schema.table` or `table`, in which * stands for any text, and of
-- their descendants. Each has the `obstacle` to its copy, if there is one.
CREATE FUNCTION {schema}.find_tables(pattern text) RETURNS jsonb LANGUAGE sql STABLE {settings} AS $$
  SELECT coalesce(
    jsonb_agg(outline || jsonb_strip_nulls(
      jsonb_build_object('obstacle', {schema}.copy_obstacle(ARRAY[{schema}.relation(outline -> 'name')])))),
    '[]')
  FROM jsonb_array_elements({schema}.outlines(ARRAY(
    SELECT unnest({schema}.with_descendants(c.oid))
    FROM pg_class c
      JOIN pg_namespace n ON n.oid = c.relnamespace,
      replace(regexp_replace(pattern, '[\\%_]', '\\\&', 'g'), '*', '%') AS glob
    WHERE (c.relkind = 'p' OR {schema}.logged(ARRAY[c.oid]) <> '{}') AND {schema}.is_replicated(n.nspname)
      AND (c.relname LIKE glob OR n.nspname || '.' || c.relname LIKE glob)
  ))) AS outline
$$;

-- The role as which the subscription is connected, or NULL.
CREATE FUNCTION {schema}.connected_login() RETURNS name LANGUAGE sql STABLE AS $$
  SELECT usename FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid
  WHERE database = current_database() AND strpos(slot_name, {schema_name}) = 1 AND backend_type = 'walsender' LIMIT 1
$$;

-- Why that role would not get all rows of the tables, or NULL.
CREATE FUNCTION {schema}.copy_obstacle(tables oid[]) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format('row-level security would hide rows from the copy; on the publisher, run ALTER ROLE %I BYPASSRLS',
    rolname)
  FROM pg_class c, pg_roles
  WHERE c.oid = ANY (tables) AND relrowsecurity AND NOT (rolsuper OR rolbypassrls)
    AND (relforcerowsecurity OR NOT pg_has_role(rolname, relowner, 'USAGE'))
    AND rolname = (SELECT {schema}.connected_login())
  LIMIT 1
$$;

-- Runs one of pgleap's own statements on both clusters, so that their catalogs stay equal. The subscriber may lack
-- the object. With a remote node, the clusters have different administrators, so the subscriber uses its owner.
CREATE FUNCTION {schema}.run_on_both(statement text, facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE object text[] := regexp_match(statement, '^\w+ \w+ ON (SCHEMA )?((?:"[^"]*"|[^" ])+)');
BEGIN
  EXECUTE statement;
  PERFORM {schema}.send(split_part(statement, ' ', 1),
    format('DO %L',
      format('BEGIN %s; EXCEPTION WHEN undefined_table OR undefined_object OR invalid_schema_name THEN NULL; END',
        statement)),
    '{}', facts || '{"unverified": true}', NULL,
    CASE
      WHEN NOT {schema}.has_remote() THEN current_user
      WHEN object[1] IS NULL THEN {schema}.owner('pg_class'::regclass, object[2]::regclass)
      ELSE {schema}.owner('pg_namespace'::regclass, object[2]::regnamespace)
    END);
END $$;

-- Lets the subscription's login read the tables, which it can decode anyway.
CREATE FUNCTION {schema}.allow_copy(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  login name := {schema}.connected_login();
  obstacle text := {schema}.copy_obstacle(tables);
  one record;
BEGIN
  IF login IS NULL THEN RAISE object_in_use USING MESSAGE = 'the subscription is not connected'; END IF;
  IF obstacle IS NOT NULL THEN RAISE '%', obstacle; END IF;
  FOR one IN
    SELECT 'SELECT ON ' || t::regclass AS privilege, t AS id
    FROM unnest(tables) AS t WHERE NOT has_table_privilege(login, t, 'SELECT')
    UNION
    SELECT 'USAGE ON SCHEMA ' || relnamespace::regnamespace, relnamespace
    FROM pg_class WHERE oid = ANY (tables) AND NOT has_schema_privilege(login, relnamespace, 'USAGE')
  LOOP
    PERFORM {schema}.run_on_both(format('GRANT %s TO %I', one.privilege, login),
      jsonb_build_object('for_copy', to_jsonb(one), 'login', login));
  END LOOP;
END $$;

-- Revokes what `allow_copy` has granted. The cluster that granted it, where `outcome` is NULL, also finds a
-- renamed object.
CREATE FUNCTION {schema}.disallow_copies() RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT d.id, d.facts ->> 'login' AS login,
      coalesce(
        CASE
          WHEN d.outcome IS NOT NULL THEN NULL
          WHEN g.privilege LIKE 'SELECT%' THEN (SELECT 'SELECT ON ' || oid::regclass FROM pg_class WHERE oid = g.id)
          ELSE (SELECT 'USAGE ON SCHEMA ' || oid::regnamespace FROM pg_namespace WHERE oid = g.id)
        END,
        g.privilege) AS privilege
    FROM {schema}.ddl d, jsonb_to_record(d.facts -> 'for_copy') AS g(privilege text, id oid)
    WHERE d.tag = 'GRANT' AND d.facts ? 'for_copy'
      AND d.id NOT IN (SELECT (facts ->> 'revoked')::uuid FROM {schema}.ddl WHERE tag = 'REVOKE' AND facts ? 'revoked')
  LOOP
    BEGIN
      PERFORM {schema}.run_on_both(format('REVOKE %s FROM %I', one.privilege, one.login),
        jsonb_build_object('revoked', one.id));
    EXCEPTION WHEN undefined_table OR undefined_object OR invalid_schema_name THEN
      -- The object or the login was dropped.
      NULL;
    END;
  END LOOP;
END $$;

-- Drops table synchronization slots of this database whose names match the pattern of LIKE.
CREATE FUNCTION {schema}.drop_sync_slots(pattern text) RETURNS void LANGUAGE sql {settings} AS $$
  SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
  WHERE database = current_database() AND slot_name LIKE pattern AND pattern ~ '^pg_\d+_sync_(\d+|%)_\d+$'
$$;

-- Sends the definition of `request`'s table, or why there is none, at this point of the stream.
CREATE FUNCTION {schema}.send_definition(request jsonb)
RETURNS void LANGUAGE plpgsql {settings} SET pgleap.local = 'internal' SET lock_timeout = '200ms' AS $$
DECLARE
  root oid;
  family oid[];
  matview oid;
  definitions jsonb;
  large jsonb;
  problem text;
BEGIN
  -- No DDL may commit between reading the catalogs and this transaction's commit.
  LOCK TABLE {schema}.ddl IN SHARE ROW EXCLUSIVE MODE;
  BEGIN
    root := (SELECT oid FROM pg_class WHERE oid = {schema}.relation(request -> 'name') AND relkind IN ('r', 'p')
      AND {schema}.is_replicated(relnamespace::regnamespace::text));
    IF root IS NULL THEN
      RAISE 'the publisher has no such table; on the subscriber, save its rows and then drop it';
    END IF;
    EXECUTE format('LOCK TABLE %s IN ACCESS SHARE MODE', root::regclass);
    family := {schema}.logged({schema}.with_descendants(root));
    IF request ->> 'step' = 'stale' THEN
      -- The apply worker notices that a table is no longer ready only when the publisher describes it again.
      PERFORM {schema}.allow_copy(family) WHERE request -> 'seeding' IS DISTINCT FROM 'true';
      PERFORM {schema}.invalidate(family);
      large := {schema}.names(ARRAY(
        SELECT t FROM unnest(family) AS t WHERE pg_table_size(t) >= {schema}.min_load_bytes()
      ));
    ELSIF request -> 'last' = 'true' THEN
      PERFORM {schema}.disallow_copies();
    END IF;
    definitions := {schema}.definitions(root);
  EXCEPTION WHEN raise_exception THEN
    problem := SQLERRM;
  END;
  PERFORM {schema}.send('DEFINITION', NULL, '{}',
    jsonb_build_object(
      'request', request,
      'definitions', definitions,
      'has_maintenance', nullif({schema}.has_maintenance(), false),
      'inherited_indexes', (
        SELECT jsonb_agg({schema}.names(indexrelid || {schema}.ancestors(indexrelid)))
        FROM pg_index JOIN pg_inherits ON inhrelid = indexrelid WHERE indrelid = ANY ({schema}.with_descendants(root))
      ),
      'refusal', problem,
      'large', large,
      'keywords', ARRAY(
        SELECT word FROM pg_get_keywords() WHERE catcode IN ('R', 'T')
        INTERSECT
        (SELECT attname::text FROM pg_attribute WHERE attrelid = ANY (family) UNION SELECT request #>> '{name,0}')
      ),
      'roles', {schema}.privilege_facts(current_user, coalesce(definitions::text, ''), '[]', '{}') -> 'roles'),
    NULL);
  -- Materialized views that the subscriber had to create again.
  FOREACH matview IN ARRAY ARRAY(
    SELECT c.oid FROM jsonb_array_elements(definitions) AS d JOIN pg_class c ON c.oid = {schema}.relation(d -> 'name')
    WHERE request ->> 'step' = 'copying' AND c.relispopulated
      AND d -> 'name' IN (SELECT jsonb_array_elements(nullif(request -> 'unpopulated', 'null')))
  ) LOOP
    PERFORM {schema}.lock_against_ddl(matview), {schema}.send_rows(matview);
  END LOOP;
END $$;

-- The table synchronization slots of the operation's subscribers. Users' subscriptions have similar ones.
CREATE FUNCTION {schema}.sync_slots() RETURNS TABLE (slot_name name, active_pid int) LANGUAGE sql {settings} AS $$
  SELECT slot_name, active_pid FROM pg_replication_slots
  WHERE database = current_database() AND slot_name ~ '^pg_\d+_sync_\d+_\d+$'
    AND slot_name LIKE ANY (
      SELECT facts #>> '{request,slots}' FROM {schema}.ddl WHERE tag = 'DEFINITION' AND outcome IS NULL
    )
$$;

-- Removes what unfinished resynchronizations have left outside this schema, before it is dropped.
CREATE FUNCTION {schema}.end_resyncs() RETURNS void LANGUAGE plpgsql {settings} SET pgleap.local = 'internal' AS $$
BEGIN
  PERFORM {schema}.disallow_copies();
  -- A slot that is being created waits for running transactions, even if its client is gone.
  FOR tick IN 1..100 LOOP
    PERFORM pg_terminate_backend(active_pid) FROM {schema}.sync_slots() WHERE active_pid IS NOT NULL;
    EXIT WHEN NOT FOUND;
    PERFORM pg_sleep(0.1);
  END LOOP;
  PERFORM pg_drop_replication_slot(slot_name) FROM {schema}.sync_slots();
  PERFORM {schema}.drop_reader_roles();
END $$;
