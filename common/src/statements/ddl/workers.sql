-- Before version 16, an apply worker runs users' constraints and index expressions as the owner of its subscription.
-- Each database's subscription therefore belongs to a role that is no superuser, and a member of the tables' owners.
-- For a superuser's tables it gets privileges instead. docs/design/ddl.md has the reasons.
--
-- From version 16 on, a worker acts as each table's owner, who gets the privileges that it has revoked from itself.

CREATE FUNCTION {schema}.worker_name() RETURNS name LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF {schema}.major() >= 16 OR {schema}.is_restricted() THEN RETURN NULL; END IF;
  RETURN {schema_name} || '_apply_' || (SELECT oid FROM pg_database WHERE datname = current_database());
END $$;

-- NULL until the cluster has subscribed.
CREATE FUNCTION {schema}.worker() RETURNS oid LANGUAGE sql STABLE AS $$
  SELECT to_regrole({schema}.worker_name()::text)::oid
$$;

-- As the owner of the subscription, users' code could point it to a publisher that sends a superuser's statements.
-- Before version 15, it could also grant that role to another one.
CREATE FUNCTION {schema}.refuse_worker(tag text, role name) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF pg_has_role(role, {schema}.worker(), 'MEMBER') AND NOT {schema}.is_superuser(role) THEN
    RAISE insufficient_privilege USING MESSAGE = format('pgleap: the role of the apply workers cannot run %s', tag);
  END IF;
END $$;

-- PostgreSQL gives a subscription only to a superuser. No other transaction sees the role as one.
CREATE FUNCTION {schema}.give_subscription(subscription name, role oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE is_worker boolean := role = {schema}.worker();
BEGIN
  IF is_worker THEN EXECUTE format('ALTER ROLE %s SUPERUSER', role::regrole); END IF;
  EXECUTE format('ALTER SUBSCRIPTION %I OWNER TO %s', subscription, role::regrole);
  IF is_worker THEN EXECUTE format('ALTER ROLE %s NOSUPERUSER', role::regrole); END IF;
END $$;

-- The privileges of a sequence after its owner has changed.
CREATE FUNCTION {schema}.with_owner(acl aclitem[], former oid, owner oid) RETURNS aclitem[]
LANGUAGE sql STABLE STRICT AS $$
  SELECT ARRAY(
    SELECT format('%s=%s/%s', nullif(holder, 0)::regrole, string_agg(letter, ''), giver::regrole)::aclitem
    FROM aclexplode(nullif(acl, '{}')) WITH ORDINALITY,
      LATERAL (
        SELECT CASE grantee WHEN former THEN owner ELSE grantee END,
          CASE grantor WHEN former THEN owner ELSE grantor END,
          CASE privilege_type WHEN 'SELECT' THEN 'r' WHEN 'UPDATE' THEN 'w' ELSE 'U' END
            || CASE WHEN is_grantable THEN '*' ELSE '' END
      ) AS item(holder, giver, letter)
    GROUP BY holder, giver ORDER BY min(ordinality))
$$;

-- The privileges of a relation, as they are without `lend_sequence`.
CREATE FUNCTION {schema}.real_acl(id oid, kind "char", acl aclitem[], owner oid) RETURNS aclitem[]
LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF kind <> 'S' THEN RETURN coalesce(acl, acldefault('r', owner)); END IF;
  acl := coalesce(acl, acldefault('s', owner));
  IF owner IS DISTINCT FROM {schema}.worker() THEN RETURN acl; END IF;
  RETURN {schema}.with_owner(acl, owner, {schema}.real_owner(id));
END $$;

-- That of its table, unless an operator has detached it meanwhile.
CREATE FUNCTION {schema}.real_owner(sequence oid) RETURNS oid LANGUAGE sql STABLE AS $$
  SELECT coalesce(
    (
      SELECT relowner FROM pg_depend JOIN pg_class t ON (t.tableoid, t.oid) = (refclassid, refobjid)
      WHERE (classid, objid) = (t.tableoid, sequence) AND deptype IN ('a', 'i')
    ),
    (SELECT oid FROM pg_authid WHERE rolname = {schema}.owner('pg_class'::regclass, sequence)))
$$;

CREATE FUNCTION {schema}.return_sequences() RETURNS void LANGUAGE plpgsql AS $$
DECLARE worker oid := {schema}.worker();
BEGIN
  IF worker IS NULL THEN RETURN; END IF;
  PERFORM {schema}.lend_sequence(oid, {schema}.real_owner(oid)) FROM pg_class WHERE relowner = worker AND relkind = 'S';
END $$;

CREATE FUNCTION {schema}.lend_to_owners(tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN
    SELECT oid::regclass AS name, relowner::regrole AS owner, privilege, number::int
    FROM pg_class, unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE}'::text[]) WITH ORDINALITY AS p(privilege, number)
    WHERE oid = ANY (tables) AND NOT relacl @> acldefault('r', relowner)
      AND NOT has_table_privilege(relowner, oid, privilege)
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', one.privilege, one.name, one.owner);
    PERFORM {schema}.note_lent(one.name, one.number, one.privilege);
  END LOOP;
END $$;

-- Returns the tables that it has changed.
CREATE FUNCTION {schema}.revoke_from_owners() RETURNS oid[] LANGUAGE plpgsql
SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE
  one record;
  tables oid[] := '{}';
BEGIN
  IF {schema}.major() < 16 OR {schema}.is_restricted() THEN RETURN tables; END IF;
  FOR one IN SELECT id, privilege, relowner FROM {schema}.take_lent() JOIN pg_class ON oid = id LOOP
    EXECUTE format('REVOKE %s ON %s FROM %s', one.privilege, one.id::regclass, one.relowner::regrole);
    tables := tables || one.id;
  END LOOP;
  RETURN tables;
END $$;

-- The roles of which the worker has to be a member for these tables.
CREATE FUNCTION {schema}.ordinary_owners(tables oid[]) RETURNS SETOF oid LANGUAGE sql STABLE AS $$
  SELECT r.oid
  FROM (SELECT DISTINCT relowner FROM pg_class WHERE oid = ANY (tables)) AS owners
    JOIN pg_database ON datname = current_database()
    JOIN pg_authid r ON r.oid = CASE WHEN relowner = to_regrole('pg_database_owner') THEN datdba ELSE relowner END
  WHERE NOT rolsuper
$$;

-- The objects that the rows of tables may use, each with the role that answers for that. It is the table's owner. A
-- superuser answers only for superusers' code, because any role can name an object that it must not use.
CREATE FUNCTION {schema}.code_of_rows() RETURNS TABLE (class oid, id oid, role oid) LANGUAGE sql STABLE AS $$
  WITH RECURSIVE code(class, id, role) AS (
    SELECT refclassid, refobjid, relowner
    FROM pg_depend
      LEFT JOIN pg_constraint k ON (k.tableoid, k.oid) = (classid, objid)
      LEFT JOIN pg_attrdef d ON (d.tableoid, d.oid) = (classid, objid)
      LEFT JOIN pg_attribute a ON (attrelid, attnum) = (adrelid, adnum)
      JOIN pg_class c ON c.oid = CASE classid WHEN 'pg_class'::regclass THEN objid ELSE coalesce(conrelid, adrelid) END
    WHERE refclassid = ANY ('{pg_proc, pg_operator, pg_opclass, pg_type}'::regclass[]) AND refobjid >= 16384
      AND relkind IN ('r', 'p', 'i') AND relpersistence = 'p' AND (adrelid IS NULL OR @attgenerated(a) <> '')
    UNION
    SELECT used_class, used, CASE WHEN rolsuper THEN coalesce(proowner, relowner, typowner, role) ELSE role END
    FROM code JOIN pg_authid r ON r.oid = role
      LEFT JOIN pg_proc p ON (p.tableoid, p.oid) = (class, id)
      LEFT JOIN pg_class c ON (c.tableoid, c.oid) = (class, id)
      LEFT JOIN pg_type t ON (t.tableoid, t.oid) = (class, id),
      {schema}.objects_used(class, id)
  )
  SELECT * FROM code WHERE id >= 16384
$$;

-- Gives the worker those roles' privileges on that code. Calling a function of a trusted language is no privilege,
-- unless it is SECURITY DEFINER.
CREATE FUNCTION {schema}.equip_for_code() RETURNS void LANGUAGE plpgsql
SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE
  worker regrole := {schema}.worker();
  schemas oid[];
  privilege text;
BEGIN
  IF worker IS NULL THEN RETURN; END IF;
  schemas := ARRAY(SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND {schema}.is_replicated(nspname));
  FOREACH privilege IN ARRAY ARRAY(
    WITH code AS (SELECT * FROM {schema}.code_of_rows())
    SELECT 'EXECUTE ON ' || CASE WHEN {schema}.major() > 10 THEN 'ROUTINE ' ELSE 'FUNCTION ' END || id::regprocedure
    FROM code JOIN pg_proc p ON (p.tableoid, p.oid) = (class, id) JOIN pg_language l ON l.oid = prolang
    WHERE pronamespace = ANY (schemas) AND NOT has_function_privilege(worker, id, 'EXECUTE')
      AND (lanpltrusted AND NOT prosecdef OR has_function_privilege(role, id, 'EXECUTE'))
    UNION
    SELECT 'SELECT ON ' || id::regclass FROM code JOIN pg_class c ON (c.tableoid, c.oid) = (class, id)
    WHERE relnamespace = ANY (schemas) AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
      AND NOT has_table_privilege(worker, id, 'SELECT') AND has_table_privilege(role, id, 'SELECT')
    UNION
    -- A function's text may look for names in any schema.
    SELECT 'USAGE ON SCHEMA ' || namespace::regnamespace
    FROM (
        SELECT DISTINCT CASE WHEN rolsuper THEN proowner ELSE role END
        FROM code JOIN pg_proc p ON (p.tableoid, p.oid) = (class, id) JOIN pg_authid r ON r.oid = role
        WHERE prolang > 13
      ) AS authors(role),
      unnest(schemas) AS namespace
    WHERE NOT has_schema_privilege(worker, namespace, 'USAGE') AND has_schema_privilege(role, namespace, 'USAGE')
  ) LOOP
    EXECUTE format('GRANT %s TO %s', privilege, worker);
  END LOOP;
END $$;

-- Gives the worker what it lacks to apply the changes of these tables. NULL stands for all.
CREATE FUNCTION {schema}.equip_worker(only_tables oid[]) RETURNS void LANGUAGE plpgsql
SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE
  worker regrole := {schema}.worker();
  tables oid[];
  statement text;
BEGIN
  PERFORM {schema}.watch_twins(only_tables);
  IF {schema}.major() >= 16 AND NOT {schema}.is_restricted() THEN
    PERFORM {schema}.lend_to_owners({schema}.logged(coalesce(only_tables,
      ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r' AND NOT relacl @> acldefault('r', relowner)))));
  END IF;
  IF worker IS NULL THEN RETURN; END IF;
  tables := {schema}.logged(coalesce(only_tables, ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r')));
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('REVOKE %s FROM %s', roleid::regrole, member::regrole) FROM pg_auth_members
    WHERE only_tables IS NULL
      AND (roleid = worker OR member = worker AND roleid NOT IN (SELECT {schema}.ordinary_owners(tables)))
    UNION ALL
    SELECT format('GRANT %s TO %s', owner::regrole, worker) FROM {schema}.ordinary_owners(tables) AS owner
    WHERE NOT EXISTS (SELECT FROM pg_auth_members WHERE roleid = owner AND member = worker)
  ) LOOP
    EXECUTE statement;
  END LOOP;
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('CONNECT ON DATABASE %I', current_database())
    WHERE NOT has_database_privilege(worker, current_database(), 'CONNECT')
    UNION
    SELECT 'USAGE ON SCHEMA ' || relnamespace::regnamespace FROM pg_class
    WHERE oid = ANY (tables) AND NOT has_schema_privilege(worker, relnamespace, 'USAGE')
    UNION
    -- Before version 15, only functions need these.
    SELECT 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE ON ' || oid::regclass FROM pg_class
    WHERE oid = ANY (tables) AND ({schema}.major() = 15 OR relnamespace <> '{schema}'::regnamespace)
      AND EXISTS (
        SELECT FROM unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE}'::text[]) AS privilege
        WHERE NOT has_table_privilege(worker, oid, privilege))
  ) LOOP
    EXECUTE format('GRANT %s TO %s', statement, worker);
  END LOOP;
  -- Only the owner of a sequence can apply TRUNCATE ... RESTART IDENTITY.
  PERFORM {schema}.lend_sequence(s.oid, wanted)
  FROM pg_depend JOIN pg_class s ON s.oid = objid JOIN pg_class t ON t.oid = refobjid,
    CAST(CASE WHEN pg_has_role(worker, t.relowner, 'USAGE') THEN t.relowner ELSE worker::oid END AS oid) AS wanted
  WHERE (classid, refclassid) = ('pg_class'::regclass, 'pg_class'::regclass) AND refobjid = ANY (tables)
    AND deptype IN ('a', 'i') AND s.relkind = 'S' AND s.relowner <> wanted;
  PERFORM {schema}.equip_for_code();
END $$;

-- After a replay, and before the rows that follow it.
CREATE FUNCTION {schema}.equip_worker_after(entry {schema}.ddl) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF entry.tag ~ '^(REVOKE|ALTER SCHEMA)$|(OWNED|EXTENSION)$' OR entry.facts ? 'definitions'
    OR {schema}.moves_sequence(entry)
  THEN
    PERFORM {schema}.equip_worker(NULL);
  ELSIF entry.facts ?| '{outlines,tables}' THEN
    PERFORM {schema}.equip_worker(ARRAY(
      SELECT unnest({schema}.with_descendants({schema}.relation(one -> 'name')))
      FROM jsonb_array_elements(entry.facts -> 'outlines') AS one
      UNION SELECT {schema}.relation(name) FROM jsonb_array_elements(entry.facts -> 'tables') AS name));
  ELSIF entry.tag ~ '^(CREATE|ALTER) ' THEN
    PERFORM {schema}.equip_for_code();
  END IF;
END $$;

-- OWNED BY requires that sequence and table have the same owner.
CREATE FUNCTION {schema}.moves_sequence(entry {schema}.ddl) RETURNS boolean LANGUAGE sql AS $$
  SELECT entry.tag = 'ALTER SEQUENCE' AND entry.statement ~* '\mOWNE[DR]\M'
$$;

-- When the cluster is about to subscribe, and regularly afterwards.
CREATE FUNCTION {schema}.confine_worker() RETURNS void LANGUAGE plpgsql {settings}
SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE
  name name := {schema}.worker_name();
  streams oid[];
BEGIN
  IF {schema}.is_restricted() THEN RETURN; END IF;
  -- The subscription of a cluster that has begun to accept writes names no slot.
  IF NOT EXISTS (SELECT FROM pg_subscription WHERE oid = {schema}.subscription() AND subslotname <> '') THEN
    RETURN;
  END IF;
  -- The monitor and a switchover may both get here, and concurrent GRANTs fail.
  LOCK {schema}.by_hand IN SHARE UPDATE EXCLUSIVE MODE;
  IF name IS NOT NULL AND {schema}.worker() IS NULL THEN
    -- A worker needs LOGIN, but is exempt from the limit. So a password that users' code sets is of no use.
    EXECUTE format(
      'CREATE ROLE %1$I LOGIN BYPASSRLS CONNECTION LIMIT 0; ALTER ROLE %1$I SET default_transaction_read_only = off',
      name);
  END IF;
  PERFORM {schema}.equip_worker(NULL);
  IF name IS NULL THEN RETURN; END IF;
  streams := ARRAY(SELECT id FROM {schema}.streams());
  PERFORM {schema}.give_subscription(subname, {schema}.worker())
  FROM pg_subscription WHERE oid = ANY (streams) AND subowner <> {schema}.worker();
  -- Before version 15, a worker ignores a change of the owner.
  PERFORM pg_terminate_backend(pid) FROM pg_stat_subscription JOIN pg_stat_activity USING (pid)
  WHERE subid = ANY (streams) AND usesysid <> {schema}.worker();
END $$;

-- Takes back all that `equip_worker` has given.
CREATE FUNCTION {schema}.release_worker() RETURNS void LANGUAGE plpgsql {settings}
SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
DECLARE
  worker regrole := {schema}.worker();
  statement text;
BEGIN
  PERFORM {schema}.revoke_from_owners(), {schema}.unwatch_twins(NULL);
  IF worker IS NULL THEN RETURN; END IF;
  LOCK {schema}.by_hand IN SHARE UPDATE EXCLUSIVE MODE;
  PERFORM {schema}.return_sequences();
  FOREACH statement IN ARRAY ARRAY(
    SELECT format('REVOKE %s FROM %s', roleid::regrole, member::regrole)
    FROM pg_auth_members WHERE worker IN (roleid, member)
    UNION ALL
    SELECT format('REVOKE ALL ON %s %s FROM %s',
      CASE WHEN classid = 'pg_class'::regclass THEN 'TABLE' WHEN type = 'aggregate' THEN 'FUNCTION' ELSE type END,
      identity, worker)
    FROM pg_shdepend, pg_identify_object(classid, objid, 0)
    WHERE refobjid = worker AND deptype = 'a'
      AND dbid IN (SELECT 0 UNION ALL SELECT oid FROM pg_database WHERE datname = current_database())
  ) LOOP
    EXECUTE statement;
  END LOOP;
END $$;
