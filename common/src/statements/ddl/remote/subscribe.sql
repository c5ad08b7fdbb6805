-- For a remote node: changes the tables of the subscription. docs/design/remote-subscriptions.md explains it.
--
-- Tasks say what has to change, and the agent refreshes the subscription against its own server, where a publication
-- lists the wanted tables.
--
--   task                                        table
--   in step `stale` or `unloaded`               has to leave
--   in step `abandoned`, with fact `leaving`    has to leave, and cannot join until its slot is dropped
--   whose fact `load` is `joining`              is empty and has to join, upon which PostgreSQL copies it

CREATE FUNCTION {schema}.unwanted() RETURNS SETOF oid LANGUAGE sql STABLE AS $$
  SELECT coalesce(relation, (facts ->> 'leaving')::oid)
  FROM {schema}.tasks() WHERE step IN ('stale', 'unloaded') OR facts ? 'leaving'
$$;

-- A table that a replay adds misses its next changes, so it is resynchronized. A worker can outlast its subscription's
-- flag, and the agent replays the statements of a gap.
CREATE OR REPLACE FUNCTION {schema}.subscribe(tables oid[], wanted oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one oid;
BEGIN
  IF NOT EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid() AND subname IN ({subscriptions}))
    AND ({schema}.is_subscriber() AND {schema}.is_replay()) IS NOT TRUE
  THEN
    RETURN;
  END IF;
  FOREACH one IN ARRAY tables LOOP
    IF {schema}.is_subscribed(ARRAY[one]) AND one NOT IN (SELECT {schema}.unwanted()) THEN
      PERFORM {schema}.abandon_copy(one) WHERE one <> ALL (wanted);
    ELSIF one = ANY (wanted) AND NOT EXISTS (
      SELECT FROM {schema}.tasks()
      WHERE relation = one AND (step IN ('stale', 'unloaded') OR facts ->> 'load' = 'joining')
    ) THEN
      PERFORM {schema}.set_task(one, 'RESYNC', 'stale', '{"is_new": true}');
    END IF;
  END LOOP;
END $$;

-- What the subscription should contain. `is_idle` says that it has skipped no change, and can take all tables as they
-- are.
CREATE FUNCTION {schema}.wanted_tables(is_idle boolean) RETURNS SETOF oid LANGUAGE sql STABLE AS $$
  SELECT relation FROM {schema}.subscribed() JOIN pg_class c ON c.oid = relation WHERE relpersistence = 'p'
  UNION SELECT unnest({schema}.logged(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r'))) WHERE is_idle
  UNION SELECT unnest({schema}.logged(ARRAY(SELECT relation FROM {schema}.tasks() WHERE facts ->> 'load' = 'joining')))
  EXCEPT SELECT relation FROM {schema}.tasks() WHERE facts ->> 'load' = 'joining' AND is_idle
  EXCEPT SELECT {schema}.unwanted()
$$;

CREATE FUNCTION {schema}.needs_refresh(is_idle boolean) RETURNS boolean LANGUAGE sql STABLE {settings} AS $$
  SELECT ARRAY(SELECT {schema}.wanted_tables(is_idle) ORDER BY 1)
    <> ARRAY(SELECT relation FROM {schema}.subscribed() ORDER BY 1)
$$;

CREATE FUNCTION {schema}.refresh_list() RETURNS SETOF oid LANGUAGE sql STABLE AS $$
  SELECT prrelid FROM pg_publication_rel
  WHERE prpubid = (SELECT oid FROM pg_publication WHERE pubname = {schema_name} || '_list')
$$;

-- The statements that make the publication list the wanted tables. Each locks its table against DDL and VACUUM.
CREATE FUNCTION {schema}.list_changes(is_idle boolean) RETURNS SETOF text LANGUAGE sql STABLE {settings} AS $$
  SELECT format('ALTER PUBLICATION %I %s TABLE ONLY %s', {schema_name} || '_list',
    CASE WHEN listed IS NULL THEN 'ADD' ELSE 'DROP' END, coalesce(listed, wanted)::regclass)
  FROM {schema}.refresh_list() AS listed FULL JOIN {schema}.wanted_tables(is_idle) AS wanted ON listed = wanted
  WHERE listed IS NULL OR wanted IS NULL
$$;

-- A table in a publication cannot become unlogged.
CREATE FUNCTION {schema}.leave_list(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.run_internal(
    format('ALTER PUBLICATION %I DROP TABLE ONLY %s', {schema_name} || '_list', of_table::regclass))
  FROM {schema}.refresh_list() AS listed WHERE listed = of_table;
END $$;

-- Fires before and after the agent's REFRESH PUBLICATION, which cannot run in a transaction block. So all of this is
-- one transaction, and nobody sees the subscription redirected. It has only its caller's privileges.
CREATE FUNCTION {schema}.around_refresh() RETURNS event_trigger LANGUAGE plpgsql {settings} AS $$
DECLARE
  request jsonb := nullif(current_setting('pgleap.refresh', true), '');
  is_idle boolean := request ->> 'is_idle';
  alter_it text := 'ALTER SUBSCRIPTION ' || quote_ident(request ->> 'name');
BEGIN
  IF request IS NULL THEN RETURN; END IF;
  -- The statements below fire this trigger too.
  PERFORM set_config('pgleap.refresh', '', false);
  IF TG_EVENT = 'ddl_command_start' THEN
    -- Keeps out replays and all changes of tasks.
    LOCK TABLE {schema}.ddl IN SHARE ROW EXCLUSIVE MODE;
    EXECUTE format('%s CONNECTION %L', alter_it, request ->> 'own');
    SELECT request || jsonb_build_object('enabled', subenabled, 'slot', subslotname, 'publications', subpublications)
    INTO STRICT request
    FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
    WHERE subname = request ->> 'name' AND datname = current_database();
    IF is_idle AND request -> 'enabled' = 'true' THEN
      RAISE object_not_in_prerequisite_state USING MESSAGE = 'it is enabled';
    ELSIF EXISTS (SELECT FROM {schema}.list_changes(is_idle))
      OR obj_description({schema}.subscription(), 'pg_subscription') IS DISTINCT FROM request ->> 'comment'
    THEN
      RAISE serialization_failure USING MESSAGE = 'its tables or its publisher have changed meanwhile';
    END IF;
    EXECUTE format('%s SET PUBLICATION %I WITH (refresh = false)', alter_it, {schema_name} || '_list');
    IF request -> 'slot' = 'null' THEN EXECUTE alter_it || ' SET (slot_name = pgleap)'; END IF;
    IF request -> 'enabled' = 'false' THEN EXECUTE alter_it || ' ENABLE'; END IF;
    request := request || jsonb_build_object('tables', ARRAY(SELECT {schema}.wanted_tables(is_idle) ORDER BY 1));
    PERFORM set_config('pgleap.refresh', request::text, false);
    RETURN;
  END IF;
  IF to_jsonb(ARRAY(SELECT relation FROM {schema}.subscribed() ORDER BY 1)) IS DISTINCT FROM request -> 'tables' THEN
    RAISE serialization_failure USING MESSAGE = 'its own endpoint has listed other tables';
  END IF;
  UPDATE {schema}.ddl d SET facts = d.facts || '{"load": null, "strikes": 0, "worker": null}'
  FROM {schema}.tasks() AS t JOIN {schema}.subscribed() USING (relation)
  WHERE d.id = t.id AND t.facts ->> 'load' = 'joining';
  IF request -> 'enabled' = 'false' THEN EXECUTE alter_it || ' DISABLE'; END IF;
  IF request -> 'slot' = 'null' THEN EXECUTE alter_it || ' SET (slot_name = NONE)'; END IF;
  EXECUTE format('%s SET PUBLICATION %s WITH (refresh = false)', alter_it,
    (SELECT string_agg(quote_ident(p), ', ') FROM jsonb_array_elements_text(request -> 'publications') AS p));
  EXECUTE format('%s CONNECTION %L', alter_it, request ->> 'publisher');
-- The error's context could show a password.
EXCEPTION WHEN OTHERS OR query_canceled THEN
  RAISE USING ERRCODE = SQLSTATE, MESSAGE = SQLERRM;
END $$;

-- Asks the agent to remove tables from the subscription. The worker's transaction may fail until then, so it names them
-- with advisory locks, and gives the agent time to see those.
CREATE FUNCTION {schema}.name_tables(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_try_advisory_xact_lock_shared('{schema}.ddl'::regclass::int, t::int) FROM unnest(tables) AS t;
  IF FOUND THEN PERFORM pg_sleep(3); END IF;
END $$;

CREATE FUNCTION {schema}.release_named_tables() RETURNS void LANGUAGE plpgsql {settings} SET lock_timeout = '1s' AS $$
DECLARE worker record;
BEGIN
  FOR worker IN
    SELECT pid, array_agg(objid) AS tables FROM pg_stat_subscription JOIN pg_locks USING (pid)
    WHERE subid = (SELECT {schema}.subscription()) AND locktype = 'advisory' AND classid = '{schema}.ddl'::regclass
    GROUP BY pid
  LOOP
    PERFORM pg_terminate_backend(worker.pid);
    PERFORM {schema}.make_stale(relation)
    FROM {schema}.subscribed() JOIN pg_class c ON c.oid = relation JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relation = ANY (worker.tables) AND {schema}.is_replicated(nspname) AND NOT {schema}.is_stale(relation);
  END LOOP;
END $$;

-- PostgreSQL refuses to drop a table that is not ready.
CREATE FUNCTION {schema}.wait_until_droppable(dropped jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  tables oid[] := ARRAY(
    SELECT relation FROM {schema}.subscribed()
    WHERE CASE WHEN state <> 'r' THEN dropped ? {schema}.key('pg_class'::regclass, relation) END
  );
BEGIN
  IF tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.name_tables(ARRAY(SELECT unnest(tables) EXCEPT SELECT {schema}.unwanted()));
  RAISE lock_not_available USING MESSAGE = format('pgleap: waiting to stop the copy of table %s', tables[1]::regclass),
    HINT = 'The agent of this node must be running.';
END $$;

-- The rest of this transaction is still applied to the tables that become stale, and may not fit them. A worker that
-- has just started may have failed for that reason.
CREATE FUNCTION {schema}.name_after_restart(outlines jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.name_tables(ARRAY(
    SELECT unnest({schema}.with_descendants({schema}.relation(o -> 'name'))) FROM jsonb_array_elements(outlines) AS o
    INTERSECT SELECT relation FROM {schema}.subscribed()
    EXCEPT SELECT {schema}.unwanted()
  ))
  FROM pg_stat_subscription JOIN pg_stat_activity USING (pid)
  WHERE pid = pg_backend_pid() AND backend_start > now() - interval '1 min';
END $$;

-- Notices copies that keep failing, which no view shows for a single table. A table gets a strike for each further
-- worker, and for each retry interval in which it should have had one. The initial copy falls back to a
-- resynchronization, which removes more of what can be in the way. Returns the tasks for `give_up_copy`.
CREATE FUNCTION {schema}.count_strikes() RETURNS TABLE (token text, of_table oid)
LANGUAGE plpgsql {settings} SET lock_timeout = '1s' AS $$
DECLARE
  max_strikes constant int := 6;
  subscription constant oid := {schema}.subscription();
  workers constant int := (SELECT count(relid) FROM pg_stat_subscription);
  ready constant int := (SELECT count(*) FROM {schema}.subscribed() WHERE state IN ('s', 'r'));
  task record;
BEGIN
  -- Only an apply worker between two transactions starts the others.
  PERFORM FROM pg_stat_subscription JOIN pg_stat_activity USING (pid)
  WHERE subid = subscription AND relid IS NULL AND received_lsn IS NOT NULL
    AND (backend_xid IS NULL OR latest_end_time > now() - interval '1 s');
  IF NOT FOUND THEN RETURN; END IF;
  FOR task IN
    SELECT t.*, state, pid, coalesce((facts ->> 'strikes')::int, 0)
      + (coalesce(pid::text <> facts ->> 'worker',
          pid IS NULL AND workers = 0 AND (state <> 'i' OR facts ->> 'ready' = ready::text), false))::int AS strikes
    FROM {schema}.tasks() AS t
      JOIN {schema}.subscribed() USING (relation)
      LEFT JOIN pg_stat_subscription ON subid = subscription AND relid = relation
    WHERE step IN ('copying', 'loaded') AND state IN ('i', 'd', 'f')
      AND greatest((facts ->> 'observed')::timestamptz, (facts ->> 'begun')::timestamptz)
        < now() - greatest(current_setting('wal_retrieve_retry_interval')::interval, '5 s')
  LOOP
    UPDATE {schema}.ddl
    SET facts = facts || jsonb_strip_nulls(
      jsonb_build_object('strikes', task.strikes, 'worker', task.pid, 'ready', ready, 'observed', now()))
    WHERE id = task.id AND facts -> 'token' = task.facts -> 'token';
    CONTINUE WHEN NOT FOUND OR task.strikes < max_strikes;
    token := task.facts ->> 'token';
    of_table := task.relation;
    -- Catching up fails for good at changes of any table or column that the apply worker has dropped meanwhile.
    IF task.step = 'loaded' OR task.state = 'f' AND NOT task.facts ? 'has_restarted' THEN
      PERFORM {schema}.make_stale(of_table, '{"has_restarted": true}');
    ELSIF task.state = 'f' THEN
      PERFORM {schema}.give_up_copy(token, 'could not apply the changes made meanwhile; see the server log');
    ELSE
      RETURN NEXT;
    END IF;
  END LOOP;
END $$;

CREATE FUNCTION {schema}.give_up_copy(token text, cause text)
RETURNS void LANGUAGE plpgsql {settings} SET lock_timeout = '1s' AS $$
BEGIN
  PERFORM {schema}.make_stale(relation), {schema}.fail_task(id,
    'the copy of its rows keeps failing' || coalesce(': ' || cause, '; see the server log of the subscriber'))
  FROM {schema}.tasks() WHERE facts ->> 'token' = token;
END $$;
