-- Sends the contents of a table or materialized view, where replaying a statement would not provably give the
-- same rows.

-- Takes SHARE UPDATE EXCLUSIVE, which also keeps VACUUM away. LOCK TABLE refuses materialized views.
CREATE FUNCTION {schema}.lock_against_ddl(relation oid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE format('ALTER TABLE %s RESET (pgleap)', relation::regclass);
END $$;

-- Rows are sent as the text of their output functions, so no user's code runs.
CREATE FUNCTION {schema}.send_rows(relation oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  name jsonb := {schema}.names(ARRAY[relation]) -> 0;
  columns text[] := ARRAY(
    SELECT attname FROM pg_attribute
    WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped AND @attgenerated(pg_attribute) = ''
    ORDER BY attnum
  );
  source refcursor := {schema}.open_rows(relation, format('SELECT format(''%%s'', ROW(%s)) FROM ONLY %s t',
    (SELECT string_agg('t.' || quote_ident(c), ', ') FROM unnest(columns) AS c), relation::regclass));
  one text;
  batch text[] := '{}';
  bytes bigint := 0;
BEGIN
  PERFORM {schema}.send_batch(name, columns, NULL);
  LOOP
    FETCH source INTO one;
    EXIT WHEN NOT FOUND;
    batch := array_append(batch, one);
    bytes := bytes + octet_length(one);
    IF bytes > 1000000 THEN
      PERFORM {schema}.send_batch(name, NULL, batch);
      batch := '{}';
      bytes := 0;
    END IF;
  END LOOP;
  CLOSE source;
  IF bytes > 0 THEN PERFORM {schema}.send_batch(name, NULL, batch); END IF;
  PERFORM {schema}.send_batch(name, NULL, NULL);
  DELETE FROM {schema}.state WHERE pid = 0 AND key = 'unpublished ' || relation;
END $$;

CREATE FUNCTION {schema}.send_batch(name jsonb, columns text[], batch text[])
RETURNS void LANGUAGE plpgsql SET session_replication_role = origin AS $$
DECLARE sent uuid;
BEGIN
  INSERT INTO {schema}.copied (of_schema, of_table, columns, present)
  VALUES (name ->> 0, name ->> 1, columns, batch)
  RETURNING id INTO sent;
  DELETE FROM {schema}.copied WHERE id = sent;
END $$;

-- Inserts the rows as the table's owner, whose functions its domains and indexes may call. They go through a view of
-- the superuser, so the owner needs no privilege on the table or its schema.
CREATE FUNCTION {schema}.receive_rows()
RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} SET pgleap.local = 'internal'
SET client_min_messages = error AS $$
DECLARE
  relation oid := {schema}.relation(jsonb_build_array(NEW.of_schema, NEW.of_table));
  owner name := (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = relation);
  keep_readers boolean := current_setting('pgleap.keep_readers', true) IS NOT DISTINCT FROM 'on';
  path jsonb := jsonb_build_object(
    'search_path', coalesce(nullif(current_setting('pgleap.search_path', true), ''), 'public'));
  saved jsonb;
BEGIN
  IF NEW.of_table IS NULL THEN
    PERFORM {schema}.suspend_forced({schema}.relation(to_jsonb(NEW.columns)));
  ELSIF relation IS NULL OR {schema}.is_stale(relation) THEN
    -- A materialized view whose CREATE has failed, which `pgleap status` reports, or a table whose rows will be copied.
    NULL;
  ELSIF NEW.columns IS NOT NULL AND NEW.present IS NOT NULL THEN
    PERFORM {schema}.receive_truncate(relation, NEW.present[1]::pg_lsn);
  ELSIF NEW.columns IS NOT NULL THEN
    PERFORM {schema}.remember('was missing',
      to_jsonb({schema}.logged(ARRAY[relation]) = '{}' AND pg_relation_size(relation) = 0));
    saved := {schema}.empty_without_checks(relation, keep_readers);
    PERFORM {schema}.remember('checks', saved), {schema}.open_sandbox(owner);
    EXECUTE format(
      'CREATE TEMPORARY VIEW pgleap_rows AS SELECT %s FROM %s; GRANT INSERT, DELETE ON pg_temp.pgleap_rows TO %I',
      (SELECT string_agg(quote_ident(c), ', ') FROM unnest(NEW.columns) AS c), relation::regclass, owner);
    IF keep_readers THEN PERFORM {schema}.run_as(owner, 'DELETE FROM pg_temp.pgleap_rows', path); END IF;
  ELSIF NEW.present IS NOT NULL THEN
    BEGIN
      PERFORM {schema}.run_as(owner,
        'INSERT INTO pg_temp.pgleap_rows OVERRIDING SYSTEM VALUE SELECT * FROM unnest($1::pg_temp.pgleap_rows[])', path,
        NEW.present::text);
    EXCEPTION WHEN OTHERS THEN
      saved := {schema}.recall('checks');
      IF {schema}.is_transient(SQLSTATE)
        OR saved ->> 0 <> 'r'
        OR {schema}.logged(ARRAY[relation]) = '{}'
        OR NOT ({schema}.resyncs_automatically() OR {schema}.is_seeding())
      THEN
        RAISE;
      END IF;
      RAISE LOG 'pgleap: the rows of % could not be inserted, so the table is resynchronized: %', relation::regclass,
        SQLERRM;
      DROP VIEW pg_temp.pgleap_rows;
      PERFORM {schema}.restore_checks(relation, saved), {schema}.make_stale(relation);
    END;
  ELSE
    DROP VIEW pg_temp.pgleap_rows;
    PERFORM {schema}.restore_checks(relation, {schema}.recall('checks'));
    PERFORM {schema}.after_refill(relation, {schema}.recall('was missing') = 'true') WHERE NOT keep_readers;
    UPDATE {schema}.ddl SET outcome = 'done'
    WHERE outcome <> 'done'
      AND CASE
        WHEN facts -> 'needs_rows' = 'true' THEN to_regclass(facts ->> 'object') = relation
        ELSE tag = 'INSERT' AND settings ->> 'table' = relation::regclass::text
      END;
  END IF;
  NEW.present := NULL;
  RETURN NEW;
END $$;
