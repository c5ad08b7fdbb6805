-- The reading functions of a copy or a validation. A standby cannot create temporary functions, so these are permanent.
--
-- A function of the table's owner would make its REASSIGN OWNED or DROP ROLE fail. So it belongs to a role of pgleap
-- that is a member of that owner, and has no other privilege.
DO $do$
DECLARE
  name text;
  prefix text := (parse_ident(current_setting('pgleap.schema')))[1] || '_read_';
  owner record;
  reader text;
  is_superuser boolean := current_setting('is_superuser');
  -- A validation has its own functions, which it adds for one table at a time.
  suffix text := current_setting('pgleap.suffix');
  only_table text := nullif(current_setting('pgleap.only_table'), '');
BEGIN
  -- Concurrent grants would fail.
  PERFORM pg_advisory_xact_lock(hashtext('pgleap grant')) WHERE NOT is_superuser;
  FOR name IN
    SELECT format('%s.%I(%s)', pronamespace::regnamespace, proname, oidvectortypes(proargtypes)) FROM pg_proc
    WHERE pronamespace = to_regnamespace(current_setting('pgleap.schema'))
      AND proname ~ ('^read_as_[0-9]+' || suffix || '$') AND only_table IS NULL
  LOOP
    EXECUTE 'DROP FUNCTION IF EXISTS ' || name;
  END LOOP;
  FOR name IN SELECT quote_ident(rolname) FROM pg_roles r
    WHERE strpos(rolname, prefix) = 1 AND rolname ~ ('[0-9]' || suffix || '$')
      AND NOT EXISTS (SELECT FROM pg_shdepend WHERE refobjid = r.oid)
  LOOP
    EXECUTE 'DROP ROLE IF EXISTS ' || name;
  END LOOP;
  FOR owner IN
    SELECT oid AS id, rolname, rolsuper, rolbypassrls FROM pg_roles
    WHERE oid IN (SELECT relowner FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'm')
        AND (only_table IS NULL OR oid = to_regclass(only_table)))
      AND current_setting('pgleap.wanted')::boolean AND (rolsuper OR pg_has_role(oid, 'USAGE'))
  LOOP
    name := format('%s.read_as_%s', current_setting('pgleap.schema'), owner.id || suffix);
    CONTINUE WHEN to_regproc(name) IS NOT NULL;
    IF NOT is_superuser AND (owner.rolsuper OR owner.rolname = SESSION_USER) THEN
      reader := SESSION_USER;
    -- Only a superuser can reassign a superuser's objects, and a predefined role cannot be dropped.
    ELSIF owner.rolsuper OR owner.id < 16384 THEN
      reader := owner.rolname;
    ELSE
      reader := (SELECT prefix || oid || '_' || owner.id || suffix FROM pg_database WHERE datname = current_database());
      BEGIN
        EXECUTE format('CREATE ROLE %I %s IN ROLE %I %s', reader, CASE WHEN owner.rolbypassrls THEN 'BYPASSRLS' END,
          owner.rolname, CASE WHEN NOT is_superuser THEN 'ROLE SESSION_USER' END);
      EXCEPTION WHEN insufficient_privilege THEN
        -- A remote node's login may be unable to grant the attribute or the membership.
        reader := owner.rolname;
      END;
    END IF;
    EXECUTE format({create}, name, quote_ident(reader)::regrole::oid);
    {revoke_grants};
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', name);
    EXECUTE format(
      CASE WHEN has_schema_privilege(reader, to_regnamespace(current_setting('pgleap.schema')), 'CREATE')
        OR is_superuser THEN 'ALTER FUNCTION %1$s OWNER TO %2$I'
      ELSE 'GRANT CREATE ON SCHEMA %3$s TO %2$I; ALTER FUNCTION %1$s OWNER TO %2$I;
        REVOKE CREATE ON SCHEMA %3$s FROM %2$I' END,
      name, reader, current_setting('pgleap.schema'));
    IF NOT is_superuser THEN EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO SESSION_USER', name); END IF;
  END LOOP;
END $do$
