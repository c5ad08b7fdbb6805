-- The functions of the initial copy of one database. A migration runs this script again.

-- A replicated TRUNCATE skips the unloaded tables, and would then fail for their foreign keys. It looks for those only
-- if the table has triggers, which do not fire in an apply worker anyway.
CREATE FUNCTION {copy}.hide_foreign_keys() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.show_triggers(array_agg(oid), false) FROM pg_class
  WHERE relhastriggers AND relkind = 'r' AND oid IN (SELECT confrelid FROM pg_constraint WHERE contype = 'f');
END $$;

-- Extensions and event triggers may have filled tables that are empty on the publisher. An empty table whose functions
-- read others must not receive changes yet.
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
    ELSE relkind = 'm'
  END;
  DELETE FROM pg_subscription_rel WHERE srrelid IN (SELECT relation FROM {schema}.tasks());
  PERFORM {copy}.hide_foreign_keys();
END $$;

CREATE FUNCTION {copy}.unload(of_table oid) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.subscribe(ARRAY[of_table], '{}');
  SELECT {schema}.set_task(of_table, 'RESYNC', 'unloaded')
$$;

-- PostgreSQL refuses to drop a table that is not ready.
CREATE FUNCTION {copy}.before_replay(facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {copy}.unload(srrelid) FROM pg_subscription_rel
  WHERE CASE srsubstate WHEN 's' THEN facts -> 'dropped' ? {schema}.key('pg_class'::regclass, srrelid) END;
END $$;

-- A statement from before a table's snapshot has now changed its rows a second time. That of a type locks no table.
CREATE FUNCTION {copy}.after_replay(facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {copy}.unload(srrelid) FROM pg_subscription_rel
  WHERE srsubstate = 's' AND ((facts ->> 'lsn')::pg_lsn > srsublsn) IS NOT TRUE
    AND (srrelid IN (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock')
      OR EXISTS (
        SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
        WHERE attrelid = srrelid AND atttypid >= 16384
          AND facts -> 'objects'
            ? {schema}.key('pg_type'::regclass, coalesce(nullif(typelem, 0), nullif(typbasetype, 0), atttypid))
      ));
  PERFORM {copy}.hide_foreign_keys();
END $$;

-- Takes over from a resynchronization, which has emptied the tables.
CREATE FUNCTION {copy}.copy_again(tables oid[], definitions jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.establish(definitions, false), {schema}.add_equality(tables);
  DELETE FROM {schema}.ddl d USING {schema}.tasks() AS t
  WHERE d.id = t.id AND t.relation = ANY (tables) AND t.relation <> ALL ({schema}.logged(tables));
  PERFORM {copy}.unload(t)
  FROM unnest(
    {schema}.logged(tables) || ARRAY(SELECT oid FROM pg_class WHERE relkind = 'm' AND NOT relispopulated)) AS t;
  PERFORM {copy}.hide_foreign_keys();
END $$;

-- COPY runs as superuser, so it must not reach any code of users. This function and the next one hide all of it.
CREATE FUNCTION {copy}.set_domain_checks(are_enabled boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {copy}.restore_domain_checks();
  IF are_enabled THEN RETURN; END IF;
  PERFORM {copy}.hide_domain_checks(ARRAY(SELECT contypid FROM pg_constraint WHERE contypid >= 16384));
END $$;

-- Makes a relation a plain table without indexes, triggers, CHECK constraints, partition bounds and generated columns.
CREATE FUNCTION {copy}.open_table(of_table oid, task text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO {copy}.tables VALUES (of_table, task::uuid) ON CONFLICT DO NOTHING;
  UPDATE {copy}.tables
  SET lsn = NULL,
    saved = jsonb_build_object(
      'checks', {schema}.empty_without_checks(of_table, true),
      'is_partition', (SELECT relispartition FROM pg_class WHERE oid = of_table),
      'generated', ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = of_table AND attgenerated = 's'),
      'virtual', ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = of_table AND attgenerated = 'v' AND attnotnull))
  WHERE relation = of_table AND saved IS NULL;
  IF NOT FOUND THEN RETURN; END IF;
  UPDATE pg_index SET indislive = false, indisready = false, indisvalid = false WHERE indrelid = of_table;
  UPDATE pg_attribute SET attgenerated = '' WHERE attrelid = of_table AND attgenerated = 's';
  PERFORM {schema}.enforce_not_null(of_table, saved -> 'virtual', false) FROM {copy}.tables WHERE relation = of_table;
  UPDATE pg_class SET relispartition = false WHERE oid = of_table;
END $$;

-- A missing column would get its default, which only a superuser's table may have evaluated.
CREATE FUNCTION {copy}.check_columns(of_table oid, columns text[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (
    SELECT FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
    WHERE attrelid = of_table AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v'
      AND attname::text <> ALL (columns) AND relowner <> 10
  ) THEN
    RAISE 'it has other columns on the old cluster';
  END IF;
END $$;

CREATE FUNCTION {copy}.empty(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE format('TRUNCATE ONLY %s', of_table::regclass);
  DELETE FROM {copy}.pieces WHERE relation = of_table;
END $$;

-- Reverts `open_table`, except that the indexes still need REINDEX.
CREATE FUNCTION {copy}.close_table(of_table oid, at text, has_rows boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  was jsonb := (SELECT saved FROM {copy}.tables WHERE relation = of_table);
BEGIN
  PERFORM {schema}.lock_against_ddl(of_table), {schema}.restore_checks(of_table, was -> 'checks');
  UPDATE pg_class SET relispartition = (was -> 'is_partition')::boolean, relispopulated = has_rows WHERE oid = of_table;
  UPDATE pg_attribute SET attgenerated = 's' WHERE attrelid = of_table AND was -> 'generated' @> to_jsonb(attnum);
  PERFORM {schema}.enforce_not_null(of_table, was -> 'virtual', true);
  UPDATE {copy}.tables SET saved = NULL, lsn = at::pg_lsn WHERE relation = of_table;
  DELETE FROM {copy}.pieces WHERE relation = of_table;
END $$;

-- Takes a table out of the wave.
CREATE FUNCTION {copy}.postpone(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  index regclass;
BEGIN
  PERFORM {copy}.open_table(of_table, task::text), {copy}.empty(of_table), {copy}.close_table(of_table, NULL, true)
  FROM {copy}.tables WHERE relation = of_table;
  FOREACH index IN ARRAY ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = of_table AND NOT indislive) LOOP
    EXECUTE format('REINDEX INDEX %s', index);
  END LOOP;
  DELETE FROM {copy}.tables WHERE relation = of_table;
END $$;

-- Runs a statement on the view pgleap_rows, as the table's owner.
CREATE FUNCTION {copy}.as_owner(of_table oid, statement text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  owner name := (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = of_table);
BEGIN
  PERFORM {schema}.open_sandbox(owner);
  EXECUTE format(
    'CREATE TEMPORARY VIEW pgleap_rows AS SELECT *, xmin, tableoid FROM ONLY %s; '
    'GRANT SELECT, DELETE ON pg_temp.pgleap_rows TO %I',
    of_table::regclass, owner);
  PERFORM {schema}.run_as(owner, statement, '{}'), {schema}.close_sandbox();
END $$;

-- Removes the ranges that are not valid at this position. A table that would be mostly dead rows starts again.
CREATE FUNCTION {copy}.drop_outdated(of_table oid, at text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  writers xid[];
BEGIN
  WITH gone AS (DELETE FROM {copy}.pieces WHERE relation = of_table AND lsn <> at::pg_lsn RETURNING writer)
  SELECT ARRAY(TABLE gone) INTO writers;
  IF cardinality(writers) >= (SELECT count(*) FROM {copy}.pieces WHERE relation = of_table) THEN
    PERFORM {copy}.empty(of_table);
  ELSIF cardinality(writers) > 0 THEN
    PERFORM {copy}.as_owner(of_table, format('DELETE FROM pg_temp.pgleap_rows WHERE xmin = ANY (%L::xid[])', writers));
  END IF;
EXCEPTION WHEN object_not_in_prerequisite_state THEN
  -- A user's publication requires the replica identity, which is not built yet.
  PERFORM {copy}.empty(of_table);
END $$;

-- The publisher has enforced all constraints. Those on text or hashes can give another result here, so they are tested.
CREATE FUNCTION {copy}.check_constraints(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  one record;
BEGIN
  FOR one IN
    SELECT format('constraint %I', conname) AS name,
      format('(SELECT pg_get_expr(conbin, conrelid) FROM pg_constraint WHERE oid = %s)', oid) AS source
    FROM pg_constraint
    WHERE conrelid = of_table AND contype = 'c' AND convalidated AND conbin::text ~ ':inputcollid [1-9]'
      -- A function that is not immutable may read a table that is still empty.
      AND NOT EXISTS (
        SELECT FROM {schema}.user_code(tableoid, ARRAY[oid]) JOIN pg_proc p ON p.oid = id WHERE provolatile <> 'i'
      )
    UNION
    SELECT 'the partition bounds', format('pg_get_partition_constraintdef(%s)', of_table)
    FROM pg_partitioned_table
    WHERE partrelid = ANY ({schema}.ancestors(of_table))
      AND (partstrat = 'h' OR 0 <> ANY (partcollation::oid[]) OR partexprs IS NOT NULL)
  LOOP
    PERFORM {copy}.as_owner(of_table, format('DO %L', format($body$DECLARE found boolean; BEGIN
      EXECUTE format('SELECT true FROM pg_temp.pgleap_rows WHERE NOT (%%s) LIMIT 1', coalesce(%s, 'true')) INTO found;
      IF found THEN RAISE check_violation USING MESSAGE = %L; END IF; END$body$,
      one.source, format('a row violates %s on the new cluster', one.name))));
  END LOOP;
END $$;

-- The apply worker skips the changes of a table in state `s` up to its position, and then makes it ready.
CREATE FUNCTION {copy}.end_wave() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (SELECT FROM {copy}.tables LEFT JOIN pg_index ON indrelid = relation WHERE lsn IS NULL OR NOT indisvalid)
  THEN
    RAISE 'the wave is incomplete';
  END IF;
  INSERT INTO pg_subscription_rel
  SELECT {schema}.subscription(), relation, 's', lsn
  FROM {copy}.tables JOIN pg_class ON oid = relation
  WHERE relkind = 'r';
  UPDATE {schema}.ddl SET facts = facts || '{"step": "loaded"}' FROM {copy}.tables WHERE id = task;
  PERFORM {schema}.repair_readers(array_agg(relation) || 0::oid, array_agg(relation))
  FROM {copy}.tables HAVING count(*) > 0;
  DELETE FROM {copy}.tables;
END $$;

-- Whether all tables are ready.
CREATE FUNCTION {copy}.is_complete() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM {schema}.ddl d USING {schema}.tasks() AS t LEFT JOIN pg_class c ON c.oid = t.relation
  WHERE d.id = t.id
    AND CASE t.step
      WHEN 'loaded' THEN NOT {schema}.is_copying(t.relation)
      WHEN 'unloaded' THEN c.relpersistence IS DISTINCT FROM 'p'
    END;
  RETURN NOT EXISTS (SELECT FROM {schema}.tasks() WHERE tag = 'RESYNC');
END $$;

CREATE FUNCTION {copy}.finish() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.show_triggers(ARRAY(SELECT DISTINCT tgrelid FROM pg_trigger), true);
  -- Step validate compares every table.
  DELETE FROM {schema}.ddl WHERE tag = 'COMPARE';
  DROP SCHEMA {copy} CASCADE;
END $$;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {copy} FROM PUBLIC;
-- Default privileges must not apply.
DO $$ BEGIN
  EXECUTE concat('REVOKE ALL ON SCHEMA {copy} FROM PUBLIC', (
    SELECT string_agg(DISTINCT ', ' || grantee::regrole, '') FROM pg_namespace, aclexplode(nullif(nspacl, '{}'))
    WHERE oid = '{copy}'::regnamespace AND grantee NOT IN (0, nspowner)));
END $$;
