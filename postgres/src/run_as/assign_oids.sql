-- In binary-upgrade mode, each type and relation needs given OIDs. A dump uses none below 16384.
DO $$
DECLARE
  setter regproc;
  id int := 16384;
BEGIN
  FOR setter IN SELECT oid FROM pg_proc WHERE proname ~ '^binary_upgrade_set_next_(pg_type|array|heap|toast|index)_'
  LOOP
    LOOP
      id := id - 1;
      EXIT WHEN id::oid NOT IN (SELECT oid FROM pg_type UNION ALL SELECT unnest(ARRAY[oid, relfilenode]) FROM pg_class);
    END LOOP;
    EXECUTE format('SELECT %s(%s)', setter, id);
  END LOOP;
END $$;
