-- Decides which statements stay on one cluster. Any role can set `pgleap.local` and `pgleap.applying`.

-- The scripts in remote/ replace these four: whether either cluster is remote, whether this one is, the role that has
-- all of pgleap's privileges, and the value of `pgleap.local`.
CREATE FUNCTION {schema}.has_remote() RETURNS boolean LANGUAGE sql STABLE AS 'SELECT false';
CREATE FUNCTION {schema}.is_restricted() RETURNS boolean LANGUAGE sql STABLE AS 'SELECT false';
CREATE FUNCTION {schema}.administrator() RETURNS oid LANGUAGE sql STABLE AS 'SELECT 10::oid';
CREATE FUNCTION {schema}.local_mode() RETURNS text LANGUAGE sql STABLE AS $$
  SELECT current_setting('pgleap.local', true)
$$;

-- On a remote node, pgleap's login counts as one.
CREATE FUNCTION {schema}.is_superuser(role text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN EXISTS (SELECT FROM pg_authid WHERE rolname = role::name AND (rolsuper OR oid = {schema}.administrator()));
END $$;

-- Whether this is a superuser's session or an apply worker, in which a replay can run.
CREATE FUNCTION {schema}.may_replay() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ({schema}.is_superuser(session_user) OR session_user = {schema}.worker_name()) IS TRUE
    AND (current_setting('session_replication_role') = 'replica' OR {schema}.is_subscriber());
END $$;

CREATE FUNCTION {schema}.is_privileged() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN {schema}.is_superuser(coalesce(nullif(current_setting('role'), 'none'), session_user))
    OR {schema}.may_replay();
END $$;

CREATE FUNCTION {schema}.is_replay() RETURNS boolean LANGUAGE sql AS $$
  SELECT current_setting('pgleap.applying', true) IS NOT DISTINCT FROM 'on' AND {schema}.may_replay()
$$;

-- Whether the statement is one of pgleap's own, belongs to an extension's script, or runs in a restored database.
CREATE FUNCTION {schema}.is_internal(tag text) RETURNS boolean LANGUAGE sql AS $$
  SELECT ({schema}.local_mode() = 'internal'
        OR {schema}.local_mode() = 'on' AND current_setting('application_name') = 'pgleap') IS TRUE
      AND {schema}.is_privileged()
    OR ({schema}.is_restored()
      OR tag NOT IN ('CREATE EXTENSION', 'ALTER EXTENSION') AND {schema}.script_depth(0) > 0) IS TRUE
$$;

-- The event trigger of identity.rs runs its statements in users' sessions.
CREATE FUNCTION {schema}.is_identity_change(role name) RETURNS boolean LANGUAGE sql AS $$
  SELECT {schema}.local_mode() IS NOT DISTINCT FROM 'internal'
    AND current_setting('session_replication_role') = 'replica' AND {schema}.is_superuser(role)
$$;

-- Whether a statement may change rows or stop their replication. A second one could restore the definition, so the
-- comparison of the schemas is not enough.
CREATE FUNCTION {schema}.affects_rows(tag text, sources jsonb[], tables oid[], dropped jsonb, rewrites jsonb)
RETURNS boolean LANGUAGE sql AS $$
  SELECT rewrites <> '{}'
    OR EXISTS (
      SELECT FROM jsonb_object_keys(dropped -> 'keys') AS key
      WHERE key ~ '^(table (?!constraint )|materialized view |sequence )'
    )
    OR CASE
      WHEN tag ~ ' (FUNCTION|ROUTINE)$'
        -- The subscriber computes generated columns itself. Before version 15, the column has the dependency.
        THEN EXISTS (
          SELECT FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
          WHERE @attgenerated(pg_attribute) <> ''
            AND ({schema}.has_user_code('pg_attrdef'::regclass, ARRAY[d.oid])
              OR {schema}.has_user_code('pg_class'::regclass, ARRAY[adrelid]) AND {schema}.major() < 15)
        )
      WHEN tag = 'ALTER INDEX' AND NOT EXISTS (SELECT FROM pg_event_trigger_ddl_commands() WHERE object_type <> 'index')
        THEN false
      WHEN tag IN ('ALTER TABLE', 'ALTER INDEX', 'ALTER VIEW', 'ALTER MATERIALIZED VIEW', 'ALTER FOREIGN TABLE',
          'ALTER SCHEMA', 'ALTER DOMAIN')
        THEN (
          SELECT bool_or(
            source ->> 'outline' ~*
              '\mADD\M(?!\s+(CONSTRAINT|CHECK|UNIQUE|FOREIGN)\M)|'
              '\m(RENAME|SET\s+SCHEMA|TYPE|(UN)?LOGGED|PARTITION|INHERIT|EXPRESSION|IDENTITY)\M')
          FROM unnest(sources) AS source
        ) IS NOT FALSE
      ELSE tables <> '{}' OR tag IN ('ALTER TYPE', 'ALTER EXTENSION', 'REFRESH MATERIALIZED VIEW')
    END
$$;

-- Has these tables of the subscriber compared. A difference refuses a switchover, but is not repaired automatically,
-- because that would undo the local statement.
CREATE FUNCTION {schema}.compare_local(tables oid[], blocks boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.set_task(srrelid, 'COMPARE', 'comparing',
    jsonb_strip_nulls(jsonb_build_object('is_local', true, 'blocks', nullif(blocks, false))))
  FROM (
    SELECT DISTINCT srrelid FROM pg_subscription_rel WHERE srrelid = ANY (tables)
    EXCEPT SELECT relation FROM {schema}.tasks() WHERE tag = 'RESYNC'
  ) AS due;
END $$;

-- Keeps a statement that is not replicated from changing rows unnoticed.
CREATE FUNCTION {schema}.check_local(tag text, sources jsonb[], tables oid[], dropped jsonb, rewrites jsonb)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  converted oid[] := {schema}.logged(ARRAY(SELECT key::oid FROM jsonb_each_text(rewrites) WHERE value::int & 4 <> 0));
  is_suspect boolean := NOT {schema}.is_privileged() AND {schema}.affects_rows(tag, sources, tables, dropped, rewrites);
BEGIN
  IF {schema}.is_subscriber() THEN
    -- A function, or a renamed schema or enum label, changes tables that the statement does not name.
    PERFORM {schema}.compare_local(
      CASE
        WHEN NOT is_suspect THEN converted
        WHEN tables <> '{}'
          THEN converted || ARRAY(SELECT unnest({schema}.with_descendants(t)) FROM unnest(tables) AS t)
        WHEN tag ~ '^ALTER |^CREATE FUNCTION' THEN ARRAY(
          SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
          WHERE relkind = 'r' AND {schema}.is_replicated(nspname)
        )
      END,
      is_suspect);
  ELSIF is_suspect THEN
    RAISE EXCEPTION USING ERRCODE = 'PGLEA',
      MESSAGE = format('pgleap: only a superuser may run this %s with pgleap.local', tag),
      DETAIL = 'It could make the rows of the two clusters differ, or stop replication.',
      HINT = 'To run it on both clusters, RESET pgleap.local.';
  ELSIF converted <> '{}' THEN
    PERFORM {schema}.send(tag, '', '{}', jsonb_build_object('unverified', true, 'converted', {schema}.names(converted)),
      NULL);
  END IF;
END $$;
