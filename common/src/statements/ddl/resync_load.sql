-- In a resynchronization, the agent loads a large table as in a logical copy. A table synchronization worker then only
-- catches up. docs/design/copy.md explains it.
--
-- The task is in step `copying`, and has the fact `load`:
--
--   due      The table is in state `s` at a position that is never reached. Its changes are skipped, and no
--            worker starts.
--   started  The same, while an agent loads it. A load that is interrupted starts again with step `stale`,
--            up to the limits of `abort_load`.
--   done     The table is in state `f`, from which a worker continues with the slot of the load's snapshot.

-- A worker copies a smaller table at once, and several of them at a time.
CREATE FUNCTION {schema}.min_load_bytes() RETURNS bigint LANGUAGE sql IMMUTABLE AS $$ SELECT 64::bigint << 20 $$;

-- COPY runs as superuser, and others use the table, so nothing can be hidden in the catalogs. Its expressions may
-- therefore call only built-in functions that are immutable; query_to_xml, for example, would run any query. Version 14
-- has state `f`, but does not show whether a worker has failed in it.
CREATE FUNCTION {schema}.is_loadable(of_table oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
DECLARE
  above oid[] := {schema}.ancestors(of_table);
BEGIN
  RETURN {schema}.major() >= 15
    AND NOT EXISTS (
      -- Domains, ranges and composite types can bring code along, even without a lock on the table.
      SELECT FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid JOIN pg_type e ON e.oid IN (t.oid, t.typelem)
      WHERE a.attrelid = of_table AND a.attnum > 0
        AND (@attgenerated(a) <> '' OR e.oid >= 16384 AND e.typtype NOT IN ('b', 'e'))
      UNION ALL SELECT FROM pg_trigger WHERE tgrelid = of_table AND tgenabled IN ('A', 'R') AND tgtype & 4 <> 0
        AND tgfoid <> '{schema}.announce_truncate'::regproc
      UNION ALL
      SELECT
      FROM {schema}.user_code('pg_class'::regclass,
        above || ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = of_table))
      WHERE of_column = 0
      UNION ALL
      SELECT
      FROM {schema}.user_code('pg_constraint'::regclass,
        ARRAY(SELECT oid FROM pg_constraint WHERE conrelid = of_table AND contype = 'c'))
      -- Only a CHECK constraint can have a function that is not immutable.
      UNION ALL
      SELECT
      FROM pg_constraint,
        regexp_matches(conbin::text, 'funcid (\d+)', 'g') AS called(id)
        JOIN pg_proc p ON p.oid = id[1]::oid
      WHERE conrelid = of_table AND provolatile <> 'i'
    );
END $$;

-- Takes those of the tables over from the workers. `large` has the names of the publisher's large tables.
CREATE FUNCTION {schema}.plan_loads(tables oid[], large jsonb)
RETURNS void LANGUAGE plpgsql SET session_replication_role = origin AS $$
BEGIN
  WITH taken AS (
    UPDATE pg_subscription_rel SET srsubstate = 's', srsublsn = {loading_lsn}
    FROM jsonb_array_elements(nullif(large, 'null')) AS name
    WHERE srsubid = {schema}.subscription() AND srrelid = {schema}.relation(name) AND srrelid = ANY (tables)
      AND CASE srsubstate WHEN 'd' THEN {schema}.is_loadable(srrelid) END
    RETURNING srrelid
  )
  UPDATE {schema}.ddl d
  SET facts = d.facts || '{"load": "due"}'
  FROM {schema}.tasks() AS t JOIN taken ON srrelid = t.relation
  WHERE d.id = t.id;
END $$;

-- The task with this token, while its load is in this state.
CREATE FUNCTION {schema}.load_task(token text, state text)
RETURNS TABLE (id uuid, relation oid, facts jsonb) LANGUAGE sql STABLE {settings} AS $$
  SELECT t.id, t.relation, t.facts
  FROM {schema}.tasks() AS t
  WHERE t.facts ->> 'token' = token AND t.step = 'copying' AND t.facts ->> 'load' = state AND t.is_pending
    AND {schema}.is_subscriber()
$$;

-- The replication origins of the loading sessions. They let the search for local writes skip the rows.
CREATE FUNCTION {schema}.load_origin(job text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format('pgleap_load_%s_%s', {schema}.subscription(), job)
$$;

-- Returns what the agent needs, or nothing if there is nothing to load. The agent has no other load.
CREATE FUNCTION {schema}.begin_load(token text, max_jobs int)
RETURNS TABLE (of_schema text, name text, slot text, jobs int) LANGUAGE plpgsql {settings} SET lock_timeout = '1s' AS $$
DECLARE
  of_table oid;
  origins int := coalesce(current_setting('max_active_replication_origins', true),
    current_setting('max_replication_slots'));
BEGIN
  PERFORM {schema}.abort_load(token, NULL);
  UPDATE {schema}.ddl d SET facts = d.facts || '{"load": "started"}' FROM {schema}.load_task(token, 'due') AS t
  WHERE d.id = t.id AND d.facts ->> 'token' = token RETURNING t.relation INTO of_table;
  IF NOT FOUND THEN RETURN; END IF;
  SELECT nspname, relname, {schema}.sync_slot(c.oid::text) INTO of_schema, name, slot
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE c.oid = of_table;
  -- The workers need origins too.
  jobs := greatest(1,
    least(max_jobs,
      origins - current_setting('max_sync_workers_per_subscription')::int - (
        SELECT count(*) FROM pg_replication_origin_status WHERE strpos(external_id, {schema}.load_origin('')) <> 1
      )));
  PERFORM pg_replication_origin_create(origin)
  FROM generate_series(1, jobs) AS job, {schema}.load_origin(job::text) AS origin
  WHERE pg_replication_origin_oid(origin) IS NULL;
  -- The name of the worker's origin is reserved.
  IF pg_replication_origin_oid({schema}.sync_origin(of_table)) IS NULL THEN
    PERFORM pg_replication_origin_create({schema}.load_origin('worker'));
    UPDATE pg_replication_origin SET roname = {schema}.sync_origin(of_table)
    WHERE roname = {schema}.load_origin('worker');
  END IF;
  RETURN NEXT;
END $$;

-- Starts the transaction that copies these columns into the table with this name. Its locks keep the result of the
-- checks valid.
CREATE FUNCTION {schema}.begin_piece(token text, of_schema text, of_name text, columns text[])
RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE origin text;
BEGIN
  -- ALTER SCHEMA locks no table.
  PERFORM FROM pg_namespace WHERE nspname = of_schema::name FOR KEY SHARE;
  EXECUTE format('LOCK TABLE ONLY %I.%I IN ROW EXCLUSIVE MODE', of_schema, of_name);
  IF NOT FOUND
    OR NOT EXISTS (
      SELECT FROM {schema}.load_task(token, 'started')
      WHERE relation = {schema}.relation(jsonb_build_array(of_schema, of_name)) AND {schema}.is_loadable(relation)
        AND ARRAY(
          SELECT attname::text FROM pg_attribute WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped
        ) <@ columns
    )
  THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'it was altered after its load began';
  END IF;
  FOR origin IN SELECT roname FROM pg_replication_origin WHERE strpos(roname, {schema}.load_origin('')) = 1 LOOP
    EXIT WHEN pg_replication_origin_session_is_setup();
    BEGIN
      PERFORM pg_replication_origin_session_setup(origin);
    -- Without an origin, the rows are recognized by `replaced_rows`.
    EXCEPTION WHEN object_in_use OR configuration_limit_exceeded OR undefined_object THEN NULL;
    END;
  END LOOP;
END $$;

-- The table has all rows as of this position. The rows of the catalog and the task are locked in the order
-- of `make_stale`.
CREATE FUNCTION {schema}.end_load(token text, at text) RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE of_table oid := (SELECT relation FROM {schema}.load_task(token, 'started'));
BEGIN
  UPDATE pg_subscription_rel SET srsubstate = 'f', srsublsn = NULL
  WHERE srsubid = {schema}.subscription() AND srrelid = of_table;
  UPDATE {schema}.ddl d SET facts = d.facts || jsonb_build_object('load', 'done', 'failures', {schema}.copy_failures())
  FROM {schema}.load_task(token, 'started') AS t WHERE d.id = t.id AND d.facts ->> 'token' = token;
  IF NOT FOUND THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'it was altered after its load began';
  END IF;
  PERFORM pg_replication_origin_advance({schema}.sync_origin(of_table), at::pg_lsn);
END $$;

-- Starts the table again, if its load is in this state. `reason` is NULL after an interruption, whose error the agent
-- may have stored in the fact `interruption`. DDL may explain another error, but not three times.
CREATE FUNCTION {schema}.abort_load(token text, reason text, state text DEFAULT 'started')
RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE
  max_failures constant int := 3;
  max_interruptions constant int := 10;
  task record;
  failed int;
  interrupted int;
BEGIN
  SELECT * INTO task FROM {schema}.load_task(token, state);
  IF NOT FOUND THEN RETURN; END IF;
  failed := coalesce((task.facts ->> 'failed_loads')::int, 0) + (reason IS NOT NULL)::int;
  interrupted := coalesce((task.facts ->> 'interrupted_loads')::int, 0) + (reason IS NULL)::int;
  IF failed < max_failures AND interrupted < max_interruptions THEN
    PERFORM {schema}.make_stale(task.relation,
      jsonb_build_object('failed_loads', failed, 'interrupted_loads', interrupted, 'interruption', NULL));
    RETURN;
  END IF;
  PERFORM {schema}.make_stale(task.relation, '{"failed_loads": 0, "interrupted_loads": 0, "interruption": null}');
  PERFORM {schema}.fail_task(task.id, coalesce(reason, format('its load was interrupted %s times: %s', interrupted,
    coalesce(task.facts ->> 'interruption', 'the subscriber or its agent stopped'))));
END $$;

-- The sessions that load a table, or any table if that is NULL.
CREATE FUNCTION {schema}.loaders(of_table oid) RETURNS SETOF int LANGUAGE sql AS $$
  SELECT pid FROM {schema}.tasks() AS t JOIN pg_locks USING (relation) JOIN pg_stat_activity USING (pid)
  WHERE facts ->> 'load' = 'started' AND relation = coalesce(of_table, relation) AND mode = 'RowExclusiveLock'
    AND datname = current_database() AND application_name = 'pgleap' AND pid <> pg_backend_pid()
$$;

CREATE FUNCTION {schema}.drop_unused_load_origins() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_replication_origin_drop(roname)
  FROM pg_replication_origin
  WHERE strpos(roname, {schema}.load_origin('')) = 1
    AND NOT EXISTS (SELECT FROM {schema}.tasks() WHERE step = 'copying' AND facts ->> 'load' = 'started');
-- The next round tries again.
EXCEPTION WHEN object_in_use OR undefined_object THEN NULL;
END $$;
