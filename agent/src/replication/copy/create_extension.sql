  previous text := current_setting('role');
  privilege text := format('CREATE ON DATABASE %I', current_database());
  may_create boolean := has_database_privilege(to_regrole(quote_ident(owner)), current_database(), 'CREATE');
BEGIN
  IF may_create IS NULL OR NOT current_setting('is_superuser')::boolean THEN RAISE insufficient_privilege; END IF;
  IF NOT may_create THEN EXECUTE format('GRANT %s TO %I', privilege, owner); END IF;
  PERFORM set_config('role', owner, true);
  EXECUTE statement;
  PERFORM set_config('role', previous, true);
  IF NOT may_create THEN EXECUTE format('REVOKE %s FROM %I', privilege, owner); END IF;
EXCEPTION WHEN insufficient_privilege THEN
  EXECUTE statement;
END
