-- Without this, a query with enable_seqscan = off can be compiled in each call, which takes longer than running it.
DO $$
DECLARE name regprocedure;
BEGIN
  FOR name IN
    SELECT oid FROM pg_proc
    WHERE pronamespace = to_regnamespace('{schema}') AND 'row_security=off' = ANY (proconfig)
      AND 'jit=off' <> ALL (proconfig)
  LOOP
    EXECUTE format('ALTER FUNCTION %s SET jit = off', name);
  END LOOP;
END $$;
