-- The functions of the initial copy of one database into a remote node, in place of target.sql. PostgreSQL's workers
-- copy the tables in step `loaded`. Whatever is unusual becomes an ordinary resynchronization.

-- An empty table whose functions read others must not receive changes yet.
CREATE FUNCTION {copy}.start(sizes jsonb) RETURNS void LANGUAGE plpgsql SET session_replication_role = origin AS $$
BEGIN
  INSERT INTO {schema}.ddl (tag, settings, facts, outcome)
  SELECT 'RESYNC', jsonb_build_object('table', c.oid::regclass),
    jsonb_build_object('relation', c.oid, 'step', 'unloaded', 'bytes', size -> 2), 'pending'
  FROM pg_class c
    JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN jsonb_array_elements(sizes) AS size ON (size ->> 0, size ->> 1) = (nspname::text, relname::text)
  WHERE CASE
    WHEN {schema}.is_replicated(nspname) AND {schema}.logged(ARRAY[c.oid]) <> '{}'
      THEN size IS NOT NULL OR pg_relation_size(c.oid) > 0 OR c.oid IN (SELECT reader FROM {schema}.readers())
  END;
  UPDATE {copy}.state SET total_bytes = (SELECT coalesce(sum((facts ->> 'bytes')::bigint), 0) FROM {schema}.tasks());
END $$;

-- Ends the tasks of the tables that are ready, and starts the next wave before the workers run out of tables. Each wave
-- costs a refresh, which locks all subscribed tables.
CREATE FUNCTION {copy}.advance() RETURNS void LANGUAGE plpgsql SET lock_timeout = '500ms' AS $$
DECLARE
  wave_size constant int := 100;
  ready oid[];
  wave oid[];
BEGIN
  -- Keeps out replays.
  LOCK TABLE {schema}.ddl IN SHARE ROW EXCLUSIVE MODE;
  WITH ended AS (
    DELETE FROM {schema}.ddl d
    USING {schema}.tasks() AS t
      LEFT JOIN {schema}.subscribed() USING (relation)
      LEFT JOIN pg_class c ON c.oid = relation
    WHERE d.id = t.id AND step IN ('unloaded', 'loaded')
      AND (relpersistence IS DISTINCT FROM 'p' OR step = 'loaded' AND state = 'r')
    RETURNING relation
  )
  SELECT ARRAY(TABLE ended) INTO ready;
  IF ready <> '{}' THEN
    PERFORM {schema}.retrain_indexes(ready), {schema}.repair_readers(ready || 0::oid, '{}');
  END IF;
  IF (SELECT count(*) FROM {schema}.tasks() WHERE step = 'loaded')
    >= 2 * current_setting('max_sync_workers_per_subscription')::int
  THEN
    RETURN;
  END IF;
  wave := ARRAY(
    SELECT relation FROM {copy}.waiting
    WHERE relation NOT IN (SELECT unnest({schema}.waiting_readers('{unloaded, loaded, stale, copying}')))
      AND relation NOT IN (SELECT relation FROM {schema}.subscribed())
    ORDER BY bytes DESC LIMIT wave_size
  );
  UPDATE {schema}.ddl d
  SET facts = d.facts || jsonb_build_object('step', 'loaded', 'load', 'joining', 'token', d.id, 'begun', now())
  FROM {schema}.tasks() AS t WHERE d.id = t.id AND relation = ANY (wave);
  PERFORM {schema}.make_stale(t) FROM unnest(wave) AS t
  WHERE pg_relation_size(t) > 0
    OR EXISTS (SELECT FROM pg_constraint WHERE conrelid = t AND contype IN ('c', 'n') AND NOT convalidated);
-- The next round tries again.
EXCEPTION WHEN lock_not_available THEN NULL;
END $$;

-- A replicated TRUNCATE skips the incomplete tables, and then fails for their foreign keys. A resynchronization drops
-- those, and validates them afterwards. Returns whether there was such a table.
CREATE FUNCTION {copy}.release_foreign_keys() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.make_stale(relation) FROM {schema}.tasks()
  WHERE step IN ('unloaded', 'loaded')
    AND relation IN (
      SELECT conrelid FROM pg_constraint JOIN {schema}.subscribed() AS s ON s.relation = confrelid AND s.state = 'r'
    );
  RETURN FOUND;
END $$;

-- The materialized views that have rows here or, according to `names`, on the publisher, each after those that it
-- reads.
CREATE FUNCTION {copy}.materialized_views(names jsonb) RETURNS SETOF text LANGUAGE sql AS $$
  WITH RECURSIVE needed(id, depth) AS (
    SELECT oid, 0 FROM pg_class
    WHERE relkind = 'm'
      AND (relispopulated OR oid IN (SELECT {schema}.relation(name) FROM jsonb_array_elements(names) AS name))
    UNION
    SELECT refobjid, depth + 1
    FROM needed
      JOIN pg_rewrite w ON ev_class = id AND rulename = '_RETURN'
      JOIN pg_depend ON (classid, objid, refclassid) = (w.tableoid, w.oid, 'pg_class'::regclass) AND refobjid <> id
    WHERE depth < 100
  )
  SELECT id::regclass::text FROM needed JOIN pg_class c ON c.oid = id
  WHERE relkind = 'm' AND pg_has_role(relowner, 'USAGE')
  GROUP BY id ORDER BY max(depth) DESC, id
$$;

CREATE FUNCTION {copy}.finish() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  LOCK TABLE {schema}.ddl IN SHARE ROW EXCLUSIVE MODE;
  -- Step validate compares every table.
  DELETE FROM {schema}.ddl WHERE outcome <> 'done' AND facts ->> 'step' = 'comparing';
  DROP SCHEMA {copy} CASCADE;
END $$;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {copy} FROM PUBLIC;
