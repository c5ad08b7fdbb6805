-- Why the server cannot be fenced, and the statement that helps. $1 has the roles that the fence admits.
SELECT format('the login cannot act as role "%s", which controls access to database "%s"',
    pg_get_userbyid(role), datname),
  format('GRANT %s TO %I', role::regrole, session_user)
FROM ({databases}) AS d,
  unnest(datdba || ARRAY(SELECT grantor FROM aclexplode(nullif(acl, '{}')) WHERE privilege_type = 'CONNECT')) AS role
WHERE NOT pg_has_role(role, CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)
UNION ALL
SELECT format('role "%s" has the privileges of role "%s", which the fence admits', r.rolname, l.rolname),
  format('REVOKE %I FROM %I', l.rolname, r.rolname)
FROM pg_roles r, pg_roles l
WHERE l.rolname::text = ANY ($1) AND r.rolname::text <> ALL ($1) AND r.rolcanlogin AND NOT r.rolsuper
  AND pg_has_role(r.oid, l.oid, 'USAGE')
UNION ALL
SELECT format('the login is not a member of role "%s"', role), format('GRANT %I TO %I', role, session_user)
FROM unnest('{pg_read_all_stats,pg_signal_backend}'::name[]) AS role WHERE NOT pg_has_role(role, 'USAGE')
UNION ALL
SELECT 'role "pgleap_fence" was not created by the login', 'DROP ROLE pgleap_fence'
WHERE to_regrole('pgleap_fence') IS NOT NULL AND ({record}) IS NULL
