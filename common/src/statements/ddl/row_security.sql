-- From version 16 on, an apply worker writes as the table's owner, and refuses a table that forces row-level security
-- on that owner. So each transaction announces such a table before it changes a row, and the subscriber suspends FORCE
-- until that transaction commits. No other session ever sees the table without it.

-- Adds the announcing trigger to those of the tables that need it. A statement-level trigger would miss the rows that
-- are written through a parent.
CREATE FUNCTION {schema}.watch_forced(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  announce oid := '{schema}.announce_truncate'::regproc;
  forced regclass;
BEGIN
  -- The initial copy hides triggers.
  IF {schema}.is_seeding() THEN RETURN; END IF;
  FOREACH forced IN ARRAY {schema}.logged(ARRAY(
    SELECT c.oid FROM pg_class c JOIN pg_authid r ON r.oid = relowner
    WHERE c.oid = ANY (tables) AND relrowsecurity AND relforcerowsecurity AND NOT (rolsuper OR rolbypassrls)
      AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgfoid = announce AND tgtype = 31)
  ))
  LOOP
    BEGIN
      EXECUTE format('LOCK TABLE ONLY %s IN SHARE UPDATE EXCLUSIVE MODE NOWAIT', forced);
      -- Type 31 is BEFORE any change of a row.
      PERFORM {schema}.add_internal_trigger(forced, 'pgleap_forced_' || announce, announce, 31, 'A', 'n');
      PERFORM {schema}.show_triggers(ARRAY[forced], true), {schema}.invalidate(ARRAY[forced]);
    EXCEPTION WHEN lock_not_available OR undefined_table THEN
      -- Only `maintain` lacks the lock, and it tries again.
      NULL;
    END;
  END LOOP;
END $$;

-- Announces a table once per transaction, and notes that in table state. A parameter has the note's address, because a
-- search would make serializable transactions conflict. Any user can set it, so only the note counts.
-- A subscriber that has not been migrated may ignore the announcement.
CREATE FUNCTION {schema}.announce_forced(relation oid) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off
SET enable_tidscan = on AS $$
DECLARE
  parameter text := 'pgleap.announced_' || relation;
  note tid := nullif(current_setting(parameter, true), '');
  of_key text := 'announced in ' || txid_current();
  sent tid;
BEGIN
  IF (SELECT key = of_key AND seq = relation::int FROM {schema}.state WHERE ctid = note) THEN RETURN; END IF;
  -- The trigger outlasts NO FORCE. An older snapshot may miss a later FORCE.
  IF current_setting('transaction_isolation') = 'read committed'
    AND NOT (SELECT relrowsecurity AND relforcerowsecurity FROM pg_class WHERE oid = relation)
  THEN
    RETURN;
  END IF;
  INSERT INTO {schema}.state (pid, key, seq) VALUES (pg_backend_pid(), of_key, relation::int) RETURNING ctid INTO note;
  PERFORM set_config(parameter, note::text, true);
  IF {schema}.is_subscriber() THEN RETURN; END IF;
  INSERT INTO {schema}.copied (columns)
  VALUES ((pg_identify_object_as_address('pg_class'::regclass, relation, 0)).object_names) RETURNING ctid INTO sent;
  DELETE FROM {schema}.copied WHERE ctid = sent;
END $$;

CREATE FUNCTION {schema}.forget_announcements() RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  -- See `addresses`.
  IF current_setting('transaction_isolation') = 'serializable' THEN
    IF NOT EXISTS (
      SELECT FROM pg_depend JOIN pg_trigger t ON (t.tableoid, t.oid) = (classid, objid)
      WHERE refclassid = 'pg_proc'::regclass AND refobjid = '{schema}.announce_truncate'::regproc AND tgtype = 31
    ) THEN
      RETURN;
    END IF;
  END IF;
  DELETE FROM {schema}.state WHERE pid = pg_backend_pid() AND key = 'announced in ' || txid_current();
END $$;

-- A table synchronization worker receives no announcements, and only the server log would have its error.
CREATE FUNCTION {schema}.refuse_forced(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  fix text := (
    SELECT string_agg(format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', c.oid::regclass), '; ' ORDER BY c.oid)
    FROM pg_class c JOIN pg_authid r ON r.oid = relowner
    WHERE c.oid = ANY ({schema}.logged(tables)) AND relrowsecurity AND relforcerowsecurity
      AND NOT (rolsuper OR rolbypassrls)
  );
BEGIN
  IF fix IS NULL OR {schema}.major() < 16 THEN RETURN; END IF;
  RAISE 'PostgreSQL % cannot copy into a table with forced row-level security; on the publisher, run %, which shows '
    'the owner all rows, and restore FORCE after the resynchronization', {schema}.major(), fix;
END $$;

-- Whether another role could read hidden rows while FORCE is suspended. The functions of its tables can run in the same
-- transaction, and could use a view or function that has the owner's privileges.
CREATE FUNCTION {schema}.could_expose_rows(owner oid) RETURNS boolean LANGUAGE plpgsql STABLE
SET enable_seqscan = off AS $$
BEGIN
  RETURN EXISTS (
      SELECT
      FROM (
        SELECT proowner FROM pg_proc
        WHERE oid >= 16384 AND prosecdef AND pronamespace::regnamespace::text !~ '^pg_temp_'
        UNION
        SELECT (SELECT relowner FROM pg_class WHERE oid = ev_class AND relkind <> 'm' AND relpersistence <> 't')
        FROM pg_rewrite WHERE oid >= 16384
      ) AS definer(id) JOIN pg_authid r ON r.oid = id
      WHERE NOT (rolsuper OR rolbypassrls) AND pg_has_role(id, owner, 'USAGE')
    )
    AND EXISTS (
      SELECT FROM pg_class
      WHERE oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' AND NOT pg_has_role(relowner, owner, 'USAGE')
    );
END $$;

-- Where this does nothing, the apply worker refuses the row if it has to.
CREATE FUNCTION {schema}.suspend_forced(relation oid) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
  owner oid := (SELECT relowner FROM pg_class WHERE oid = relation AND relforcerowsecurity);
  reminder tid;
BEGIN
  -- The announcement of a client in replica mode gets here too, on the publisher itself.
  IF owner IS NULL OR {schema}.major() < 16
    OR NOT EXISTS (SELECT FROM pg_stat_get_subscription({schema}.subscription()) WHERE pid = pg_backend_pid())
    OR NOT EXISTS (
      SELECT FROM pg_trigger WHERE tgrelid = '{schema}.ddl'::regclass AND tgname = 'resume_triggers' AND tgenabled = 'R'
    )
    OR {schema}.could_expose_rows(owner)
  THEN
    RETURN;
  END IF;
  PERFORM {schema}.force_row_security(ARRAY[relation], false);
  PERFORM {schema}.remember('unforced', coalesce({schema}.recall('unforced'), '[]') || to_jsonb(relation));
  -- Queues `resume_triggers`. This comes last, because SET CONSTRAINTS can make that trigger fire at once.
  INSERT INTO {schema}.ddl (tag, settings, facts) VALUES ('TRUNCATE', '{}', '{}') RETURNING ctid INTO STRICT reminder;
  DELETE FROM {schema}.ddl WHERE ctid = reminder;
END $$;

-- At commit, and before a replay. `send` has the tables announced again.
CREATE FUNCTION {schema}.resume_forced() RETURNS void LANGUAGE plpgsql AS $$
DECLARE tables oid[] := ARRAY(SELECT jsonb_array_elements_text({schema}.take('unforced', '[]'))::oid);
BEGIN
  IF tables <> '{}' THEN PERFORM {schema}.force_row_security(tables, true); END IF;
END $$;
