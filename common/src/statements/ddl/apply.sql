-- Replays the publisher's statements in the transaction in which they arrive, and keeps a replay only if it did
-- the same.

-- Runs one statement, and raises an error unless its result is the publisher's.
CREATE FUNCTION {schema}.replay(entry {schema}.ddl, statement text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  relation oid;
  replay jsonb;
  one record;
  mismatch text;
BEGIN
  IF {schema}.has_remote() AND NOT {schema}.is_restricted() THEN
    IF {schema}.is_powerful(entry.role) THEN RAISE 'a managed server cannot act as role "%"', entry.role; END IF;
  END IF;
  -- The rows follow. Emptying the tables first keeps expressions from being evaluated, and their side effects from
  -- happening again.
  IF entry.facts ? 'empty' THEN
    FOREACH relation IN ARRAY ARRAY(SELECT {schema}.relation(t) FROM jsonb_array_elements(entry.facts -> 'empty') AS t)
    LOOP
      PERFORM {schema}.restore_checks(relation, {schema}.empty_without_checks(relation, false))
      WHERE relation IS NOT NULL;
    END LOOP;
  END IF;
  PERFORM {schema}.unlist({schema}.relation(t)) FROM jsonb_array_elements(entry.facts -> 'unlogged') AS t;
  IF entry.tag = 'ALTER TABLE' AND statement ~* '\mTRIGGER\s+ALL\M' THEN
    PERFORM {schema}.unwatch_for_statement(
      ARRAY(SELECT {schema}.relation(t) FROM jsonb_array_elements(entry.facts -> 'tables') AS t));
  END IF;
  IF entry.tag = 'ALTER TABLE' AND statement ~* '\m(ATTACH|INHERIT)\M' THEN
    PERFORM {schema}.match_parents(entry);
  END IF;
  PERFORM {schema}.remember('replay', '{"objects": [], "dropped": {}}'), {schema}.next_span(),
    set_config('pgleap.columns', CASE WHEN strpos(statement, '(') = 0 THEN 'off' ELSE 'on' END, true);
  IF statement = '' THEN
    NULL;
  ELSIF entry.facts ? 'labels' AND {schema}.major() < 12 THEN
    PERFORM {schema}.remember('replay',
      jsonb_build_object(
        'dropped', '{}'::jsonb,
        'objects', jsonb_build_array(jsonb_build_array('pg_type'::regclass::oid,
          {schema}.add_labels((entry.facts ->> 'object')::regtype,
            ARRAY(SELECT jsonb_array_elements_text(entry.facts -> 'labels')::name))))));
  ELSIF entry.tag LIKE '% EXTENSION' AND entry.facts ? 'superuser' THEN
    PERFORM {schema}.run_unrestricted(entry.role, statement, entry.settings);
  ELSIF entry.facts ? 'empty' THEN
    PERFORM {schema}.run_without_validation(entry, statement, false);
  ELSE
    PERFORM {schema}.run_as(entry.role, statement, entry.settings);
  END IF;
  IF entry.facts ? 'unverified' THEN RETURN; END IF;
  -- A stale table differs anyway, and will get the publisher's definition.
  IF (
    SELECT bool_and({schema}.is_stale({schema}.relation(o -> 'name')))
    FROM jsonb_array_elements(entry.facts -> 'outlines') AS o
  ) THEN
    entry.facts := entry.facts - 'states';
  END IF;
  replay := {schema}.recall('replay');
  IF entry.facts ? 'outlines' THEN PERFORM {schema}.mark_inherited(entry.facts, statement, replay); END IF;
  IF NOT EXISTS (SELECT FROM {schema}.differences(entry.facts, replay)) THEN RETURN; END IF;
  entry.facts := {schema}.without_maintained(entry.facts, statement, replay);
  -- Some properties differ for known reasons: a default was replaced, REASSIGN OWNED has not arrived, the major
  -- versions treat NOT NULL and the names of partitions' foreign keys differently, or a new table was created from its
  -- columns alone.
  FOR one IN
    SELECT d.*, entry.facts -> 'repairs' ->> d.key AS repair
    FROM {schema}.differences(entry.facts, replay) AS d
    ORDER BY d.expected ~ '^FOREIGNKEY'
  LOOP
    IF one.key ~ ': owner$' THEN
      PERFORM {schema}.set_owner(class, id, one.expected::name)
      FROM (
        SELECT (o ->> 0)::oid, (o ->> 1)::oid FROM jsonb_array_elements(replay -> 'objects') AS o
      ) AS object(class, id)
      WHERE {schema}.key(class, id) || ': owner' = one.key;
    ELSIF one.repair IS NOT NULL AND (one.key ~ ': (default definition|not null|name)$') = (one.actual IS NOT NULL)
        AND (one.actual IS NOT NULL OR entry.tag = 'CREATE TABLE') THEN
      PERFORM {schema}.run_as(entry.role, one.repair, '{"search_path": "pg_catalog"}');
    END IF;
  END LOOP;
  PERFORM {schema}.renew_identity({schema}.relation(t))
  FROM jsonb_array_elements(entry.facts -> 'tables') AS t
  WHERE entry.tag = 'CREATE TABLE';
  mismatch := (
    SELECT string_agg(
      format('%s is "%s" instead of "%s"', key, left(coalesce(actual, 'missing'), 200), left(expected, 200)), '; ')
    FROM (SELECT * FROM {schema}.differences(entry.facts, replay) ORDER BY key LIMIT 3) AS first
  );
  IF mismatch IS NOT NULL THEN
    RAISE SQLSTATE 'PGLEC' USING MESSAGE = 'its result differs from that on the publisher: ' || mismatch;
  END IF;
END $$;

-- Locks, cancels and lack of resources: the apply worker retries the whole transaction.
CREATE FUNCTION {schema}.is_transient(code text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT code ~ '^(08|25|40|53|55P03|57|58|XX)'
$$;

-- The role had the privileges for its statement, but the subscriber may learn of a GRANT or REASSIGN OWNED only later.
CREATE FUNCTION {schema}.replay_with_privileges(entry {schema}.ddl, statement text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  lent text[];
  revoke text;
BEGIN
  PERFORM {schema}.replay(entry, statement);
EXCEPTION WHEN insufficient_privilege OR invalid_schema_name OR undefined_table OR undefined_object
  OR undefined_function OR SQLSTATE 'PGLEC'
THEN
  -- Without USAGE on a schema, its objects are not found. Without a grant option, GRANT only warns.
  PERFORM {schema}.set_owners(entry.facts);
  lent := {schema}.lend_privileges(entry.role, entry.facts);
  PERFORM {schema}.replay(entry, statement);
  FOREACH revoke IN ARRAY lent LOOP EXECUTE revoke; END LOOP;
  PERFORM {schema}.equip_worker(NULL);
END $$;

-- Takes the first of the possible statements that gives the publisher's result.
CREATE FUNCTION {schema}.replay_any(entry {schema}.ddl) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  statement text := entry.statement;
  alternative text;
BEGIN
  IF entry.facts ? 'extensions' THEN
    -- The subscriber's hosts may have only another version.
    statement := (
      SELECT string_agg(
        format('CREATE EXTENSION IF NOT EXISTS %I SCHEMA %s', e ->> 0, e ->> 1)
          || coalesce(
            (
              SELECT format(' VERSION %L', version)
              FROM pg_available_extension_versions
              WHERE name = (e ->> 0)::name AND version = e ->> 2
            ),
            ''),
        '; ')
      FROM jsonb_array_elements(entry.facts -> 'extensions') AS e
    );
  END IF;
  -- An earlier version has nothing that such a parameter would control.
  IF entry.tag ~ '^(CREATE|ALTER) (FUNCTION|PROCEDURE|ROUTINE)$'
    AND (entry.facts ->> 'version')::int / 10000 > {schema}.major()
  THEN
    alternative := {schema}.without_unknown_settings(statement,
      entry.settings ->> 'standard_conforming_strings' IS DISTINCT FROM 'off');
    IF alternative IS NOT NULL THEN
      statement := alternative;
      entry.facts := entry.facts || '{"unverified": true}';
    END IF;
  END IF;
  PERFORM {schema}.replay_with_privileges(entry, statement);
EXCEPTION WHEN OTHERS THEN
  IF {schema}.is_transient(SQLSTATE)
    OR EXISTS (SELECT FROM {schema}.ddl WHERE outcome <> 'done' AND outcome = 'later' AND tag = 'CREATE INDEX')
  THEN
    RAISE;
  END IF;
  FOREACH alternative IN ARRAY ARRAY(SELECT jsonb_array_elements_text(entry.facts -> 'alternatives')) LOOP
    BEGIN
      PERFORM {schema}.replay_with_privileges(entry, alternative);
      RETURN;
    EXCEPTION WHEN OTHERS THEN
      IF {schema}.is_transient(SQLSTATE) THEN RAISE; END IF;
    END;
  END LOOP;
  RAISE;
END $$;

-- The trigger of table ddl, which fires only for apply workers and `replay_missed`.
CREATE OR REPLACE FUNCTION {schema}.apply()
RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {trigger_settings} SET check_function_bodies = off
SET pgleap.applying = 'on' AS $$
DECLARE
  -- Going on without one of these would lose or change rows.
  shapes_rows boolean := NEW.tag ~
      '^(CREATE TABLE|CREATE TABLE AS|SELECT INTO|CREATE SCHEMA|ALTER TABLE|ALTER SCHEMA|DROP TABLE|DROP SCHEMA|'
      '(CREATE|ALTER|DROP) (TYPE|DOMAIN)|IMPORT FOREIGN SCHEMA)$'
    OR coalesce(NEW.facts ? 'tables', false);
  by_hand text := format(
      'apply the change manually, then run: INSERT INTO {schema}.by_hand VALUES (''%s''). Replication then resumes.',
      NEW.id)
    || coalesce(
      ' Or run: pgleap resync CLUSTER --tables ' || (NEW.facts #>> '{outlines,0,name,0}') || '.'
        || (NEW.facts #>> '{outlines,0,name,1}'),
      '');
  shown oid[];
  unlent oid[] := '{}';
BEGIN
  -- See `suspend_forced`.
  IF NEW.tag = 'TRUNCATE' AND NEW.facts = '{}' THEN RETURN NEW; END IF;
  PERFORM {schema}.resume_forced();
  IF NOT {schema}.admit(NEW) THEN RETURN NULL; END IF;
  IF {schema}.has_remote() THEN NEW := {schema}.screen(NEW); END IF;
  -- For the rows that may follow.
  PERFORM set_config('pgleap.keep_readers',
      CASE WHEN NEW.facts -> 'keep_readers' = 'true' THEN 'on' ELSE 'off' END, true),
    set_config('pgleap.search_path', coalesce(NEW.settings ->> 'search_path', ''), true);
  NEW.outcome := 'done';
  -- No agent builds indexes in the background yet.
  IF NEW.tag = 'CREATE INDEX' AND {schema}.is_seeding() THEN NEW.facts := NEW.facts - 'later'; END IF;
  PERFORM {schema}.before_replay(NEW.facts);
  IF NEW.tag <> 'TRUNCATE' THEN unlent := {schema}.revoke_from_owners(); END IF;
  PERFORM {schema}.return_sequences() WHERE NEW.facts ? 'definitions' OR {schema}.moves_sequence(NEW);
  shown := {schema}.show_foreign_keys(NEW.facts);
  PERFORM {schema}.lend_paths(NEW, coalesce(NEW.facts ->> 'definitions', NEW.statement))
  WHERE NEW.tag = 'CREATE INDEX' OR NEW.facts ? 'definitions' OR NEW.statement ~* '\mEXCLUDE\M';
  IF NEW.tag = 'DEFINITION' THEN
    PERFORM {schema}.receive_definition(NEW.facts);
    PERFORM {schema}.lend_paths(NEW, NULL);
    PERFORM {schema}.show_triggers(shown, false), {schema}.equip_worker(NULL);
    RETURN NEW;
  ELSIF NEW.facts ? 'unwatched' THEN
    PERFORM {schema}.after_replay(jsonb_build_object('rewritten', NEW.facts -> 'unwatched'));
    RETURN NEW;
  ELSIF NEW.tag = 'TRUNCATE' THEN
    PERFORM {schema}.suspend_triggers({schema}.relation(NEW.facts -> 'truncated'));
    RETURN NEW;
  ELSIF EXISTS (SELECT FROM {schema}.by_hand WHERE id = NEW.id) THEN
    NULL;
  ELSIF NEW.facts ? 'too_large' THEN
    -- A replay would empty the table while it still serves reads.
    PERFORM {schema}.resync(NEW.facts -> 'outlines', false);
  ELSIF NEW.problem IS NOT NULL AND {schema}.resync_instead(NEW.facts) THEN
    NULL;
  ELSIF NEW.problem IS NOT NULL THEN
    IF shapes_rows THEN
      RAISE EXCEPTION USING MESSAGE = format('pgleap: %s was not replicated: %s', NEW.tag, NEW.problem),
        DETAIL = coalesce(NEW.statement, NEW.facts ->> 'object', 'The statement is unknown.'),
        HINT = 'On the subscriber, run SET default_transaction_read_only = off, ' || by_hand;
    END IF;
    PERFORM {schema}.subscribe(ARRAY[{schema}.relation(t)], '{}')
    FROM jsonb_array_elements(NEW.facts -> 'unpublished') AS t;
    NEW.outcome := 'not replicated: ' || NEW.problem;
  ELSIF NEW.facts ? 'refresh' OR NEW.facts ? 'labels' AND {schema}.is_restricted() AND {schema}.major() < 12 THEN
    NEW.facts := {schema}.defer(NEW);
    IF NEW.facts ? 'target' THEN NEW.outcome := 'pending'; END IF;
  ELSIF {schema}.is_anticipated(NEW) THEN
    NULL;
  ELSIF NEW.tag = 'CREATE INDEX' AND NEW.facts ? 'later' THEN
    NEW.outcome := 'later';
  ELSE
    PERFORM {schema}.have_role(key, value::oid) FROM jsonb_each_text(NEW.facts -> 'roles');
    PERFORM {schema}.set_muted(false) WHERE NEW.tag ~ ' (TABLE|TRIGGER|EXTENSION)$';
    PERFORM {schema}.relax_domains(false) WHERE NEW.tag = 'ALTER DOMAIN';
    -- The user's path would take the lent one's position among the settings.
    PERFORM {schema}.remove_lent_paths()
    WHERE NEW.tag ~ '^ALTER (FUNCTION|ROUTINE)$' AND NEW.statement ~* 'search_path';
    BEGIN
      IF NEW.facts ? 'named' AND NEW.tag <> 'DROP USER MAPPING'
        AND EXISTS (
          SELECT FROM {schema}.ddl
          WHERE outcome <> 'done' AND outcome = 'later' AND NEW.facts -> 'named' ? (facts ->> 'object')
        )
      THEN
        RAISE undefined_object USING MESSAGE = 'it drops that object';
      ELSIF NEW.tag = 'REASSIGN OWNED' THEN
        PERFORM {schema}.set_owners(NEW.facts);
      ELSIF NEW.tag = 'CLUSTER' THEN
        PERFORM {schema}.set_clustered_indexes(NEW.facts -> 'indexes');
      ELSIF NEW.facts ? 'definitions' THEN
        PERFORM {schema}.establish(NEW.facts -> 'definitions', false);
      ELSE
        PERFORM {schema}.replay_any(NEW);
      END IF;
      NEW.outcome := coalesce('not replicated: ' || (NEW.facts ->> 'differs'),
        CASE WHEN NEW.facts ? 'later' THEN 'later' ELSE 'done' END);
      -- What could not be replicated for an object no longer matters once it is dropped.
      UPDATE {schema}.ddl SET outcome = 'done' WHERE NEW.facts ? 'named' AND outcome <> 'done'
        AND NEW.facts -> 'named' ? coalesce(settings ->> 'table', facts ->> 'object');
    EXCEPTION WHEN OTHERS THEN
      IF {schema}.is_transient(SQLSTATE) THEN
        RAISE;
      ELSIF SQLSTATE IN ('42P01', '42704')
        AND EXISTS (SELECT FROM {schema}.ddl WHERE outcome <> 'done' AND outcome = 'later')
      THEN
        RAISE EXCEPTION USING ERRCODE = SQLSTATE,
          MESSAGE = format('pgleap: %s is waiting for an index build {waiting}: %s', NEW.tag, SQLERRM);
      ELSIF {schema}.resync_instead(NEW.facts) THEN
        RAISE WARNING 'pgleap: % of % could not be replayed, so the table is resynchronized: %', NEW.tag,
          NEW.facts ->> 'object', SQLERRM;
      ELSIF shapes_rows THEN
        RAISE EXCEPTION USING ERRCODE = SQLSTATE,
          MESSAGE = format('pgleap: could not replay %s on the subscriber: %s', NEW.tag, SQLERRM),
          DETAIL = NEW.statement,
          HINT = 'On the subscriber, run SET default_transaction_read_only = off. Then fix the cause, or ' || by_hand;
      ELSE
        NEW.outcome := 'failed: ' || SQLERRM;
      END IF;
    END;
    PERFORM {schema}.set_muted(true);
    PERFORM {schema}.relax_domains(true) WHERE NEW.tag = 'ALTER DOMAIN';
  END IF;
  PERFORM {schema}.show_triggers(shown, false) WHERE shown <> '{}';
  PERFORM {schema}.lend_paths(NEW, NULL) WHERE NEW.tag ~ '^(CREATE|ALTER) |SCHEMA|OWNED' OR NEW.statement ~* 'SCHEMA';
  PERFORM {schema}.after_replay(NEW.facts), {schema}.check_maintenance(NEW);
  IF NEW.facts ? 'tables' THEN PERFORM {schema}.follow(NEW.facts -> 'tables'); END IF;
  PERFORM {schema}.watch_forced(ARRAY[{schema}.relation(t)]) FROM jsonb_array_elements(NEW.facts -> 'tables') AS t
  WHERE NEW.tag = 'ALTER TABLE' AND NEW.statement ~* 'SECURITY|OWNER|LOGGED';
  PERFORM {schema}.add_equality({schema}.with_descendants(id))
  FROM jsonb_array_elements(NEW.facts -> 'outlines') AS o, {schema}.relation(o -> 'name') AS id;
  PERFORM {schema}.equip_worker_after(NEW);
  PERFORM {schema}.equip_worker(unlent) WHERE unlent <> '{}';
  RETURN NEW;
END $$;
