-- Drops the event triggers, and keeps the statements that create them in the comment of the schema pgleap.aside names.
-- Those of extensions and of the provider stay. A trigger whose owner may no longer create one goes to the login.
DO $aside$
DECLARE
  item record;
  statements text := '';
BEGIN
  FOR item IN
    SELECT e.*, format('CREATE EVENT TRIGGER %I ON %I %s EXECUTE FUNCTION %s()', evtname, evtevent,
      (SELECT 'WHEN TAG IN (' || string_agg(quote_literal(tag), ', ') || ')' FROM unnest(evttags) AS tag),
      evtfoid::regproc) AS definition, obj_description(e.oid, 'pg_event_trigger') AS comment
    FROM pg_event_trigger e
    WHERE pg_has_role(evtowner, 'USAGE')
      AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (e.tableoid, e.oid, 'e'))
  LOOP
    statements := statements || format(
      'BEGIN SET LOCAL ROLE %1$s; %2$s; SET LOCAL ROLE NONE; EXCEPTION WHEN insufficient_privilege THEN %2$s; END;
       ALTER EVENT TRIGGER %3$I %4$s; COMMENT ON EVENT TRIGGER %3$I IS %5$L;',
      item.evtowner::regrole, item.definition, item.evtname,
      CASE item.evtenabled WHEN 'A' THEN 'ENABLE ALWAYS' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'O' THEN 'ENABLE'
        ELSE 'DISABLE' END,
      item.comment);
    EXECUTE format('DROP EVENT TRIGGER %I', item.evtname);
  END LOOP;
  IF statements <> '' THEN
    EXECUTE format('CREATE SCHEMA %1$I; COMMENT ON SCHEMA %1$I IS %2$L', current_setting('pgleap.aside'), statements);
  END IF;
END
$aside$
