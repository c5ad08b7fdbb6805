-- Gaps in replication. docs/design/failover.md explains them.
--
-- A gap is a row of table ddl with tag GAP that only the subscriber has. While it is pending, no switchover is
-- possible. Its DDL is `checked` first (gap_ddl.sql), and then the tables are compared: all, or only those that
-- the publisher has changed in the gap's `span` of its WAL.

-- The facts of the open gap, or NULL.
CREATE FUNCTION {schema}.gap() RETURNS jsonb LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
BEGIN
  RETURN (
    SELECT facts FROM {schema}.ddl
    WHERE outcome <> 'done' AND tag = 'GAP'
    ORDER BY facts ? 'checked', facts ? 'is_skip', id LIMIT 1
  );
END $$;

-- Opens a gap, or starts its repair again. Copies that are in progress start again too.
CREATE FUNCTION {schema}.record_gap(reason text)
RETURNS void LANGUAGE plpgsql {settings} SET session_replication_role = origin AS $$
DECLARE token jsonb := jsonb_build_object('token', @random_uuid());
BEGIN
  -- Waits for a concurrent `close_gap`.
  UPDATE {schema}.ddl SET facts = facts - 'checked' - 'is_skip' - 'span' || token
  WHERE outcome <> 'done' AND tag = 'GAP';
  IF NOT FOUND THEN
    INSERT INTO {schema}.ddl (tag, settings, facts, outcome)
    VALUES ('GAP', '{}', jsonb_build_object('object', reason) || token, 'pending');
  END IF;
  PERFORM {schema}.make_stale(relation) FROM {schema}.tasks() WHERE is_pending AND step IN ('stale', 'copying');
END $$;

-- The same for a gap in which the subscriber has only missed transactions, so that its repair loses nothing.
CREATE FUNCTION {schema}.record_skip(reason text) RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE
  is_skip boolean := (
    SELECT bool_and(facts ? 'is_skip')
    FROM (SELECT facts FROM {schema}.ddl WHERE outcome <> 'done' AND tag = 'GAP' FOR UPDATE) AS open
  );
BEGIN
  PERFORM {schema}.record_gap(reason);
  UPDATE {schema}.ddl SET facts = facts || '{"is_skip": true}'
  WHERE outcome <> 'done' AND tag = 'GAP' AND coalesce(is_skip, facts ->> 'object' = reason);
END $$;

-- Either of them, for a gap that consists of commits which end `after` a position, and not past `until` if that is
-- known. The span is void if the publisher has restarted `since` then.
CREATE FUNCTION {schema}.record_span(reason text, is_skip boolean, after pg_lsn, until pg_lsn, since timestamptz)
RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE
  earlier jsonb;
  was_open boolean;
  is_bounded boolean := after > '0/0';
BEGIN
  FOR earlier IN SELECT facts -> 'span' FROM {schema}.ddl WHERE outcome <> 'done' AND tag = 'GAP' FOR UPDATE LOOP
    is_bounded := is_bounded AND earlier IS NOT NULL;
    after := least(after, (earlier ->> 'after')::pg_lsn);
    until := NULL;
    since := least(since, (earlier ->> 'since')::timestamptz);
  END LOOP;
  was_open := FOUND;
  -- `close_gap` resets these counts, which may concern any table.
  IF NOT was_open AND current_setting('server_version_num')::int >= 180000 THEN
    is_bounded := is_bounded AND NOT EXISTS (
      SELECT FROM pg_stat_subscription_stats s, jsonb_each_text(to_jsonb(s))
      WHERE subid = {schema}.subscription() AND key ~ '^confl_.*(missing|deleted)$' AND value <> '0'
    );
  END IF;
  IF is_skip THEN PERFORM {schema}.record_skip(reason); ELSE PERFORM {schema}.record_gap(reason); END IF;
  UPDATE {schema}.ddl
  SET facts = facts || jsonb_build_object('span', jsonb_build_object('after', after, 'until', until, 'since', since))
  WHERE outcome <> 'done' AND tag = 'GAP' AND is_bounded AND (was_open OR facts ->> 'object' = reason);
END $$;

-- Has these tables compared, or all if NULL, and restarts other comparisons. Those that differ are resynchronized.
CREATE FUNCTION {schema}.compare_tables(tables oid[])
RETURNS void LANGUAGE plpgsql SET session_replication_role = origin AS $$
DECLARE restarted oid[];
BEGIN
  WITH ended AS (
    UPDATE {schema}.ddl SET outcome = 'done' WHERE outcome <> 'done' AND facts ->> 'step' = 'comparing' RETURNING facts
  )
  SELECT array_agg((facts ->> 'relation')::oid) INTO restarted FROM ended;
  -- As `set_task` does, which would take quadratic time.
  INSERT INTO {schema}.ddl (tag, settings, facts, outcome)
  SELECT 'COMPARE', jsonb_build_object('table', id::regclass::text),
    jsonb_build_object(
      'relation', id,
      'step', 'comparing',
      'token', @random_uuid(),
      'since', pg_current_wal_insert_lsn()),
    'pending'
  FROM (
    SELECT c.oid
    FROM pg_subscription_rel JOIN pg_class c ON c.oid = srrelid JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE srsubid = (SELECT {schema}.subscription()) AND {schema}.is_replicated(n.nspname)
      AND (tables IS NULL OR c.oid IN (SELECT unnest(tables || restarted)))
    EXCEPT SELECT relation FROM {schema}.tasks()
  ) AS subscribed(id);
END $$;

CREATE FUNCTION {schema}.compare_all() RETURNS void LANGUAGE sql AS $$ SELECT {schema}.compare_tables(NULL) $$;

-- Ends the gap if no task is left, and then returns the tables that were resynchronized.
CREATE FUNCTION {schema}.close_gap() RETURNS text[] LANGUAGE plpgsql {settings} SET synchronous_commit = local AS $$
DECLARE gap record;
BEGIN
  SELECT id, at INTO gap FROM {schema}.ddl
  WHERE outcome <> 'done' AND tag = 'GAP' AND facts ? 'checked' FOR UPDATE SKIP LOCKED;
  IF NOT FOUND OR EXISTS (SELECT FROM {schema}.tasks()) THEN RETURN NULL; END IF;
  UPDATE {schema}.ddl SET outcome = 'done' WHERE id = gap.id;
  -- The comparisons have covered the conflicts that the server has counted.
  IF {schema}.major() >= 18 AND has_function_privilege(to_regproc('pg_stat_reset_subscription_stats'), 'EXECUTE') THEN
    PERFORM pg_stat_reset_subscription_stats({schema}.subscription());
  END IF;
  RETURN ARRAY(
    SELECT DISTINCT settings ->> 'table'
    FROM {schema}.ddl WHERE tag = 'RESYNC' AND at >= gap.at AND facts ->> 'relation' IS NOT NULL
    ORDER BY 1
  );
END $$;

-- Whether to resynchronize this table, given as `schema.table`, on which the apply worker has failed. Replayed DDL may
-- have removed the cause, so the worker first gets the time to try again.
CREATE FUNCTION {schema}.needs_resync_after_gap(name text) RETURNS boolean LANGUAGE sql {settings} AS $$
  SELECT {schema}.resyncs_automatically()
    AND EXISTS (
      SELECT FROM {schema}.gap() AS gap
      WHERE gap ? 'checked'
        AND (NOT gap ? 'replayed'
          OR clock_timestamp() > (gap ->> 'checked')::timestamptz
            + 2 * current_setting('wal_retrieve_retry_interval')::interval + interval '2 s')
    )
    AND NOT EXISTS (
      SELECT
      FROM {schema}.tasks() AS t JOIN pg_class c ON c.oid = t.relation JOIN pg_namespace n ON n.oid = c.relnamespace
      WHERE t.tag = 'RESYNC' AND n.nspname || '.' || c.relname = name
    )
$$;

-- Whether the table belongs to an extension of which the publisher had another version when the open gap was checked.
CREATE FUNCTION {schema}.is_of_updated_extension(of_table oid) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM pg_depend d JOIN pg_extension e ON e.oid = d.refobjid
    WHERE d.classid = 'pg_class'::regclass AND d.objid = of_table AND d.deptype = 'e'
      AND e.extversion <> {schema}.gap() -> 'extensions' ->> e.extname::text
  )
$$;

-- The publisher counts its heartbeats, so a skipped or repeated one shows.
CREATE FUNCTION {schema}.note_missed_heartbeat() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER {trigger_settings} AS $$
DECLARE
  reason text := format('heartbeat %s arrived after heartbeat %s', NEW.mark, OLD.mark);
  -- That row is updated last, so it is still the previous heartbeat's.
  previous pg_lsn := (
    SELECT (to_hex(mark >> 32) || '/' || to_hex(mark & 4294967295))::pg_lsn
    FROM {schema}.marker WHERE side = replace(OLD.side, 'heartbeats', 'position') AND at = OLD.at
  );
BEGIN
  IF NEW.mark > OLD.mark THEN
    -- The heartbeats alone do not prove that the publisher has lost nothing.
    PERFORM {schema}.record_span(reason, {schema}.gap() IS NOT NULL, previous, NULL, OLD.at);
  ELSE
    PERFORM {schema}.record_gap(reason);
  END IF;
  RETURN NULL;
END $$;
