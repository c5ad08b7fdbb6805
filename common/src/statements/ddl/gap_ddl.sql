-- The first part of the repair of a gap: compares table ddl of both clusters. docs/design/ddl.md explains it.
--
-- The subscriber's agent passes `gap_request` to the publisher's `missed_ddl`. With the reply it calls `note_lost_ddl`,
-- `replay_missed` for each statement, and `ddl_checked`. It may be interrupted after each of them.

-- The trigger of table ddl asks this first. A statement must not overtake those of a gap, so the apply worker fails and
-- retries until they are replayed. Rows from the stream have no outcome.
CREATE FUNCTION {schema}.admit(entry {schema}.ddl) RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  IF EXISTS (SELECT FROM {schema}.ddl WHERE id = entry.id) THEN RETURN false; END IF;
  IF entry.outcome IS NULL AND entry.tag NOT IN ('TRUNCATE', 'CLUSTER', 'REASSIGN OWNED')
    AND NOT {schema}.gap() ? 'checked'
  THEN
    RAISE 'pgleap: % is waiting for the DDL of a gap in replication {waiting}', entry.tag
      USING HINT = 'The agents of both primaries must be running.';
  END IF;
  RETURN true;
END $$;

-- The newest statements that the subscriber has, each with whether it came from the publisher. NULL unless the check is
-- due: before the tables are compared, and again before the gap is closed.
CREATE FUNCTION {schema}.gap_request() RETURNS jsonb LANGUAGE plpgsql STABLE {settings} AS $$
DECLARE
  gap jsonb := {schema}.gap();
  most constant int := 100000;
BEGIN
  IF gap IS NULL
    OR NOT {schema}.is_subscriber()
    OR {schema}.is_split()
    OR gap ? 'checked' AND EXISTS (SELECT FROM {schema}.tasks())
  THEN
    RETURN NULL;
  END IF;
  RETURN (
    SELECT jsonb_build_object(
      'token', gap -> 'token',
      'span', CASE WHEN NOT gap ? 'checked' THEN gap -> 'span' END,
      'slot', (
        SELECT subslotname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
        WHERE subname IN ({subscriptions}) AND datname = current_database() LIMIT 1
      ),
      'known', coalesce(jsonb_object_agg(id, outcome IS NOT NULL AND facts ? 'lsn'), '{}'),
      'after', CASE count(*) WHEN most THEN min(at) ELSE '-infinity' END)
    FROM (
      SELECT * FROM {schema}.ddl
      WHERE tag NOT IN ('GAP', 'RESYNC', 'COMPARE', 'TRUNCATE', 'DEFINITION')
      ORDER BY at DESC LIMIT most
    ) AS newest
  );
END $$;

-- On the publisher: the rows of table ddl among the next million changes that a slot will send.
CREATE FUNCTION {schema}.upcoming_ddl(slot name) RETURNS uuid[] LANGUAGE plpgsql AS $$
DECLARE
  own name := 'pgleap_gap_' || pg_backend_pid();
  ids uuid[];
BEGIN
  -- Without a copy, this fails while the slot is in use. Then it either moves on, or is released by a worker that waits
  -- for the result.
  IF {schema}.major() < 12 THEN own := slot; ELSE PERFORM pg_copy_logical_replication_slot(slot, own, true); END IF;
  -- An Insert message of pgoutput begins with the table's OID. Its first value follows 13 bytes.
  ids := ARRAY(
    SELECT encode(substring(data FROM 14 FOR 36), 'escape')::uuid
    FROM pg_logical_slot_peek_binary_changes(own, NULL, 1000000, 'proto_version', '1', 'publication_names',
      (SELECT quote_ident(pubname) FROM pg_publication WHERE oid = {schema}.publication()))
    WHERE substring(data FOR 5) = 'I'::bytea || oidsend('{schema}.ddl'::regclass)
  );
  PERFORM pg_drop_replication_slot(own) WHERE own <> slot;
  RETURN ids;
END $$;

-- On the publisher: the first `statements` that the slot has skipped, and the subscriber's statements that are
-- `lost` here.
CREATE FUNCTION {schema}.missed_ddl(request jsonb) RETURNS jsonb LANGUAGE plpgsql {settings} AS $$
DECLARE
  known jsonb := request -> 'known';
  after timestamptz := request ->> 'after';
  slot record;
  missed uuid[];
  may_be_open boolean;
BEGIN
  SELECT * INTO slot FROM pg_replication_slots
  WHERE slot_name::text = request ->> 'slot' AND database = current_database() AND strpos(slot_name, {schema_name}) = 1
    AND confirmed_flush_lsn IS NOT NULL AND restart_lsn IS NOT NULL;
  IF NOT FOUND THEN RAISE 'the replication slot of the subscription is missing or invalid'; END IF;
  SELECT array_agg(id), bool_or((facts ->> 'lsn')::pg_lsn >= slot.restart_lsn) INTO missed, may_be_open
  FROM {schema}.ddl
  WHERE outcome IS NULL AND tag NOT IN ('TRUNCATE', 'DEFINITION') AND at > after AND NOT known ? id::text
    AND (facts ->> 'lsn')::pg_lsn < slot.confirmed_flush_lsn;
  -- A transaction that was open at the confirmed position is still to come. Its earlier rows need the earlier schema.
  IF may_be_open THEN
    missed := ARRAY(SELECT unnest(missed) EXCEPT SELECT unnest({schema}.upcoming_ddl(slot.slot_name)));
  END IF;
  RETURN (
    SELECT jsonb_build_object(
      'token', request -> 'token',
      'extensions', (SELECT jsonb_object_agg(extname, extversion) FROM pg_extension),
      'lost', ARRAY(SELECT key::uuid FROM jsonb_each(known) WHERE value = 'true' EXCEPT SELECT id FROM {schema}.ddl),
      'statements', coalesce(jsonb_agg(entry ORDER BY bytes_before), '[]'),
      'is_complete', count(*) = coalesce(cardinality(missed), 0))
    FROM (
      SELECT entry,
        sum(octet_length(entry)) OVER (ORDER BY (facts ->> 'lsn')::pg_lsn, at, id) - octet_length(entry) AS bytes_before
      FROM {schema}.ddl d, concat(to_jsonb(d)) AS entry
      WHERE id = ANY (missed)
    ) AS ordered
    WHERE bytes_before < 4000000
  );
END $$;

-- Lists the statements that the publisher has lost, and resynchronizes their tables, which undoes most of ALTER TABLE.
-- The schema comparison covers owners and the privileges for a copy.
CREATE FUNCTION {schema}.note_lost_ddl(reply jsonb) RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE outlines jsonb;
BEGIN
  UPDATE {schema}.ddl SET facts = facts - 'span' WHERE outcome <> 'done' AND tag = 'GAP' AND reply -> 'lost' <> '[]';
  FOR outlines IN
    UPDATE {schema}.ddl
    SET facts = facts - 'lsn' || jsonb_build_object('needs_rows', tag = 'REFRESH MATERIALIZED VIEW'),
      outcome = CASE
        WHEN tag IN ('CLUSTER', 'REASSIGN OWNED') OR facts ?| '{for_copy,revoked}' THEN 'done'
        ELSE {lost}
      END
    WHERE id = ANY (ARRAY(SELECT jsonb_array_elements_text(reply -> 'lost')::uuid))
    RETURNING facts -> 'outlines'
  LOOP
    PERFORM {schema}.make_stale({schema}.relation(o -> 'name'))
    FROM jsonb_array_elements(outlines) AS o
    WHERE {schema}.resyncs_automatically();
  END LOOP;
END $$;

-- The objects that a statement has created, changed or dropped.
CREATE FUNCTION {schema}.affected(facts jsonb) RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
  SELECT ARRAY(
    SELECT jsonb_array_elements_text(facts -> 'objects') UNION ALL SELECT jsonb_object_keys(facts -> 'dropped')
  )
$$;

-- Inserts a row as the apply worker would have, so the statement runs in the sandbox of its role, and is verified.
CREATE FUNCTION {schema}.replay_missed(missed jsonb) RETURNS void LANGUAGE plpgsql {settings}
SET session_replication_role = replica SET pgleap.local = 'off' SET lock_timeout = '5s' AS $$
DECLARE entry {schema}.ddl;
BEGIN
  entry := jsonb_populate_record(NULL::{schema}.ddl, missed || '{"outcome": "missed"}');
  IF NOT {schema}.is_subscriber() OR NOT {schema}.admit(entry) THEN RETURN; END IF;
  UPDATE {schema}.ddl SET facts = facts - 'checked' || '{"replayed": true}' WHERE outcome <> 'done' AND tag = 'GAP';
  IF NOT FOUND THEN RETURN; END IF;
  IF entry.problem IS NOT NULL THEN
    NULL;
  ELSIF entry.facts ? 'empty' OR entry.tag = 'ALTER EXTENSION' THEN
    entry.problem := 'the rows that it wrote were skipped in a gap in replication';
  ELSIF EXISTS (
    SELECT FROM {schema}.ddl
    WHERE outcome IS NOT NULL AND (facts ->> 'lsn')::pg_lsn > (entry.facts ->> 'lsn')::pg_lsn
      AND {schema}.affected(facts) && {schema}.affected(entry.facts)
  ) THEN
    entry.problem := 'it was skipped in a gap in replication, and a later statement has changed the same object';
  ELSIF entry.facts ? 'keep_readers' THEN
    entry.facts := entry.facts
      || '{"needs_rows": true, "differs": "its rows were skipped in a gap in replication: '
        'refresh it again on the publisher"}';
  END IF;
  BEGIN
    INSERT INTO {schema}.ddl SELECT (entry).*;
  EXCEPTION WHEN OTHERS THEN
    IF {schema}.is_transient(SQLSTATE) THEN RAISE; END IF;
    entry.outcome := 'failed: ' || coalesce(entry.problem, SQLERRM);
    PERFORM set_config('session_replication_role', 'origin', true);
    INSERT INTO {schema}.ddl SELECT (entry).*;
  END;
END $$;

-- Lets later statements pass, and has the tables compared, unless the gap has grown since the request. The publisher's
-- agent adds the names of the tables that have `changed` in the span, if it can find them.
CREATE FUNCTION {schema}.ddl_checked(reply jsonb) RETURNS void LANGUAGE plpgsql {settings} AS $$
DECLARE
  has_span boolean;
  tables oid[] := ARRAY(SELECT {schema}.relation(name) FROM jsonb_array_elements(reply -> 'changed') AS name);
BEGIN
  WITH checked AS (
    UPDATE {schema}.ddl
    SET facts = facts || jsonb_build_object('checked', clock_timestamp(), 'extensions', reply -> 'extensions')
    WHERE outcome <> 'done' AND tag = 'GAP' AND NOT facts ? 'checked' AND facts -> 'token' = reply -> 'token'
      AND reply -> 'is_complete' = 'true'
    RETURNING facts
  )
  SELECT bool_and(facts ? 'span') INTO has_span FROM checked;
  IF has_span AND reply ? 'changed' AND array_position(tables, NULL) IS NULL THEN
    PERFORM {schema}.compare_tables(tables);
  ELSIF has_span IS NOT NULL THEN
    PERFORM {schema}.compare_all();
  END IF;
END $$;
