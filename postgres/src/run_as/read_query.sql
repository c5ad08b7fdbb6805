-- The body of a reading function. The planner inlines the SQL functions in a table's indexes, and those of some
-- extensions, such as earthdistance 1.1, need a search_path. It caches the result, so only EXPLAIN gets a path. That
-- has no schema into which a role without the owner's privileges can put code.
BEGIN
  RETURN QUERY EXECUTE query USING {arguments};
EXCEPTION WHEN undefined_object OR undefined_function THEN
  DECLARE
    former text := current_setting('search_path');
    -- See read_as.sql.
    owner oid := (
      SELECT coalesce(roleid, r.oid) FROM pg_roles r
        LEFT JOIN pg_auth_members ON member = r.oid AND rolname ~ ('^pgleap_.*_read_[0-9]+_' || roleid || '(_rows)?$')
      WHERE rolname = CURRENT_USER);
  BEGIN
    PERFORM set_config('search_path', concat_ws(', ', string_agg(quote_ident(nspname), ', '), 'pg_temp'), true)
    FROM pg_namespace n
    WHERE n.oid IN (SELECT extnamespace FROM pg_extension) AND nspname <> 'pg_catalog' AND NOT EXISTS (
      SELECT FROM (
        SELECT nspowner
        UNION SELECT grantee FROM aclexplode(nullif(nspacl, '{}')) WHERE privilege_type = 'CREATE'
        UNION SELECT proowner FROM pg_proc WHERE pronamespace = n.oid
        UNION SELECT oprowner FROM pg_operator WHERE oprnamespace = n.oid
        UNION SELECT typowner FROM pg_type WHERE typnamespace = n.oid AND typtype = 'd'
      ) AS author(role) JOIN pg_database ON datname = current_database()
      WHERE role = 0
        OR NOT pg_has_role(CASE role WHEN to_regrole('pg_database_owner') THEN datdba ELSE role END, owner, 'USAGE'));
    EXECUTE 'EXPLAIN ' || query USING {arguments};
    PERFORM set_config('search_path', former, true);
  END;
  RETURN QUERY EXECUTE query USING {arguments};
END
