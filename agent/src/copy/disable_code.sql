-- Starts the transaction in which a superuser restores a user's schema. Even without rows, PostgreSQL would run the user's
-- code in two ways: it evaluates immutable functions with constant arguments, and checks domain constraints in literals.
-- Both are therefore replaced as soon as they are created, until `enable_code`.
BEGIN;
SET standard_conforming_strings = on;
SET statement_timeout = 0;
CREATE DOMAIN pg_temp.pgleap_unchecked AS int CHECK (true);
CREATE TEMPORARY TABLE pgleap_functions (id oid, language oid, source text);
CREATE TEMPORARY TABLE pgleap_constraints AS SELECT oid AS id, conbin AS expression FROM pg_constraint LIMIT 0;

CREATE FUNCTION pg_temp.disable_code() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  created oid[] := ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands() WHERE NOT in_extension);
BEGIN
  WITH saved AS (INSERT INTO pgleap_functions SELECT p.oid, prolang, prosrc FROM pg_proc p JOIN pg_language l ON l.oid = prolang
    WHERE p.oid = ANY (created) AND provolatile = 'i' AND lanname NOT IN ('c', 'internal') RETURNING id)
  UPDATE pg_proc SET prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'), prosrc = 'BEGIN RETURN NULL; END'
  FROM saved WHERE oid = id;
  WITH saved AS (INSERT INTO pgleap_constraints SELECT oid, conbin FROM pg_constraint
    WHERE contypid = ANY (created) AND contype = 'c' AND oid NOT IN (SELECT id FROM pgleap_constraints) RETURNING id)
  UPDATE pg_constraint SET conbin = (SELECT conbin FROM pg_constraint WHERE contypid = 'pgleap_unchecked'::regtype)
  FROM saved WHERE oid = id;
END $$;

CREATE PROCEDURE pg_temp.enable_code() LANGUAGE sql AS $$
  UPDATE pg_proc SET prolang = language, prosrc = source FROM pgleap_functions WHERE oid = id;
  UPDATE pg_constraint SET conbin = expression FROM pgleap_constraints WHERE oid = id $$;

CREATE EVENT TRIGGER pgleap_disable_code ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION', 'CREATE DOMAIN', 'ALTER DOMAIN')
  EXECUTE FUNCTION pg_temp.disable_code();
ALTER EVENT TRIGGER pgleap_disable_code ENABLE ALWAYS;
SELECT set_config(name, 'on', true) FROM pg_settings WHERE name = 'event_triggers';
