-- For version 1, until it can be replaced.
DO $$
DECLARE statement text;
BEGIN
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('DROP TRIGGER IF EXISTS %I ON %s', t.tgname, t.tgrelid::regclass)
    FROM pg_trigger t JOIN pg_proc p ON p.oid = t.tgfoid JOIN pg_class c ON c.oid = t.tgrelid
    WHERE p.pronamespace = '{schema}'::regnamespace AND c.relnamespace <> p.pronamespace AND c.relpersistence <> 't'
      AND t.tgparentid = 0
    UNION ALL
    SELECT DISTINCT format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', p.oid::regprocedure,
      CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM pg_proc p, aclexplode(coalesce(proacl, acldefault('f', proowner)))
    WHERE pronamespace = '{schema}'::regnamespace AND prorettype = 'trigger'::regtype AND grantee <> proowner
  ) LOOP
    EXECUTE statement;
  END LOOP;
END $$;
