-- Replicates TRUNCATE if the old cluster runs version 10, which neither sends nor accepts it. Each table has an
-- internal trigger that sends a row of table copied instead. Its function, and so its upkeep, is that of obstacles.sql.

-- Those of the tables that need the trigger and lack it. The initial copy hides triggers.
CREATE FUNCTION {schema}.unwatched(tables oid[]) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
DECLARE announce oid := '{schema}.announce_truncate'::regproc;
BEGIN
  IF @replicates_truncate() OR {schema}.is_seeding() THEN RETURN '{}'; END IF;
  RETURN {schema}.logged(ARRAY(
    SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = ANY (tables) AND {schema}.is_replicated(nspname) AND NOT (
      relhastriggers AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgfoid = announce AND tgtype = 32))
  ));
END $$;

-- The caller holds at least SHARE UPDATE EXCLUSIVE on the tables.
CREATE FUNCTION {schema}.watch_tables(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  announce oid := '{schema}.announce_truncate'::regproc;
  added oid[] := {schema}.unwatched(tables);
BEGIN
  IF added = '{}' THEN RETURN; END IF;
  -- Type 32 is AFTER TRUNCATE FOR EACH STATEMENT. Triggers fire in the order of their names.
  PERFORM {schema}.add_internal_trigger(t, '!pgleap_truncate_' || announce, announce, 32, 'A', 'n')
  FROM unnest(added) AS t
  WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = t AND tgfoid = announce AND tgtype = 32);
  PERFORM {schema}.show_triggers(added, true);
  PERFORM {schema}.invalidate(added);
END $$;

-- These tables may have been truncated while they lacked the trigger, so the subscriber compares them.
CREATE FUNCTION {schema}.send_unwatched(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.send('TRUNCATE', NULL, '{}', jsonb_build_object('unwatched', {schema}.names(tables)), NULL)
  WHERE tables <> '{}' AND NOT {schema}.is_subscriber();
END $$;

-- Adds some of the missing triggers, within the size of the lock table. Returns the tables that still lack one.
CREATE FUNCTION {schema}.watch_remaining_tables() RETURNS oid[] LANGUAGE plpgsql AS $$
DECLARE
  tables oid[];
  id oid;
BEGIN
  IF @replicates_truncate() THEN RETURN '{}'; END IF;
  tables := {schema}.unwatched(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r'));
  FOREACH id IN ARRAY tables[:200] LOOP
    BEGIN
      EXECUTE format('LOCK TABLE ONLY %s IN SHARE UPDATE EXCLUSIVE MODE NOWAIT', id::regclass);
      PERFORM {schema}.send_unwatched({schema}.unwatched(ARRAY[id]));
      PERFORM {schema}.watch_tables(ARRAY[id]);
    EXCEPTION WHEN lock_not_available OR undefined_table THEN NULL;
    END;
  END LOOP;
  RETURN {schema}.unwatched(tables);
END $$;

CREATE FUNCTION {schema}.watched() RETURNS SETOF oid LANGUAGE sql STABLE AS $$
  SELECT tgrelid FROM pg_trigger WHERE tgfoid = '{schema}.announce_truncate'::regproc AND tgtype = 32
$$;

-- The caller holds at least ROW EXCLUSIVE on the tables.
CREATE FUNCTION {schema}.unwatch_tables(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.drop_triggers(ARRAY(
    SELECT oid FROM pg_trigger WHERE tgrelid = ANY (tables) AND tgfoid = '{schema}.announce_truncate'::regproc
      AND tgtype = 32));
END $$;

CREATE FUNCTION {schema}.send_truncate(relation oid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF {schema}.logged(ARRAY[relation]) = '{}' THEN
    NULL;
  ELSIF {schema}.is_subscriber() THEN
    -- The search for local writes cannot find this one in the slot.
    PERFORM {schema}.compare_local(ARRAY[relation], true);
  ELSIF pg_relation_size(relation) > 0 THEN
    -- The trigger of another table in the same statement has already written to it.
    PERFORM {schema}.send_rows(relation);
  ELSE
    PERFORM {schema}.send_batch({schema}.names(ARRAY[relation]) -> 0, '{}', ARRAY[pg_current_wal_insert_lsn()::text]);
  END IF;
END $$;

-- `at` is the position of the statement in the publisher's WAL. Each table arrives on its own, so the foreign keys that
-- the publisher has checked are hidden. So are users' triggers, whose writes are replicated.
CREATE FUNCTION {schema}.receive_truncate(of_table oid, at pg_lsn) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  entry record;
  hidden oid[];
BEGIN
  SELECT srsubstate AS state, srsublsn AS lsn INTO entry
  FROM pg_subscription_rel WHERE srrelid = of_table AND srsubid = {schema}.subscription();
  IF NOT FOUND THEN
    RETURN;
  ELSIF entry.state = 's' AND {schema}.is_seeding() THEN
    -- Otherwise the table was copied after the statement, and also after its commit: a reader waits for the lock of an
    -- open transaction, and then rejects the new file.
    IF at <= entry.lsn THEN RETURN; END IF;
  ELSIF entry.state <> 'r' THEN
    -- A table synchronization worker would miss the statement, unless it has yet to take its snapshot.
    PERFORM {schema}.make_stale(of_table)
    WHERE entry.state NOT IN ('i', 'd') OR EXISTS (SELECT FROM pg_stat_subscription WHERE relid = of_table);
    RETURN;
  END IF;
  hidden := {schema}.show_triggers(ARRAY[of_table], false);
  EXECUTE format('TRUNCATE ONLY %s', of_table::regclass);
  PERFORM {schema}.show_triggers(hidden, true);
END $$;

-- Only a superuser may disable or enable an internal trigger, and ALTER TABLE ... TRIGGER ALL includes it. So the table
-- lacks it during that statement. `rewatch_tables` ends this.
CREATE FUNCTION {schema}.unwatch_for_statement(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.unwatch_twins(tables) WHERE NOT {schema}.is_restricted();
  IF @replicates_truncate() OR tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.lock_tables(tables, 'SHARE ROW EXCLUSIVE');
  PERFORM {schema}.unwatch_tables(tables);
  PERFORM {schema}.remember('unwatched', coalesce({schema}.recall('unwatched'), '[]') || to_jsonb(tables));
END $$;

-- The statement's own table cannot be truncated while it runs. But the tables were found by name, possibly in the text
-- of another statement. A table that this transaction has truncated has its row in pg_class.
CREATE FUNCTION {schema}.rewatch_tables() RETURNS void LANGUAGE plpgsql AS $$
DECLARE tables oid[];
BEGIN
  IF @replicates_truncate() THEN RETURN; END IF;
  tables := ARRAY(SELECT jsonb_array_elements_text({schema}.take('unwatched', '[]'))::oid);
  IF tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.send_unwatched(ARRAY(
    SELECT oid FROM pg_class WHERE oid = ANY (tables) AND age(xmin) <= 0
    EXCEPT SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_class'::regclass));
  PERFORM {schema}.watch_tables(tables);
END $$;
