-- Prepares a database in which a superuser restores a user's schema. Even without rows, PostgreSQL would run the
-- user's code in two ways: it evaluates immutable functions with constant arguments, and checks domain constraints in
-- literals. Both are therefore replaced as soon as they are created, until `enable_code`.
--
-- A function is replaced by one that returns NULL. That can reduce a partition key to a constant, which is an error.
-- With `pgleap.opaque_stubs`, it is instead inlined as an expression that the planner cannot reduce. That is only the
-- second choice, because such a function is stable, which old minor releases refuse in a generated column.
{assign_oids}
CREATE DOMAIN {guard}.pgleap_unchecked AS int CHECK (true);
{assign_oids}
CREATE TABLE {guard}.pgleap_functions AS SELECT oid AS id, p AS original FROM pg_proc p LIMIT 0;
{assign_oids}
CREATE TABLE {guard}.pgleap_domain_checks AS SELECT oid AS id, conbin AS expression FROM pg_constraint LIMIT 0;

{domain_checks}

-- The planner never evaluates a function that returns a record.
CREATE FUNCTION {guard}.opaque() RETURNS record LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN NULL; END';

CREATE FUNCTION {guard}.set_code(id oid, code pg_proc) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE columns text := 'prolang, prosrc, provolatile, proisstrict, prosecdef, proconfig';
BEGIN
  IF current_setting('server_version_num')::int >= 140000 THEN columns := columns || ', prosqlbody'; END IF;
  EXECUTE format('UPDATE pg_proc SET (%1$s) = (SELECT %1$s FROM (SELECT ($2).*) AS code) WHERE oid = $1', columns)
  USING id, code;
END $$;

CREATE FUNCTION {guard}.stub(code pg_proc) RETURNS pg_proc LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('pgleap.opaque_stubs', true) IS DISTINCT FROM 'on' OR code.proretset
    OR (SELECT typtype = 'p' FROM pg_type WHERE oid = code.prorettype)
    -- It could be the difference function of a range type, which has to be immutable.
    OR code.prorettype = 'float8'::regtype AND code.pronargs = 2
  THEN
    code.prolang := (SELECT oid FROM pg_language WHERE lanname = 'plpgsql');
    code.prosrc := 'BEGIN RETURN NULL; END';
    RETURN code;
  END IF;
  code.prolang := (SELECT oid FROM pg_language WHERE lanname = 'sql');
  code.prosrc := format('SELECT CASE WHEN {guard}.opaque() IS NULL THEN NULL::%1$s ELSE NULL::%1$s END',
    format_type(code.prorettype, -1));
  RETURN jsonb_populate_record(code,
    '{"provolatile": "s", "proisstrict": false, "prosecdef": false, "proconfig": null, "prosqlbody": null}');
END $$;

CREATE FUNCTION {guard}.disable_code()
RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  created oid[] := ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands() WHERE NOT in_extension);
  one record;
BEGIN
  -- A type that keeps its OID may share it with a function.
  IF tg_tag <> 'CREATE FUNCTION' THEN
    PERFORM {guard}.pgleap_hide_domain_checks(created);
    RETURN;
  END IF;
  FOR one IN INSERT INTO {guard}.pgleap_functions SELECT p.oid, p FROM pg_proc p JOIN pg_language l ON l.oid = prolang
    WHERE p.oid = ANY (created) AND provolatile = 'i' AND lanname NOT IN ('c', 'internal') RETURNING *
  LOOP
    PERFORM {guard}.set_code(one.id, {guard}.stub(one.original));
  END LOOP;
END $$;

CREATE FUNCTION {guard}.enable_code() RETURNS void LANGUAGE sql AS $$
  SELECT {guard}.set_code(id, original) FROM {guard}.pgleap_functions;
  SELECT {guard}.pgleap_restore_domain_checks() $$;

CREATE EVENT TRIGGER pgleap_disable_code ON ddl_command_end
  WHEN TAG IN ('CREATE FUNCTION', 'CREATE DOMAIN', 'ALTER DOMAIN')
  EXECUTE PROCEDURE {guard}.disable_code();
ALTER EVENT TRIGGER pgleap_disable_code ENABLE ALWAYS;
SELECT set_config(name, 'on', true) FROM pg_settings WHERE name = 'event_triggers';
