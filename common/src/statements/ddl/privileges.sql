-- Lets only superusers write pgleap's tables and call its functions, except those of the sandbox.

-- pg_write_all_data needs no privilege on a table, so a trigger refuses.
DO $$
DECLARE
  tables oid[] := ARRAY(SELECT oid FROM pg_class WHERE relnamespace = '{schema}'::regnamespace AND relkind = 'r');
  statement text;
BEGIN
  -- ALTER DEFAULT PRIVILEGES may have granted anything. With TRIGGER, a user could have code run as superuser.
  FOREACH statement IN ARRAY ARRAY(
    SELECT format(
      'CREATE TRIGGER refuse_write BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s FOR EACH STATEMENT '
      'WHEN (NOT pg_has_role(%s, ''USAGE'')) EXECUTE PROCEDURE {schema}.refuse_write()',
      t::regclass, CASE WHEN {schema}.is_restricted() THEN quote_literal(current_user) || '::name' ELSE '10::oid' END)
    FROM unnest(tables) AS t
    UNION ALL
    SELECT DISTINCT format('REVOKE %s FROM %s CASCADE', privilege,
      CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM (
      SELECT format('%s ON %s', privilege_type, oid::regclass), grantee, relowner
      FROM pg_class, aclexplode(relacl)
      WHERE oid = ANY (tables) AND privilege_type <> 'SELECT'
      UNION ALL SELECT 'INSERT ON {schema}.ddl', 0, 10
      UNION ALL
      SELECT 'ALL ON ALL FUNCTIONS IN SCHEMA {schema}', grantee, proowner
      FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
      WHERE pronamespace = '{schema}'::regnamespace
      UNION ALL
      SELECT 'CREATE ON SCHEMA {schema}', grantee, nspowner
      FROM pg_namespace, aclexplode(nspacl)
      WHERE oid = '{schema}'::regnamespace
    ) AS granted(privilege, grantee, owner)
    WHERE grantee <> owner
  ) LOOP
    EXECUTE statement;
  END LOOP;
  PERFORM {schema}.share_sandbox();
  -- ALTER TABLE would refuse, because the migration runs within an INSERT into one of the tables.
  PERFORM {schema}.set_trigger_mode(array_agg(oid), 'A')
  FROM pg_trigger WHERE tgrelid = ANY (tables) AND tgname = 'refuse_write';
END $$;

-- A role that can read every other table can dump the database, and has to remain able to. In a database without
-- tables, that would be every role, so only its owner counts.
DO $$
DECLARE
  owner oid := (SELECT datdba FROM pg_database WHERE datname = current_database());
  tables oid[] := ARRAY(
    SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'r' AND relpersistence <> 't' AND c.oid >= 16384 AND nspname !~ '^pgleap_'
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e'));
  readers oid[] := ARRAY(
    SELECT r.oid FROM pg_roles r
    WHERE rolname !~ '^(pg_|pgleap_)' AND NOT pg_has_role(r.oid, {schema}.administrator(), 'USAGE')
      AND NOT coalesce(pg_has_role(r.oid, to_regrole('pg_read_all_data'), 'USAGE'), false)
      AND (cardinality(tables) > 0 OR r.oid = owner)
      AND NOT EXISTS (SELECT FROM unnest(tables) AS t WHERE NOT has_table_privilege(r.oid, t, 'SELECT')));
  reader oid;
BEGIN
  FOREACH reader IN ARRAY readers LOOP
    -- A privilege of its own would keep a mere member from being dropped.
    CONTINUE WHEN EXISTS (
      SELECT FROM pg_auth_members
      WHERE member = reader AND roleid = ANY (readers) AND pg_has_role(reader, roleid, 'USAGE'));
    EXECUTE format('GRANT SELECT ON ALL TABLES IN SCHEMA {schema} TO %s',
      coalesce(CASE reader WHEN owner THEN to_regrole('pg_database_owner') END, reader::regrole));
  END LOOP;
END $$;
