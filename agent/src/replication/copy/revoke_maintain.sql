-- A dump of a version before 17 grants ALL, which now includes MAINTAIN.
DO $$
DECLARE command text;
BEGIN
  FOR command IN
    SELECT format(action, object, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM (
      SELECT 'REVOKE MAINTAIN ON %s FROM %s CASCADE', oid::regclass::text, relacl, relowner FROM pg_class
      UNION ALL
      SELECT 'ALTER DEFAULT PRIVILEGES FOR ROLE %s REVOKE MAINTAIN ON TABLES FROM %s',
        concat_ws(' IN SCHEMA ', defaclrole::regrole, nullif(defaclnamespace, 0)::regnamespace), defaclacl,
        CASE defaclnamespace WHEN 0 THEN defaclrole END
      FROM pg_default_acl
    ) AS granted(action, object, acl, owner), aclexplode(nullif(acl, '{}'))
    WHERE privilege_type = 'MAINTAIN' AND grantee IS DISTINCT FROM owner
  LOOP
    EXECUTE command;
  END LOOP;
END $$;
