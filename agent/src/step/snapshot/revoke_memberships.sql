-- Creates the role that pgleap.administrator names, which inherits nothing, and gives it ADMIN OPTION for the users'
-- roles. Then revokes the memberships in these roles, except the login's, and lists them in its comment.
DO $revoke$
DECLARE
  administrator text := current_setting('pgleap.administrator');
  administered oid[];
  memberships jsonb := '[]';
  item record;
BEGIN
  -- On RDS, a member of rds_iam cannot log in with a password.
  administered := ARRAY(
    SELECT oid FROM pg_roles
    WHERE oid >= 16384 AND NOT {is_providers} AND NOT {is_pgleaps} AND NOT pg_has_role(oid, session_user, 'MEMBER')
      AND pg_has_role(oid, to_regrole('rds_iam'), 'MEMBER') IS NOT TRUE);
  EXECUTE format('CREATE ROLE %I NOINHERIT', administrator);
  FOR item IN
    SELECT pg_get_userbyid(roleid) AS role, rolname AS member, admin_option
    FROM pg_auth_members JOIN pg_roles r ON r.oid = member
    WHERE roleid = ANY (administered) AND rolname <> session_user AND NOT {is_providers} AND NOT {is_pgleaps}
  LOOP
    memberships := memberships || to_jsonb(item);
    EXECUTE format('REVOKE %I FROM %I', item.role, item.member);
  END LOOP;
  -- A record of pgleap counts only if the login is its role's only member.
  FOR item IN SELECT oid, rolname FROM pg_roles WHERE oid = ANY (administered) OR {is_pgleaps} LOOP
    EXECUTE format('GRANT %I TO %I WITH ADMIN OPTION', item.rolname,
      CASE WHEN item.oid = ANY (administered) THEN administrator ELSE session_user END);
  END LOOP;
  EXECUTE format('COMMENT ON ROLE %I IS %L', administrator, memberships);
END
$revoke$
