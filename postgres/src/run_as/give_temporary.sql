-- Gives the temporary function in the variable `name` to the role in `owner`. Unless a superuser does that, the role
-- needs the TEMPORARY privilege. No other session sees the grant.
IF current_setting('is_superuser')::boolean OR has_database_privilege(owner, current_database(), 'TEMPORARY') THEN
  EXECUTE format('ALTER FUNCTION %s(text, text[]) OWNER TO %s', name, owner::regrole);
ELSE
  -- Concurrent grants would fail.
  PERFORM pg_advisory_xact_lock(hashtext('pgleap grant'));
  EXECUTE format('GRANT TEMPORARY ON DATABASE %3$I TO %2$s; ALTER FUNCTION %1$s OWNER TO %2$s;
    REVOKE TEMPORARY ON DATABASE %3$I FROM %2$s', name, owner::regrole, current_database());
END IF
