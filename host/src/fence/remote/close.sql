-- Fences an open server as pgleap.fence describes, unless that is empty. The record has these keys:
--   operation   its name
--   logins      the roles that may still connect
--   readers     the databases that triggers protect, which become read-only by default instead of closed
--   is_lifting  they are no longer read-only by default
--   closed      the other databases
--   grants      their CONNECT privileges, each after the grant option that it needs; NULL is the owner
--   settings    the previous values of default_transaction_read_only
DO $close$
DECLARE
  wanted jsonb := nullif(current_setting('pgleap.fence'), '');
  login oid := quote_ident(session_user)::regrole;
  logins oid[] := ARRAY(SELECT oid FROM pg_roles WHERE oid = login OR wanted -> 'logins' ? oid::text);
  closed oid[] := '{}';
  grants jsonb[] := '{}';
  settings jsonb[] := '{}';
  grantors oid[];
  revokes text;
  database record;
  item record;
BEGIN
  IF wanted IS NULL THEN
    RETURN;
  END IF;
  SET LOCAL ROLE NONE;
  FOR database IN SELECT * FROM ({databases}) AS d ORDER BY oid LOOP
    IF wanted -> 'readers' ? database.oid::text THEN
      CONTINUE WHEN wanted @> '{"is_lifting": true}';
      settings := settings || ARRAY(
        SELECT jsonb_build_object('database', database.oid, 'role', role, 'value', (
          SELECT option_value FROM pg_db_role_setting, pg_options_to_table(setconfig)
          WHERE (setdatabase, setrole, option_name) = (database.oid, role, 'default_transaction_read_only')))
        FROM unnest(ARRAY[0, login]) AS role);
      -- Apply workers run as the login.
      EXECUTE format('ALTER DATABASE %1$I SET default_transaction_read_only = on;
        ALTER ROLE SESSION_USER IN DATABASE %1$I SET default_transaction_read_only = off', database.datname);
      CONTINUE;
    END IF;
    closed := closed || database.oid;
    grantors := ARRAY[database.datdba];
    revokes := '';
    -- CASCADE would spare the grants of a role that also has the grant option through a membership.
    FOR at IN 1 .. cardinality(database.acl) + 1 LOOP
      EXIT WHEN at > cardinality(grantors);
      FOR item IN SELECT * FROM aclexplode(nullif(database.acl, '{}'))
        WHERE privilege_type = 'CONNECT' AND grantor = grantors[at]
      LOOP
        grants := grants || jsonb_build_object('at', cardinality(grants), 'database', database.oid,
          'grantor', nullif(item.grantor, database.datdba), 'grantee', nullif(item.grantee, database.datdba),
          'is_grantable', item.is_grantable);
        revokes := format('SET LOCAL ROLE %s; REVOKE CONNECT ON DATABASE %I FROM %s;', item.grantor::regrole,
          database.datname, coalesce(nullif(item.grantee, 0)::regrole::text, 'PUBLIC')) || revokes;
        IF item.is_grantable AND item.grantee <> ALL (grantors) THEN
          grantors := grantors || item.grantee;
        END IF;
      END LOOP;
    END LOOP;
    EXECUTE format('%s SET LOCAL ROLE %s; GRANT CONNECT ON DATABASE %I TO %s; SET LOCAL ROLE NONE', revokes,
      database.datdba::regrole, database.datname, array_to_string(logins::regrole[], ', '));
  END LOOP;
  EXECUTE format('CREATE ROLE pgleap_fence; COMMENT ON ROLE pgleap_fence IS %L', '{"readers": []}' || wanted
    || jsonb_build_object('logins', logins, 'closed', closed, 'grants', grants, 'settings', settings));
END
$close$
