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
  -- A validation has its own functions, which it adds for one table at a time.
  suffix text := current_setting('pgleap.suffix');
  only_table text := nullif(current_setting('pgleap.only_table'), '');
BEGIN
  FOR name IN
    SELECT oid::regprocedure FROM pg_proc
    WHERE pronamespace = to_regnamespace(current_setting('pgleap.schema'))
      AND proname ~ ('^read_as_[0-9]+' || suffix || '$') AND only_table IS NULL
  LOOP
    EXECUTE 'DROP FUNCTION IF EXISTS ' || name;
  END LOOP;
  FOR name IN SELECT oid::regrole FROM pg_authid r
    WHERE starts_with(rolname, prefix) AND rolname ~ ('[0-9]' || suffix || '$')
      AND NOT EXISTS (SELECT FROM pg_shdepend WHERE refobjid = r.oid)
  LOOP
    EXECUTE 'DROP ROLE IF EXISTS ' || name;
  END LOOP;
  FOR owner IN
    SELECT oid AS id, rolname, rolsuper, rolbypassrls FROM pg_authid
    WHERE oid IN (SELECT relowner FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'm')
        AND (only_table IS NULL OR oid = to_regclass(only_table)))
      AND current_setting('pgleap.wanted')::boolean
  LOOP
    name := format('%s.read_as_%s', current_setting('pgleap.schema'), owner.id || suffix);
    CONTINUE WHEN to_regproc(name) IS NOT NULL;
    -- Only a superuser can reassign a superuser's objects, and a predefined role cannot be dropped.
    IF owner.rolsuper OR owner.id < 16384 THEN
      reader := owner.rolname;
    ELSE
      reader := (SELECT prefix || oid || '_' || owner.id || suffix FROM pg_database WHERE datname = current_database());
      EXECUTE format('CREATE ROLE %I %s IN ROLE %I',
        reader, CASE WHEN owner.rolbypassrls THEN 'BYPASSRLS' END, owner.rolname);
    END IF;
    EXECUTE format({create}, name, quote_ident(reader)::regrole::oid);
    {revoke_grants};
    EXECUTE format('REVOKE ALL ON FUNCTION %1$s FROM PUBLIC; ALTER FUNCTION %1$s OWNER TO %2$I', name, reader);
  END LOOP;
END $do$
