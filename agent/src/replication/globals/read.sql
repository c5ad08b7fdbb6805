-- One row for each entry of `State`: key and value as serde reads them, and the grantors. It is one statement,
-- so that all rows come from one snapshot of the catalogs.
WITH roles AS (
  SELECT oid, rolname, rolbypassrls, rolcanlogin, rolconnlimit, rolcreatedb, rolcreaterole, rolinherit, rolpassword,
    rolreplication, rolsuper, rolvaliduntil
  FROM {roles} AND rolname !~ '^pgleap_[0-9a-f]{6}(_|$)'
),
users AS (SELECT * FROM roles WHERE rolname !~ '^pg_'),
databases AS (
  SELECT oid, datname, datacl, datconnlimit, datdba FROM {databases} AND datname <> 'template0' AND datconnlimit <> -2
)
SELECT json_build_object('Role', rolname), json_build_object('Oid', oid::bigint), NULL::text[]
FROM users
UNION ALL
SELECT json_build_object('Property', json_build_array(rolname, p.name)), p.value, NULL
FROM users u
  LEFT JOIN pg_shdescription d ON d.objoid = u.oid AND d.classoid = 'pg_authid'::regclass
  CROSS JOIN LATERAL (
    VALUES ('Superuser', rolsuper, '"On"'::json), ('NoInherit', NOT rolinherit, '"On"'),
      ('CreateRole', rolcreaterole, '"On"'), ('CreateDb', rolcreatedb, '"On"'), ('Login', rolcanlogin, '"On"'),
      ('Replication', rolreplication, '"On"'), ('BypassRls', rolbypassrls, '"On"'),
      ('ConnectionLimit', rolconnlimit <> -1, json_build_object('Number', rolconnlimit)),
      ('ValidUntil', rolvaliduntil <> 'infinity', json_build_object('Text', rolvaliduntil::text)),
      ('Password', rolpassword IS NOT NULL, json_build_object('Text', rolpassword)),
      ('Comment', d.description IS NOT NULL, json_build_object('Text', d.description))
  ) AS p(name, present, value)
WHERE p.present
UNION ALL
-- The columns inherit_option and set_option exist from PostgreSQL 16 on.
SELECT json_build_object('Membership', json_build_object('role', r.rolname, 'member', u.rolname)),
  json_build_object(
    'Membership', json_build_object(
      'admin', bool_or(m.admin_option),
      'inherit', bool_or(coalesce((j ->> 'inherit_option')::boolean, u.rolinherit)),
      'set', bool_or(coalesce((j ->> 'set_option')::boolean, true)))),
  array_agg(pg_get_userbyid(m.grantor)::text) FILTER (WHERE j ? 'set_option')
FROM pg_auth_members m CROSS JOIN to_jsonb(m) AS j JOIN roles r ON r.oid = m.roleid JOIN roles u ON u.oid = m.member
WHERE r.rolname !~ '^pg_' OR u.rolname !~ '^pg_'
GROUP BY r.rolname, u.rolname
UNION ALL
-- Without the settings of the fence, and those that pgleap gives its logins.
SELECT json_build_object('Setting', json_build_object('role', r.rolname, 'database', d.datname, 'name', name)),
  json_build_object('Text', value), NULL
FROM pg_db_role_setting s
  CROSS JOIN pg_options_to_table(s.setconfig) AS entry(name, value)
  LEFT JOIN roles r ON r.oid = s.setrole
  LEFT JOIN databases d ON d.oid = s.setdatabase
WHERE (s.setrole = 0 OR r.oid IS NOT NULL) AND (s.setdatabase = 0 OR d.oid IS NOT NULL)
  AND name NOT IN ('pgleap.closed', 'pgleap.found')
  AND (name, value) NOT IN (('wal_sender_timeout', '1441min'), ('default_transaction_read_only', 'fal'))
  AND NOT (
    s.setdatabase <> 0 AND name = 'default_transaction_read_only'
    AND (s.setrole = 0 OR EXISTS (SELECT FROM unnest(s.setconfig) AS mark WHERE mark LIKE 'pgleap.closed=%')))
UNION ALL
SELECT json_build_object('DatabaseOwner', datname), json_build_object('Role', pg_get_userbyid(datdba)), NULL
FROM databases
UNION ALL
SELECT json_build_object('DatabaseLimit', datname), json_build_object('Number', datconnlimit), NULL
FROM databases WHERE datconnlimit <> -1
UNION ALL
SELECT json_build_object(
    'DatabasePrivilege', json_build_object('database', datname, 'grantee', r.rolname, 'privilege', a.privilege_type)),
  json_build_object('Privilege', json_build_object('grantable', bool_or(a.is_grantable))),
  array_agg(pg_get_userbyid(a.grantor)::text) FILTER (WHERE a.grantor <> datdba)
FROM databases d
  CROSS JOIN aclexplode(coalesce(d.datacl, acldefault('d', d.datdba))) AS a
  LEFT JOIN roles r ON r.oid = a.grantee
WHERE a.grantee = 0 OR r.oid IS NOT NULL
GROUP BY datname, r.rolname, a.privilege_type
UNION ALL
SELECT json_build_object('DatabaseReadOnly', datname), json_build_object('Text', value), NULL
FROM databases d
  JOIN pg_db_role_setting s ON s.setdatabase = d.oid AND s.setrole = 0
  CROSS JOIN pg_options_to_table(s.setconfig) AS entry(name, value)
WHERE name = CASE WHEN EXISTS (SELECT FROM unnest(s.setconfig) AS mark WHERE mark LIKE 'pgleap.closed=%')
  THEN 'pgleap.found' ELSE 'default_transaction_read_only' END
UNION ALL
SELECT json_build_object('Tablespace', spcname), '"On"', NULL FROM pg_tablespace
UNION ALL
SELECT json_build_object('TablespacePrivilege', json_build_object('tablespace', spcname, 'grantee', r.rolname)),
  json_build_object('Privilege', json_build_object('grantable', bool_or(a.is_grantable))),
  array_agg(pg_get_userbyid(a.grantor)::text) FILTER (WHERE a.grantor <> spcowner)
FROM pg_tablespace CROSS JOIN aclexplode(spcacl) AS a LEFT JOIN roles r ON r.oid = a.grantee
WHERE a.grantee <> spcowner AND (a.grantee = 0 OR r.oid IS NOT NULL)
GROUP BY spcname, r.rolname
UNION ALL
-- The bootstrap superuser counts as the owner of all parameters.
SELECT json_build_object(
    'ParameterPrivilege', json_build_object('parameter', parname, 'grantee', r.rolname, 'privilege', a.privilege_type)),
  json_build_object('Privilege', json_build_object('grantable', bool_or(a.is_grantable))),
  array_agg(pg_get_userbyid(a.grantor)::text) FILTER (WHERE a.grantor <> 10)
FROM {parameters} CROSS JOIN aclexplode(paracl) AS a LEFT JOIN roles r ON r.oid = a.grantee
WHERE a.grantee <> 10 AND (a.grantee = 0 OR r.oid IS NOT NULL)
GROUP BY parname, r.rolname, a.privilege_type
