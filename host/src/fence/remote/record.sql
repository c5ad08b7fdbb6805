SELECT shobj_description(r.oid, 'pg_authid')::jsonb AS fence
FROM pg_roles r
-- From PostgreSQL 16 on, the creator of a role is its member, and CREATEROLE gives no power over the login.
WHERE r.rolname = 'pgleap_fence'
  AND (current_setting('server_version_num')::int < 160000
    OR NOT EXISTS (SELECT FROM pg_auth_members WHERE roleid = r.oid AND pg_get_userbyid(member) <> session_user))
