-- Lifts the fence if there is one, and leaves its record in pgleap.fence for close.sql.
DO $open$
DECLARE
  saved jsonb := ({record});
  item record;
BEGIN
  PERFORM set_config('pgleap.fence', coalesce(saved::text, ''), true);
  IF saved IS NULL THEN
    RETURN;
  END IF;
  FOR item IN
    SELECT datname, datdba, rolname FROM pg_database d, pg_roles r
    WHERE saved -> 'closed' ? d.oid::text AND saved -> 'logins' ? r.oid::text AND datconnlimit <> -2
  LOOP
    EXECUTE format('SET LOCAL ROLE %s; REVOKE CONNECT ON DATABASE %I FROM %I',
      item.datdba::regrole, item.datname, item.rolname);
  END LOOP;
  -- Clients are waiting, so the owner stands in for a grantor that has been dropped or taken from the login.
  FOR item IN
    SELECT datname, coalesce(r.oid, datdba) AS grantor, coalesce(grantee, datdba) AS grantee, is_grantable
    FROM jsonb_to_recordset(saved -> 'grants') AS g(at int, database oid, grantor oid, grantee oid, is_grantable bool)
      JOIN pg_database d ON d.oid = database AND datconnlimit <> -2
      LEFT JOIN pg_roles r ON r.oid = grantor AND pg_has_role(session_user, r.oid, 'MEMBER')
    WHERE coalesce(grantee, 0) = 0 OR grantee IN (SELECT oid FROM pg_roles)
    ORDER BY at
  LOOP
    EXECUTE format('SET LOCAL ROLE %s; GRANT CONNECT ON DATABASE %I TO %s %s', item.grantor::regrole, item.datname,
      coalesce(nullif(item.grantee, 0)::regrole::text, 'PUBLIC'),
      CASE WHEN item.is_grantable THEN 'WITH GRANT OPTION' END);
  END LOOP;
  SET LOCAL ROLE NONE;
  FOR item IN
    SELECT datname, role, value
    FROM jsonb_to_recordset(saved -> 'settings') AS s(database oid, role oid, value text)
      JOIN pg_database d ON d.oid = database AND datconnlimit <> -2
  LOOP
    EXECUTE format('ALTER %s DATABASE %I SET default_transaction_read_only = %s',
      'ROLE ' || nullif(item.role, 0)::regrole || ' IN', item.datname, coalesce(quote_literal(item.value), 'DEFAULT'));
  END LOOP;
  DROP ROLE pgleap_fence;
END
$open$
