-- Runs a statement on the subscriber as another role, so that no user's code ever runs as superuser.
--
-- SET ROLE can be reset. A SECURITY DEFINER function can leave a holdable cursor or a deferred trigger behind, which
-- runs at commit. PostgreSQL forbids all of that only in a security-restricted operation, and also reverts settings
-- after it. ANALYZE evaluates an index predicate in one, as the table's owner. So the sandbox is a temporary table of
-- the role with one row and a partial index, whose predicate executes the statement.

-- These two functions have only their caller's privileges. They are permanent, because a session never frees the plans
-- of a dropped function, and every invalidation has to visit them.
CREATE FUNCTION {schema}.execute_statement() RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  statement text := current_setting('pgleap.statement');
  batch text := current_setting('pgleap.batch', true);
BEGIN
  IF statement = '' THEN RETURN false; END IF;
  -- The database's owner may analyze the sandbox too, and any role can set parameters.
  IF NOT EXISTS (SELECT FROM pg_temp.pgleap_armed) THEN RETURN false; END IF;
  -- A parameter without a dot that has no value does not exist in this version.
  PERFORM set_config(key, value, true)
  FROM jsonb_each_text(current_setting('pgleap.settings')::jsonb)
  WHERE coalesce(current_setting(key, true) <> value, strpos(key, '.') > 0);
  EXECUTE statement USING batch;
  RETURN false;
END $$;

-- The predicate of an index has to be immutable.
CREATE FUNCTION {schema}.sandbox_predicate(int) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
  RETURN {schema}.execute_statement();
END $$;

CREATE FUNCTION {schema}.share_sandbox() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  GRANT USAGE ON SCHEMA {schema} TO PUBLIC;
  GRANT EXECUTE ON FUNCTION {schema}.execute_statement(), {schema}.sandbox_predicate(int) TO PUBLIC;
END $$;

CREATE FUNCTION {schema}.close_sandbox() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF pg_my_temp_schema() <> 0 THEN DISCARD TEMP; END IF;
END $$;

-- Statements of one role in one transaction share the sandbox, because each new one takes locks until commit.
CREATE FUNCTION {schema}.open_sandbox(role name) RETURNS void LANGUAGE plpgsql SET pgleap.local = 'internal' AS $$
BEGIN
  IF (SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = to_regclass('pg_temp.pgleap_sandbox')) = role
    AND to_regclass('pg_temp.pgleap_armed') IS NOT NULL
  THEN
    RETURN;
  END IF;
  PERFORM {schema}.mute_event_triggers(), {schema}.close_sandbox(), set_config('pgleap.statement', '', true);
  CREATE TEMPORARY TABLE pgleap_sandbox (one int) WITH (autovacuum_enabled = off) ON COMMIT DROP;
  ALTER TABLE pg_temp.pgleap_sandbox ALTER one SET STATISTICS 0;
  -- It has a row while `run_as` runs. Its column has it dropped with the table.
  CREATE TEMPORARY VIEW pgleap_armed AS
    SELECT 'pg_temp.pgleap_sandbox'::regclass AS sandbox
    FROM {schema}.state WHERE pid = pg_backend_pid() AND key = 'armed' ORDER BY seq DESC LIMIT 1;
  GRANT SELECT ON pg_temp.pgleap_armed TO PUBLIC;
  -- A script may have revoked everything from PUBLIC in every schema.
  PERFORM {schema}.share_sandbox()
  WHERE NOT (has_schema_privilege('public', '{schema}'::regnamespace, 'USAGE')
    AND has_function_privilege('public', '{schema}.execute_statement'::regproc, 'EXECUTE')
    AND has_function_privilege('public', '{schema}.sandbox_predicate'::regproc, 'EXECUTE'));
  CREATE INDEX ON pg_temp.pgleap_sandbox (one) WHERE {schema}.sandbox_predicate(one);
  INSERT INTO pg_temp.pgleap_sandbox VALUES (1);
  PERFORM {schema}.give('TABLE pg_temp.pgleap_sandbox', 'pg_temp', role);
  IF {schema}.is_restricted() THEN RETURN; END IF;
  -- Hides it from DROP OWNED.
  DELETE FROM pg_shdepend WHERE classid = 'pg_class'::regclass AND objid = 'pg_temp.pgleap_sandbox'::regclass
    AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database());
END $$;

-- `batch` is the statement's parameter, as text.
CREATE FUNCTION {schema}.run_as(role name, statement text, settings jsonb, batch text DEFAULT '')
RETURNS void LANGUAGE plpgsql AS $$
DECLARE armed tid;
BEGIN
  PERFORM {schema}.open_sandbox(role);
  INSERT INTO {schema}.state (pid, key) VALUES (pg_backend_pid(), 'armed') RETURNING ctid INTO armed;
  PERFORM set_config('pgleap.statement', {schema}.in_own_syntax(statement), true),
    set_config('pgleap.settings', settings::text, true), set_config('pgleap.batch', batch, true);
  ANALYZE pg_temp.pgleap_sandbox;
  PERFORM {schema}.forget_at(armed);
  PERFORM set_config('pgleap.statement', '', true), set_config('pgleap.batch', '', true);
  -- Temporary tables are forbidden in there, but a temporary type could hide another one from later statements.
  IF EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass AND refobjid = pg_my_temp_schema()
      AND classid <> 'pg_class'::regclass) THEN
    PERFORM {schema}.close_sandbox();
  END IF;
END $$;

-- A SECURITY DEFINER function cannot use SET ROLE, so it calls a temporary function of the role.
CREATE FUNCTION {schema}.create_runner(role name) RETURNS void LANGUAGE plpgsql SET pgleap.local = 'internal' AS $$
BEGIN
  PERFORM {schema}.mute_event_triggers(), {schema}.close_sandbox();
  CREATE FUNCTION pg_temp.pgleap_run(text) RETURNS void LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN EXECUTE $1; END';
  PERFORM {schema}.give('FUNCTION pg_temp.pgleap_run(text)', 'pg_temp', role);
END $$;

-- Only for a superuser's extension scripts, which may need temporary tables.
CREATE FUNCTION {schema}.run_unrestricted(role name, statement text, settings jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  -- Nothing is looked up by name while the publisher's search_path is in effect.
  names text[] := ARRAY(SELECT key FROM jsonb_each_text(settings) WHERE current_setting(key, true) <> value);
  wanted text[] := ARRAY(SELECT settings ->> name FROM unnest(names) AS name);
  previous text[] := ARRAY(SELECT current_setting(name) FROM unnest(names) AS name);
  total int := cardinality(names);
BEGIN
  PERFORM {schema}.create_runner(role);
  FOR at IN 1..total LOOP PERFORM pg_catalog.set_config(names[at], wanted[at], true); END LOOP;
  EXECUTE 'SELECT pg_temp.pgleap_run($1)' USING statement;
  FOR at IN REVERSE total..1 LOOP PERFORM pg_catalog.set_config(names[at], previous[at], true); END LOOP;
  PERFORM {schema}.close_sandbox();
END $$;

-- The agents replicate roles, so a role may have other privileges here than it had when it ran the statement. This
-- grants the missing ones, and returns the statements that revoke them again. No other transaction ever sees them.
CREATE FUNCTION {schema}.lend_privileges(role name, facts jsonb) RETURNS text[] LANGUAGE plpgsql AS $$
DECLARE
  has_options boolean := current_setting('server_version_num')::int >= 160000;
  one record;
  revoke text[] := '{}';
BEGIN
  IF facts -> 'superuser' = 'true' AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = role) THEN
    EXECUTE format('ALTER ROLE %I SUPERUSER', role);
    RETURN ARRAY[format('ALTER ROLE %I NOSUPERUSER', role)];
  END IF;
  FOR one IN SELECT key AS name, value = 'true' AS inherits FROM jsonb_each(facts -> 'member_of') LOOP
    IF {schema}.has_remote() THEN
      -- The provider's roles do not exist on a local node.
      CONTINUE WHEN to_regrole(quote_ident(one.name)) IS NULL OR one.name ~ '^pg_' OR {schema}.is_powerful(one.name);
    END IF;
    PERFORM {schema}.have_role(one.name);
    -- A remote node's master user is a member of every role, if only to administer it.
    CONTINUE WHEN pg_has_role(role, one.name::name,
        CASE WHEN one.inherits AND has_options AND {schema}.is_restricted() THEN 'USAGE' ELSE 'MEMBER' END)
      OR NOT one.inherits AND NOT has_options AND (SELECT rolinherit FROM pg_roles WHERE rolname = role);
    EXECUTE format('GRANT %I TO %I', one.name, role)
      || CASE WHEN has_options THEN ' WITH INHERIT ' || one.inherits ELSE '' END;
    revoke := revoke || format('REVOKE %I FROM %I', one.name, role);
  END LOOP;
  IF facts -> 'may_create' = 'true' AND NOT has_database_privilege(role, current_database(), 'CREATE') THEN
    EXECUTE format('GRANT CREATE ON DATABASE %I TO %I', current_database(), role);
    revoke := revoke || format('REVOKE CREATE ON DATABASE %I FROM %I', current_database(), role);
  END IF;
  RETURN revoke;
END $$;

CREATE FUNCTION {schema}.create_role(statement text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE statement;
END $$;

-- A statement may name a role before the agent has created or renamed it. Roles that are older than the operation have
-- the same OID on two local clusters. Any other role gets a placeholder, which the agent completes.
CREATE FUNCTION {schema}.have_role(role text, id oid DEFAULT NULL) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  former name := (
    SELECT rolname FROM pg_authid
    WHERE oid = id AND id < '{schema}.by_hand'::regclass::oid AND strpos(rolname, {schema_name}) <> 1
      AND NOT {schema}.has_remote()
  );
BEGIN
  IF EXISTS (SELECT FROM pg_authid WHERE rolname = role::name) THEN RETURN; END IF;
  BEGIN
    IF former IS NOT NULL THEN EXECUTE format('ALTER ROLE %I RENAME TO %I', former, role);
    ELSE
      PERFORM {schema}.create_role(format('CREATE ROLE %1$I; COMMENT ON ROLE %1$I IS %2$L', role, {placeholder_role}));
    END IF;
  EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL;
  END;
END $$;
