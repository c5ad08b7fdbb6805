-- The statements that complete the triggers of a database. A table's owner may have used the name for another trigger.
SELECT CASE WHEN t.tgrelid IS NULL
    THEN format('CREATE TRIGGER %I BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s FOR EACH STATEMENT '
      'WHEN (to_regrole(''pgleap_fence'') IS NOT NULL) EXECUTE FUNCTION pgleap_fence.refuse_write()',
      concat('pgleap_fence',
        (SELECT '_' || md5(random()::text) FROM pg_trigger WHERE (tgrelid, tgname) = (c.oid, 'pgleap_fence'))),
      c.oid::regclass)
    ELSE format('ALTER TABLE ONLY %s ENABLE TRIGGER %I', c.oid::regclass, t.tgname) END
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  LEFT JOIN pg_trigger t ON (tgrelid, tgfoid) = (c.oid, to_regproc('pgleap_fence.refuse_write'))
WHERE c.oid >= 16384 AND relkind IN ('r', 'p') AND relpersistence <> 't' AND nspname !~ '^pgleap_[0-9a-f]{6}'
  AND coalesce(tgenabled, 'D') IN ('D', 'R') AND pg_has_role(relowner, 'USAGE')
UNION ALL
SELECT 'ALTER EVENT TRIGGER pgleap_fence ENABLE'
WHERE NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'pgleap_fence' AND evtenabled IN ('O', 'A'))
