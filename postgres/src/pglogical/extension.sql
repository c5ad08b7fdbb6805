-- The extension would also accept a schema that a user has created.
CREATE SCHEMA pglogical;
COMMENT ON SCHEMA pglogical IS 'Made by pgleap.';
CREATE EXTENSION pglogical;
INSERT INTO pglogical.node VALUES (1, 'this'), (2, 'other');
INSERT INTO pglogical.node_interface VALUES (1, 'this', 1, ''), (2, 'other', 2, ''), (3, 'requested', 2, '');
INSERT INTO pglogical.local_node VALUES (1, 1);

-- pgleap reads the state of the subscription from a label, so these two keep it up to date, also when an operator calls
-- them. Like a native subscription, one without a slot cannot be enabled.
ALTER FUNCTION pglogical.alter_subscription_enable(name, boolean) RENAME TO enable_without_label;
ALTER FUNCTION pglogical.alter_subscription_disable(name, boolean) RENAME TO disable_without_label;

CREATE FUNCTION pglogical.alter_subscription_enable(subscription_name name, immediate boolean DEFAULT false)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  UPDATE pg_shseclabel SET label = (label::jsonb || '{"enabled": true}')::text
  WHERE classoid = 0 AND CASE WHEN provider = {label} THEN label::jsonb ->> 'slot' IS NOT NULL END;
  IF NOT FOUND THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'cannot enable subscription that does not have a slot name';
  END IF;
  RETURN pglogical.enable_without_label($1, $2);
END $$;

CREATE FUNCTION pglogical.alter_subscription_disable(subscription_name name, immediate boolean DEFAULT false)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  UPDATE pg_shseclabel SET label = (label::jsonb || '{"enabled": false}')::text
  WHERE classoid = 0 AND provider = {label};
  RETURN pglogical.disable_without_label($1, $2);
END $$;

ALTER EXTENSION pglogical ADD FUNCTION pglogical.alter_subscription_enable(name, boolean);
ALTER EXTENSION pglogical ADD FUNCTION pglogical.alter_subscription_disable(name, boolean);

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
