-- In a table without a key, an apply worker changes the first row that is equal to the publisher's. That may be a twin:
-- a row with equal but other values, such as 1.0 for 1.00. While a cluster subscribes, triggers look for a twin of each
-- changed row. If there is one, the table is compared, and a switchover waits for the result.

-- Runs as the apply worker, because planning may call users' functions. It can therefore only set a parameter.
-- From version 16 on, the worker may reset that after each row.
CREATE FUNCTION {schema}.find_twin() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp @without_jit(SET) @generic_plans(SET) AS $$
DECLARE
  query record;
  ignored text;
  may_have_twin boolean;
BEGIN
  IF current_setting('pgleap.twins', true) = TG_RELID::text THEN RETURN NULL; END IF;
  -- Access methods 403 and 405 are btree and hash.
  SELECT string_agg('t.' || quote_ident(attname), ', ') AS present,
    string_agg('($1).' || quote_ident(attname), ', ') AS changed,
    string_agg(format(' AND (t.%1$I = ($1).%1$I OR t.%1$I IS NULL AND ($1).%1$I IS NULL)', attname), '') FILTER (
      WHERE atttypid < 16384 AND attnum = ANY (ARRAY(
        SELECT unnest(indkey) FROM pg_index
        WHERE indrelid = TG_RELID AND indisvalid AND indpred IS NULL AND indclass[0] < 16384
          AND (SELECT relam IN (403, 405) FROM pg_class WHERE oid = indexrelid)))
        AND (SELECT typcategory IN ('B', 'D', 'N', 'S') OR typname = 'uuid' FROM pg_type WHERE oid = atttypid)
    ) AS by_index,
    -- The name keeps a statement from counting as the application's.
    true AS pgleap_twin
  INTO query
  FROM pg_attribute a WHERE attrelid = TG_RELID AND attnum > 0 AND NOT attisdropped AND @attgenerated(a) = '';
  -- One statement of the publisher must not become a scan for each of its rows.
  may_have_twin := query.by_index IS NULL AND clock_timestamp() > now() + '10 s' OR row_security_active(TG_RELID)
    OR NOT (has_schema_privilege(TG_TABLE_SCHEMA, 'USAGE') AND has_table_privilege(TG_RELID, 'SELECT'));
  IF NOT may_have_twin THEN
    EXECUTE format(
      'SELECT EXISTS (SELECT FROM ONLY %1$s t '
      'WHERE record_eq(ROW(%2$s), ROW(%3$s)) AND record_image_ne(ROW(%2$s), ROW(%3$s))%4$s) AS pgleap_twin',
      TG_RELID::regclass, query.present, query.changed, query.by_index)
    INTO may_have_twin USING OLD;
  END IF;
  IF may_have_twin THEN ignored := set_config('pgleap.twins', TG_RELID::text, true); END IF;
  RETURN NULL;
END $$;

CREATE FUNCTION {schema}.note_twin() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF current_setting('pgleap.twins', true) = TG_RELID::text THEN PERFORM {schema}.compare_for_twins(TG_RELID); END IF;
  RETURN NULL;
END $$;

-- Once in a transaction is enough.
CREATE FUNCTION {schema}.compare_for_twins(of_table oid) RETURNS void LANGUAGE plpgsql {settings} AS $$
BEGIN
  PERFORM {schema}.set_task(of_table, 'COMPARE', 'comparing', '{"blocks": true}')
  WHERE {schema}.is_subscriber()
    AND NOT EXISTS (
      SELECT FROM {schema}.tasks() AS t
      WHERE relation = of_table
        AND (tag = 'RESYNC' OR facts ? 'blocks' AND (SELECT age(xmin) = 0 FROM {schema}.ddl WHERE id = t.id)));
END $$;

CREATE FUNCTION {schema}.twin_triggers() RETURNS TABLE (id oid, tgrelid oid, tgname name, tgenabled "char")
LANGUAGE sql STABLE AS $$
  SELECT t.oid, tgrelid, tgname, tgenabled FROM pg_depend JOIN pg_trigger t ON (t.tableoid, t.oid) = (classid, objid)
  WHERE refclassid = 'pg_proc'::regclass
    AND refobjid IN ('{schema}.find_twin'::regproc, '{schema}.note_twin'::regproc)
$$;

-- Adds the triggers to those of the tables that have no key, and a column whose equal values are not known to be the
-- same. NULL stands for all. The initial copy hides triggers.
CREATE FUNCTION {schema}.watch_twins(only_tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE keyless oid;
BEGIN
  IF {schema}.is_seeding() THEN RETURN; END IF;
  FOREACH keyless IN ARRAY {schema}.logged(ARRAY(
    SELECT c.oid FROM pg_class c
    WHERE c.oid = ANY (coalesce(only_tables, ARRAY(SELECT oid FROM pg_class WHERE relreplident = 'f')))
      AND relreplident = 'f'
      AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)
      AND c.oid NOT IN (
        SELECT tgrelid FROM {schema}.twin_triggers() WHERE tgenabled = 'R' GROUP BY tgrelid HAVING count(*) = 2)
      AND EXISTS (
        SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid LEFT JOIN pg_collation l ON l.oid = attcollation
        WHERE attrelid = c.oid AND attnum > 0 AND (to_jsonb(l) -> 'collisdeterministic' = 'false' OR NOT (
          typtype = 'e' OR atttypid = ANY ('{numeric, bpchar}'::regtype[]) AND atttypmod >= 0
          OR atttypid = ANY ('{bool, int2, int4, int8, oid, text, varchar, name, bytea, uuid, json, inet}'::regtype[])
          OR atttypid = ANY ('{date, time, timestamp, timestamptz}'::regtype[]))))
  ))
  LOOP
    BEGIN
      PERFORM {schema}.add_twin_triggers(keyless);
    EXCEPTION WHEN lock_not_available OR deadlock_detected OR undefined_table THEN
      -- `maintain` tries again.
      NULL;
    END;
    -- Rows may have been exchanged without the triggers.
    PERFORM {schema}.compare_for_twins(keyless)
    WHERE pg_stat_get_tuples_updated(keyless) + pg_stat_get_tuples_deleted(keyless) > 0
      OR NOT current_setting('track_counts')::boolean;
  END LOOP;
END $$;

-- CREATE TRIGGER would show in dumps. Triggers fire in the order of their names. The wait cancels an autovacuum.
CREATE FUNCTION {schema}.add_twin_triggers(id regclass) RETURNS void LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
BEGIN
  EXECUTE format('LOCK TABLE ONLY %s IN SHARE UPDATE EXCLUSIVE MODE', id);
  PERFORM {schema}.unwatch_twins(ARRAY[id]);
  -- Type 25 is AFTER UPDATE OR DELETE FOR EACH ROW.
  PERFORM {schema}.add_internal_trigger(id, format('pgleap_%s_%s', proname, oid), oid, 25, 'R', 'n')
  FROM pg_proc WHERE pronamespace = '{schema}'::regnamespace AND proname IN ('find_twin', 'note_twin');
  PERFORM {schema}.show_triggers(ARRAY[id], true), {schema}.invalidate(ARRAY[id]);
END $$;

-- NULL stands for all tables.
CREATE FUNCTION {schema}.unwatch_twins(only_tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  tables oid[] := ARRAY(SELECT tgrelid FROM {schema}.twin_triggers() WHERE (tgrelid = ANY (only_tables)) IS NOT FALSE);
BEGIN
  IF tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.lock_tables(tables, 'ROW EXCLUSIVE');
  PERFORM {schema}.drop_triggers(ARRAY(SELECT id FROM {schema}.twin_triggers() WHERE tgrelid = ANY (tables)));
END $$;
