-- Keeps the operation's publication and subscription in step with the tables.
--
-- The publication lists its tables. With FOR ALL TABLES, the rows of CREATE TABLE AS or of an extension's script would
-- arrive before the statement that creates their table. The list is written into the catalogs directly, because
-- ALTER PUBLICATION locks each table.

CREATE FUNCTION {schema}.publication() RETURNS oid LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (
    SELECT oid FROM pg_publication
    WHERE pubname IN ({subscriptions}) AND pg_has_role(pubowner, {schema}.administrator(), 'USAGE') LIMIT 1
  );
END $$;

CREATE FUNCTION {schema}.is_subscriber() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN EXISTS (SELECT FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid
    WHERE s.subname IN ({subscriptions}) AND s.subenabled AND d.datname = current_database());
END $$;

-- Those of the tables whose rows are replicated. pg_repack fills its working tables on each cluster separately.
-- A remote node cannot publish the tables of an extension that a superuser has installed.
CREATE FUNCTION {schema}.logged(tables oid[]) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ARRAY(
    SELECT c.oid FROM pg_class c
    WHERE c.oid = ANY (tables) AND c.oid >= 16384 AND c.relkind = 'r' AND c.relpersistence = 'p'
      AND NOT (c.relname ~ '^(log|table)_\d+$' AND c.relnamespace IS NOT DISTINCT FROM to_regnamespace('repack'))
      AND NOT ({schema}.has_remote() AND (SELECT rolsuper FROM pg_roles WHERE oid = relowner)
        AND 'e' IN (SELECT deptype FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid))
  );
END $$;

-- Those of the tables in which publishing would make UPDATE and DELETE fail.
CREATE FUNCTION {schema}.unpublishable(tables oid[]) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF current_setting('server_version_num')::int < 180000 THEN RETURN '{}'; END IF;
  RETURN ARRAY(SELECT u.oid FROM ({unusable}) AS u WHERE u.oid = ANY (tables) AND u.wanted IS NULL);
END $$;

-- Those of the tables that the publication should have and lacks. NOT EXISTS would be planned as a join with its
-- whole list.
CREATE FUNCTION {schema}.unlisted(tables oid[]) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
DECLARE
  publication oid := {schema}.publication();
  missing oid[] := {schema}.logged(ARRAY(SELECT t FROM unnest(tables) AS t
    WHERE publication IS NOT NULL AND publication NOT IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid = t)));
BEGIN
  IF missing = '{}' THEN RETURN missing; END IF;
  RETURN ARRAY(SELECT unnest(missing) EXCEPT SELECT unnest({schema}.unpublishable(missing)));
END $$;

CREATE FUNCTION {schema}.unlist(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE entry oid := (SELECT oid FROM pg_publication_rel WHERE prrelid = of_table AND prpubid = {schema}.publication());
BEGIN
  IF entry IS NULL THEN RETURN; END IF;
  PERFORM {schema}.lock_tables(ARRAY[of_table], 'ACCESS SHARE');
  PERFORM {schema}.drop_publication_entries(ARRAY[entry]), {schema}.invalidate(ARRAY[of_table]);
END $$;

-- Publishes and subscribes to tables that the caller has locked. Returns those that were not published before.
CREATE FUNCTION {schema}.track(tables oid[]) RETURNS oid[] LANGUAGE plpgsql AS $$
DECLARE added oid[];
BEGIN
  IF tables = '{}' THEN RETURN tables; END IF;
  PERFORM {schema}.watch_tables(tables) WHERE NOT @replicates_truncate();
  added := {schema}.unlisted(tables);
  IF added <> '{}' THEN
    PERFORM {schema}.list(added);
    PERFORM {schema}.invalidate(added) WHERE NOT {schema}.is_restricted();
  END IF;
  PERFORM {schema}.subscribe(tables, {schema}.logged(tables));
  RETURN added;
END $$;

-- The same by name. The replay that runs migrate/replace_first.sql calls it afterwards.
CREATE FUNCTION {schema}.follow(tables jsonb) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  PERFORM {schema}.track(ARRAY(
    SELECT id FROM jsonb_array_elements(tables) AS t, {schema}.relation(t) AS id WHERE id IS NOT NULL
  ));
END $$;

-- Stops publishing a table that cannot be published, and tells the subscriber once.
CREATE FUNCTION {schema}.unpublish(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  problem text := 'PostgreSQL cannot publish a table that has generated columns and no primary key on ordinary columns';
BEGIN
  IF {schema}.publication() IS NULL THEN RAISE 'it has generated columns, and no primary key without them'; END IF;
  PERFORM {schema}.unlist(of_table);
  IF {schema}.is_subscriber() OR {schema}.recall('unpublished ' || of_table, 0) = 'true' THEN RETURN; END IF;
  PERFORM {schema}.remember('unpublished ' || of_table, 'true', 0);
  PERFORM {schema}.send('INSERT', NULL, jsonb_build_object('table', of_table::regclass),
    jsonb_build_object('unpublished', {schema}.names(ARRAY[of_table]), 'relation', of_table), problem);
END $$;

-- On a former publisher: reports the tables that it did not publish, until an operator resynchronizes them. That is not
-- automatic, because it discards the only copy of their rows. Only a cluster's own rows of table ddl have no outcome.
CREATE FUNCTION {schema}.report_unpublished() RETURNS void LANGUAGE plpgsql AS $$
DECLARE tables oid[];
BEGIN
  IF NOT {schema}.is_subscriber() THEN RETURN; END IF;
  WITH sent AS (
    UPDATE {schema}.ddl SET outcome = 'done'
    WHERE tag = 'INSERT' AND outcome IS NULL
    RETURNING (facts ->> 'relation')::oid AS id
  )
  SELECT {schema}.unpublishable(ARRAY(SELECT id FROM sent EXCEPT SELECT relation FROM {schema}.tasks())) INTO tables;
  PERFORM {schema}.set_task(t, 'RESYNC', 'comparing', '{"was_unpublished": true}') FROM unnest(tables) AS t;
  PERFORM {schema}.fail_task(id,
    'that would discard the changes that were not replicated before the last switchover; '
    'copy any that are needed to the publisher')
  FROM {schema}.tasks() WHERE relation = ANY (tables);
END $$;

-- Gives a table the replica identity that it needs in its present state, where the event trigger of identity.rs has not
-- seen that state.
CREATE FUNCTION {schema}.renew_identity(of_table oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  functions name := (
    SELECT nspname
    FROM unnest(ARRAY[{subscriptions}]) AS publication JOIN pg_namespace ON nspname = publication || '_identity'
    WHERE pg_has_role(nspowner, {schema}.administrator(), 'USAGE') LIMIT 1
  );
BEGIN
  IF functions IS NULL OR {schema}.unpublishable(ARRAY[of_table]) <> '{}' THEN RETURN; END IF;
  EXECUTE format('SELECT %I.give_identity_back($1)', functions) USING of_table;
  EXECUTE format('SELECT %I.replace_identity($1)', functions) USING of_table;
END $$;

-- A user has chosen the replica identity that identity.rs had lent the table, so it must not be restored.
CREATE FUNCTION {schema}.keep_identity(of_table oid) RETURNS void LANGUAGE plpgsql
SET session_replication_role = replica SET pgleap.local = 'internal' AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT reltype::regtype AS type, nullif(noted[1], '') AS comment
    FROM pg_class,
      regexp_match(obj_description(reltype, 'pg_type'), '^pgleap: replica identity was ., is f\n?(.*)$') AS noted
    WHERE oid = of_table AND relreplident = 'f' AND noted IS NOT NULL
  LOOP
    EXECUTE format('COMMENT ON TYPE %s IS %L', one.type, one.comment);
  END LOOP;
END $$;

-- Publishes tables that no event has reported (EXPLAIN ANALYZE CREATE TABLE AS), or whose transaction did not see the
-- publication yet. Returns the names of those that others have locked.
CREATE FUNCTION {schema}.publish_missing() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  tables oid[] := ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r' AND oid >= 16384);
  id oid;
  locked text;
BEGIN
  PERFORM {schema}.unpublish(t) FROM unnest({schema}.unpublishable(tables)) AS t
  WHERE {schema}.publication() IS NOT NULL;
  FOREACH id IN ARRAY {schema}.unlisted(tables) LOOP
    BEGIN
      EXECUTE format('LOCK TABLE ONLY %s IN SHARE ROW EXCLUSIVE MODE', id::regclass);
      CONTINUE WHEN {schema}.track(ARRAY[id]) = '{}';
      PERFORM {schema}.renew_identity(id);
      PERFORM {schema}.send('CREATE TABLE', {schema}.create_table(id), '{}',
        jsonb_build_object(
          'object', id::regclass,
          'tables', {schema}.names(ARRAY[id]),
          'outlines', {schema}.outlines(ARRAY[id]),
          'definitions', definitions,
          'roles', {schema}.privilege_facts(current_user, definitions::text, '[]', '{}') -> 'roles'),
        NULL)
      FROM {schema}.definitions(id) AS definitions;
      PERFORM {schema}.send_rows(id);
    EXCEPTION WHEN lock_not_available OR undefined_table THEN
      locked := concat_ws(', ', locked, id::regclass);
    END;
  END LOOP;
  RETURN locked;
END $$;
