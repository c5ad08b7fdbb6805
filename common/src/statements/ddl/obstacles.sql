-- Lets the apply worker apply changes that it would otherwise refuse.

-- PostgreSQL leaves partitioned and unlogged tables out of a replicated TRUNCATE. The subscriber would refuse to
-- truncate a table that one of them references. So an internal trigger of that table announces the TRUNCATE.
-- The triggers of row_security.sql and truncate.sql have the same function, and so the same upkeep.
CREATE FUNCTION {schema}.announce_truncate() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} AS $$
BEGIN
  IF TG_LEVEL = 'ROW' THEN
    PERFORM {schema}.announce_forced(TG_RELID);
    IF TG_OP = 'DELETE' THEN RETURN OLD; END IF;
    RETURN NEW;
  ELSIF TG_WHEN = 'AFTER' THEN
    PERFORM {schema}.send_truncate(TG_RELID);
    RETURN NULL;
  END IF;
  PERFORM {schema}.send('TRUNCATE', NULL, '{}', jsonb_build_object('truncated', {schema}.names(ARRAY[TG_RELID]) -> 0),
    NULL)
  WHERE NOT {schema}.is_subscriber();
  RETURN NULL;
END $$;

-- CREATE TRIGGER would lock out writes.
CREATE FUNCTION {schema}.watch_truncate(referenced regclass) RETURNS void LANGUAGE plpgsql AS $$
DECLARE announce oid := '{schema}.announce_truncate'::regproc;
BEGIN
  EXECUTE format('LOCK TABLE ONLY %s IN SHARE UPDATE EXCLUSIVE MODE NOWAIT', referenced);
  -- Type 34 is BEFORE TRUNCATE FOR EACH STATEMENT.
  PERFORM {schema}.add_internal_trigger(referenced, 'pgleap_truncate_' || announce, announce, 34, 'A', 'n');
  PERFORM {schema}.invalidate(ARRAY[referenced]);
END $$;

-- Adds that trigger where it is missing.
CREATE FUNCTION {schema}.watch_truncates() RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.watch_references(ARRAY(
    SELECT oid FROM pg_class WHERE relkind = 'p' OR relkind = 'r' AND relpersistence = 'u'))
$$;

-- The same for the tables that these reference.
CREATE FUNCTION {schema}.watch_references(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  announce oid := '{schema}.announce_truncate'::regproc;
  referenced regclass;
BEGIN
  FOREACH referenced IN ARRAY {schema}.logged(ARRAY(
    SELECT confrelid FROM pg_constraint
    WHERE conrelid = ANY (tables) AND contype = 'f' AND @replicates_truncate()
      AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = confrelid AND tgfoid = announce AND tgtype = 34)
  ))
  LOOP
    BEGIN
      PERFORM {schema}.watch_truncate(referenced);
    EXCEPTION WHEN lock_not_available OR undefined_table THEN
      -- `maintain` tries again.
      NULL;
    END;
  END LOOP;
END $$;

-- DISABLE TRIGGER ALL and ENABLE TRIGGER ALL also change that trigger. This reverts what the present statement did.
CREATE FUNCTION {schema}.keep_watching_truncates(relations oid[], span bigint[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.set_trigger_mode(array_agg(oid), 'A') FROM pg_trigger
  WHERE tgrelid = ANY (ARRAY(SELECT unnest({schema}.with_descendants(root)) FROM unnest(relations) AS root))
    AND tgfoid = '{schema}.announce_truncate'::regproc AND tgenabled <> 'A' AND {schema}.is_written(xmin, cmin, span);
END $$;

-- Removes these triggers before the schema is dropped, which would lock their tables exclusively.
-- It releases its locks between attempts, so that it cannot deadlock with the application's DDL.
CREATE FUNCTION {schema}.unwatch_truncates() RETURNS void LANGUAGE plpgsql {settings} SET lock_timeout = '100ms' AS $$
DECLARE announce regproc := '{schema}.announce_truncate';
BEGIN
  FOR attempts_left IN REVERSE 600..0 LOOP
    BEGIN
      PERFORM {schema}.lock_tables(ARRAY(SELECT tgrelid FROM pg_trigger WHERE tgfoid = announce), 'ROW EXCLUSIVE');
      -- A running statement would still call a row-level trigger after its function is gone.
      PERFORM {schema}.lock_tables(array_agg(tgrelid), 'SHARE') FROM pg_trigger WHERE tgfoid = announce AND tgtype = 31;
      PERFORM {schema}.drop_internal_triggers(announce), {schema}.unwatch_twins(NULL);
      RETURN;
    EXCEPTION WHEN lock_not_available THEN
      IF attempts_left = 0 THEN RAISE; END IF;
    END;
  END LOOP;
END $$;

-- TRUNCATE looks for foreign keys only if the table has triggers. The publisher has checked them. A deferred trigger of
-- table ddl ends this, so no other transaction ever sees it.
CREATE FUNCTION {schema}.suspend_triggers(relation oid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF relation IS NULL OR {schema}.is_unusable(relation, '{}') THEN RETURN; END IF;
  PERFORM {schema}.show_triggers(ARRAY[relation], false);
  PERFORM {schema}.remember('suspended', coalesce({schema}.recall('suspended'), '[]') || to_jsonb(relation));
END $$;

CREATE FUNCTION {schema}.resume_triggers() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} AS $$
BEGIN
  PERFORM {schema}.show_triggers(ARRAY(SELECT jsonb_array_elements_text({schema}.take('suspended', '[]'))::oid), true);
  PERFORM {schema}.resume_forced();
  RETURN NULL;
END $$;

-- A TRUNCATE or the initial copy may have hidden foreign keys that a statement such as DETACH PARTITION has to change.
-- Shows those of the statement's tables, and returns the tables whose triggers have to be hidden again.
CREATE FUNCTION {schema}.show_foreign_keys(facts jsonb) RETURNS oid[] LANGUAGE plpgsql AS $$
BEGIN
  IF {schema}.recall('suspended') IS NULL AND NOT {schema}.is_seeding() THEN RETURN '{}'; END IF;
  RETURN {schema}.show_triggers(ARRAY(SELECT unnest({schema}.with_descendants({schema}.relation(one -> 'name')))
    FROM jsonb_array_elements(coalesce(facts -> 'outlines', facts -> 'definitions')) AS one), true);
END $$;

-- In a table without a key, the apply worker finds a row by comparing each column with its type's default operator
-- class. These are the built-in types of such tables that lack one (json, point and the like).
CREATE FUNCTION {schema}.incomparable_types(tables oid[]) RETURNS TABLE (id oid, typname name, typlen int2)
LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
#variable_conflict use_column
BEGIN
  RETURN QUERY
    WITH RECURSIVE part(id) AS (
      SELECT atttypid FROM pg_class c
        JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND @attgenerated(pg_attribute) = ''
      WHERE c.oid = ANY (tables) AND relkind = 'r' AND relreplident = 'f'
        AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)
      UNION
      SELECT unnest(
        ARRAY[typbasetype, typelem]
        || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0))
      FROM part JOIN pg_type ON oid = id
      WHERE id >= 16384 OR typcategory = 'A'
    )
    SELECT id, typname, typlen
    FROM part JOIN pg_type t ON t.oid = id
    WHERE id < 16384
      AND typname IN ('json', 'jsonpath', 'xml', 'point', 'line', 'lseg', 'box', 'path', 'polygon', 'circle',
        'refcursor', 'pg_snapshot', 'txid_snapshot');
END $$;

-- Gives them such a class.
CREATE FUNCTION {schema}.add_equality(tables oid[]) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT * FROM {schema}.incomparable_types(tables)
    WHERE NOT EXISTS (
        SELECT FROM pg_opclass
        WHERE opcintype = id AND opcdefault AND opcmethod IN (SELECT oid FROM pg_am WHERE amname IN ('btree', 'hash'))
      )
  LOOP
    -- ANALYZE uses the operator too, so long values are compared as bytes.
    EXECUTE format(
      'CREATE FUNCTION {schema}.is_identical(%1$s, %1$s) RETURNS boolean IMMUTABLE STRICT %2$s; '
      'CREATE OPERATOR {schema}.=== (PROCEDURE = {schema}.is_identical, LEFTARG = %1$s, RIGHTARG = %1$s); '
      'CREATE OPERATOR CLASS {schema}.%1$s DEFAULT FOR TYPE %1$s USING hash AS OPERATOR 1 {schema}.===',
      one.typname,
      CASE one.typlen
        WHEN -1 THEN 'LANGUAGE internal AS ''byteaeq'''
        ELSE format('LANGUAGE sql AS ''SELECT pg_catalog.byteaeq(pg_catalog.%1$s_send($1), pg_catalog.%1$s_send($2))''',
          one.typname)
      END);
  END LOOP;
END $$;
ALTER FUNCTION {schema}.add_equality SET pgleap.local = 'internal';

-- A publisher needs none of them, and its users' views must not come to depend on one.
CREATE FUNCTION {schema}.drop_equality() RETURNS void LANGUAGE plpgsql AS $$
DECLARE statement text;
BEGIN
  FOREACH statement IN ARRAY ARRAY(
    SELECT format(
      'DROP OPERATOR FAMILY {schema}.%1$s USING hash; DROP OPERATOR {schema}.=== (%1$s, %1$s); '
      'DROP FUNCTION {schema}.is_identical(%1$s, %1$s)',
      opcname)
    FROM pg_opclass WHERE opcnamespace = '{schema}'::regnamespace
  ) LOOP
    BEGIN
      EXECUTE statement;
    EXCEPTION WHEN dependent_objects_still_exist OR lock_not_available THEN NULL;
    END;
  END LOOP;
END $$;
ALTER FUNCTION {schema}.drop_equality SET pgleap.local = 'internal';
