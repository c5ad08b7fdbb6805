-- Direct writes to the system catalogs, where no command does the job. docs/catalogs.md has the reasons and the locks.
-- Writes that are steps of a resynchronization, of splitting streams or of the sandbox are in those scripts.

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

-- The caller keeps DDL away from their tables.
CREATE FUNCTION {schema}.drop_triggers(triggers oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE tables oid[];
BEGIN
  WITH gone AS (DELETE FROM pg_trigger WHERE oid = ANY (triggers) RETURNING oid, tgrelid),
    dependencies AS (DELETE FROM pg_depend USING gone WHERE classid = 'pg_trigger'::regclass AND objid = gone.oid)
  SELECT array_agg(tgrelid) INTO tables FROM gone;
  PERFORM {schema}.invalidate(tables);
END $$;

-- The same for the triggers that call this function.
CREATE FUNCTION {schema}.drop_internal_triggers(function regproc) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.drop_triggers(ARRAY(SELECT oid FROM pg_trigger WHERE tgfoid = function))
$$;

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

-- Switches FORCE ROW LEVEL SECURITY (row_security.sql). ALTER TABLE would wait for every reader, and cancel autovacuum.
CREATE FUNCTION {schema}.force_row_security(tables oid[], is_forced boolean) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  IF NOT is_forced THEN PERFORM {schema}.lock_tables(tables, 'ROW EXCLUSIVE'); END IF;
  UPDATE pg_class SET relforcerowsecurity = is_forced WHERE oid = ANY (tables);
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

-- What `saved` lacks stays as it is.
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
    UNION SELECT k.oid, conrelid FROM family JOIN pg_constraint k ON @conparentid(k) = id)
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

-- Adds a trigger that dumps omit, without the lock of CREATE TRIGGER. `dependency` is the type of that on its function.
CREATE FUNCTION {schema}.add_internal_trigger(relation oid, name text, function regproc, type int, mode "char",
  dependency "char") RETURNS void LANGUAGE plpgsql AS $$
DECLARE id oid;
BEGIN
  -- Version 11 assigns the OID itself.
  IF {schema}.major() > 11 THEN id := pg_nextoid('pg_trigger', 'oid', 'pg_trigger_oid_index'); END IF;
  INSERT INTO pg_trigger SELECT * FROM jsonb_populate_record(NULL::pg_trigger,
    jsonb_build_object('oid', id, 'tgrelid', relation, 'tgname', name, 'tgfoid', function::oid, 'tgtype', type,
      'tgenabled', mode)
    || '{"tgparentid": 0, "tgisinternal": true, "tgconstrrelid": 0, "tgconstrindid": 0, "tgconstraint": 0,
      "tgdeferrable": false, "tginitdeferred": false, "tgnargs": 0, "tgattr": "", "tgargs": ""}')
  RETURNING oid INTO id;
  INSERT INTO pg_depend VALUES ('pg_trigger'::regclass, id, 0, 'pg_class'::regclass, relation, 0, 'a'),
    ('pg_trigger'::regclass, id, 0, 'pg_proc'::regclass, function, 0, dependency);
END $$;

-- Version 11 refuses ALTER TYPE ... ADD VALUE in a transaction, because an index could keep a value that is rolled
-- back. The publisher has already made sure that the transaction does not use it that way. Returns the type.
CREATE FUNCTION {schema}.add_labels(type regtype, labels name[]) RETURNS oid LANGUAGE plpgsql AS $$
DECLARE
  label name;
  id oid;
BEGIN
  IF ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = type ORDER BY enumsortorder) <> ARRAY(
      SELECT l FROM unnest(labels) WITH ORDINALITY AS u(l, at)
      JOIN pg_enum ON enumtypid = type AND enumlabel = l ORDER BY at)
      OR (SELECT typtype <> 'e' FROM pg_type WHERE oid = type) THEN
    RAISE 'type % has other labels than on the publisher', type;
  END IF;
  -- Positions are unique at every moment.
  UPDATE pg_enum SET enumsortorder = -1000000 - array_position(labels, enumlabel) WHERE enumtypid = type;
  UPDATE pg_enum SET enumsortorder = array_position(labels, enumlabel) WHERE enumtypid = type;
  FOR label IN SELECT unnest(labels) EXCEPT SELECT enumlabel FROM pg_enum WHERE enumtypid = type LOOP
    LOOP
      INSERT INTO pg_enum (enumtypid, enumsortorder, enumlabel)
      VALUES (type, array_position(labels, label), label) RETURNING oid INTO id;
      -- Values with even OIDs are compared by OID.
      EXIT WHEN id::bigint % 2 = 1;
      DELETE FROM pg_enum WHERE oid = id;
    END LOOP;
  END LOOP;
  RETURN type;
END $$;

CREATE FUNCTION {schema}.list(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE publication oid := {schema}.publication();
BEGIN
  -- An entry that outlives its publication makes UPDATE fail in its table. Whoever drops the publication locks this row
  -- first, so it either waits for the new entries or is noticed here.
  BEGIN
    PERFORM FROM pg_publication WHERE oid = publication FOR KEY SHARE SKIP LOCKED;
    IF NOT FOUND THEN RETURN; END IF;
  EXCEPTION WHEN serialization_failure THEN RETURN;
  END;
  {list_tables}
END $$;

-- Subscribes to these tables from this transaction on, which REFRESH PUBLICATION cannot do. On the publisher the
-- subscription is disabled, and has to know the tables when it is enabled.
CREATE FUNCTION {schema}.subscribe(tables oid[], wanted oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  subscription oid := {schema}.subscription();
  streams oid[] := ARRAY(SELECT id FROM {schema}.streams() WHERE {schema}.is_split()) || subscription;
BEGIN
  DELETE FROM pg_subscription_rel WHERE srrelid = ANY (tables) AND srrelid <> ALL (wanted) AND srsubid = ANY (streams);
  INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate, srsublsn)
  SELECT subscription, t, 'r', '0/0' FROM unnest(wanted) AS t
  WHERE subscription IS NOT NULL AND NOT streams && ARRAY(SELECT srsubid FROM pg_subscription_rel WHERE srrelid = t)
    AND t NOT IN (SELECT relation FROM {schema}.tasks() WHERE step IN ('stale', 'unloaded'));
END $$;

-- Gives the publication its list, and adds the tables that it lacks without sending their rows. That is right before
-- the slots exist, and on the subscriber.
--
-- A slot that is being read loses changes if an open transaction has written to a table that this adds: the WAL
-- sender has cached that the publication is no longer FOR ALL TABLES, and looks for the table in that transaction's
-- older snapshot.
CREATE FUNCTION {schema}.list_all_tables() RETURNS void LANGUAGE plpgsql {settings} AS $$
BEGIN
  UPDATE pg_publication SET puballtables = false WHERE pubname IN ({subscriptions}) AND puballtables;
  IF NOT @replicates_truncate() AND {schema}.major() > 10 THEN
    UPDATE pg_publication SET pubtruncate = false WHERE pubname IN ({subscriptions}) AND pubtruncate;
  END IF;
  PERFORM {schema}.list({schema}.unlisted(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r' AND oid >= 16384)));
END $$;

-- Notes the modes of these triggers (triggers.sql). Those changed on one cluster only are meant to fire there.
CREATE FUNCTION {schema}.note_triggers(triggers oid[], is_replicated boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM pg_seclabel WHERE objoid = ANY (triggers) AND classoid = 'pg_trigger'::regclass AND provider = 'pgleap';
  INSERT INTO pg_seclabel SELECT oid, tableoid, 0, 'pgleap', tgenabled::text FROM pg_trigger
  WHERE is_replicated AND oid = ANY (triggers) AND tgenabled IN ('A', 'R') AND tgname <> 'repack_trigger'
    AND tgfoid <> '{schema}.announce_truncate'::regproc;
END $$;

-- Changes the owner of a column's sequence, which ALTER SEQUENCE refuses (workers.sql). pg_shdepend keeps the real one.
CREATE FUNCTION {schema}.lend_sequence(sequence oid, owner oid) RETURNS void LANGUAGE sql AS $$
  UPDATE pg_class SET relowner = owner, relacl = {schema}.with_owner(relacl, relowner, owner) WHERE oid = sequence
$$;

-- Notes a privilege that a table's owner has only while the cluster subscribes (workers.sql). Dumps ignore class 0.
CREATE FUNCTION {schema}.note_lent(id oid, number int, privilege text) RETURNS void LANGUAGE sql AS $$
  INSERT INTO pg_seclabel SELECT id, 0, number, 'pgleap', privilege
  WHERE NOT EXISTS (SELECT FROM pg_seclabel WHERE objoid = id AND classoid = 0 AND objsubid = number)
$$;

CREATE FUNCTION {schema}.take_lent() RETURNS TABLE (id oid, privilege text) LANGUAGE sql AS $$
  DELETE FROM pg_seclabel WHERE classoid = 0 AND provider = 'pgleap' RETURNING objoid, label
$$;
