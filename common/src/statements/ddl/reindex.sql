-- Rebuilds the indexes that were built or maintained while rows were missing.
--
-- A rebuild that is left to the agent is a row of table ddl that only the subscriber has, with tag REINDEX and outcome
-- 'pending'. It has the fact `is_suspect` if the index may have wrong entries.

CREATE FUNCTION {schema}.reindex_later(index regclass, is_suspect boolean) RETURNS void
LANGUAGE plpgsql SET session_replication_role = origin AS $$
BEGIN
  -- A rebuild that is in progress may have begun too early, so its row is replaced.
  WITH replaced AS (
    DELETE FROM {schema}.ddl WHERE outcome <> 'done' AND tag = 'REINDEX' AND facts ->> 'object' = index::text
    RETURNING facts
  )
  INSERT INTO {schema}.ddl (role, tag, statement, settings, facts, outcome)
  SELECT pg_get_userbyid(relowner), 'REINDEX', 'REINDEX INDEX ' || index, '{}',
    jsonb_strip_nulls(jsonb_build_object('object', index::text, 'index', oid, 'unverified', true,
      'is_suspect', nullif(is_suspect OR EXISTS (SELECT FROM replaced WHERE facts ? 'is_suspect'), false))),
    'pending'
  FROM pg_class WHERE oid = index;
END $$;

-- For tables that were truncated and then filled. IVFFlat chooses its lists when it is built, and BRIN summarizes only
-- the pages that exist then; an unknown access method may do the like. REINDEX runs as the table's owner.
CREATE FUNCTION {schema}.retrain_indexes(tables oid[]) RETURNS void
LANGUAGE plpgsql SET pgleap.local = 'internal' SET client_min_messages = error AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT indexrelid::regclass AS index, sum(bytes) OVER (ORDER BY bytes, indexrelid) > {later} AS is_large
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am am ON am.oid = relam,
      pg_table_size(indrelid) AS bytes
    WHERE indrelid = ANY (tables) AND relkind = 'i' AND indisvalid
      AND amname NOT IN ('btree', 'hash', 'gist', 'spgist', 'gin', 'bloom', 'rum', 'hnsw')
  LOOP
    BEGIN
      IF NOT one.is_large THEN
        EXECUTE 'REINDEX INDEX ' || one.index;
        CONTINUE;
      END IF;
    -- The agent has more memory, and reports its error.
    EXCEPTION WHEN OTHERS THEN NULL;
    END;
    PERFORM {schema}.reindex_later(one.index, false);
  END LOOP;
END $$;

-- These tables have just got their rows. Repairs what was computed from them before, except in the tables `unaffected`
-- and in those that have yet to be filled.
CREATE FUNCTION {schema}.repair_readers(tables oid[], unaffected oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT DISTINCT reader, of_index, step
    FROM {schema}.readers() LEFT JOIN {schema}.tasks() ON relation = reader LEFT JOIN pg_class i ON i.oid = of_index
    WHERE reads && tables AND reader <> ALL (unaffected) AND (step IN ('stale', 'unloaded')) IS NOT TRUE
      AND (is_generated OR relkind = 'i' AND relpersistence <> 't' AND relname !~ '_cc(new|old)\d*$')
  LOOP
    IF one.of_index IS NOT NULL THEN
      PERFORM {schema}.reindex_later(one.of_index, true);
    ELSIF one.step IS NULL THEN
      PERFORM {schema}.set_task(one.reader, 'COMPARE', 'comparing', '{"blocks": true}');
    END IF;
  END LOOP;
END $$;

-- The rows of a relation have been replaced in this transaction. Others have seen the same rows as on the publisher,
-- unless it `was_missing` them. But the same statement may have sent the rows of its readers first.
CREATE FUNCTION {schema}.after_refill(of_table oid, was_missing boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.retrain_indexes(ARRAY[of_table]);
  IF pg_relation_size(of_table) = 0 OR NOT EXISTS (SELECT FROM {schema}.readers() WHERE of_table = ANY (reads)) THEN
    RETURN;
  END IF;
  PERFORM {schema}.repair_readers(ARRAY[of_table], ARRAY(
    SELECT reader FROM {schema}.readers() WHERE NOT was_missing
    EXCEPT
    SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'
  ));
END $$;
