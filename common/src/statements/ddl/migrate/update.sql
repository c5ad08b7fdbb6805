-- Replaces the functions of version 2 or later, on one cluster and in one transaction. It locks no table.

-- No event trigger may fire: pgleap's would run a mix of two versions, and a user's could write rows on the subscriber.
-- Other transactions never see them disabled.
DO $$
DECLARE
  one record;
  enable text := '';
BEGIN
  FOR one IN SELECT evtname, evtenabled FROM pg_event_trigger
    WHERE evtenabled <> 'D' AND evtevent <> 'login' AND pg_has_role(evtowner, 'USAGE')
  LOOP
    EXECUTE format('ALTER EVENT TRIGGER %I DISABLE', one.evtname);
    enable := enable || format('ALTER EVENT TRIGGER %I ENABLE %s;', one.evtname,
      CASE one.evtenabled WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' END);
  END LOOP;
  PERFORM set_config('pgleap.enable_event_triggers', enable, true);
  -- Locks the schema against DROP SCHEMA.
  EXECUTE format('COMMENT ON SCHEMA {schema} IS %L', obj_description('{schema}'::regnamespace, 'pg_namespace'));
END $$;

{functions}

-- A replaced function keeps its owner, and a new one has the default privileges.
DO $$
DECLARE one record;
BEGIN
  FOR one IN SELECT p.oid::regprocedure AS name, proowner, rolsuper, coalesce(proacl, acldefault('f', proowner)) AS acl
    FROM pg_proc p JOIN pg_roles r ON r.oid = proowner JOIN pg_namespace n ON n.oid = pronamespace
    WHERE strpos(nspname, {schema_name}) = 1 AND p.xmin::text = (txid_current() % 4294967296)::text
  LOOP
    IF NOT one.rolsuper AND pg_get_userbyid(one.proowner) <> current_user THEN
      RAISE 'function % does not belong to a superuser', one.name;
    END IF;
    EXECUTE coalesce((SELECT string_agg(format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE;', one.name,
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END), '')
      FROM aclexplode(one.acl) WHERE grantee <> one.proowner), '');
  END LOOP;
  PERFORM {schema}.share_sandbox();
  EXECUTE current_setting('pgleap.enable_event_triggers');
END $$;
