-- The statements that complete the triggers of a database.
SELECT format(CASE WHEN t.tgrelid IS NULL
    THEN 'CREATE TRIGGER pgleap_fence BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s FOR EACH STATEMENT '
      'WHEN (to_regrole(''pgleap_fence'') IS NOT NULL) EXECUTE FUNCTION pgleap_fence.refuse_write()'
    ELSE 'ALTER TABLE ONLY %s ENABLE TRIGGER pgleap_fence' END, c.oid::regclass)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  LEFT JOIN pg_trigger t ON (tgrelid, tgname) = (c.oid, 'pgleap_fence')
WHERE c.oid >= 16384 AND relkind IN ('r', 'p') AND relpersistence <> 't' AND nspname !~ '^pgleap_[0-9a-f]{6}'
  AND coalesce(tgenabled, 'D') IN ('D', 'R') AND pg_has_role(relowner, 'USAGE')
UNION ALL
SELECT 'ALTER EVENT TRIGGER pgleap_fence ENABLE'
WHERE NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'pgleap_fence' AND evtenabled IN ('O', 'A'))
