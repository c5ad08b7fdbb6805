-- The extension would also accept a schema that a user has created.
CREATE SCHEMA pglogical;
COMMENT ON SCHEMA pglogical IS 'Made by pgleap.';
CREATE EXTENSION pglogical;
INSERT INTO pglogical.node VALUES (1, 'this'), (2, 'other');
INSERT INTO pglogical.node_interface VALUES (1, 'this', 1, ''), (2, 'other', 2, ''), (3, 'requested', 2, '');
INSERT INTO pglogical.local_node VALUES (1, 1);

-- Without USAGE on the schema, a role cannot drop even a temporary table. But the functions check no privileges, and
-- the subscriber runs a row of table queue as superuser. Row security also stops pg_write_all_data.
DO $$
DECLARE name text;
BEGIN
  FOR name IN
    SELECT grantee::regrole::text FROM pg_default_acl, aclexplode(defaclacl)
    WHERE grantee <> 0 AND pg_get_userbyid(grantee) <> current_user
    UNION SELECT 'PUBLIC'
  LOOP
    EXECUTE format('REVOKE ALL ON SCHEMA pglogical FROM %1$s; REVOKE ALL ON ALL TABLES IN SCHEMA pglogical FROM %1$s; '
      'REVOKE ALL ON ALL FUNCTIONS IN SCHEMA pglogical FROM %1$s', name);
  END LOOP;
  FOR name IN SELECT oid::regclass FROM pg_class WHERE relnamespace = 'pglogical'::regnamespace AND relkind = 'r' LOOP
    EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', name);
  END LOOP;
END $$;
GRANT USAGE ON SCHEMA pglogical TO PUBLIC;
