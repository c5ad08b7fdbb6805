-- The functions and relations of extension $1. A change is the text before and after the object in a GRANT or REVOKE
-- that was run since the installation. A function that is not overloaded is recognized without its arguments.
SELECT id, object, CASE count(*) OVER (PARTITION BY name) WHEN 1 THEN name ELSE object END AS unique_name,
  (
    SELECT coalesce(jsonb_agg(
      CASE WHEN present.grantor IS NULL THEN ARRAY['REVOKE ' || privilege_type, 'FROM ' || role]
      ELSE ARRAY['GRANT ' || privilege_type, concat('TO ', role, CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)]
      END ORDER BY present.grantor NULLS FIRST), '[]')
    FROM aclexplode(nullif(coalesce(acl, standard), '{}')) AS present
      FULL JOIN aclexplode(nullif(coalesce(initprivs, standard), '{}')) AS initial
        USING (grantee, privilege_type, is_grantable),
      coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS role
    WHERE num_nulls(present.grantor, initial.grantor) = 1 AND grantee <> coalesce(present.grantor, initial.grantor)
      AND (grantee = 0 OR grantee IN (SELECT oid FROM pg_roles))
  ) AS changes
FROM (
    SELECT tableoid, oid, 'ROUTINE ' || oid::regprocedure, oid::regproc || '()', proacl, acldefault('f', proowner)
    FROM pg_proc
    UNION ALL
    SELECT tableoid, oid, 'TABLE ' || oid::regclass, oid::regclass::text, relacl, acldefault('r', relowner)
    FROM pg_class
  ) AS members(class, id, object, name, acl, standard)
  LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, id, 0)
WHERE (class, id) IN (
  SELECT classid, objid FROM pg_depend JOIN pg_extension e ON (refclassid, refobjid) = (e.tableoid, e.oid)
  WHERE deptype = 'e' AND extname = $1)
