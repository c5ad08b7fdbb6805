-- Makes a replication set behave like a publication FOR ALL TABLES, and refuses what pglogical would not replicate.
-- The schema also has some of the functions with which PostgreSQL 10 gets its triggers for TRUNCATE.

INSERT INTO pglogical.replication_set (set_id, set_nodeid, set_name) VALUES (1, 1, {publication});

-- Recent minor versions load only the output plugins in this list.
DO $$ BEGIN
  PERFORM set_config(name, concat_ws(', ', nullif(setting, ''), 'pglogical_output'), true)
  FROM pg_settings WHERE name = 'output_plugin_libraries';
  IF FOUND THEN
    EXECUTE format('ALTER DATABASE %I SET output_plugin_libraries FROM CURRENT', current_database());
  END IF;
END $$;

CREATE FUNCTION {schema}.unlisted() RETURNS oid[] LANGUAGE sql STABLE AS $$
  SELECT ARRAY(SELECT oid FROM ({tables}) AS t EXCEPT SELECT set_reloid::oid FROM pglogical.replication_set_table)
$$;

-- Returns the tables that it has added.
CREATE FUNCTION {schema}.list_tables() RETURNS oid[] LANGUAGE plpgsql AS $$
DECLARE
  added oid[] := {schema}.unlisted();
  unusable regclass;
BEGIN
  SELECT c.oid INTO unusable FROM ({tables}) AS t JOIN pg_class c ON c.oid = t.oid
  WHERE c.oid IN (SELECT indrelid FROM pg_index WHERE NOT indimmediate) OR NOT EXISTS (
    SELECT FROM pg_index WHERE indrelid = c.oid AND indisvalid
      AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END);
  IF FOUND THEN
    RAISE SQLSTATE 'PGLEA' USING MESSAGE = format('pgleap: pglogical cannot replicate table %s', unusable),
      HINT = 'It needs a primary key or a replica identity index, and no deferrable index.';
  END IF;
  INSERT INTO pglogical.replication_set_table (set_id, set_reloid) SELECT 1, unnest(added);
  RETURN added;
END $$;

CREATE FUNCTION {schema}.unwatched(tables oid[]) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ARRAY(SELECT oid FROM ({tables}) AS t INTERSECT SELECT unnest(tables) EXCEPT SELECT {schema}.watched());
END $$;

-- pglogical's subscriber truncates each table on its own, with its descendants and without CASCADE.
CREATE FUNCTION {schema}.announce_truncate()
RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  tables oid[] := ARRAY(
    WITH RECURSIVE down(id) AS (SELECT TG_RELID UNION SELECT inhrelid FROM pg_inherits JOIN down ON inhparent = id)
    TABLE down);
  problem text;
  sent tid;
BEGIN
  -- Default privileges may allow a role to attach this function to a temporary table.
  PERFORM FROM pglogical.replication_set_table WHERE set_id = 1 AND set_reloid = TG_RELID;
  IF NOT FOUND THEN
    RETURN NULL;
  END IF;
  SELECT format('Table %s references table %s.', conrelid::regclass, confrelid::regclass) INTO problem
  FROM pg_constraint WHERE confrelid = ANY (tables) AND conrelid <> ALL (tables)
  UNION ALL
  SELECT format('Table %s is not empty afterwards.', id::regclass) FROM unnest(tables) AS id
  WHERE pg_relation_size(id) > 0;
  IF FOUND THEN
    RAISE SQLSTATE 'PGLEA' USING MESSAGE = format('pgleap: TRUNCATE of %s cannot be replicated', TG_RELID::regclass),
      DETAIL = problem, HINT = 'Use DELETE until the upgrade is finished.';
  END IF;
  INSERT INTO pglogical.queue VALUES (now(), current_user, ARRAY[{publication}], 'T',
    json_build_object('schema_name', TG_TABLE_SCHEMA, 'table_name', TG_TABLE_NAME))
  RETURNING ctid INTO sent;
  DELETE FROM pglogical.queue WHERE ctid = sent;
  RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION {schema}.announce_truncate() FROM PUBLIC;

-- Only a template for the triggers' condition. An apply worker truncates without a snapshot, so it could not even start
-- the function.
CREATE VIEW {schema}.template AS SELECT 1;
CREATE TRIGGER template BEFORE INSERT ON {schema}.template
WHEN (current_setting('session_replication_role') <> 'replica'
  OR current_setting('application_name') !~ '^pglogical apply')
EXECUTE PROCEDURE {schema}.announce_truncate();

-- The caller holds at least SHARE UPDATE EXCLUSIVE on the tables. Type 32 is AFTER TRUNCATE FOR EACH STATEMENT.
CREATE FUNCTION {schema}.watch_tables(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  announce oid := '{schema}.announce_truncate'::regproc;
  added oid[] := {schema}.unwatched(tables);
BEGIN
  PERFORM {schema}.add_internal_trigger(t, '!pgleap_truncate_' || announce, announce, 32, 'A', 'n')
  FROM unnest(added) AS t;
  UPDATE pg_trigger SET tgqual = (SELECT tgqual FROM pg_trigger WHERE tgrelid = '{schema}.template'::regclass)
  WHERE tgrelid = ANY (added) AND tgfoid = announce;
  PERFORM {schema}.show_triggers(added, true);
  PERFORM {schema}.invalidate(added);
END $$;

-- The schema's comment is its OID, so that this does nothing in a restored dump.
DO $$ BEGIN EXECUTE format('COMMENT ON SCHEMA {schema} IS %L', '{schema}'::regnamespace::oid); END $$;

CREATE FUNCTION {schema}.refuse_ddl() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE own oid := to_regnamespace('{schema}');
BEGIN
  IF obj_description(own, 'pg_namespace') IS DISTINCT FROM own::text
    OR TG_TAG IN ('REFRESH MATERIALIZED VIEW', 'REINDEX')
  THEN
    RETURN;
  ELSIF TG_EVENT = 'ddl_command_start' THEN
    -- A later error would leave an invalid index.
    PERFORM WHERE TG_TAG LIKE '% INDEX' AND current_query() ~* '\mCONCURRENTLY\M';
  ELSIF TG_EVENT = 'table_rewrite' THEN
    PERFORM FROM pg_class WHERE oid = pg_event_trigger_table_rewrite_oid() AND relpersistence <> 't';
  ELSIF TG_EVENT = 'sql_drop' THEN
    PERFORM FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary;
  ELSE
    -- These three kinds of objects have no schema.
    PERFORM FROM pg_event_trigger_ddl_commands()
    WHERE schema_name IS DISTINCT FROM 'pg_temp' AND NOT EXISTS (
      SELECT FROM pg_class WHERE relpersistence = 't' AND oid = CASE classid
        WHEN 'pg_trigger'::regclass THEN (SELECT tgrelid FROM pg_trigger WHERE oid = objid)
        WHEN 'pg_rewrite'::regclass THEN (SELECT ev_class FROM pg_rewrite WHERE oid = objid)
        WHEN 'pg_policy'::regclass THEN (SELECT polrelid FROM pg_policy WHERE oid = objid) END);
  END IF;
  IF NOT FOUND THEN
    RETURN;
  ELSIF coalesce(current_setting('pgleap.local', true), '') NOT IN ('on', 'internal')
    OR EXISTS (SELECT FROM pg_roles WHERE rolname IN (current_user, session_user) AND NOT rolsuper)
  THEN
    RAISE SQLSTATE 'PGLEA' USING
      MESSAGE = format('pgleap: %s is refused during an upgrade from PostgreSQL 9.6', TG_TAG),
      DETAIL = 'pglogical would not replicate it to the other cluster.',
      HINT = 'Run it after "pgleap finish". A superuser can run it on each cluster after SET pgleap.local = on.';
  ELSIF TG_EVENT = 'ddl_command_end' AND TG_TAG ~ 'TABLE|INDEX|SCHEMA|SELECT INTO' THEN
    PERFORM {schema}.watch_tables({schema}.list_tables());
  END IF;
END $$;

DO $$ DECLARE event text;
BEGIN
  FOREACH event IN ARRAY '{ddl_command_start, table_rewrite, sql_drop, ddl_command_end}'::text[] LOOP
    EXECUTE format(
      'CREATE EVENT TRIGGER %1$I ON %2$s EXECUTE PROCEDURE {schema}.refuse_ddl(); '
      'ALTER EVENT TRIGGER %1$I ENABLE ALWAYS',
      {publication} || '_' || event, event);
  END LOOP;
END $$;
