-- The statements that give another database this one's schema public, whatever its version and provider.
SELECT statement FROM (
  SELECT 0, 'DROP SCHEMA IF EXISTS public' WHERE to_regnamespace('public') IS NULL
  UNION ALL
  SELECT steps.* FROM pg_namespace n, LATERAL (
    VALUES (1, 'CREATE SCHEMA IF NOT EXISTS public'),
      (2, format('ALTER SCHEMA public OWNER TO %s', nspowner::regrole)),
      (3, format('COMMENT ON SCHEMA public IS %L', obj_description(n.oid, 'pg_namespace'))),
      (4, $revoke$DO $$ BEGIN
        EXECUTE concat('REVOKE ALL ON SCHEMA public FROM PUBLIC', (
          SELECT string_agg(DISTINCT ', ' || grantee::regrole, '') FROM pg_namespace, aclexplode(nullif(nspacl, '{}'))
          WHERE nspname = 'public' AND grantee NOT IN (0, nspowner)), ' CASCADE');
      END $$ $revoke$)
    UNION ALL
    SELECT 5, format('GRANT %s ON SCHEMA public TO %s %s', privilege_type,
      CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
      CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END)
    FROM aclexplode(nullif(nspacl, '{}')) WHERE grantee <> nspowner
  ) AS steps
  WHERE nspname = 'public'
) AS steps(stage, statement)
ORDER BY stage
