-- An extension's script runs on both clusters, so the rows that it writes must not also be replicated.

-- Changes and returns the number of CREATE and ALTER EXTENSION statements that have started and not ended. Scripts
-- contain such statements themselves.
CREATE FUNCTION {schema}.script_depth(change int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
  key text := 'script depth ' || statement_timestamp();
  depth int := greatest(coalesce({schema}.recall(key)::text::int, 0) + change, 0);
BEGIN
  IF change <> 0 THEN PERFORM {schema}.remember(key, to_jsonb(depth)); END IF;
  RETURN depth;
END $$;

-- The tables that this transaction has locked to write or alter them. Each has a value that changes with its rows and
-- with its row in pg_class, or null if writes are not counted.
CREATE FUNCTION {schema}.write_marks() RETURNS jsonb LANGUAGE sql AS $$
  SELECT coalesce(
    jsonb_object_agg(oid,
      CASE
        WHEN current_setting('track_counts')::boolean
          THEN concat_ws(' ', ctid, pg_stat_get_xact_tuples_inserted(oid), pg_stat_get_xact_tuples_updated(oid),
            pg_stat_get_xact_tuples_deleted(oid))
      END),
    '{}')
  FROM pg_class
  WHERE relkind = 'r' AND relnamespace <> '{schema}'::regnamespace
    AND oid = ANY (ARRAY(
      SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock')
    ))
$$;

-- Removes the tables of an extension that is being updated from the publication, until the end of the statement. Their
-- contents are then sent whole. Writers wait meanwhile, so large tables stay published.
CREATE FUNCTION {schema}.before_script(source jsonb, role name) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  extension name := (parse_ident({schema}.part(source, '^(ALTER\s+EXTENSION\s*)({identifier})\s*\mUPDATE\M')))[1];
  withheld oid[] := ARRAY(
    SELECT d.objid
    FROM pg_extension e
      JOIN pg_depend d
        ON (d.refclassid, d.refobjid, d.classid, d.deptype)
          = ('pg_extension'::regclass, e.oid, 'pg_class'::regclass, 'e')
      JOIN pg_publication_rel r ON r.prrelid = d.objid AND r.prpubid = {schema}.publication()
    WHERE e.extname = extension AND pg_has_role(role, e.extowner, 'USAGE')
    ORDER BY 1
  );
  id oid;
BEGIN
  withheld := ARRAY(SELECT t FROM unnest(withheld) AS t WHERE pg_table_size(t) <= pg_size_bytes('64MB'));
  FOREACH id IN ARRAY withheld LOOP
    EXECUTE format('LOCK TABLE ONLY %s IN SHARE ROW EXCLUSIVE MODE', id::regclass);
    PERFORM {schema}.unlist(id);
  END LOOP;
  PERFORM {schema}.remember('script ' || statement_timestamp(),
    jsonb_build_object('withheld', withheld, 'marks', {schema}.write_marks()));
END $$;

-- The tables that `before_script` has removed, and all that may differ now. The subscriber compares the latter.
CREATE FUNCTION {schema}.after_script(OUT withheld oid[], OUT written oid[]) LANGUAGE plpgsql AS $$
DECLARE before jsonb := {schema}.take('script ' || statement_timestamp(), NULL);
BEGIN
  withheld := ARRAY(SELECT jsonb_array_elements_text(before -> 'withheld')::oid);
  written := {schema}.logged(
    withheld || ARRAY(
      SELECT key::oid FROM jsonb_each_text({schema}.write_marks()) WHERE (value = before -> 'marks' ->> key) IS NOT TRUE
    ));
END $$;
