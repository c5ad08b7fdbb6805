-- For both clusters of an operation with a remote node: refuses the statements that would need a superuser on either.

CREATE OR REPLACE FUNCTION {schema}.has_remote() RETURNS boolean LANGUAGE sql STABLE AS 'SELECT true';

CREATE FUNCTION {schema}.refuse(tag text, reason text, hint text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  RAISE EXCEPTION USING ERRCODE = 'PGLEA',
    MESSAGE = format('pgleap: this %s cannot be replicated during the upgrade of a managed server: %s', tag, reason),
    HINT = coalesce(hint, 'Run it after the upgrade has finished.');
END $$;

-- A provider runs CREATE EXTENSION as its superuser, on behalf of the session's role.
CREATE FUNCTION {schema}.acting_role(tag text, role name) RETURNS name LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN tag LIKE '% EXTENSION' AND {schema}.is_restricted() AND {schema}.is_superuser(role)
    THEN coalesce(nullif(current_setting('role'), 'none')::name, session_user) ELSE role END
$$;

CREATE FUNCTION {schema}.check_statement(tag text, source jsonb, role name, objects jsonb, tables oid[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE on_both constant text := 'Have the operator run it on both clusters, after SET pgleap.local = on.';
BEGIN
  IF tag LIKE '% EXTENSION' THEN
    PERFORM {schema}.refuse(tag, 'the extension needs a superuser, or may write rows', on_both)
    WHERE tag = 'ALTER EXTENSION' OR tables <> '{}' OR {old_major} < 13 OR EXISTS (
      SELECT FROM jsonb_array_elements(objects) AS o JOIN pg_extension e ON e.oid = (o ->> 1)::oid
        JOIN pg_available_extension_versions v ON (v.name, v.version) = (extname, extversion)
      WHERE superuser AND to_jsonb(v) -> 'trusted' IS DISTINCT FROM 'true');
  ELSIF tag IN ('CREATE USER MAPPING', 'ALTER USER MAPPING') THEN
    PERFORM {schema}.refuse(tag, 'only a superuser can read its options', on_both);
  ELSIF tag = 'DROP OWNED' THEN
    -- It would drop the sandbox.
    PERFORM {schema}.refuse(tag, 'it names the role that runs it', 'Run it as another member of that role.')
    FROM regexp_matches(source ->> 'statement', '(?:"[^"]*")+|[^,\s]+', 'g') AS word
    WHERE {schema}.unquoted(word[1]) IN (role, 'current_user', 'current_role', 'session_user');
  ELSIF tag ~ '^(ALTER TYPE|GRANT|REVOKE|COMMENT)$' AND {old_major} < 12 THEN
    -- See `defer`.
    IF tag = 'ALTER TYPE' AND source ->> 'outline' ~* '\mADD\s+VALUE\M' THEN
      PERFORM {schema}.remember(format('labels %s %s', txid_current(), objects -> 0), 'true');
    ELSE
      PERFORM {schema}.refuse(tag, 'PostgreSQL 11 cannot add a value in a transaction', 'Commit the new value first.')
      FROM jsonb_array_elements(objects) AS o WHERE {schema}.recall(format('labels %s %s', txid_current(), o)) = 'true';
    END IF;
  END IF;
  IF {schema}.is_superuser(role) THEN
    PERFORM {schema}.refuse(tag, format('role "%s" does not have the same privileges on the other cluster', role),
      'Run it as the owner of the object, for example after SET ROLE.');
  END IF;
  IF source ->> 'outline' ~* '\m(OWNER\s+TO|AUTHORIZATION)\M' THEN
    PERFORM {schema}.refuse(tag, format('role "%s" cannot own objects on the other cluster', owner),
      'Choose an ordinary role.')
    FROM jsonb_array_elements(objects) AS o, {schema}.owner((o ->> 0)::oid, (o ->> 1)::oid) AS owner
    WHERE {schema}.is_superuser(owner) AND source ->> 'statement' !~* 'pg_database_owner';
  END IF;
END $$;

-- pgleap's login has to have the privileges of whoever owns these relations and their schemas.
CREATE FUNCTION {schema}.check_owners(tag text, relations oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.refuse(tag, format('role "%s" is not a member of role "%s"', current_user, pg_get_userbyid(owner)),
    format('Have an administrator run GRANT %s TO %I.', owner::regrole, current_user))
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace,
    unnest(ARRAY[relowner, CASE WHEN NOT has_schema_privilege(n.oid, 'USAGE') THEN nspowner END]) AS owner
  WHERE c.oid = ANY (relations) AND relkind IN ('r', 'p', 'm', 'S') AND NOT pg_has_role(owner, 'USAGE');
END $$;

CREATE FUNCTION {schema}.check_relations(tag text, relations oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.check_owners(tag, relations);
  PERFORM {schema}.refuse(tag, format(reason, c.oid::regclass), hint)
  FROM pg_class c, LATERAL (
    SELECT 'table %s forces row-level security on its owner', NULL WHERE relrowsecurity AND relforcerowsecurity
    UNION ALL
    SELECT 'a trigger of table %s would fire again for replicated rows', 'Use ENABLE TRIGGER without ALWAYS or REPLICA.'
    FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R') AND NOT {schema}.is_own_trigger(tgfoid)
      AND NOT EXISTS (
        SELECT FROM pg_depend JOIN pg_extension e ON (e.tableoid, e.oid) = (refclassid, refobjid)
        WHERE (classid, objid, deptype, extname) = ('pg_proc'::regclass, tgfoid, 'e', 'pg_repack'))
    UNION ALL
    SELECT 'the owner of table %s could not copy its rows', 'Leave SELECT and INSERT to the owner.'
    WHERE NOT (has_table_privilege(relowner, c.oid, 'SELECT') AND has_table_privilege(relowner, c.oid, 'INSERT'))
  ) AS obstacle(reason, hint)
  WHERE c.oid = ANY (relations) AND relkind IN ('r', 'p');
END $$;

-- Waits for the commit, because migrations often add a table's key in a statement of its own.
CREATE FUNCTION {schema}.check_keys() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} AS $$
DECLARE
  tables oid[] := {schema}.logged(ARRAY(
    SELECT unnest({schema}.with_descendants(id::oid)) FROM jsonb_array_elements_text(NEW.facts -> 'check_keys') AS id));
BEGIN
  PERFORM {schema}.refuse(NEW.tag, format('table %s has %s and no primary key', t::regclass, cause),
    'Add a primary key in the same transaction.')
  FROM unnest(tables) AS t, LATERAL (
    SELECT 'a column of type ' || typname FROM {schema}.incomparable_types(ARRAY[t])
    UNION ALL SELECT 'generated columns' WHERE {schema}.unpublishable(ARRAY[t]) <> '{}'
  ) AS found(cause);
  RETURN NULL;
END $$;

-- Refuses if the other cluster could not resynchronize these tables.
CREATE FUNCTION {schema}.check_partitions(tag text, tables oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF tables = '{}' THEN RETURN; END IF;
  PERFORM {schema}.refuse_untrusted_partitions(tables, '{}',
    EXISTS (SELECT FROM unnest(tables) AS t WHERE {schema}.has_other_owner(t)));
EXCEPTION WHEN raise_exception THEN
  PERFORM {schema}.refuse(tag,
    format('to copy table %s, pgleap would run %s', tables[1]::regclass, substring(SQLERRM FROM 'run (.*) as super')),
    NULL);
END $$;

-- Adjusts the result of `plan_replay`, so that no rows are sent.
CREATE FUNCTION {schema}.plan_without_rows(tag text, relations oid[], INOUT copy oid[], INOUT facts jsonb)
LANGUAGE plpgsql AS $$
BEGIN
  IF tag IN ('CREATE MATERIALIZED VIEW', 'REFRESH MATERIALIZED VIEW') THEN
    copy := ARRAY(SELECT oid FROM pg_class WHERE oid = ANY (relations) AND relispopulated);
    facts := facts - 'later' - 'differs';
    PERFORM {schema}.refuse(tag, format('the other cluster would call volatile function %s again', p.oid::regprocedure),
      'If the function only reads, declare it STABLE.')
    FROM regexp_matches({schema}.queries_of(copy[1]), ':(?:funcid|opfuncid) (\d+)', 'g') AS f(id)
      JOIN pg_proc p ON p.oid = f.id[1]::oid
    WHERE provolatile = 'v';
    RETURN;
  END IF;
  IF EXISTS (SELECT FROM unnest(copy) AS t WHERE pg_relation_size(t) > 0) THEN
    PERFORM {schema}.refuse(tag, 'its table would have to be copied, and automatic resynchronization is disabled', NULL)
    WHERE NOT {schema}.resyncs_automatically();
    facts := facts || '{"too_large": true}';
    PERFORM {schema}.check_partitions(tag, copy);
  ELSIF tag = 'CREATE TABLE' THEN
    PERFORM {schema}.check_partitions(tag, {schema}.logged(relations));
  END IF;
  copy := '{}';
  facts := facts - 'empty' - 'referenced';
  IF tag ~ '^(CREATE|ALTER) TABLE|^SELECT INTO|^CREATE SCHEMA' THEN
    facts := facts || jsonb_build_object('check_keys', relations);
  END IF;
END $$;

-- The query trees of a materialized view and of the plain views that it reads.
CREATE FUNCTION {schema}.queries_of(view oid) RETURNS text LANGUAGE sql STABLE AS $$
  WITH RECURSIVE used(id) AS (
    SELECT view
    UNION SELECT c.oid FROM used JOIN pg_rewrite r ON ev_class = id
      JOIN pg_depend ON (classid, objid) = (r.tableoid, r.oid)
      JOIN pg_class c ON (c.tableoid, c.oid) = (refclassid, refobjid) AND relkind = 'v')
  SELECT string_agg(ev_action::text, ' ') FROM used JOIN pg_rewrite ON ev_class = id AND ev_type = '1'
$$;

-- Has the subscriber resynchronize the table, or refresh the materialized view.
CREATE OR REPLACE FUNCTION {schema}.send_rows(relation oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE facts jsonb := jsonb_build_object('object', relation::regclass);
BEGIN
  IF (SELECT relkind = 'm' FROM pg_class WHERE oid = relation) THEN
    PERFORM {schema}.send('REFRESH MATERIALIZED VIEW', NULL,
      coalesce(jsonb_strip_nulls(nullif(current_setting('pgleap.caller_settings', true), '')::jsonb), '{}'),
      facts || jsonb_build_object('refresh', {schema}.names(ARRAY[relation]) -> 0,
        'is_quick', clock_timestamp() < statement_timestamp() + interval '1 s'),
      NULL);
  ELSE
    PERFORM {schema}.send('ALTER TABLE', NULL, '{}',
      facts || jsonb_build_object('too_large', true, 'outlines', {schema}.outlines(ARRAY[relation])), NULL);
    DELETE FROM {schema}.state WHERE pid = 0 AND key = 'unpublished ' || relation;
  END IF;
END $$;

-- A remote subscriber cannot suspend the foreign key; see obstacles.sql.
CREATE OR REPLACE FUNCTION {schema}.announce_truncate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} AS $$
BEGIN
  PERFORM {schema}.refuse('TRUNCATE',
    format('%s table %s references table %s', CASE relkind WHEN 'p' THEN 'partitioned' ELSE 'unlogged' END,
      conrelid::regclass, confrelid::regclass),
    'Delete its rows instead.')
  FROM pg_class c JOIN pg_constraint ON conrelid = c.oid
  WHERE (relkind = 'p' OR relpersistence = 'u') AND confrelid = TG_RELID AND NOT {schema}.is_subscriber();
  RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION {schema}.watch_forced(tables oid[]) RETURNS void LANGUAGE sql AS '';
