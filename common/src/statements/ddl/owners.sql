-- Replicates REASSIGN OWNED, which fires no event trigger, by sending the owners of objects.

-- The bootstrap superuser has no entries in pg_shdepend.
CREATE FUNCTION {schema}.owner(class oid, id oid) RETURNS name LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN pg_get_userbyid(coalesce((SELECT refobjid FROM pg_shdepend WHERE classid = class AND objid = id AND deptype = 'o'
    AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())), 10));
END $$;

-- The objects of this database whose owner ALTER can change.
CREATE FUNCTION {schema}.owned() RETURNS TABLE (class oid, id oid, owner oid, xmin xid) LANGUAGE sql STABLE AS $$
  SELECT classid, objid, refobjid, xmin FROM pg_shdepend
  WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND deptype = 'o' AND classid NOT IN (
    'pg_largeobject'::regclass, 'pg_extension'::regclass, 'pg_default_acl'::regclass, 'pg_user_mapping'::regclass, 'pg_subscription'::regclass)
$$;

CREATE FUNCTION {schema}.ownership(class oid, id oid) RETURNS jsonb LANGUAGE sql STABLE AS $$
  SELECT jsonb_build_object('address', to_jsonb(pg_identify_object_as_address(class, id, 0)), 'owner', {schema}.owner(class, id))
$$;

-- Sends the owners that have changed since the previous call, and the roles that still own something: objects of any
-- other role have gone to the bootstrap superuser. `uncertain` roles are treated as owners.
CREATE FUNCTION {schema}.send_owners(uncertain name[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE horizon xid := coalesce(({schema}.recall('owners', 0) ->> 'horizon')::xid, (SELECT xmin FROM pg_class WHERE oid = '{schema}.by_hand'::regclass));
BEGIN
  PERFORM {schema}.send('REASSIGN OWNED', NULL, '{}', jsonb_build_object(
    'owners', (SELECT jsonb_agg({schema}.ownership(class, id)) FROM {schema}.owned()
      WHERE CASE WHEN age(xmin) <= age(horizon) THEN {schema}.is_replicated((pg_identify_object(class, id, 0)).schema) END),
    'owning_roles', uncertain || ARRAY(SELECT DISTINCT pg_get_userbyid(owner) FROM {schema}.owned())), NULL);
END $$;

CREATE FUNCTION {schema}.send_changed_owners() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  horizon bigint := pg_snapshot_xmin(pg_current_snapshot())::text::bigint & 4294967295;
  -- An object may have been created and given to the bootstrap superuser in between, so statements count too.
  digest text := (SELECT concat_ws(' ', sum(hashtextextended(concat_ws(' ', class, id, owner), 0)),
    (SELECT count(*) FROM {schema}.ddl WHERE tag <> 'REASSIGN OWNED')) FROM {schema}.owned());
BEGIN
  IF {schema}.policy() <> 'carry' OR {schema}.recall('owners', 0) ->> 'digest' = digest THEN RETURN; END IF;
  -- No other DDL may commit between reading the owners and this transaction's commit.
  LOCK TABLE {schema}.ddl IN SHARE ROW EXCLUSIVE MODE NOWAIT;
  PERFORM {schema}.send_owners('{}');
  DELETE FROM {schema}.state WHERE pid = 0 AND key = 'owners';
  PERFORM {schema}.remember('owners', jsonb_build_object('digest', digest, 'horizon', horizon), 0);
EXCEPTION WHEN lock_not_available THEN NULL;
END $$;

-- Changing an owner runs no user's code.
CREATE FUNCTION {schema}.set_owner(class oid, id oid, owner name) RETURNS void LANGUAGE plpgsql AS $$
DECLARE object record := pg_identify_object(class, id, 0);
BEGIN
  -- A sequence that belongs to a column changes with its table.
  IF {schema}.owner(class, id) = owner OR NOT {schema}.is_replicated(object.schema) OR {schema}.is_local({schema}.key(class, id) || ': owner')
    OR object.type = 'sequence' AND EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = id AND refobjsubid > 0 AND deptype IN ('a', 'i'))
    OR class IN ('pg_extension'::regclass, 'pg_default_acl'::regclass, 'pg_user_mapping'::regclass) THEN RETURN; END IF;
  PERFORM {schema}.have_role(owner);
  EXECUTE format('ALTER %s %s OWNER TO %I', CASE object.type WHEN 'statistics object' THEN 'statistics' WHEN 'composite type' THEN 'type'
    ELSE replace(object.type, '-', ' ') END, object.identity, owner);
END $$;

CREATE FUNCTION {schema}.set_owners(facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  one jsonb;
  object record;
BEGIN
  FOR one IN SELECT * FROM jsonb_array_elements(facts -> 'owners') LOOP
    object := NULL;
    BEGIN
      object := pg_get_object_address(one #>> '{address,type}', ARRAY(SELECT jsonb_array_elements_text(one #> '{address,object_names}')),
        ARRAY(SELECT jsonb_array_elements_text(one #> '{address,object_args}')));
      -- Rolling back releases the lock that the lookup took.
      RAISE SQLSTATE 'PGLEB';
    EXCEPTION WHEN SQLSTATE 'PGLEB' THEN
      PERFORM {schema}.set_owner(object.classid, object.objid, one ->> 'owner');
    WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR invalid_parameter_value THEN
      -- The object exists only on the publisher.
      NULL;
    END;
  END LOOP;
  PERFORM {schema}.set_owner(class, id, pg_get_userbyid(10)) FROM {schema}.owned()
  WHERE facts ? 'owning_roles' AND NOT facts -> 'owning_roles' ? pg_get_userbyid(owner);
END $$;
