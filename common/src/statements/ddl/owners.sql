-- Replicates REASSIGN OWNED and CLUSTER, which fire no event trigger, by sending their results.

-- The bootstrap superuser has no entries in pg_shdepend.
CREATE FUNCTION {schema}.owner(class oid, id oid) RETURNS name LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN pg_get_userbyid(coalesce(
    (
      SELECT refobjid FROM pg_shdepend
      WHERE classid = class AND objid = id AND deptype = 'o'
        AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
    ),
    10));
END $$;

-- Whether the other cluster lacks this role, or has another one in its place.
CREATE FUNCTION {schema}.is_own_role(role name) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT strpos(role, {schema_name} || '_apply_') = 1 OR {schema}.has_remote() AND {schema}.is_superuser(role)
$$;

-- The objects of this database whose owner ALTER can change.
CREATE FUNCTION {schema}.owned() RETURNS TABLE (class oid, id oid, owner oid, xmin xid) LANGUAGE sql STABLE AS $$
  SELECT classid, objid, refobjid, xmin
  FROM pg_shdepend
  WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND deptype = 'o'
    AND classid NOT IN ('pg_largeobject'::regclass, 'pg_extension'::regclass, 'pg_default_acl'::regclass,
      'pg_user_mapping'::regclass, 'pg_subscription'::regclass)
$$;

CREATE FUNCTION {schema}.ownership(class oid, id oid) RETURNS jsonb LANGUAGE sql STABLE AS $$
  -- Old minor releases cannot return the address of an event trigger.
  SELECT jsonb_build_object(
    'address', coalesce(
      (
        SELECT jsonb_build_object('type', 'event trigger', 'object_names', ARRAY[evtname], 'object_args', '[]'::jsonb)
        FROM pg_event_trigger WHERE tableoid = class AND oid = id
      ),
      to_jsonb(pg_identify_object_as_address(class, id, 0))),
    'owner', {schema}.owner(class, id))
$$;

-- The bootstrap superuser's objects whose owner ALTER can change, and whose catalog rows are not older than `horizon`.
CREATE FUNCTION {schema}.owned_by_bootstrap(horizon xid) RETURNS TABLE (class oid, id oid) LANGUAGE plpgsql AS $$
DECLARE catalog record;
BEGIN
  FOR catalog IN
    SELECT c.oid::regclass AS name, attname AS owner
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    WHERE c.oid < 16384 AND relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r' AND NOT relisshared
      AND attname ~ 'owner$' AND relname NOT IN ('pg_largeobject_metadata', 'pg_extension')
  LOOP
    RETURN QUERY
      EXECUTE format(
          'SELECT tableoid, oid FROM %s o WHERE oid >= 16384 AND %I = 10 AND age(xmin) <= age($1) %s AND NOT EXISTS ('
          'SELECT FROM pg_depend WHERE classid = o.tableoid AND objid = o.oid AND objsubid = 0 AND deptype = ''i'')',
          catalog.name, catalog.owner, CASE catalog.owner WHEN 'relowner' THEN 'AND relkind NOT IN (''i'', ''I'')' END)
        USING horizon;
  END LOOP;
END $$;

-- Sends the owners that may have changed since `send_changed_owners` last did. It names each object, because one that
-- only the subscriber has must keep its owner.
CREATE FUNCTION {schema}.send_owners() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  horizon xid := coalesce(({schema}.recall('owners', 0) ->> 'horizon')::xid,
    (SELECT xmin FROM pg_class WHERE oid = '{schema}.by_hand'::regclass));
BEGIN
  PERFORM {schema}.send('REASSIGN OWNED', NULL, '{}',
    jsonb_build_object(
      'owners', (
        SELECT jsonb_agg({schema}.ownership(class, id))
        FROM (
          SELECT class, id FROM {schema}.owned() WHERE age(xmin) <= age(horizon)
          UNION SELECT * FROM {schema}.owned_by_bootstrap(horizon) OFFSET 0
        ) AS changed
        WHERE {schema}.is_replicated((pg_identify_object(class, id, 0)).schema)
          AND NOT {schema}.is_own_role({schema}.owner(class, id))
      )),
    NULL);
END $$;

CREATE FUNCTION {schema}.send_changed_owners() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  horizon bigint := txid_snapshot_xmin(txid_current_snapshot()) & 4294967295;
  -- An object may have been created and given to the bootstrap superuser in between, so statements count too.
  digest text := (
    SELECT concat_ws(' ', sum(@hash(concat_ws(' ', class, id, owner))),
      (SELECT count(*) FROM {schema}.ddl WHERE tag NOT IN ('REASSIGN OWNED', 'CLUSTER', 'TRUNCATE')))
    FROM {schema}.owned()
  );
BEGIN
  IF {schema}.policy() <> 'carry' OR {schema}.recall('owners', 0) ->> 'digest' = digest THEN RETURN; END IF;
  -- No other DDL may commit between reading the owners and this transaction's commit.
  LOCK TABLE {schema}.ddl IN SHARE ROW EXCLUSIVE MODE NOWAIT;
  PERFORM {schema}.send_owners();
  DELETE FROM {schema}.state WHERE pid = 0 AND key = 'owners';
  PERFORM {schema}.remember('owners', jsonb_build_object('digest', digest, 'horizon', horizon), 0);
EXCEPTION WHEN lock_not_available THEN NULL;
END $$;

-- Changing an owner runs no user's code. `object` has its type and name, and `of_schema` is quoted.
CREATE FUNCTION {schema}.give(object text, of_schema text, owner name) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE format('ALTER %s OWNER TO %I', object, owner);
END $$;

CREATE FUNCTION {schema}.set_owner(class oid, id oid, owner name) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  object record;
  has_multirange_owners boolean := current_setting('server_version_num')::int < 170000;
BEGIN
  object := pg_identify_object(class, id, 0);
  -- A sequence that belongs to a column changes with its table. From version 17 on, so does a multirange with
  -- its range.
  IF {schema}.owner(class, id) = owner
    OR NOT {schema}.is_replicated(object.schema)
    OR {schema}.is_local({schema}.key(class, id) || ': owner')
    OR object.type = 'sequence' AND EXISTS (
      SELECT FROM pg_depend WHERE classid = class AND objid = id AND refobjsubid > 0 AND deptype IN ('a', 'i')
    )
    OR object.type = 'type' AND NOT has_multirange_owners
      AND EXISTS (SELECT FROM pg_type WHERE oid = id AND typtype = 'm')
    OR class IN ('pg_extension'::regclass, 'pg_default_acl'::regclass, 'pg_user_mapping'::regclass)
  THEN
    RETURN;
  END IF;
  IF {schema}.has_remote() THEN
    IF {schema}.is_powerful(owner) OR {schema}.is_powerful({schema}.owner(class, id)) THEN RETURN; END IF;
  END IF;
  PERFORM {schema}.have_role(owner);
  PERFORM {schema}.give(
    CASE object.type
      WHEN 'statistics object' THEN 'statistics'
      WHEN 'composite type' THEN 'type'
      ELSE replace(object.type, '-', ' ')
    END || ' ' || object.identity,
    object.schema, owner);
  PERFORM {schema}.set_owner(class, t.oid, set_owner.owner)
  FROM pg_depend d JOIN pg_type t ON t.oid = d.objid AND t.typtype = 'm'
  WHERE object.type = 'type' AND has_multirange_owners AND (d.classid, d.refclassid, d.refobjid) = (class, class, id);
END $$;

CREATE FUNCTION {schema}.set_owners(facts jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  one jsonb;
  object record;
BEGIN
  FOR one IN SELECT * FROM jsonb_array_elements(facts -> 'owners') LOOP
    object := NULL;
    BEGIN
      object := pg_get_object_address(one #>> '{address,type}',
        ARRAY(SELECT jsonb_array_elements_text(one #> '{address,object_names}')),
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
END $$;

-- Sends the indexes that have become those for CLUSTER since the previous call.
CREATE FUNCTION {schema}.send_clustered_indexes() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  known jsonb := coalesce({schema}.recall('clustered', 0), '[]');
  present oid[] := ARRAY(
    SELECT indexrelid FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE indisclustered AND relpersistence <> 't' AND indrelid >= 16384 AND relnamespace <> 'pg_toast'::regnamespace
      AND age(pg_index.xmin) <= (SELECT age(xmin) FROM pg_class WHERE oid = '{schema}.by_hand'::regclass)
    ORDER BY 1
  );
BEGIN
  IF to_jsonb(present) = known OR {schema}.policy() <> 'carry' THEN RETURN; END IF;
  PERFORM {schema}.remember('clustered', to_jsonb(present), 0);
  PERFORM {schema}.send('CLUSTER', NULL, '{}', jsonb_build_object('indexes', {schema}.names(array_agg(id))), NULL)
  FROM unnest(present) AS id WHERE NOT known @> to_jsonb(id) HAVING count(*) > 0;
END $$;

-- The rows stay in their order, so no user's code runs.
CREATE FUNCTION {schema}.set_clustered_indexes(names jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE statement text;
BEGIN
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('ALTER TABLE %s CLUSTER ON %I', indrelid::regclass, name ->> 1)
    FROM jsonb_array_elements(names) AS name JOIN pg_index ON indexrelid = {schema}.relation(name)
    WHERE NOT indisclustered
  ) LOOP
    EXECUTE statement;
  END LOOP;
END $$;

-- Drops the roles of postgres/src/run_as/read_as.sql that an agent has left behind,
-- unless another database needs them.
CREATE FUNCTION {schema}.drop_reader_roles() RETURNS void LANGUAGE plpgsql SET session_replication_role = replica AS $$
DECLARE name text;
BEGIN
  -- The agent may drop them meanwhile, and regprocedure and regrole would then print an OID.
  FOR name IN SELECT format('{schema}.%I(%s)', proname, oidvectortypes(proargtypes)) FROM pg_proc
    WHERE pronamespace = '{schema}'::regnamespace AND proname ~ '^read_as_'
  LOOP
    EXECUTE 'DROP FUNCTION IF EXISTS ' || name;
  END LOOP;
  FOR name IN SELECT quote_ident(rolname) FROM pg_authid r
    WHERE strpos(rolname, {schema_name} || '_read_') = 1
      AND NOT EXISTS (SELECT FROM pg_shdepend WHERE refobjid = r.oid)
  LOOP
    EXECUTE 'DROP ROLE IF EXISTS ' || name;
  END LOOP;
END $$;

-- The agent compares tables through functions that belong to their owners. No dependency records that: it would make
-- DROP ROLE fail, and REASSIGN OWNED by anyone but a superuser. pg_dump fails at a function whose owner is gone, so
-- this drops those. DROP OWNED usually precedes DROP ROLE, so it also takes those of roles that no longer own a table.
CREATE FUNCTION {schema}.drop_unused_readers(after_drop_owned boolean) RETURNS void LANGUAGE plpgsql
SET lock_timeout = '100ms' SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE name text;
BEGIN
  FOREACH name IN ARRAY ARRAY(
    SELECT p.oid::regprocedure::text FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
    WHERE (proname ~ '^read_as_' AND nspname = {schema_name} OR proname ~ '^pgleap_read' AND nspname ~ '^pg_temp_')
      AND NOT EXISTS (SELECT FROM pg_shdepend WHERE (classid, objid, refobjid) = (p.tableoid, p.oid, proowner))
      AND proowner >= 16384 AND NOT EXISTS (SELECT FROM pg_authid r WHERE r.oid = proowner
        AND (NOT after_drop_owned OR EXISTS (SELECT FROM pg_class WHERE relowner = r.oid AND relkind IN ('r', 'm')))))
  LOOP
    BEGIN
      EXECUTE 'DROP FUNCTION ' || name;
    EXCEPTION WHEN OTHERS THEN
      -- `maintain` tries again.
      RAISE LOG 'pgleap: could not drop function %: %', name, SQLERRM;
    END;
  END LOOP;
END $$;
