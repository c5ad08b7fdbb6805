-- Removes what version 1 has, except the objects of base.sql. It runs within that version's replay, whose
-- function `run` is dropped by its caller.
DO $$
DECLARE statement text;
BEGIN
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('DROP EVENT TRIGGER %I', evtname)
    FROM pg_event_trigger WHERE strpos(evtname, '!' || {schema_name}) = 1
    UNION ALL
    SELECT format('DROP FUNCTION %s CASCADE', oid::regprocedure)
    FROM pg_proc
    WHERE pronamespace = '{schema}'::regnamespace AND proname NOT IN ('apply', 'policy', 'be_patient', 'run')
  ) LOOP
    EXECUTE statement;
  END LOOP;
END $$;
DROP TABLE {schema}.shared;
