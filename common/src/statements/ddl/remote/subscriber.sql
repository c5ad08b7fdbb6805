-- For both clusters of an operation with a remote node. The remote login and the provider can write its table ddl, so
-- nothing in a row may run as superuser.

-- Whether a role has, or could get, privileges beyond those of a managed server's users.
CREATE FUNCTION {schema}.is_powerful(role text) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM pg_roles r, pg_roles above
    WHERE r.rolname = role::name AND pg_has_role(r.oid, above.oid, 'MEMBER')
      AND (above.rolsuper OR above.oid = (SELECT {schema}.administrator()) OR above.rolname ~ '^pg_\w+_server_'))
$$;

-- Whether the agent may build this index. Parsing a constant of a user's type could run that user's code.
CREATE FUNCTION {schema}.is_harmless_index(definition text) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT count(*) = 1 AND bool_and((
    NOT {schema}.is_powerful({schema}.owner('pg_class'::regclass, to_regclass({schema}.part(to_jsonb(s),
      '^(CREATE (?:UNIQUE )?INDEX "_*" ON )("_*"\."_*") USING '))))
    AND NOT EXISTS (
      SELECT FROM regexp_matches(statement, '"[^"]*"|((?:''[^'']*'')+)(?:::((?:"[^"]*"|[\w.])+))?', 'g') AS m
      WHERE m[1] !~ '^''\w*''$' AND NOT EXISTS (
        SELECT FROM pg_type WHERE oid = to_regtype(replace(m[2], 'double', 'float8'))
          AND (oid < 16384 AND typtype <> 'p' OR typtype = 'e')))
    AND statement !~ '\$\w*\$|--|/\*' AND code !~* '[e&]''') IS TRUE)
  FROM {schema}.split(definition, true) AS s
$$;

-- Returns the entry without what the publisher is not trusted with.
CREATE FUNCTION {schema}.screen(entry {schema}.ddl) RETURNS {schema}.ddl LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (
    SELECT FROM {schema}.ddl
    WHERE outcome <> 'done' AND outcome = 'pending' AND tag = 'ALTER TYPE' AND facts ->> 'xid' <> txid_current()::text
  ) THEN
    RAISE 'pgleap: % is waiting for a new value of an enum type {waiting}', entry.tag
      USING HINT = 'The agent of this node must be running.';
  END IF;
  entry.facts := entry.facts - '{superuser, empty, target, for_copy}'::text[]
    || jsonb_strip_nulls(jsonb_build_object('for_copy', CASE
      WHEN entry.facts #>> '{for_copy,privilege}' ~ '^(SELECT ON|USAGE ON SCHEMA) ("[^"]*"|[\w.])+$'
        THEN entry.facts -> 'for_copy' END));
  IF entry.facts ? 'later' THEN
    IF entry.tag <> 'CREATE INDEX' OR NOT {schema}.is_harmless_index(entry.facts ->> 'later')
      OR entry.facts ->> 'object' !~ '^("[^"]*"|[\w.])+$'
    THEN
      entry.facts := entry.facts - 'later';
    END IF;
  END IF;
  RETURN entry;
END $$;

-- Returns the facts with a `target` if the agent has to do the work: a refresh that takes long or would miss rows, or
-- ALTER TYPE ... ADD VALUE, which version 11 refuses in a transaction. Rows with that value wait until it is done.
CREATE FUNCTION {schema}.defer(entry {schema}.ddl) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE view regclass := {schema}.relation(entry.facts -> 'refresh');
BEGIN
  IF entry.facts ? 'labels' THEN
    RETURN entry.facts
      || jsonb_build_object('target', (entry.facts ->> 'object')::regtype::oid, 'xid', txid_current());
  END IF;
  -- `pgleap status` reports that its creation has failed.
  IF view IS NULL THEN RETURN entry.facts; END IF;
  UPDATE {schema}.ddl SET outcome = 'done'
  WHERE outcome <> 'done' AND tag = entry.tag AND facts -> 'target' = to_jsonb(view::oid);
  IF entry.facts -> 'is_quick' = 'true' AND NOT FOUND AND NOT {schema}.is_seeding()
    AND NOT EXISTS (SELECT FROM {schema}.tasks() WHERE step IN ('stale', 'copying'))
    AND NOT {schema}.is_powerful({schema}.owner('pg_class'::regclass, view))
  THEN
    BEGIN
      PERFORM {schema}.run_as({schema}.owner('pg_class'::regclass, view), 'REFRESH MATERIALIZED VIEW ' || view,
        entry.settings);
      RETURN entry.facts;
    EXCEPTION WHEN OTHERS THEN
      IF {schema}.is_transient(SQLSTATE) THEN RAISE; END IF;
    END;
  END IF;
  RETURN entry.facts || jsonb_build_object('target', view::oid);
END $$;

-- The statements that the agent runs for a row with a `target`. Its object may have been renamed or dropped since.
CREATE FUNCTION {schema}.deferred_statements(of_row uuid) RETURNS text[] LANGUAGE sql STABLE {settings} AS $$
  SELECT ARRAY(
      SELECT 'REFRESH MATERIALIZED VIEW ' || target::regclass FROM pg_class WHERE oid = target AND relkind = 'm'
    ) || ARRAY(
      SELECT format('ALTER TYPE %s ADD VALUE IF NOT EXISTS %L %s', target::regtype, label,
        CASE WHEN number > 1 THEN format('AFTER %L', facts -> 'labels' ->> (number::int - 2)) ELSE (
          SELECT format('BEFORE %L', enumlabel) FROM pg_enum WHERE enumtypid = target ORDER BY enumsortorder LIMIT 1
        ) END)
      FROM pg_type t, jsonb_array_elements_text(facts -> 'labels') WITH ORDINALITY AS l(label, number)
      WHERE t.oid = target AND label::name NOT IN (SELECT enumlabel FROM pg_enum WHERE enumtypid = target)
      ORDER BY number
    )
  FROM {schema}.ddl, CAST(facts ->> 'target' AS oid) AS target WHERE id = of_row
$$;

-- A replicated UPDATE of table ddl would bypass `screen`. Only the agent sends rows through table copied.
CREATE FUNCTION {schema}.ignore_replicated() RETURNS trigger LANGUAGE plpgsql {settings} AS $$
BEGIN
  IF pg_backend_pid() IN (SELECT pid FROM pg_stat_get_subscription(NULL)) THEN RETURN NULL; END IF;
  RETURN NEW;
END $$;
