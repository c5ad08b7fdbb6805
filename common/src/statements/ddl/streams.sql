-- Splits the tables of the subscriber over several subscriptions, and folds them into one. Each takes one transaction.
-- docs/design/throughput.md explains it.
--
-- While they are split, a row of pg_seclabel counts the changes of the marker that each stream has received.

CREATE FUNCTION {schema}.is_split() RETURNS boolean LANGUAGE sql AS $$
  SELECT EXISTS (SELECT FROM pg_seclabel WHERE objoid = 0 AND provider = 'pgleap streams')
$$;

-- The operation's subscription is stream 1.
CREATE FUNCTION {schema}.streams() RETURNS TABLE (number int, id oid, origin pg_lsn) LANGUAGE plpgsql AS $$
BEGIN
  RETURN QUERY
    SELECT coalesce(substring(s.subname FROM '_s([0-9]+)of[0-9]+$')::int, 1), s.oid, remote_lsn
    FROM pg_subscription first
      JOIN pg_subscription s USING (subdbid, subowner)
      LEFT JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid
    WHERE first.oid = (SELECT {schema}.subscription())
      AND regexp_replace(s.subname, '_s[0-9]+of[0-9]+$', '') = first.subname;
END $$;

-- Stops a stream before a change that needs one commit order. Only the last stream that receives an update of the
-- marker applies it, so the marker still proves that all earlier transactions have arrived.
CREATE FUNCTION {schema}.guard_stream() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} AS $$
DECLARE
  stream int := (
    SELECT number FROM {schema}.streams() JOIN pg_stat_subscription ON subid = id WHERE pid = pg_backend_pid()
  );
  received bigint[];
BEGIN
  IF stream IS NULL THEN RETURN coalesce(NEW, OLD); END IF;
  IF TG_RELID <> '{schema}.marker'::regclass OR TG_OP <> 'UPDATE' THEN
    RAISE 'pgleap: this change is waiting until the streams have been folded into one {waiting}'
      USING HINT = 'The agent of this node must be running.';
  END IF;
  SELECT label::bigint[] INTO STRICT received
  FROM pg_seclabel WHERE objoid = 0 AND provider = 'pgleap streams' FOR UPDATE;
  received[stream] := received[stream] + 1;
  UPDATE pg_seclabel SET label = received::text WHERE objoid = 0 AND provider = 'pgleap streams';
  IF received[stream] <= ALL (received) THEN RETURN NEW; END IF;
  RETURN NULL;
END $$;

-- Until the transaction ends. A disabled subscription would look like a failure to every other task.
CREATE FUNCTION {schema}.stop_streams() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (SELECT FROM pg_subscription JOIN {schema}.streams() ON id = oid WHERE subenabled) THEN
    LOCK pg_subscription;
  END IF;
  FOR attempt IN 1..1000 LOOP
    PERFORM pg_terminate_backend(pid)
    FROM pg_stat_subscription JOIN {schema}.streams() ON id = subid
    WHERE pid IS NOT NULL;
    IF NOT FOUND THEN RETURN; END IF;
    PERFORM pg_sleep(0.002);
  END LOOP;
  RAISE lock_not_available USING MESSAGE = 'the apply workers do not exit';
END $$;

-- Why the tables cannot be split now, or NULL.
CREATE FUNCTION {schema}.split_obstacle(total int) RETURNS text LANGUAGE sql {settings} AS $$
  SELECT 'the subscription is disabled or already split' WHERE NOT {schema}.is_subscriber() OR {schema}.is_split()
  UNION ALL SELECT 'tables are being repaired' FROM {schema}.ddl WHERE outcome <> 'done' AND tag IN ('GAP', 'RESYNC')
  UNION ALL
  SELECT 'a table is still catching up'
  FROM pg_subscription_rel WHERE srsubid = {schema}.subscription() AND srsubstate <> 'r'
  UNION ALL
  SELECT format('trigger %I on %s fires for replicated rows', tgname, tgrelid::regclass)
  FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
  WHERE tgenabled IN ('A', 'R') AND pronamespace <> '{schema}'::regnamespace
  UNION ALL
  SELECT format('table %s forces row-level security', tgrelid::regclass)
  FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
  WHERE tgfoid = '{schema}.announce_truncate'::regproc AND tgtype = 31 AND relrowsecurity AND relforcerowsecurity
  UNION ALL
  SELECT format('constraint %I may read other tables', conname)
  FROM pg_constraint c
    JOIN pg_depend ON (classid, objid, refclassid) = (c.tableoid, c.oid, 'pg_proc'::regclass)
    JOIN pg_proc p ON p.oid = refobjid
  WHERE provolatile <> 'i'
  UNION ALL
  SELECT format('%s must be at least %s on the subscriber', name, needed)
  FROM (SELECT count(*) + total FROM pg_subscription WHERE subenabled) AS s(workers),
    LATERAL (
      VALUES ('max_logical_replication_workers', workers), ('max_worker_processes', workers + 1),
        (
          CASE
            WHEN current_setting('server_version_num')::int < 180000 THEN 'max_replication_slots'
            ELSE 'max_active_replication_origins'
          END,
          (SELECT count(*) FROM pg_replication_origin) + total + 1 - (SELECT count(*) FROM {schema}.streams()))
    ) AS v(name, needed)
  WHERE current_setting(name)::int < needed LIMIT 1
$$;

-- Moves each of the tables to the stream with its number. The publisher has the streams' slots.
CREATE FUNCTION {schema}.split(total int, tables oid[], numbers int[]) RETURNS void LANGUAGE plpgsql {settings}
SET lock_timeout = '500ms' SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE
  shared constant oid[] := ARRAY['{schema}.marker', '{schema}.ddl', '{schema}.copied']::regclass[];
  first pg_subscription;
  guarded oid[];
  name name;
  message text;
BEGIN
  SELECT * INTO first FROM pg_subscription WHERE oid = {schema}.subscription();
  -- They remain after a fold: the changes of a dropped origin would look like local writes.
  FOR n IN 2..total LOOP
    CONTINUE WHEN n IN (SELECT number FROM {schema}.streams());
    name := format('%s_s%sof%s', first.subname, n, total);
    EXECUTE format('CREATE SUBSCRIPTION %I CONNECTION '''' PUBLICATION %I WITH (connect = false, slot_name = NONE)',
      name, first.subpublications[1]);
    PERFORM {schema}.give_subscription(name, first.subowner);
  END LOOP;
  PERFORM {schema}.stop_streams();
  message := {schema}.split_obstacle(total);
  IF message IS NOT NULL THEN RAISE object_not_in_prerequisite_state USING MESSAGE = message; END IF;
  PERFORM pg_replication_origin_advance('pg_' || id, pg_replication_origin_progress('pg_' || first.oid, true))
  FROM {schema}.streams() WHERE number > 1;
  UPDATE pg_subscription s
  SET subenabled = true, subconninfo = f.subconninfo, subslotname = format('%s_s%sof%s', f.subslotname, number, total)
  FROM {schema}.streams(), pg_subscription f
  WHERE s.oid = id AND f.oid = first.oid;
  IF to_jsonb(first) ? 'substream' THEN
    UPDATE pg_subscription SET substream = first.substream FROM {schema}.streams() WHERE oid = id;
  END IF;
  UPDATE pg_subscription_rel SET srsubid = id
  FROM unnest(tables, numbers) AS t(relation, number) JOIN {schema}.streams() USING (number)
  WHERE srsubid = first.oid AND srrelid = relation AND relation <> ALL (shared);
  INSERT INTO pg_subscription_rel SELECT id, unnest(shared), 'r', '0/0' FROM {schema}.streams() WHERE number > 1;
  INSERT INTO pg_seclabel VALUES (0, 0, 0, 'pgleap streams', array_fill(0, ARRAY[total])::text);

  -- A table cannot be truncated without those that reference it. They must not get ahead of it.
  guarded := shared || ARRAY(
    SELECT DISTINCT conrelid FROM pg_constraint JOIN pg_subscription_rel own ON srrelid = conrelid
    WHERE contype = 'f' AND srsubid IN (SELECT id FROM {schema}.streams())
      AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = confrelid AND srsubid = own.srsubid)
  );
  -- DROP TRIGGER would lock out readers. Type 31 is BEFORE any change of a row, and 34 is BEFORE TRUNCATE.
  PERFORM {schema}.add_internal_trigger(t, '!' || first.subname, '{schema}.guard_stream',
    CASE WHEN t = ANY (shared) THEN 31 ELSE 34 END, 'R', 'a')
  FROM unnest(guarded) AS t;
  PERFORM {schema}.show_triggers(guarded, true), {schema}.invalidate(guarded);
END $$;

-- Whether a stream other than the first has skipped a change because its row was missing, or a manual REFRESH
-- PUBLICATION has put a table into two streams.
CREATE FUNCTION {schema}.streams_have_conflicts() RETURNS boolean LANGUAGE plpgsql {settings} AS $$
BEGIN
  IF EXISTS (
    SELECT FROM pg_subscription_rel JOIN {schema}.streams() ON id = srsubid
    GROUP BY srrelid
    HAVING count(*) > 1 AND srrelid <> ALL (ARRAY['{schema}.marker', '{schema}.ddl', '{schema}.copied']::regclass[])
  ) THEN
    RETURN true;
  END IF;
  IF current_setting('server_version_num')::int < 180000 THEN RETURN false; END IF;
  RETURN EXISTS (
    SELECT FROM pg_stat_subscription_stats JOIN {schema}.streams() ON id = subid
    WHERE number > 1 AND confl_update_missing + confl_delete_missing > 0
  );
END $$;

-- Continues with the database's own slot, at the position of the slowest stream. A worker skips a table in state `s` up
-- to its `srsublsn`, and then makes it ready. This needs nothing from the publisher.
CREATE FUNCTION {schema}.fold() RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE
  first oid;
  slowest record;
  has_conflicts boolean;
  previous_timeout constant text := current_setting('lock_timeout');
BEGIN
  IF NOT {schema}.is_split() THEN RETURN; END IF;
  -- Two folds would deadlock. Unlike an advisory lock, no ordinary user can take this one.
  LOCK {schema}.by_hand IN SHARE UPDATE EXCLUSIVE MODE;
  IF NOT {schema}.is_split() THEN RETURN; END IF;
  PERFORM set_config('lock_timeout', '500ms', true), {schema}.stop_streams(),
    set_config('lock_timeout', previous_timeout, true);
  first := {schema}.subscription();
  has_conflicts := {schema}.streams_have_conflicts();
  SELECT * INTO STRICT slowest FROM {schema}.streams() ORDER BY origin NULLS FIRST, number LIMIT 1;
  IF slowest.origin IS NULL THEN RAISE 'stream % has lost its replication origin', slowest.number; END IF;
  WITH moved AS (DELETE FROM pg_subscription_rel USING {schema}.streams() WHERE srsubid = id RETURNING srrelid, origin)
  INSERT INTO pg_subscription_rel
  SELECT first, srrelid,
    CASE WHEN (array_agg(origin ORDER BY origin))[1] > slowest.origin THEN 's' ELSE 'r' END::"char",
    (array_agg(origin ORDER BY origin))[1]
  FROM moved
  GROUP BY srrelid;
  -- Setting an origin back could not be rolled back, so two of them swap their names.
  UPDATE pg_replication_origin SET roname = 'pgleap_' || first WHERE roname = 'pg_' || slowest.id;
  UPDATE pg_replication_origin SET roname = 'pg_' || slowest.id WHERE roname = 'pg_' || first;
  UPDATE pg_replication_origin SET roname = 'pg_' || first WHERE roname = 'pgleap_' || first;
  UPDATE pg_subscription
  SET subenabled = subenabled AND oid = first,
    subslotname = CASE oid WHEN first THEN regexp_replace(subslotname, '_s[0-9]+of[0-9]+$', '') END
  FROM {schema}.streams() WHERE oid = id;
  PERFORM {schema}.drop_internal_triggers('{schema}.guard_stream');
  DELETE FROM pg_seclabel WHERE objoid = 0 AND provider = 'pgleap streams';
  IF NOT has_conflicts THEN RETURN; END IF;
  PERFORM {schema}.record_gap('a stream has skipped or repeated a change') WHERE {schema}.is_subscriber();
  IF current_setting('server_version_num')::int >= 180000 THEN
    PERFORM pg_stat_reset_subscription_stats(id) FROM {schema}.streams() WHERE number > 1;
  END IF;
END $$;
