-- The event triggers. On the publisher they record each DDL statement and what it did, in its own transaction. On the
-- subscriber they record what a replay did.
--
-- They are the only functions that run for ordinary users, who can neither call an event trigger function nor
-- attach it.

-- Runs as the statement's role, immediately before the triggers that run as superuser and could not see that role. So
-- no user's code can change these parameters in between. The caller's search_path is in effect.
CREATE FUNCTION {schema}.note_caller() RETURNS event_trigger LANGUAGE plpgsql AS $$
DECLARE ignored pg_catalog.text;
BEGIN
  -- Every temporary table pays for this. Unlike PERFORM, an assignment does not start the executor.
  ignored := pg_catalog.set_config('pgleap.role', current_user::pg_catalog.text, true);
  ignored := pg_catalog.set_config('pgleap.caller_settings',
    pg_catalog.json_build_object({replayed_settings})::pg_catalog.text, true);
END $$;

-- In replica mode, which restores often use, the row would be replayed on the publisher itself.
CREATE FUNCTION {schema}.send(
  tag text, statement text, settings jsonb, facts jsonb, problem text, role name DEFAULT current_user
) RETURNS void LANGUAGE plpgsql SET session_replication_role = origin AS $$
BEGIN
  INSERT INTO {schema}.ddl (role, tag, statement, settings, facts, problem)
  VALUES (role, tag, statement, settings,
    jsonb_strip_nulls(facts) || jsonb_build_object('lsn', pg_current_wal_insert_lsn()), problem);
  PERFORM {schema}.forget_announcements();
  IF problem IS NOT NULL THEN
    RAISE WARNING USING
      MESSAGE = format('pgleap: %s is not replicated to the other cluster of the upgrade: %s', tag, problem),
      HINT = 'Run it on that cluster as well. It is listed in "pgleap status".';
  END IF;
END $$;

-- What the subscriber needs to run a statement with the privileges that its role has now.
CREATE FUNCTION {schema}.privilege_facts(role name, statements text, objects jsonb, dropped jsonb)
RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  lowered text := lower(statements);
  facts jsonb := jsonb_build_object(
    'roles', (
      SELECT jsonb_object_agg(rolname, oid)
      FROM pg_authid
      WHERE oid >= 16384 AND strpos(rolname, {schema_name}) <> 1
        AND (rolname = role OR strpos(lowered, lower(replace(rolname, '"', '""'))) > 0)
    ));
BEGIN
  IF (SELECT rolsuper FROM pg_authid WHERE rolname = role) THEN RETURN facts || '{"superuser": true}'; END IF;
  RETURN facts
    || jsonb_build_object(
      'may_create', has_database_privilege(role, current_database(), 'CREATE'),
      'member_of', (
        WITH RECURSIVE granted(id) AS (
          SELECT oid FROM pg_authid WHERE rolname = role
          UNION SELECT roleid FROM granted JOIN pg_auth_members ON member = id
        )
        SELECT jsonb_object_agg(pg_get_userbyid(id), pg_has_role(role, id, 'USAGE'))
        FROM granted WHERE pg_get_userbyid(id) <> role
      ),
      'owners', (
        SELECT jsonb_agg(DISTINCT owner)
        FROM (
          SELECT owner
          FROM jsonb_array_elements(objects) AS o,
            to_regnamespace((pg_identify_object((o ->> 0)::oid, (o ->> 1)::oid, 0)).schema) AS namespace,
            LATERAL (
              SELECT {schema}.ownership((o ->> 0)::oid, (o ->> 1)::oid)
              UNION ALL SELECT {schema}.ownership('pg_namespace'::regclass, namespace) WHERE namespace IS NOT NULL
            ) AS found(owner)
          UNION ALL
          SELECT jsonb_build_object('address', address, 'owner', role)
          FROM jsonb_array_elements(nullif(dropped -> 'addresses', 'null')) AS address
        ) AS owners
      ));
END $$;

-- The values that the clauses SET … FROM CURRENT of a statement have given its function.
CREATE FUNCTION {schema}.settings_of_function(id oid, statement text) RETURNS jsonb LANGUAGE sql STABLE AS $$
  SELECT coalesce(jsonb_object_agg(name, substr(setting, length(name) + 2)), '{}')
  FROM pg_proc, unnest(proconfig) AS setting, split_part(setting, '=', 1) AS name,
    regexp_matches(replace(statement, '"', ''), '\mSET\s+(\S+)\s+FROM\s+CURRENT\M', 'gi') AS clause
  WHERE oid = id AND lower(name) = lower(clause[1])
$$;

-- Records the present event. `dropped` and `rewrites` come from the statement's earlier events. A long script
-- keeps the plans of its first statement while the catalogs grow, so they must not be sequential scans.
CREATE FUNCTION {schema}.record(tag text, sources jsonb[], role name, settings jsonb, dropped jsonb, rewrites jsonb)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
  span bigint[] := {schema}.next_span();
  objects jsonb := {schema}.changed_objects(tag, span);
  relations oid[] := ARRAY(
    SELECT (o ->> 1)::oid FROM jsonb_array_elements(objects) AS o WHERE (o ->> 0)::oid = 'pg_class'::regclass
  );
  tables oid[] := '{}';
  withheld oid[] := '{}';
  to_compare oid[] := ARRAY(SELECT key::oid FROM jsonb_each_text(rewrites) WHERE value::int & 6 <> 0);
  added oid[];
  facts jsonb := '{}';
  plan record;
  problem text;
BEGIN
  PERFORM {schema}.refuse_reaching_code(tag, span)
  WHERE {old_major} < 16 AND {schema}.major() <> {old_major}
    AND tag ~ '^(CREATE|ALTER) (TABLE|INDEX|DOMAIN|TYPE|SCHEMA|EXTENSION)|INTO'
    AND NOT {schema}.has_remote() AND NOT {schema}.is_subscriber();
  IF tag IN ('CREATE EXTENSION', 'ALTER EXTENSION') THEN
    SELECT * INTO withheld, to_compare FROM {schema}.after_script();
    tables := ARRAY(
      SELECT d.objid
      FROM jsonb_array_elements(objects) AS o
        JOIN pg_depend d ON (d.refclassid, d.refobjid) = ((o ->> 0)::oid, (o ->> 1)::oid)
        JOIN pg_class c ON c.oid = d.objid
      WHERE d.classid = 'pg_class'::regclass AND d.deptype = 'e' AND c.relkind = 'r'
        AND {schema}.is_written(d.xmin, d.cmin, span)
    );
  ELSIF tag IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE SCHEMA', 'ALTER TABLE') THEN
    -- A key that is added to a partitioned table may make its partitions publishable.
    tables := relations
      || CASE
        WHEN sources[1] ->> 'outline' ~* '^ALTER.*\mPRIMARY\M' THEN {schema}.with_descendants({schema}.target(tag))
      END;
    tables := ARRAY(SELECT oid FROM pg_class WHERE relkind = 'r' AND oid = ANY (tables));
  END IF;
  added := {schema}.track(tables) || {schema}.track(withheld);
  IF tag IN ('CREATE TABLE', 'ALTER TABLE')
    AND EXISTS (
      SELECT FROM pg_partitioned_table WHERE partrelid = ANY (relations)
      UNION ALL SELECT FROM pg_inherits WHERE inhrelid = ANY (relations)
    )
  THEN
    PERFORM {schema}.watch_references(ARRAY(SELECT partrelid FROM pg_partitioned_table));
  END IF;
  PERFORM {schema}.watch_references(ARRAY[oid]) FROM pg_class WHERE oid = ANY (tables) AND relpersistence = 'u';
  IF tag = 'ALTER TABLE' THEN PERFORM {schema}.keep_watching_truncates(relations, span); END IF;
  IF tag ~ ' (TABLE|TRIGGER|EXTENSION)$' THEN
    -- A script may change any table.
    PERFORM {schema}.note_changed_triggers(
      CASE WHEN tag ~ 'EXTENSION' THEN ARRAY(SELECT tgrelid FROM pg_trigger) ELSE relations END, span,
      {schema}.is_replay()
        OR current_setting('pgleap.local', true) IS DISTINCT FROM 'on' AND NOT {schema}.is_subscriber());
  END IF;
  IF tag = 'ALTER TABLE' AND coalesce(sources[1] ->> 'outline', current_setting('pgleap.statement', true))
    ~* '\mREPLICA\s+IDENTITY\s+FULL\M'
  THEN
    PERFORM {schema}.keep_identity({schema}.target(tag));
  END IF;
  IF tag = 'COMMENT' AND objects <> '[]' THEN
    facts := jsonb_build_object('comment', {schema}.changed_comment());
  END IF;
  IF {schema}.is_replay() THEN
    PERFORM {schema}.remember('replay',
      facts || jsonb_build_object('objects', objects, 'dropped', dropped -> 'keys', 'span', span::text));
    PERFORM {schema}.compare_local(retyped, false)
    FROM {schema}.retyped(tag, current_setting('pgleap.statement', true), relations, span) WHERE retyped <> '{}';
    RETURN;
  END IF;
  IF objects = '[]' AND dropped -> 'keys' = '{}' AND tag NOT IN ('ALTER DEFAULT PRIVILEGES', 'DROP OWNED')
    -- pg_repack logs the changes of a table while it copies it. There is nothing to copy on the subscriber.
    OR tag IN ('CREATE TRIGGER', 'DROP TRIGGER', 'ALTER TABLE')
      AND sources[1] ->> 'code' ~* '\mtrigger\s+(if\s+exists\s+)?repack_trigger\M'
  THEN
    RETURN;
  END IF;
  IF current_setting('pgleap.local', true) = 'on' AND ({schema}.policy() <> 'refuse' OR {schema}.is_privileged())
    OR {schema}.is_subscriber()
  THEN
    PERFORM {schema}.check_local(tag, sources, tables, dropped, rewrites);
    IF {schema}.is_subscriber() THEN
      PERFORM {schema}.mark_changed(tag, sources[1], relations, span);
      PERFORM {schema}.compare_local({schema}.retyped(tag, sources[1] ->> 'outline', relations, span), false);
    END IF;
    INSERT INTO {schema}.local_changes (key) SELECT key FROM (
      SELECT key FROM {schema}.describe_all(objects) WHERE coalesce({schema}.is_written(xmin, cmin, span),
        tag <> 'CREATE INDEX' AND (tag LIKE 'CREATE%' OR sources[1] ->> 'outline' ~* '\m(OWNER|RENAME|SCHEMA|VALUE)\M'))
      UNION SELECT jsonb_object_keys(dropped -> 'keys')) AS changed WHERE NOT {schema}.is_local(key);
    RETURN;
  ELSIF {schema}.policy() = 'refuse' THEN
    RAISE EXCEPTION USING ERRCODE = 'PGLEA',
      MESSAGE = format('pgleap: %s is not allowed while this cluster is being upgraded', tag),
      HINT = 'The upgrade is configured with ddl = "refuse". Wait until it has finished, or contact its operator.';
  ELSIF tag LIKE '% SUBSCRIPTION'
    OR EXISTS (SELECT FROM pg_event_trigger_ddl_commands() WHERE lower(object_type) IN ('subscription', 'large object'))
  THEN
    -- A switchover hands these over.
    RETURN;
  END IF;
  plan := {schema}.plan_replay(tag, sources, relations, dropped, rewrites, span);
  problem := CASE
    WHEN {schema}.policy() = 'warn' THEN 'DDL replication is disabled (ddl = "warn")'
    WHEN plan.statements = '{}' THEN 'its text could not be identified' END;
  IF EXISTS (SELECT FROM unnest(plan.copy) AS t WHERE pg_table_size(t) > {later}) THEN
    IF {schema}.resyncs_automatically() THEN
      plan.facts := plan.facts || '{"too_large": true}';
    ELSE
      problem := 'the rows of a large table would have to be sent with it, because they would not provably be the same';
    END IF;
    plan.copy := '{}';
  END IF;
  IF {schema}.has_remote() AND {schema}.policy() = 'carry' THEN
    role := {schema}.acting_role(tag, role);
    PERFORM {schema}.check_statement(tag, sources[1], role, objects, tables);
    PERFORM {schema}.check_relations(tag, relations) WHERE tag ~ 'TABLE|INTO|SCHEMA|SEQUENCE|MATERIALIZED|REVOKE';
    PERFORM {schema}.refuse(tag, problem, NULL) WHERE problem IS NOT NULL;
    SELECT * INTO plan.copy, plan.facts FROM {schema}.plan_without_rows(tag, relations, plan.copy, plan.facts);
  END IF;
  SELECT plan.facts || {schema}.privilege_facts(role, array_to_string(plan.statements, ' '), objects, dropped)
      || jsonb_build_object(
        'object', coalesce(
          (SELECT object_identity FROM pg_event_trigger_ddl_commands() ORDER BY command_tag <> tag LIMIT 1),
          dropped #>> '{named,0}'),
        'version', current_setting('server_version_num'),
        'has_maintenance', nullif({schema}.has_maintenance(), false),
        'alternatives', plan.statements[2:],
        'tables', {schema}.names(tables),
        'outlines', CASE
          WHEN tag IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE SCHEMA', 'ALTER TABLE')
            THEN {schema}.outlines(relations)
        END,
        'labels', (
          SELECT jsonb_agg(enumlabel ORDER BY enumsortorder)
          FROM pg_enum
          WHERE tag = 'ALTER TYPE' AND enumtypid = (objects #>> '{0,1}')::oid
            AND sources[1] ->> 'outline' ~* '\mADD\s+VALUE\M'
        ),
        'rewritten', {schema}.names(to_compare || {schema}.retyped(tag, sources[1] ->> 'outline', relations, span)),
        'members', CASE WHEN tag IN ('GRANT', 'REVOKE') THEN {schema}.extension_members(objects) END,
        'dropped', dropped -> 'keys',
        'named', dropped -> 'named',
        'objects', coalesce(jsonb_agg(key) FILTER (WHERE state = 'exists'), '[]'),
        'states', coalesce(facts -> 'comment', '{}') || coalesce(jsonb_object_agg(key, state), '{}'),
        'repairs', jsonb_object_agg(key, repair))
    INTO facts
  FROM {schema}.describe_all(objects)
  WHERE CASE
      WHEN key ~ ': privileges$'
        THEN tag ~ '^(CREATE|GRANT|REVOKE|ALTER DEFAULT)'
          AND tag NOT IN ('CREATE INDEX', 'CREATE TRIGGER', 'CREATE RULE')
      ELSE tag NOT IN ('GRANT', 'REVOKE') OR xmin IS NULL
    END
    AND NOT (plan.facts ? 'empty' AND key ~ ': value in existing rows$')
    AND coalesce({schema}.is_written(xmin, cmin, span), true)
    -- The subscriber needs the definition of a new index to tell whether it has that index already.
    AND (state = 'exists' OR tag = 'CREATE INDEX' OR NOT {schema}.is_local(key));
  IF tag ~ ' (FUNCTION|PROCEDURE|ROUTINE)$' AND sources[1] ->> 'outline' ~* '\mFROM\s+CURRENT\M' THEN
    settings := {schema}.settings_of_function((objects #>> '{0,1}')::oid, sources[1] ->> 'statement') || settings;
  END IF;
  PERFORM {schema}.send(tag, plan.statements[1], settings, facts, problem, role);
  PERFORM {schema}.watch_forced(tables) WHERE tag = 'ALTER TABLE' AND plan.statements[1] ~* 'SECURITY|OWNER|LOGGED';
  PERFORM {schema}.refuse_exposed_rows(tag, sources[1] ->> 'outline') WHERE {schema}.policy() = 'carry';
  -- A table that was not published until now has rows that the subscriber lacks.
  PERFORM {schema}.send_rows(t) FROM (SELECT unnest(plan.copy)
    UNION SELECT t FROM unnest(added) AS t WHERE tag = 'ALTER TABLE' OR pg_relation_size(t) > 0) AS sent(t);
END $$;

CREATE FUNCTION {schema}.after_ddl()
RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} SET lc_messages = 'C' AS $$
DECLARE
  role name := current_setting('pgleap.role');
  settings jsonb;
  is_replay boolean;
  is_temporary boolean := false;
  dropped jsonb;
  rewrites jsonb;
  context text;
  sources jsonb[] := '{}';
BEGIN
  GET DIAGNOSTICS context = PG_CONTEXT;
  -- Applications create temporary tables at a high rate, so this comes before any other function is compiled.
  IF TG_TAG IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE INDEX')
    AND current_setting('pgleap.applying', true) IS DISTINCT FROM 'on'
  THEN
    PERFORM FROM pg_event_trigger_ddl_commands() WHERE schema_name IS DISTINCT FROM 'pg_temp';
    is_temporary := NOT FOUND;
    -- In a string of several statements, this one has to be counted.
    IF is_temporary AND strpos(context, ';') = 0
      AND (split_part(context, E'\n', 2) LIKE 'SQL %' OR strpos(rtrim(current_query(), E'; \n'), ';') = 0)
    THEN
      RETURN;
    END IF;
  END IF;
  PERFORM {schema}.refuse_worker(TG_TAG, role);
  IF {schema}.is_internal(TG_TAG) OR {schema}.is_identity_change(role) OR TG_TAG = 'REINDEX' THEN RETURN; END IF;
  IF TG_TAG IN ('CREATE EXTENSION', 'ALTER EXTENSION') THEN
    IF {schema}.script_depth(-1) > 0 THEN RETURN; END IF;
  END IF;
  IF TG_TAG = 'ALTER TABLE' THEN PERFORM {schema}.rewatch_tables(); END IF;
  settings := jsonb_strip_nulls(current_setting('pgleap.caller_settings')::jsonb);
  is_replay := {schema}.is_replay();
  dropped := {schema}.take('dropped ' || {schema}.frame(context), '{"keys": {}}');
  rewrites := {schema}.take('rewritten ' || {schema}.frame(context), '{}');
  IF TG_TAG <> 'SELECT INTO' AND NOT is_replay THEN
    sources := {schema}.current_statements(TG_TAG, context, role, settings, true);
    -- Only privileges on columns need a scan of pg_attribute.
    PERFORM set_config('pgleap.columns',
      CASE WHEN cardinality(sources) = 1 AND sources[1] ->> 'outline' !~ '\(' THEN 'off' ELSE 'on' END, true);
  END IF;
  -- Saves the transaction ID of the block.
  IF is_temporary OR TG_TAG = 'DROP TABLE' AND dropped -> 'keys' = '{}' AND NOT is_replay THEN RETURN; END IF;
  BEGIN
    PERFORM {schema}.record(TG_TAG, sources, role, settings, dropped, rewrites);
  EXCEPTION WHEN SQLSTATE 'PGLEA' OR transaction_rollback THEN
    RAISE;
  WHEN OTHERS THEN
    IF is_replay
      OR (current_setting('pgleap.local', true) = 'on' OR {schema}.is_subscriber()) AND NOT {schema}.is_privileged()
    THEN
      RAISE;
    END IF;
    IF {schema}.has_remote() THEN PERFORM {schema}.refuse(TG_TAG, SQLERRM, NULL); END IF;
    -- The application's statement does not fail because it could not be recorded, but the subscriber learns of it.
    PERFORM {schema}.send(TG_TAG, CASE WHEN TG_TAG !~ 'USER MAPPING|SUBSCRIPTION' THEN sources[1] ->> 'statement' END,
      '{}', '{}', 'it could not be recorded: ' || SQLERRM, role)
    WHERE current_setting('pgleap.local', true) IS DISTINCT FROM 'on';
  END;
  IF TG_TAG = 'DROP OWNED' AND NOT is_replay THEN PERFORM {schema}.drop_unused_readers(true); END IF;
END $$;

CREATE FUNCTION {schema}.before_ddl()
RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} SET lc_messages = 'C' AS $$
DECLARE
  role name := current_setting('pgleap.role');
  settings jsonb := jsonb_strip_nulls(current_setting('pgleap.caller_settings')::jsonb);
  context text;
  source jsonb;
BEGIN
  IF {schema}.is_internal(TG_TAG) OR {schema}.is_identity_change(role) THEN RETURN; END IF;
  GET DIAGNOSTICS context = PG_CONTEXT;
  IF TG_TAG LIKE '% EXTENSION' THEN
    IF {schema}.script_depth(1) > 1 THEN RETURN; END IF;
    IF {schema}.policy() = 'carry' AND current_setting('pgleap.local', true) IS DISTINCT FROM 'on'
      AND NOT {schema}.is_subscriber()
    THEN
      BEGIN
        PERFORM {schema}.before_script(({schema}.current_statements(TG_TAG, context, role, settings, false))[1], role);
      EXCEPTION WHEN OTHERS THEN
        RAISE WARNING 'pgleap: could not prepare for %, so the tables that it changes will be compared: %', TG_TAG,
          SQLERRM;
      END;
    END IF;
    PERFORM {schema}.next_span();
  ELSIF TG_TAG IN ('GRANT', 'REVOKE') THEN
    PERFORM {schema}.next_span();
  ELSIF NOT {schema}.is_replay() THEN
    FOREACH source IN ARRAY {schema}.current_statements(TG_TAG, context, role, settings, false) LOOP
      IF TG_TAG = 'DROP OWNED' AND {schema}.policy() = 'carry'
        AND current_setting('pgleap.local', true) IS DISTINCT FROM 'on'
      THEN
        -- REASSIGN OWNED usually comes first.
        PERFORM {schema}.send_owners();
      ELSIF source ->> 'outline' ~* '\mSET\s+UNLOGGED\M' THEN
        -- PostgreSQL refuses that for a listed table.
        PERFORM {schema}.unlist(t) FROM {schema}.altered_table(source, role, settings) AS t;
      END IF;
      IF source ->> 'outline' ~* '\mTRIGGER\s+ALL\M' THEN
        PERFORM {schema}.unwatch_for_statement(ARRAY(SELECT {schema}.altered_table(source, role, settings)));
      END IF;
    END LOOP;
  END IF;
END $$;

-- The table of an ALTER TABLE that is about to run. If the role does not own it, the statement fails anyway.
CREATE FUNCTION {schema}.altered_table(source jsonb, role name, settings jsonb) RETURNS SETOF oid LANGUAGE sql AS $$
  SELECT t
  FROM {schema}.find_relation(
      {schema}.part(source, '^(ALTER\s+TABLE\s+(?:IF\s+EXISTS\M\s*)?(?:ONLY\M\s*)?)({name})'),
      replace(settings ->> 'search_path', '"$user"', quote_ident(role))) AS t
    JOIN pg_class c ON c.oid = t
  WHERE pg_has_role(role, c.relowner, 'USAGE')
$$;

CREATE FUNCTION {schema}.find_relation(name text, path text)
RETURNS oid LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE found regclass;
BEGIN
  PERFORM pg_catalog.set_config('search_path', path, true);
  found := pg_catalog.to_regclass(name);
  PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
  RETURN found;
END $$;

-- `keys` says of each dropped object whether the statement named it. Of the others, only those with data count.
CREATE FUNCTION {schema}.note_dropped()
RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} SET lc_messages = 'C' AS $$
DECLARE context text;
BEGIN
  IF {schema}.is_internal(TG_TAG) THEN RETURN; END IF;
  GET DIAGNOSTICS context = PG_CONTEXT;
  PERFORM {schema}.remember('dropped ' || {schema}.frame(context),
    jsonb_build_object(
      'named', jsonb_agg(object_identity) FILTER (WHERE original AND object_type = lower(substr(TG_TAG, 6))),
      'addresses',
        jsonb_agg(jsonb_build_object('type', object_type, 'object_names', address_names, 'object_args', address_args))
          FILTER (WHERE original AND object_type IN ('table', 'view', 'materialized view', 'sequence', 'foreign table',
            'function', 'procedure', 'aggregate', 'type', 'schema')),
      'keys', coalesce(jsonb_object_agg({schema}.key(object_type, object_identity), original), '{}')))
  FROM pg_event_trigger_dropped_objects()
  WHERE NOT is_temporary AND {schema}.is_replicated(schema_name) AND object_identity !~ ' (on|for) pg_temp'
    AND object_type <> 'large object'
    AND (original AND (TG_TAG LIKE 'DROP%' OR object_type ~ 'column|constraint|^publication')
      OR object_type IN ('table', 'table column', 'materialized view', 'sequence')
      -- DROP OWNED names a multirange type only before version 17.
      OR object_type = 'type' AND TG_TAG = 'DROP OWNED')
  HAVING count(*) > 0;
  IF {schema}.is_subscriber() THEN PERFORM {schema}.mark_dropped(TG_TAG); END IF;
END $$;

CREATE FUNCTION {schema}.note_rewritten()
RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} SET lc_messages = 'C' AS $$
DECLARE context text;
BEGIN
  IF {schema}.is_internal(TG_TAG) THEN RETURN; END IF;
  GET DIAGNOSTICS context = PG_CONTEXT;
  PERFORM {schema}.remember('rewritten ' || {schema}.frame(context),
    coalesce({schema}.recall('rewritten ' || {schema}.frame(context)), '{}')
      || jsonb_build_object(pg_event_trigger_table_rewrite_oid(), pg_event_trigger_table_rewrite_reason()));
END $$;
