-- Direct writes to the system catalogs, where no command does the job. docs/catalogs.md has the reasons and the locks.

-- Skips what is not a table, or has been dropped meanwhile.
CREATE FUNCTION {schema}.lock_tables(tables oid[], mode text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE name text;
BEGIN
  FOREACH name IN ARRAY ARRAY(
    SELECT oid::regclass::text FROM pg_class WHERE oid = ANY (tables) AND relkind IN ('r', 'p') ORDER BY pg_class.oid)
  LOOP
    -- A dropped table is printed as its OID.
    CONTINUE WHEN name ~ '^[0-9]';
    BEGIN
      EXECUTE format('LOCK TABLE ONLY %s IN %s MODE', name, mode);
    EXCEPTION WHEN undefined_table OR invalid_schema_name THEN NULL;
    END;
  END LOOP;
END $$;

-- Makes every process reload relations that the caller keeps from being dropped. It rewrites the row of a system
-- column, because GRANT writes that of pg_class without any lock, and VACUUM and CREATE INDEX update it in place.
CREATE FUNCTION {schema}.invalidate(relations oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  UPDATE pg_attribute SET attname = attname WHERE attrelid = ANY (relations) AND attname = 'cmax';
END $$;

-- ROW EXCLUSIVE keeps out every command that changes a trigger, but waits neither for writers nor for VACUUM.
CREATE FUNCTION {schema}.set_trigger_mode(triggers oid[], mode "char") RETURNS void LANGUAGE plpgsql AS $$
DECLARE tables oid[] := ARRAY(SELECT tgrelid FROM pg_trigger WHERE oid = ANY (triggers) AND tgenabled <> mode);
BEGIN
  IF tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.lock_tables(tables, 'ROW EXCLUSIVE');
  UPDATE pg_trigger SET tgenabled = mode WHERE oid = ANY (triggers) AND tgenabled <> mode;
  PERFORM {schema}.invalidate(tables);
END $$;

-- Drops the triggers that call this function. The caller keeps DDL away from their tables.
CREATE FUNCTION {schema}.drop_internal_triggers(function regproc) RETURNS void LANGUAGE plpgsql AS $$
DECLARE tables oid[];
BEGIN
  WITH gone AS (DELETE FROM pg_trigger WHERE tgfoid = function RETURNING oid, tgrelid),
    dependencies AS (DELETE FROM pg_depend USING gone WHERE classid = 'pg_trigger'::regclass AND objid = gone.oid)
  SELECT array_agg(tgrelid) INTO tables FROM gone;
  PERFORM {schema}.invalidate(tables);
END $$;

CREATE FUNCTION {schema}.drop_publication_entries(entries oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM pg_publication_rel WHERE oid = ANY (entries);
  DELETE FROM pg_depend WHERE classid = 'pg_publication_rel'::regclass AND objid = ANY (entries);
END $$;

-- Opens a cursor over a table that the caller has locked against DDL. The planner would call users' functions in the
-- expressions of its indexes, statistics and constraints as superuser, so they are hidden meanwhile.
CREATE FUNCTION {schema}.open_rows(relation oid, query text) RETURNS refcursor
LANGUAGE plpgsql SET constraint_exclusion = off AS $$
DECLARE
  has_index boolean := (SELECT relhasindex FROM pg_class WHERE oid = relation);
  hidden oid[] := ARRAY(SELECT oid FROM pg_statistic_ext WHERE stxrelid = relation AND 'e' = ANY (stxkind));
  opened refcursor;
BEGIN
  -- An older snapshot may lack an index that the planner sees.
  IF hidden = '{}' AND current_setting('transaction_isolation') = 'read committed'
    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = relation AND (indexprs IS NOT NULL OR indpred IS NOT NULL))
  THEN
    OPEN opened NO SCROLL FOR EXECUTE query;
    RETURN opened;
  END IF;
  UPDATE pg_statistic_ext SET stxrelid = 0 WHERE oid = ANY (hidden);
  UPDATE pg_class SET relhasindex = false WHERE oid = relation;
  OPEN opened NO SCROLL FOR EXECUTE query;
  UPDATE pg_statistic_ext SET stxrelid = relation WHERE oid = ANY (hidden);
  UPDATE pg_class SET relhasindex = has_index WHERE oid = relation;
  RETURN opened;
END $$;

-- Hides or shows the triggers of these tables, and with them their foreign keys. Returns the tables that it changed.
CREATE FUNCTION {schema}.show_triggers(tables oid[], are_shown boolean) RETURNS oid[]
LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE changed oid[] := ARRAY(SELECT oid FROM pg_class c WHERE oid = ANY (tables) AND relhastriggers <> are_shown
  AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid OFFSET 0));
BEGIN
  IF changed = '{}' THEN RETURN changed; END IF;
  PERFORM {schema}.lock_tables(changed, 'SHARE UPDATE EXCLUSIVE');
  UPDATE pg_class SET relhastriggers = are_shown WHERE oid = ANY (changed);
  RETURN changed;
END $$;

-- Switches the enforcement of NOT NULL, and leaves the constraints as they are. `columns` has their numbers.
CREATE FUNCTION {schema}.enforce_not_null(relation oid, columns jsonb, is_enforced boolean) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  UPDATE pg_attribute SET attnotnull = is_enforced WHERE attrelid = relation AND columns @> to_jsonb(attnum);
END $$;

-- Turns a relation into a plain table without triggers, rules or CHECK constraints, and truncates it unless its
-- readers have to continue. The rows have passed all of these on the publisher, where their side effects have happened.
-- Returns what `restore_checks` needs. Except in the initial copy, no other transaction ever sees the change.
CREATE FUNCTION {schema}.empty_without_checks(relation oid, keep_readers boolean) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE saved jsonb;
BEGIN
  PERFORM {schema}.lock_against_ddl(relation);
  SELECT jsonb_build_array(relkind, relhastriggers, relhasrules, relchecks, relreplident,
    {schema}.unvalidated_not_null(relation))
  INTO saved FROM pg_class WHERE oid = relation;
  PERFORM {schema}.enforce_not_null(relation, saved -> 5, false);
  -- As a table, a materialized view is in users' publications FOR ALL TABLES, so DELETE needs a replica identity.
  UPDATE pg_class SET relkind = 'r', relhastriggers = false, relhasrules = false, relchecks = 0, relispopulated = true,
    relreplident = CASE relkind WHEN 'm' THEN 'f' ELSE relreplident END
  WHERE oid = relation;
  IF NOT keep_readers THEN EXECUTE format('TRUNCATE ONLY %s', relation::regclass); END IF;
  RETURN saved;
END $$;
ALTER FUNCTION {schema}.empty_without_checks SET pgleap.local = 'internal' SET client_min_messages = error;

-- Before SQL version 7, `saved` had four elements.
CREATE FUNCTION {schema}.restore_checks(relation oid, saved jsonb) RETURNS void LANGUAGE sql AS $$
  UPDATE pg_class SET relkind = (saved ->> 0)::"char", relhastriggers = (saved ->> 1)::boolean,
    relhasrules = (saved ->> 2)::boolean, relchecks = (saved ->> 3)::int,
    relreplident = coalesce(CASE saved ->> 0 WHEN 'm' THEN (saved ->> 4)::"char" END, relreplident)
  WHERE oid = relation;
  SELECT {schema}.enforce_not_null(relation, saved -> 5, true);
$$;

-- Marks a foreign key as valid or not, with the keys that PostgreSQL has derived from it for partitions.
CREATE FUNCTION {schema}.set_validated(of_table oid, foreign_key name, is_valid boolean) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  keys oid[];
  tables oid[];
BEGIN
  WITH RECURSIVE family(id, relation) AS (
    SELECT oid, conrelid FROM pg_constraint WHERE conrelid = of_table AND conname = foreign_key AND contype = 'f'
    UNION SELECT k.oid, conrelid FROM family JOIN pg_constraint k ON conparentid = id)
  SELECT array_agg(id), array_agg(relation) INTO keys, tables FROM family;
  -- The lock of VALIDATE CONSTRAINT would make replication wait for a concurrent index build.
  PERFORM {schema}.lock_tables(tables, 'ROW EXCLUSIVE');
  UPDATE pg_constraint SET convalidated = is_valid WHERE oid = ANY (keys);
  PERFORM {schema}.invalidate(tables);
END $$;

-- The publisher's definitions call this.
CREATE FUNCTION {schema}.declare_valid(of_table oid, foreign_key name) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.set_validated(of_table, foreign_key, true)
$$;
