-- One row. `breach` is a way through the fence, and `is_readable` a standby that accepts clients despite it.
SELECT fence ->> 'operation' AS fenced_for,
  coalesce(pg_is_in_recovery() AND fence -> 'readers' <> '[]', false) AS is_readable,
  CASE WHEN fence IS NOT NULL THEN coalesce(
    -- The server caches the memberships of one role.
    (SELECT format('role "%s" can connect to database "%s"', rolname, datname)
     FROM pg_roles r, LATERAL (
       SELECT datname FROM ({databases}) AS d
       WHERE NOT fence -> 'readers' ? d.oid::text AND has_database_privilege(r.oid, d.oid, 'CONNECT') LIMIT 1) AS d
     WHERE rolcanlogin AND NOT rolsuper AND NOT fence -> 'logins' ? r.oid::text LIMIT 1),
    (SELECT format('database "%s" is not read-only by default', datname) FROM pg_database d
     WHERE fence -> 'readers' ? d.oid::text AND NOT EXISTS (
       SELECT FROM pg_db_role_setting
       WHERE (setdatabase, setrole) = (d.oid, 0) AND 'default_transaction_read_only=on' = ANY (setconfig)) LIMIT 1))
  END AS breach
FROM (SELECT ({record}) OFFSET 0) AS saved(fence)
