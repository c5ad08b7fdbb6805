-- The agent's entry points.

-- Agents read the number from the catalog.
CREATE FUNCTION {schema}.sql_version() RETURNS int LANGUAGE sql STABLE AS 'SELECT {version}';

-- Repairs what statements have done to pgleap's catalog entries without an event trigger noticing it.
CREATE FUNCTION {schema}.repair_catalogs() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.drop_unused_readers(false);
  -- All tables are listed at once without locking them, so a concurrent DROP TABLE leaves its entries behind.
  PERFORM {schema}.drop_publication_entries(array_agg(oid)) FROM pg_publication_rel
  WHERE prpubid = (SELECT {schema}.publication()) AND NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = prrelid)
  HAVING count(*) > 0;
  PERFORM {schema}.subscribe(array_agg(srrelid), '{}') FROM pg_subscription_rel
  WHERE NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = srrelid) HAVING count(*) > 0;
  BEGIN
    PERFORM {schema}.set_trigger_mode(array_agg(oid), 'A')
    FROM pg_trigger WHERE tgfoid = '{schema}.announce_truncate'::regproc;
  -- The next round tries again.
  EXCEPTION WHEN lock_not_available THEN NULL;
  END;
END $$;

-- The agent of each primary calls this every few seconds, and before a switchover. Returns the names of tables that are
-- not published yet because others have locked them.
CREATE FUNCTION {schema}.maintain(is_publisher boolean)
RETURNS text LANGUAGE plpgsql {settings} SET lock_timeout = '100ms' AS $$
DECLARE unwatched text;
BEGIN
  DELETE FROM {schema}.state
  WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM {schema}.state s
    WHERE CASE s.pid
      WHEN 0 THEN NOT is_publisher AND s.key NOT IN ('owners', 'clustered')
      ELSE s.at < now() - interval '1 min'
        AND NOT EXISTS (
          SELECT FROM pg_stat_activity a WHERE a.pid = s.pid AND a.state = 'active' AND a.query_start <= s.at
        )
    END
    FOR UPDATE SKIP LOCKED
  ));
  PERFORM {schema}.repair_catalogs();
  -- Also on the subscriber, which needs the triggers as soon as it becomes the publisher.
  PERFORM {schema}.watch_truncates();
  unwatched := nullif(array_to_string(({schema}.watch_remaining_tables())[:20]::regclass[], ', '), '');
  -- An older server cannot tell whether the other one needs the announcements. It assumes so for a rollback.
  PERFORM {schema}.watch_forced(ARRAY(SELECT oid FROM pg_class WHERE relforcerowsecurity))
  WHERE {schema}.major() >= 16
    OR NOT is_publisher AND EXISTS (SELECT FROM pg_subscription WHERE subname = {schema_name} || '_r');
  -- A switchover does this itself, unless the trigger arrived in its last moment or a failover interrupted it.
  PERFORM {schema}.mute_triggers(NOT is_publisher) WHERE is_publisher <> {schema}.is_subscriber();
  IF NOT is_publisher THEN
    PERFORM {schema}.list_all_tables() FROM pg_publication WHERE oid = {schema}.publication() AND puballtables;
    PERFORM {schema}.add_equality(ARRAY(SELECT oid FROM pg_class WHERE relreplident = 'f')), {schema}.watch_twins(NULL);
    PERFORM {schema}.report_unpublished();
    -- A subscriber's own statements have been sent, or were never meant to be. A later gap must not deliver them.
    UPDATE {schema}.ddl SET facts = facts - 'lsn' WHERE outcome IS NULL AND facts ? 'lsn' AND {schema}.is_subscriber();
    RETURN NULL;
  END IF;
  PERFORM {schema}.send_changed_owners(), {schema}.send_clustered_indexes(), {schema}.drop_equality();
  RETURN coalesce({schema}.publish_missing(), unwatched);
END $$;
