-- A trigger that replicated DDL sets to ENABLE ALWAYS or ENABLE REPLICA must not fire for replicated rows, because what
-- it wrote on the publisher is replicated too. While a cluster subscribes, such a trigger is muted: it is an ordinary
-- or a disabled trigger, which is the same for ordinary sessions.
--
-- Its real mode is kept in pg_seclabel. That row is dropped with the trigger, and is neither dumped nor replicated.

-- The same for the triggers that the present statement has changed, on these relations or their partitions.
CREATE FUNCTION {schema}.note_changed_triggers(relations oid[], span bigint[], is_replicated boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  roots oid[] := ARRAY(
    SELECT DISTINCT tgrelid FROM pg_trigger t
    WHERE tgrelid = ANY (relations) AND {schema}.is_written(xmin, cmin, span)
      AND (tgenabled IN ('A', 'R') OR EXISTS (SELECT FROM pg_seclabel WHERE objoid = t.oid AND classoid = t.tableoid))
  );
BEGIN
  IF roots = '{}' THEN RETURN; END IF;
  PERFORM {schema}.note_triggers(
    ARRAY(
      SELECT t.oid FROM unnest(roots) AS root JOIN pg_trigger t ON tgrelid = ANY ({schema}.with_descendants(root))
      WHERE {schema}.is_written(t.xmin, t.cmin, span)
    ),
    is_replicated);
END $$;

CREATE FUNCTION {schema}.set_muted(is_muted boolean) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_seclabel WHERE provider = 'pgleap') THEN RETURN; END IF;
  PERFORM {schema}.set_trigger_mode(array_agg(objoid), wanted)
  FROM pg_seclabel, CAST(CASE WHEN NOT is_muted THEN label WHEN label = 'A' THEN 'O' ELSE 'D' END AS "char") AS wanted
  WHERE provider = 'pgleap' AND classoid = 'pg_trigger'::regclass GROUP BY wanted;
END $$;

-- For event triggers that were created or altered during the operation; see event_triggers.rs.
CREATE FUNCTION {schema}.mute_event_triggers() RETURNS void LANGUAGE plpgsql AS $$
{mute_event_triggers} $$;

-- Called when a cluster becomes the subscriber or the publisher.
CREATE FUNCTION {schema}.mute_triggers(is_muted boolean) RETURNS void LANGUAGE plpgsql {settings} AS $$
BEGIN
  PERFORM {schema}.mute_event_triggers(), {schema}.set_muted(is_muted), {schema}.relax_domains(is_muted);
  IF is_muted THEN
    PERFORM {schema}.lend_paths(NULL, NULL);
  ELSE
    PERFORM {schema}.remove_lent_paths(), {schema}.revoke_from_owners();
  END IF;
END $$;

-- Before the schema is dropped.
CREATE FUNCTION {schema}.forget_triggers() RETURNS void LANGUAGE plpgsql {settings} AS $$
BEGIN
  PERFORM {schema}.mute_triggers(false), {schema}.release_worker();
  PERFORM {schema}.note_triggers(array_agg(objoid), false) FROM pg_seclabel WHERE provider = 'pgleap';
END $$;
