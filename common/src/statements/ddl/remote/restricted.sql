-- For a remote node: replaces the functions that need a superuser. pgleap's login takes the superuser's place.

CREATE OR REPLACE FUNCTION {schema}.is_restricted() RETURNS boolean LANGUAGE sql STABLE AS 'SELECT true';

CREATE OR REPLACE FUNCTION {schema}.administrator() RETURNS oid LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (SELECT nspowner FROM pg_namespace WHERE nspname = {schema_name});
END $$;

-- See `SUBSTITUTES` in access.rs.
CREATE OR REPLACE FUNCTION {schema}.local_mode() RETURNS text LANGUAGE sql STABLE AS $$
  SELECT CASE current_setting('geqo_seed') WHEN '0.70001' THEN 'internal' WHEN '0.70002' THEN 'off'
    ELSE current_setting('pgleap.local', true) END
$$;

CREATE OR REPLACE FUNCTION {schema}.is_replay() RETURNS boolean LANGUAGE sql AS $$
  SELECT current_setting('geqo_selection_bias') = '1.99997' AND {schema}.may_replay()
$$;

-- Runs one of pgleap's own statements, also in a user's session, without firing that user's event triggers.
CREATE FUNCTION {schema}.run_internal(statement text) RETURNS void LANGUAGE plpgsql
SET pgleap.local = 'internal' SET session_replication_role = replica SET client_min_messages = error AS $$
DECLARE
  role text := current_setting('pgleap.role', true);
  settings text := current_setting('pgleap.caller_settings', true);
BEGIN
  IF statement IS NULL THEN RETURN; END IF;
  PERFORM {schema}.mute_event_triggers();
  EXECUTE statement;
  PERFORM set_config('pgleap.role', role, true), set_config('pgleap.caller_settings', settings, true);
END $$;

-- On RDS, a member of rds_iam can no longer log in with a password.
CREATE FUNCTION {schema}.join_role(role name) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF pg_has_role(role, 'USAGE') THEN RETURN; END IF;
  IF pg_has_role(role, to_regrole('rds_iam'), 'MEMBER') THEN
    RAISE 'role "%" cannot become a member of role "%", which uses IAM authentication', current_user, role;
  END IF;
  EXECUTE format('GRANT %I TO CURRENT_USER', role);
EXCEPTION WHEN unique_violation THEN
  RAISE serialization_failure USING MESSAGE = format('role "%s" was granted concurrently', role);
END $$;

-- See `as_master_user` in postgres/src/remote.rs.
CREATE OR REPLACE FUNCTION {schema}.create_role(statement text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.run_as(rolname, statement, '{}') FROM pg_database JOIN pg_roles r ON r.oid = datdba
  WHERE datname = 'postgres' AND rolcreaterole
    AND CASE WHEN {schema}.major() >= 16 THEN pg_has_role(datdba, 'SET') AND pg_has_role(datdba, 'USAGE') END;
  IF NOT FOUND THEN EXECUTE statement; END IF;
END $$;

-- The new owner needs CREATE on the object's schema, if only for a moment.
CREATE OR REPLACE FUNCTION {schema}.give(object text, of_schema text, owner name) RETURNS void LANGUAGE plpgsql AS $$
DECLARE privilege text;
BEGIN
  PERFORM {schema}.join_role(owner);
  IF of_schema = 'pg_temp' THEN
    privilege := CASE WHEN NOT has_database_privilege(owner, current_database(), 'TEMP')
      THEN format('TEMP ON DATABASE %I', current_database()) END;
  ELSIF NOT has_schema_privilege(owner, of_schema::regnamespace, 'CREATE') THEN
    privilege := 'CREATE ON SCHEMA ' || of_schema;
  END IF;
  PERFORM {schema}.run_internal(concat_ws('; ', 'GRANT ' || privilege || ' TO ' || quote_ident(owner),
    format('ALTER %s OWNER TO %I', object, owner), 'REVOKE ' || privilege || ' FROM ' || quote_ident(owner)));
END $$;

-- Unlike ALTER TABLE, this waits for no lock.
CREATE OR REPLACE FUNCTION {schema}.invalidate(relations oid[]) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.run_internal(string_agg(
    format('GRANT REFERENCES (cmax) ON %1$s TO PUBLIC; REVOKE REFERENCES (cmax) ON %1$s FROM PUBLIC', t::regclass),
    ';'))
  FROM unnest(relations) AS t
$$;

CREATE OR REPLACE FUNCTION {schema}.set_trigger_mode(triggers oid[], mode "char") RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.run_internal(string_agg(format('ALTER TABLE ONLY %s %s TRIGGER %I', tgrelid::regclass,
    CASE mode WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'O' THEN 'ENABLE' ELSE 'DISABLE' END,
    tgname), ';'))
  FROM pg_trigger WHERE oid = ANY (triggers) AND tgenabled <> mode
$$;

CREATE FUNCTION {schema}.alter_publication(action text, tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  -- Whoever drops the publication locks this table first, so that no entry outlives it.
  LOCK TABLE {schema}.by_hand IN ROW SHARE MODE;
  PERFORM {schema}.run_internal(format('ALTER PUBLICATION %I %s TABLE ONLY %s', pubname, action,
    array_to_string(tables::regclass[], ', ONLY ')))
  FROM pg_publication WHERE oid = {schema}.publication() AND tables <> '{}';
EXCEPTION WHEN undefined_object THEN
  -- It has been dropped, or does not have the table.
  NULL;
END $$;

CREATE OR REPLACE FUNCTION {schema}.list(tables oid[]) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.check_owners('statement', tables);
  SELECT {schema}.alter_publication('ADD', tables);
$$;

CREATE OR REPLACE FUNCTION {schema}.unlist(of_table oid) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.leave_list(of_table);
  SELECT {schema}.alter_publication('DROP', ARRAY[of_table])
  FROM pg_publication_rel WHERE prrelid = of_table AND prpubid = {schema}.publication()
$$;

-- It locks the tables, so the agent lists them in batches instead.
CREATE OR REPLACE FUNCTION {schema}.list_all_tables() RETURNS void LANGUAGE sql {settings} AS $$
  SELECT {schema}.list({schema}.unlisted(ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r' AND oid >= 16384)))
$$;

-- Replica mode suspends triggers, rules and foreign keys. CHECK constraints stay.
CREATE OR REPLACE FUNCTION {schema}.empty_without_checks(relation oid, keep_readers boolean) RETURNS jsonb
LANGUAGE plpgsql SET session_replication_role = replica AS $$
BEGIN
  IF pg_relation_size(relation) > 0 THEN
    PERFORM {schema}.run_as({schema}.owner('pg_class'::regclass, relation),
      CASE WHEN keep_readers OR EXISTS (SELECT FROM pg_constraint WHERE confrelid = relation AND conrelid <> relation)
        THEN 'DELETE FROM' ELSE 'TRUNCATE' END || ' ONLY ' || relation::regclass,
      '{}');
  END IF;
  RETURN '["r"]';
END $$;

CREATE OR REPLACE FUNCTION {schema}.declare_valid(of_table oid, foreign_key name) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.run_as({schema}.owner('pg_class'::regclass, of_table),
    format('ALTER TABLE %s VALIDATE CONSTRAINT %I', of_table::regclass, foreign_key), '{}')
  FROM pg_constraint WHERE conrelid = of_table AND conname = foreign_key AND contype = 'f' AND NOT convalidated
$$;

-- With an ordinary trigger. A statement that adds a foreign key has this lock already.
CREATE OR REPLACE FUNCTION {schema}.watch_truncate(referenced regclass) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '50ms' AS $$
DECLARE name text := {schema_name} || '_truncate';
BEGIN
  WHILE EXISTS (
    SELECT FROM pg_trigger WHERE tgrelid = referenced AND tgname::text = name AND NOT {schema}.is_own_trigger(tgfoid)
  ) LOOP
    name := {schema_name} || '_truncate_' || left(md5(name), 8);
  END LOOP;
  PERFORM {schema}.run_internal(format(
    'CREATE TRIGGER %1$I BEFORE TRUNCATE ON %2$s EXECUTE FUNCTION {schema}.announce_truncate(); '
    'ALTER TABLE ONLY %2$s ENABLE ALWAYS TRIGGER %1$I', name, referenced));
EXCEPTION WHEN duplicate_object OR deadlock_detected THEN
  -- As after a lock timeout, `maintain` adds the trigger if it is still missing.
  NULL;
END $$;

CREATE OR REPLACE FUNCTION {schema}.drop_internal_triggers(function regproc) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.run_internal(string_agg(format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass), ';'))
  FROM pg_trigger WHERE tgfoid = function
$$;

-- With ordinary triggers. They stay on a publisher, where DROP TRIGGER would lock out clients.
CREATE OR REPLACE FUNCTION {schema}.add_twin_triggers(id regclass) RETURNS void
LANGUAGE plpgsql SET lock_timeout = '2s' AS $$
BEGIN
  EXECUTE format('LOCK TABLE ONLY %s IN SHARE ROW EXCLUSIVE MODE', id);
  PERFORM {schema}.run_internal(string_agg(concat(
    CASE WHEN t.oid IS NULL THEN
      format('CREATE TRIGGER %I AFTER UPDATE OR DELETE ON %s FOR EACH ROW EXECUTE FUNCTION {schema}.%I();',
        name, id, proname)
    END,
    format('ALTER TABLE ONLY %s ENABLE REPLICA TRIGGER %I;', id, coalesce(tgname, name))), ''))
  FROM pg_proc p LEFT JOIN pg_trigger t ON tgrelid = id AND tgfoid = p.oid,
    concat_ws('_', {schema_name}, proname, p.oid) AS name
  WHERE pronamespace = '{schema}'::regnamespace AND proname IN ('find_twin', 'note_twin');
END $$;

CREATE OR REPLACE FUNCTION {schema}.unwatch_twins(only_tables oid[]) RETURNS void LANGUAGE sql AS $$
  SELECT {schema}.run_internal(string_agg(format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass), ';'))
  FROM {schema}.twin_triggers() WHERE (tgrelid = ANY (only_tables)) IS NOT FALSE
$$;

-- These have no substitute. `pgleap check` and publisher.sql keep out what would need them.
CREATE OR REPLACE FUNCTION {schema}.restore_checks(relation oid, saved jsonb) RETURNS void LANGUAGE sql AS '';
CREATE OR REPLACE FUNCTION {schema}.note_triggers(triggers oid[], is_replicated boolean) RETURNS void
LANGUAGE sql AS '';
CREATE OR REPLACE FUNCTION {schema}.add_equality(tables oid[]) RETURNS void LANGUAGE sql AS '';
CREATE OR REPLACE FUNCTION {schema}.show_triggers(tables oid[], are_shown boolean) RETURNS oid[]
LANGUAGE sql AS 'SELECT ARRAY[]::oid[]';
