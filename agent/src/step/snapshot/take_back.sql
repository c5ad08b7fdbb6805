-- Creates the event triggers that set_aside.sql has dropped.
DO $back$
DECLARE statements text := (
  SELECT obj_description(oid, 'pg_namespace') FROM pg_namespace
  WHERE nspname = current_setting('pgleap.aside') AND pg_get_userbyid(nspowner) = session_user);
BEGIN
  IF statements IS NOT NULL THEN
    EXECUTE format('DROP SCHEMA %I; DO %L', current_setting('pgleap.aside'), 'BEGIN ' || statements || ' END');
  END IF;
END
$back$
