-- The subscriber's part of a resynchronization. docs/design/ddl.md explains it.
--
-- Each task is a row of table ddl that only the subscriber has, with outcome 'pending' until it is done or has failed.
--
--   tag       step       meaning
--   RESYNC    stale      The table's changes are skipped. Its definition is needed.
--             copying    A table synchronization worker or the agent (resync_load.sql) copies its rows. Then its
--                        definition is needed again.
--             comparing  The agent has to compare its rows.
--             abandoned  The slot of a copy that was stopped has to be dropped.
--             unloaded   During the initial copy: the table's changes are skipped, and the agent has to copy its rows.
--             loaded     The agent has copied them, and the apply worker has yet to reach their snapshot. On a
--                        restricted server (remote/subscribe.sql), a table synchronization worker copies them.
--   COMPARE   comparing  A statement has rewritten the table, and the agent has to compare its rows.
--
-- The `token` changes with each step, so that late answers are ignored.

CREATE FUNCTION {schema}.tasks()
RETURNS TABLE (id uuid, tag text, relation oid, step text, is_pending boolean, facts jsonb)
LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
BEGIN
  RETURN QUERY
    SELECT d.id, d.tag, (d.facts ->> 'relation')::oid, d.facts ->> 'step', d.outcome = 'pending', d.facts
    FROM {schema}.ddl d WHERE d.outcome <> 'done' AND d.tag IN ('RESYNC', 'COMPARE');
END $$;

CREATE FUNCTION {schema}.is_stale(of_table oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN EXISTS (SELECT FROM {schema}.tasks() WHERE relation = of_table AND step = 'stale');
END $$;

-- Whether the initial copy is in progress. agent/src/replication/copy/target.sql has its functions.
CREATE FUNCTION {schema}.is_seeding() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF to_regnamespace('{copy}') IS NULL THEN RETURN false; END IF;
  RETURN (SELECT nspowner = {schema}.administrator() FROM pg_namespace WHERE oid = to_regnamespace('{copy}'));
END $$;

-- Whether a table other than these may lack rows or keys.
CREATE FUNCTION {schema}.is_unusable(of_table oid, other_than oid[]) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM {schema}.tasks()
    WHERE relation = of_table AND relation <> ALL (other_than) AND step IN ('stale', 'copying')
  )
$$;

-- Gives a table's task its next step, or creates the task. In replica mode the row would be replayed.
CREATE FUNCTION {schema}.set_task(of_table oid, new_tag text, new_step text, more jsonb DEFAULT '{}') RETURNS void
LANGUAGE plpgsql SET session_replication_role = origin AS $$
DECLARE
  task uuid := (SELECT id FROM {schema}.tasks() WHERE relation = of_table);
  added jsonb := more
    || jsonb_build_object(
      'relation', of_table,
      'step', new_step,
      'token', @random_uuid(),
      'asked', false,
      'load', NULL,
      'until', pg_current_wal_insert_lsn(),
      'begun', clock_timestamp());
  name jsonb := jsonb_build_object('table', coalesce(of_table::regclass::text, more ->> 'slot'));
BEGIN
  UPDATE {schema}.ddl SET tag = new_tag, settings = name, facts = facts || added, outcome = 'pending' WHERE id = task;
  IF NOT FOUND THEN
    INSERT INTO {schema}.ddl (tag, settings, facts, outcome)
    VALUES (new_tag, name, jsonb_build_object('since', added -> 'until') || added, 'pending');
  END IF;
END $$;

CREATE FUNCTION {schema}.fail_task(task uuid, reason text) RETURNS void LANGUAGE sql AS $$
  UPDATE {schema}.ddl SET outcome = 'failed: ' || reason WHERE id = task
$$;

-- postgres/src/subscriptions/catalog.rs explains the comment.
CREATE FUNCTION {schema}.subscription() RETURNS oid LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF NOT has_column_privilege('pg_subscription', 'oid', 'SELECT') THEN
    RETURN (
      SELECT subid
      FROM pg_subscription s
        JOIN pg_database d ON d.oid = s.subdbid
        JOIN pg_stat_subscription w ON w.subname = s.subname
        LEFT JOIN pg_shdescription ON classoid = 'pg_authid'::regclass
          AND description = format(E'subscription %s in %s.\n%s', s.subname, d.oid, subid)
      WHERE s.subname IN ({subscriptions}) AND d.datname = current_database()
        AND (description IS NOT NULL OR subid = ALL (SELECT subid FROM pg_stat_subscription WHERE subname = s.subname))
      LIMIT 1
    );
  END IF;
  RETURN (
    SELECT s.oid FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid
    WHERE s.subname IN ({subscriptions}) AND d.datname = current_database() LIMIT 1
  );
END $$;

CREATE FUNCTION {schema}.subscribed() RETURNS TABLE (relation oid, state "char") LANGUAGE sql STABLE AS $$
  SELECT srrelid, srsubstate FROM pg_subscription_rel WHERE srsubid = (SELECT {schema}.subscription())
$$;

-- Whether any of them is.
CREATE FUNCTION {schema}.is_subscribed(tables oid[]) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (SELECT FROM {schema}.subscribed() WHERE relation = ANY (tables))
$$;

-- The name that PostgreSQL gives the slot of a table's copy, from version 14 on. Earlier slots are temporary.
CREATE FUNCTION {schema}.sync_slot(of_table text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format('pg_%s_sync_%s_%s', {schema}.subscription(), of_table, system_identifier) FROM pg_control_system()
$$;

CREATE FUNCTION {schema}.sync_origin(of_table oid) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format('pg_%s_%s', {schema}.subscription(), of_table)
$$;

-- Whether a table's rows are being copied, or the copy catches up.
CREATE FUNCTION {schema}.is_copying(of_table oid) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM pg_subscription_rel
    WHERE srsubid = (SELECT {schema}.subscription()) AND srrelid = of_table AND srsubstate <> 'r'
  ) OR {schema}.is_restricted()
    AND EXISTS (SELECT FROM {schema}.tasks() WHERE relation = of_table AND facts ->> 'load' = 'joining')
$$;

-- Has the slot of a table's copy dropped. On a restricted server, the table leaves the subscription first.
CREATE FUNCTION {schema}.abandon_copy(of_table oid) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.set_task(NULL, 'RESYNC', 'abandoned',
    jsonb_build_object('slot', {schema}.sync_slot(of_table::text)) || CASE
      WHEN {schema}.is_restricted() THEN jsonb_build_object('leaving', of_table)
      ELSE jsonb_build_object('origin', {schema}.sync_origin(of_table))
    END)
$$;

-- Has the changes of a table and its descendants skipped from now on, and stops their copies.
CREATE FUNCTION {schema}.make_stale(root oid, more jsonb DEFAULT '{}') RETURNS void LANGUAGE plpgsql AS $$
DECLARE id oid;
BEGIN
  -- Reading pg_subscription also keeps the tables from being split until this transaction ends.
  PERFORM {schema}.fold() WHERE {schema}.subscription() IS NOT NULL;
  FOREACH id IN ARRAY ARRAY(
    SELECT oid FROM pg_class WHERE oid = ANY ({schema}.with_descendants(root)) AND relkind IN ('r', 'p')
  ) LOOP
    IF {schema}.is_copying(id) THEN
      PERFORM pg_terminate_backend(pid) FROM pg_stat_subscription WHERE subid = {schema}.subscription() AND relid = id;
      PERFORM pg_terminate_backend(pid) FROM {schema}.loaders(id) AS pid;
      PERFORM {schema}.abandon_copy(id);
    END IF;
    PERFORM {schema}.subscribe(ARRAY[id], '{}') WHERE NOT {schema}.is_restricted();
    PERFORM {schema}.set_task(id, 'RESYNC', 'stale', CASE id WHEN root THEN more ELSE '{}' END);
  END LOOP;
END $$;

-- An apply worker skips a change only if the table exists and has the change's columns, of whatever type. This adds
-- them. A partition gets them from its root, so the root becomes stale.
CREATE FUNCTION {schema}.add_columns(of_table oid, columns jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  root regclass := coalesce(
    (
      SELECT c.oid FROM @partition_ancestors(of_table) AS a(relid) JOIN pg_class c ON c.oid = a.relid
      WHERE NOT c.relispartition
    ),
    of_table);
  action text;
BEGIN
  FOREACH action IN ARRAY ARRAY(
    SELECT format(CASE WHEN attname IS NULL THEN 'ADD %I text' ELSE 'ALTER %I DROP EXPRESSION' END, name)
    FROM jsonb_array_elements_text(columns) AS name
      LEFT JOIN pg_attribute ON attrelid = of_table AND attname = name::name
    WHERE attname IS NULL OR @attgenerated(pg_attribute) <> ''
  ) LOOP
    -- It may have been dropped since the publisher listed it.
    EXIT WHEN NOT EXISTS (SELECT FROM pg_class WHERE oid = root);
    IF NOT {schema}.is_stale(root) THEN PERFORM {schema}.make_stale(root); END IF;
    EXECUTE format('ALTER TABLE %s %s', root, action);
  END LOOP;
END $$;
ALTER FUNCTION {schema}.add_columns SET pgleap.local = 'internal' SET client_min_messages = error;

-- Starts to resynchronize the tables of these outlines. On an operator's request, one in progress continues.
CREATE FUNCTION {schema}.resync(outlines jsonb, is_asked boolean) RETURNS void LANGUAGE plpgsql {settings}
SET pgleap.local = 'internal' SET client_min_messages = error AS $$
DECLARE
  outline jsonb;
  of_table oid;
BEGIN
  IF {schema}.is_restricted() THEN PERFORM {schema}.name_after_restart(outlines); END IF;
  -- Parents come first. A missing partition would otherwise be attached to a parent that has yet to be repaired.
  FOR outline IN SELECT o FROM jsonb_array_elements(outlines) WITH ORDINALITY AS e(o, at)
    ORDER BY jsonb_array_length(nullif(o -> 'ancestors', 'null')) NULLS FIRST, at
  LOOP
    IF {schema}.relation(outline -> 'name') IS NULL THEN
      EXECUTE format('CREATE SCHEMA IF NOT EXISTS %1$I; CREATE TABLE %1$I.%2$I ()', outline #>> '{name,0}',
        outline #>> '{name,1}');
    END IF;
    of_table := {schema}.relation(outline -> 'name');
    IF (SELECT relkind NOT IN ('r', 'p') FROM pg_class WHERE oid = of_table) THEN
      RAISE '% is not a table on the subscriber; drop it there', of_table::regclass;
    END IF;
    -- The publisher's answer may have been lost in a failover, so it is asked again.
    UPDATE {schema}.ddl d
    SET outcome = 'pending',
      facts = d.facts - CASE t.step WHEN 'stale' THEN 'released' ELSE '' END || '{"asked": false, "since": "0/0"}'
    FROM {schema}.tasks() AS t
    WHERE is_asked AND d.id = t.id AND t.relation = of_table AND t.tag = 'RESYNC'
      AND (t.is_pending OR t.step = 'copying');
    IF NOT FOUND THEN
      PERFORM {schema}.make_stale(of_table,
        outline - 'columns' - 'name'
          || CASE WHEN is_asked THEN '{"since": "0/0", "released": null}'::jsonb ELSE '{}' END);
    END IF;
    PERFORM {schema}.add_columns(of_table, outline -> 'columns');
  END LOOP;
END $$;

-- Whether replication continues without a statement that could not be replayed, because its tables are resynchronized.
CREATE FUNCTION {schema}.resync_instead(facts jsonb) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  IF NOT facts ? 'outlines'
    OR NOT ({schema}.resyncs_automatically() OR {schema}.is_seeding())
      AND NOT EXISTS (
        SELECT
        FROM jsonb_array_elements(facts -> 'outlines') AS o,
          unnest({schema}.with_descendants({schema}.relation(o -> 'name'))) AS t
        WHERE {schema}.is_stale(t)
      )
  THEN
    RETURN false;
  END IF;
  PERFORM {schema}.resync(facts -> 'outlines', false);
  RETURN true;
END $$;

-- PostgreSQL refuses to drop a table that is being copied.
CREATE FUNCTION {schema}.before_replay(facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF {schema}.is_restricted() THEN
    PERFORM {schema}.wait_until_droppable(facts -> 'dropped') WHERE facts -> 'dropped' <> '{}';
  ELSIF {schema}.is_seeding() THEN
    PERFORM {copy}.before_replay(facts);
  END IF;
  PERFORM {schema}.make_stale(t.relation)
  FROM {schema}.tasks() AS t
  WHERE CASE t.step
    WHEN 'copying' THEN before_replay.facts -> 'dropped' ? {schema}.key('pg_class'::regclass, t.relation)
  END;
END $$;

-- The snapshot of a copy may be later than the statement, which would then have changed its rows twice. So the copy of
-- a table that the replay has altered starts again.
CREATE FUNCTION {schema}.after_replay(facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF {schema}.is_seeding() AND NOT {schema}.is_restricted() THEN PERFORM {copy}.after_replay(facts); END IF;
  PERFORM {schema}.set_task(id, 'COMPARE', 'comparing')
  FROM jsonb_array_elements(coalesce(facts -> 'empty', facts -> 'rewritten')) AS name, {schema}.relation(name) AS id
  WHERE id IS NOT NULL AND NOT EXISTS (SELECT FROM {schema}.tasks() AS t WHERE t.relation = id.id AND t.tag = 'RESYNC');
  PERFORM {schema}.compare_local(
    ARRAY(SELECT {schema}.relation(name) FROM jsonb_array_elements(facts -> 'converted') AS name), false)
  WHERE facts ? 'converted';
  IF NOT EXISTS (SELECT FROM {schema}.tasks() AS t WHERE t.step IN ('stale', 'copying', 'loaded')) THEN
    RETURN;
  END IF;
  PERFORM {schema}.make_stale(t.relation)
  FROM {schema}.tasks() AS t
  WHERE (t.step = 'copying' OR t.step = 'loaded' AND {schema}.is_restricted())
    AND CASE
      WHEN t.relation IN (
        SELECT l.relation FROM pg_locks l WHERE l.pid = pg_backend_pid() AND l.mode = 'AccessExclusiveLock'
      ) THEN {schema}.is_copying(t.relation)
    END;
  PERFORM {schema}.add_columns(t.relation, o -> 'columns')
  FROM {schema}.tasks() AS t
    JOIN pg_class c ON c.oid = t.relation,
    jsonb_array_elements(after_replay.facts -> 'outlines') AS o
  WHERE t.step = 'stale'
    AND (t.relation = {schema}.relation(o -> 'name') OR t.facts -> 'ancestors' @> jsonb_build_array(o -> 'name'));
END $$;

-- A worker quotes only the keywords of its own version in the COPY that it sends to the publisher. It takes its
-- settings from the subscription's owner, which is a role of pgleap.
CREATE FUNCTION {schema}.quote_in_copies(everything boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE format('ALTER ROLE %s IN DATABASE %I %s',
    (
      SELECT subowner::regrole FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
      WHERE subname IN ({subscriptions}) AND datname = current_database() LIMIT 1
    ),
    current_database(),
    CASE WHEN everything THEN 'SET quote_all_identifiers = on' ELSE 'RESET quote_all_identifiers' END);
END $$;

-- From version 16 on, a table synchronization worker looks its table up as the owner.
CREATE FUNCTION {schema}.refuse_without_usage(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  fix text := (
    SELECT string_agg(
      DISTINCT format('GRANT USAGE ON SCHEMA %s TO %s', relnamespace::regnamespace, relowner::regrole), '; ')
    FROM {schema}.tasks() JOIN pg_class c ON c.oid = relation
    WHERE relation = ANY (tables) AND facts ->> 'load' IS DISTINCT FROM 'due' AND {schema}.is_copying(relation)
      AND NOT has_schema_privilege(relowner, relnamespace, 'USAGE')
  );
BEGIN
  IF fix IS NULL OR {schema}.major() < 16 THEN RETURN; END IF;
  RAISE 'PostgreSQL % copies a table as its owner, who cannot use its schema; on the publisher, run %',
    {schema}.major(), fix;
END $$;

-- The publisher's answer to a request of `due_tasks`.
CREATE FUNCTION {schema}.receive_definition(answer jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  task record;
  tables jsonb := (
    SELECT jsonb_agg(d) FROM jsonb_array_elements(answer -> 'definitions') AS d WHERE d ->> 'kind' IN ('r', 'p')
  );
  ids oid[] := ARRAY(
    SELECT id FROM jsonb_array_elements(tables) AS d, {schema}.relation(d -> 'name') AS id WHERE id IS NOT NULL
  );
  kept record;
  detail text;
BEGIN
  SELECT * INTO task FROM {schema}.tasks() AS t WHERE t.is_pending AND t.facts -> 'token' = answer #> '{request,token}';
  IF NOT FOUND THEN RETURN; END IF;
  IF task.relation IS DISTINCT FROM {schema}.relation(answer #> '{request,name}')
    OR task.step = 'copying'
      AND EXISTS (SELECT FROM unnest(ids) AS t WHERE {schema}.is_stale(t) OR {schema}.is_copying(t))
  THEN
    -- Something has happened to the table since the request.
    PERFORM {schema}.set_task(task.relation, 'RESYNC', task.step);
    RETURN;
  END IF;
  BEGIN
    IF answer ? 'refusal' THEN RAISE '%', answer ->> 'refusal'; END IF;
    PERFORM {schema}.have_role(key, value::oid) FROM jsonb_each_text(answer -> 'roles');
    IF task.step = 'copying' THEN
      PERFORM {schema}.establish({schema}.keep_maintenance(answer, task.facts), false);
      PERFORM {schema}.watch_forced(ids);
      PERFORM {schema}.set_task(t.relation, 'RESYNC', 'comparing')
      FROM {schema}.tasks() AS t
      WHERE t.step = 'copying' AND t.relation = ANY (ids || {schema}.with_descendants(task.relation))
        AND NOT {schema}.is_copying(t.relation);
      PERFORM {schema}.retrain_indexes(ids), {schema}.repair_readers(ids || 0::oid, '{}');
      PERFORM {schema}.quote_in_copies(false)
      WHERE NOT EXISTS (SELECT FROM {schema}.tasks() AS t WHERE t.step = 'copying');
      -- The tables now have what earlier statements failed to give them.
      UPDATE {schema}.ddl SET outcome = 'done'
      WHERE outcome <> 'done' AND outcome LIKE 'failed%' AND facts -> 'objects' <> '[]'
        AND facts -> 'objects' <@ (SELECT jsonb_agg({schema}.key('pg_class'::regclass, t)) FROM unnest(ids) AS t);
      RETURN;
    END IF;
    PERFORM {schema}.make_stale(t) FROM unnest(ids) AS t WHERE NOT {schema}.is_stale(t);
    -- The agent has to save the rows first, if its request says that it does. The publisher may name tables that it
    -- has not seen.
    SELECT relation::regclass AS name, is_pending INTO kept
    FROM {schema}.tasks()
    WHERE answer -> 'request' ? 'releases' AND step = 'stale'
      AND relation IN (SELECT unnest({schema}.with_descendants(t)) FROM unnest(ids) AS t)
      AND facts ->> 'released' IS DISTINCT FROM (SELECT coalesce({schema}.gap() ->> 'token', ''))
    ORDER BY is_pending LIMIT 1;
    IF NOT kept.is_pending THEN
      RAISE 'the rows of % have not been saved', kept.name;
    ELSIF FOUND OR {schema}.is_restricted() AND {schema}.is_subscribed(ids) THEN
      PERFORM {schema}.set_task(task.relation, 'RESYNC', 'stale');
      RETURN;
    END IF;
    PERFORM {schema}.establish_marked({schema}.keep_maintenance(answer, task.facts), true);
    ids := ARRAY(SELECT {schema}.relation(d -> 'name') FROM jsonb_array_elements(tables) AS d);
    IF {schema}.is_seeding() AND NOT {schema}.is_restricted() THEN
      PERFORM {copy}.copy_again(ids, answer -> 'definitions');
      RETURN;
    END IF;
    PERFORM {schema}.refuse_forced(ids);
    PERFORM {schema}.set_task(t, 'RESYNC', 'copying', jsonb_build_object('failures', {schema}.copy_failures()))
    FROM unnest(ids) AS t;
    UPDATE {schema}.ddl d SET facts = d.facts || jsonb_build_object('discarded', discarded)
    FROM {schema}.tasks() AS t, {schema}.take('discarded', NULL) AS discarded
    WHERE d.id = t.id AND t.relation = ids[1] AND discarded IS NOT NULL;
    UPDATE {schema}.ddl d SET facts = d.facts || '{"load": "joining"}' FROM {schema}.tasks() AS t
    WHERE {schema}.is_restricted() AND d.id = t.id AND t.relation IN (SELECT unnest({schema}.logged(ids)));
    PERFORM {schema}.track(ids), {schema}.add_equality(ids);
    PERFORM {schema}.quote_in_copies(true)
    FROM jsonb_array_elements_text(answer -> 'keywords') AS word
    WHERE quote_ident(word) = word LIMIT 1;
    IF NOT {schema}.is_restricted() THEN
      -- In this state, the worker first drops a slot that an earlier copy has left.
      UPDATE pg_subscription_rel SET srsubstate = 'd', srsublsn = coalesce(srsublsn, '0/0')
      FROM jsonb_array_elements(tables) AS d
      WHERE srsubid = {schema}.subscription() AND srrelid = {schema}.relation(d -> 'name')
        AND d -> 'published' = 'true';
      PERFORM {schema}.plan_loads(ids, answer -> 'large');
    END IF;
    PERFORM {schema}.refuse_without_usage(ids);
  EXCEPTION WHEN OTHERS THEN
    IF {schema}.is_transient(SQLSTATE) THEN RAISE; END IF;
    GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
    PERFORM {schema}.fail_task(task.id, concat_ws(': ', SQLERRM, nullif(replace(detail, E'\n', '; '), '')));
  END;
END $$;

-- How often the subscription's copies have failed. PostgreSQL counts that from version 15 on.
CREATE FUNCTION {schema}.copy_failures() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF current_setting('server_version_num')::int < 150000 THEN RETURN 0; END IF;
  RETURN (
    SELECT coalesce(to_jsonb(s) ->> 'sync_table_error_count', to_jsonb(s) ->> 'sync_error_count')
    FROM pg_stat_subscription_stats s
    WHERE subid = {schema}.subscription()
  );
END $$;

-- PostgreSQL reports the progress of COPY from version 14 on.
CREATE FUNCTION {schema}.copy_progress(of_table oid) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF current_setting('server_version_num')::int < 140000 THEN RETURN ''; END IF;
  RETURN coalesce(
    (
      SELECT format(', %s so far (%s)', tuples_processed, pg_size_pretty(bytes_processed))
      FROM pg_stat_progress_copy WHERE relid = of_table AND datname = current_database() LIMIT 1
    ),
    '');
END $$;

-- A replicated TRUNCATE skips the incomplete tables, and would then fail for their foreign keys. The definition that
-- follows the copy restores them.
CREATE FUNCTION {schema}.drop_foreign_keys() RETURNS void LANGUAGE plpgsql
SET pgleap.local = 'internal' SET lock_timeout = '100ms' SET session_replication_role = replica AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT conrelid, conname
    FROM {schema}.tasks() JOIN pg_class c ON c.oid = relation JOIN pg_constraint ON conrelid = relation
    WHERE step IN ('stale', 'copying') AND facts ->> 'released' IS NOT NULL AND relkind = 'r' AND contype = 'f'
      AND @conparentid(pg_constraint) = 0 AND confrelid <> conrelid
      AND (step = 'copying' OR conname::text NOT IN (SELECT m.name FROM {schema}.marks(relation) AS m))
    LIMIT 20
  LOOP
    BEGIN
      EXECUTE format('LOCK TABLE ONLY %s NOWAIT', one.conrelid::regclass);
      CONTINUE WHEN NOT {schema}.is_unusable(one.conrelid, '{}');
      EXECUTE format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS %I', one.conrelid::regclass, one.conname);
    -- The next round tries again.
    EXCEPTION WHEN lock_not_available THEN NULL;
    END;
  END LOOP;
END $$;

-- Keeps the copies going, and the apply worker with them.
CREATE FUNCTION {schema}.supervise_copies() RETURNS void LANGUAGE plpgsql AS $$
DECLARE task record;
BEGIN
  UPDATE {schema}.ddl d SET outcome = 'done' FROM {schema}.tasks() AS t LEFT JOIN pg_class c ON c.oid = t.relation
  WHERE d.id = t.id AND t.step <> 'abandoned' AND (c.oid IS NULL OR t.step = 'comparing'
    AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srsubid = {schema}.subscription() AND srrelid = t.relation));
  -- A statement that waits for the lock of a copy would hold up the whole database.
  PERFORM pg_terminate_backend(blocker)
  FROM pg_stat_subscription apply, unnest(pg_blocking_pids(apply.pid)) AS blocker
  WHERE subid = {schema}.subscription() AND relid IS NULL
    AND blocker IN (
      SELECT pid FROM pg_stat_subscription WHERE subid = apply.subid AND relid IS NOT NULL
      UNION ALL SELECT {schema}.loaders(NULL)
    );
  IF {schema}.is_restricted() THEN
    PERFORM {schema}.drop_foreign_keys();
    RETURN;
  END IF;
  PERFORM {schema}.drop_unused_load_origins(), {schema}.drop_foreign_keys();
  FOR task IN
    SELECT t.*, r.srsubstate
    FROM {schema}.tasks() AS t
      JOIN pg_subscription_rel r ON r.srsubid = {schema}.subscription() AND r.srrelid = t.relation
    WHERE t.step = 'copying' AND r.srsubstate IN ('d', 'f')
      AND NOT EXISTS (SELECT FROM pg_stat_subscription WHERE subid = r.srsubid AND relid = t.relation)
  LOOP
    IF task.srsubstate = 'f' THEN
      -- Catching up fails for good at changes of any table or column that the apply worker has dropped meanwhile.
      PERFORM {schema}.make_stale(task.relation) WHERE task.facts ->> 'load' IS NULL;
      -- After a load, the worker may not have started yet.
      PERFORM {schema}.abort_load(task.facts ->> 'token',
        'could not apply the changes made during its load; see the server log of the subscriber', 'done')
      WHERE {schema}.copy_failures() <> (task.facts ->> 'failures')::bigint;
    ELSIF {schema}.copy_failures() >= (task.facts ->> 'failures')::bigint + 3 THEN
      PERFORM {schema}.make_stale(task.relation),
        {schema}.fail_task(task.id, 'the copy of its rows keeps failing; see the server log of the subscriber');
    END IF;
  END LOOP;
END $$;

-- The ranges of WAL in which changes of a table on the subscriber do not count as lost writes. An operator's resync
-- replaces all earlier rows, and the copy of version 13 has no replication origin.
CREATE FUNCTION {schema}.replaced_rows()
RETURNS TABLE (relation oid, since pg_lsn, until pg_lsn) LANGUAGE sql STABLE {settings} AS $$
  SELECT (facts ->> 'relation')::oid, (facts ->> 'since')::pg_lsn,
    CASE facts ->> 'step' WHEN 'copying' THEN pg_current_wal_insert_lsn() ELSE (facts ->> 'until')::pg_lsn END
  FROM {schema}.ddl WHERE tag = 'RESYNC' AND facts ->> 'relation' IS NOT NULL
$$;

-- The agent calls this every few seconds. It returns each task with what the agent has to do for it:
--   drop     have the publisher drop the slot in `argument`, then call `task_done`
--   ask      pass `argument` to the publisher's `send_definition`, then call `task_done`
--   load     load the rows, unless that is in progress
--   compare  compare the rows, then call `task_done`
--   wait     nothing; `argument` says what is happening
--   failed   nothing; `argument` says why
CREATE FUNCTION {schema}.due_tasks()
RETURNS TABLE (token text, of_table text, action text, argument text)
LANGUAGE plpgsql {settings} SET lock_timeout = '1s' AS $$
DECLARE
  task record;
  readers oid[];
  is_restricted boolean := {schema}.is_restricted();
  incomplete text[] := CASE WHEN is_restricted THEN '{stale, copying, unloaded, loaded}' ELSE '{stale, copying}' END;
BEGIN
  IF NOT {schema}.is_subscriber() OR NOT EXISTS (SELECT FROM {schema}.tasks()) THEN RETURN; END IF;
  PERFORM {schema}.supervise_copies();
  readers := (SELECT {schema}.waiting_readers(incomplete) FROM {schema}.tasks() WHERE step = 'stale' LIMIT 1);
  FOR task IN
    SELECT t.*, d.outcome, {schema}.names(ARRAY[t.relation]) -> 0 AS name
    FROM {schema}.tasks() AS t JOIN {schema}.ddl d USING (id)
    WHERE t.step NOT IN ('unloaded', 'loaded')
    ORDER BY t.step <> 'abandoned', d.at
  LOOP
    token := task.facts ->> 'token';
    of_table := concat_ws('.', task.name ->> 0, task.name ->> 1);
    action := 'wait';
    IF NOT task.is_pending THEN
      SELECT 'failed', substr(task.outcome, length('failed: ') + 1) INTO action, argument;
    ELSIF is_restricted AND task.step IN ('abandoned', 'stale')
      AND {schema}.is_subscribed(ARRAY[task.relation, (task.facts ->> 'leaving')::oid])
    THEN
      argument := 'waiting to be removed from the subscription';
    ELSIF task.step = 'abandoned' THEN
      IF task.facts ? 'origin' THEN
        PERFORM pg_replication_origin_drop(roname) FROM pg_replication_origin WHERE roname = task.facts ->> 'origin';
      END IF;
      SELECT 'drop', task.facts ->> 'slot' INTO action, argument;
    ELSIF task.step = 'comparing' THEN
      SELECT 'compare', NULL INTO action, argument;
    ELSIF task.facts ->> 'load' IN ('due', 'started')
      AND NOT EXISTS (
        SELECT FROM {schema}.tasks() AS t WHERE t.facts ->> 'origin' = {schema}.sync_origin(task.relation)
      )
    THEN
      SELECT 'load', NULL INTO action, argument;
    ELSIF {schema}.is_copying(task.relation) THEN
      argument := CASE
        WHEN EXISTS (SELECT FROM pg_stat_subscription WHERE relid = task.relation)
          THEN 'copying rows' || {schema}.copy_progress(task.relation)
        ELSE 'waiting for a table synchronization worker'
      END;
    -- The table is about to be emptied.
    ELSIF task.step = 'stale' AND NOT task.facts ? 'is_new'
      AND (task.facts ->> 'begun')::timestamptz BETWEEN now() - interval '3 s' AND clock_timestamp()
    THEN
      argument := 'waiting for the load balancers to send reads elsewhere';
    ELSIF task.facts -> 'asked' = 'true' THEN
      argument := 'waiting for its definition to be replicated';
    ELSIF task.step = 'copying' AND EXISTS (
      SELECT FROM {schema}.tasks() AS t
      WHERE NOT t.is_pending AND t.step IN ('stale', 'copying')
        AND t.relation = ANY ({schema}.with_descendants(task.relation) || {schema}.ancestors(task.relation))
    ) THEN
      SELECT 'failed', 'its parent or one of its partitions has failed' INTO action, argument;
    ELSIF EXISTS (
      SELECT FROM {schema}.tasks() AS t
      WHERE NOT t.is_pending AND t.step = 'stale' AND t.relation = ANY ({schema}.ancestors(task.relation))
    ) THEN
      SELECT 'failed', 'its parent has failed' INTO action, argument;
    -- The topmost table of a family asks for all of them.
    ELSIF EXISTS (
        SELECT FROM {schema}.tasks() AS t
        WHERE t.relation = ANY ({schema}.ancestors(task.relation)) AND t.step IN (task.step, 'stale')
      )
      OR task.step = 'copying' AND EXISTS (
        SELECT FROM unnest({schema}.with_descendants(task.relation)) AS t
        WHERE {schema}.is_stale(t) OR {schema}.is_copying(t)
      )
    THEN
      argument := 'waiting for its parent or its partitions';
    ELSIF task.step = 'stale' AND task.relation = ANY (readers) THEN
      argument := 'waiting for the tables that its functions read';
    -- Its foreign keys will be validated.
    ELSIF task.step = 'copying' AND EXISTS (SELECT FROM {schema}.tasks() WHERE step IN ('unloaded', 'loaded')) THEN
      argument := 'waiting for the initial copy of the other tables';
    ELSE
      action := 'ask';
      argument := jsonb_build_object(
        'token', token,
        'name', task.name,
        'step', task.step,
        'seeding', {schema}.is_seeding() AND NOT is_restricted,
        'slots', {schema}.sync_slot('%'),
        'unpopulated', {schema}.names(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'm' AND NOT relispopulated)),
        'last', NOT EXISTS (
          SELECT FROM {schema}.tasks() AS t WHERE t.is_pending AND (t.step = 'stale' OR {schema}.is_copying(t.relation))
        ));
    END IF;
    RETURN NEXT;
  END LOOP;
END $$;

-- The agent has done what `due_tasks` asked for. `differs` is the result of a comparison.
CREATE FUNCTION {schema}.task_done(token text, differs boolean)
RETURNS void LANGUAGE plpgsql {settings} SET lock_timeout = '1s' AS $$
DECLARE task record;
BEGIN
  SELECT id, tag, (facts ->> 'relation')::oid AS relation, facts ->> 'step' AS step, facts ? 'is_local' AS is_local
    INTO task
  FROM {schema}.ddl WHERE outcome <> 'done' AND outcome = 'pending' AND facts ->> 'token' = token FOR UPDATE;
  IF NOT FOUND THEN
    NULL;
  ELSIF task.step IN ('stale', 'copying') THEN
    UPDATE {schema}.ddl SET facts = facts || '{"asked": true}' WHERE id = task.id;
  ELSIF differs AND task.tag = 'RESYNC' THEN
    PERFORM {schema}.fail_task(task.id, 'its rows differ after the copy');
  ELSIF NOT differs
    OR {schema}.is_of_updated_extension(task.relation)
    OR (task.is_local OR NOT {schema}.resyncs_automatically()) AND {schema}.gap() IS NULL
  THEN
    -- The agent's record of a difference refuses a switchover.
    UPDATE {schema}.ddl SET outcome = 'done' WHERE id = task.id;
  ELSIF {schema}.resyncs_automatically() THEN
    PERFORM {schema}.make_stale(task.relation);
  ELSE
    PERFORM {schema}.set_task(task.relation, 'RESYNC', 'comparing'),
      {schema}.fail_task(task.id, 'it differs after a gap in replication, and automatic resynchronization is disabled');
  END IF;
END $$;
