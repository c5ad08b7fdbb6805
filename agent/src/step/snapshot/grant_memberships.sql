-- Grants the memberships that revoke_memberships.sql has listed. The master user gets ADMIN OPTION without privileges,
-- as for a role that it has created, and becomes the grantor. It cannot administer itself and its own members.
DO $grant$
DECLARE
  administrator regrole := quote_ident(current_setting('pgleap.administrator'));
  listed text := shobj_description(administrator, 'pg_authid');
  master regrole := (
    SELECT datdba FROM pg_database JOIN pg_roles r ON r.oid = datdba
    WHERE datname = 'postgres' AND rolcreaterole AND NOT {is_providers});
  item record;
BEGIN
  IF listed NOT LIKE '[%' THEN
    RETURN;
  END IF;
  FOR item IN
    WITH RECURSIVE memberships AS (
      SELECT quote_ident(role)::regrole AS role, quote_ident(member)::regrole AS member, admin_option
      FROM jsonb_to_recordset(listed::jsonb) AS m(role text, member text, admin_option boolean)
    ), dependent(role) AS (
      SELECT master UNION SELECT member FROM memberships JOIN dependent USING (role)
    )
    SELECT role, member, 'ADMIN ' || admin_option AS options, 1 AS stage FROM memberships
    WHERE role IN (TABLE dependent)
    UNION ALL
    SELECT roleid, master, 'ADMIN true, INHERIT false, SET false', 2 FROM pg_auth_members
    WHERE member = administrator AND master IS NOT NULL AND roleid::regrole NOT IN (TABLE dependent)
    UNION ALL
    SELECT role, member, 'ADMIN ' || (admin_option AND member IS DISTINCT FROM master), 3 FROM memberships
    WHERE role IN (TABLE dependent) IS NOT TRUE
    ORDER BY stage
  LOOP
    EXECUTE format('GRANT %s TO %s WITH %s GRANTED BY %s', item.role, item.member, item.options,
      CASE WHEN item.stage = 3 AND pg_has_role(master, 'USAGE') THEN master ELSE administrator END);
  END LOOP;
  EXECUTE format('COMMENT ON ROLE %s IS %L', administrator,
    'The grantor of the ADMIN OPTION with which the master user administers the roles from before an upgrade');
END
$grant$
