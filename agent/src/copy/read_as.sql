-- The planner evaluates constant function calls in a table's indexes and statistics, so a query must not be planned as
-- superuser. validate/reader.rs explains the checks. A standby cannot create temporary functions, so these
-- are permanent.
DO $do$
DECLARE
  name text;
  owner oid;
  grantee regrole;
BEGIN
  FOR name IN
    SELECT oid::regprocedure FROM pg_proc
    WHERE pronamespace = to_regnamespace(current_setting('pgleap.schema')) AND proname ~ '^read_as_'
  LOOP
    EXECUTE 'DROP FUNCTION IF EXISTS ' || name;
  END LOOP;
  FOR owner IN
    SELECT DISTINCT relowner FROM pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'm') AND current_setting('pgleap.wanted')::boolean
  LOOP
    name := format('%s.read_as_%s', current_setting('pgleap.schema'), owner);
    EXECUTE format($create$CREATE FUNCTION %s(shape anyelement, query text, low tid, high tid)
      RETURNS SETOF anyelement LANGUAGE plpgsql SECURITY DEFINER AS $$
      BEGIN
        IF pg_catalog.current_setting('is_superuser') OPERATOR(pg_catalog.<>) 'on'
          OR pg_catalog.pg_get_userbyid('%s') OPERATOR(pg_catalog.<>) CURRENT_USER
        THEN
          RAISE insufficient_privilege USING MESSAGE = 'this function was altered, or called by another role';
        END IF;
        RETURN QUERY EXECUTE query USING low, high;
      END $$ $create$, name, owner);
    -- REVOKE also removes the dependencies that default privileges have recorded.
    FOR grantee IN SELECT DISTINCT a.grantee FROM pg_proc, aclexplode(nullif(proacl, '{}')) AS a
      WHERE oid = name::regproc AND a.grantee NOT IN (0, 10)
    LOOP
      EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s', name, grantee);
    END LOOP;
    -- See `drop_unused_readers` for why the owner has no dependency.
    UPDATE pg_proc SET proowner = owner, proacl = ARRAY[makeaclitem(10::oid, 10::oid, 'EXECUTE', false)]
    WHERE oid = name::regproc;
  END LOOP;
END $do$
