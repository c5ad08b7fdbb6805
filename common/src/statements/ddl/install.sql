-- The agent's entry point, and the triggers.

-- The agent of each primary calls this every few seconds, and before a switchover. Returns the names of tables that are
-- not published yet because others have locked them.
CREATE FUNCTION {schema}.maintain(is_publisher boolean) RETURNS text LANGUAGE plpgsql {settings} SET lock_timeout = '100ms' AS $$
BEGIN
  DELETE FROM {schema}.state WHERE ctid = ANY (ARRAY(SELECT ctid FROM {schema}.state s
    WHERE CASE s.pid WHEN 0 THEN NOT is_publisher AND s.key NOT IN ('owners', 'clustered') ELSE s.at < now() - interval '1 min'
      AND NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = s.pid AND a.state = 'active' AND a.query_start <= s.at) END FOR UPDATE SKIP LOCKED));
  -- Also on the subscriber, which needs the triggers as soon as it becomes the publisher.
  PERFORM {schema}.watch_truncates();
  -- A switchover does this itself, unless the trigger arrived in its last moment or a failover interrupted it.
  PERFORM {schema}.mute_triggers(NOT is_publisher) WHERE is_publisher <> {schema}.is_subscriber();
  IF NOT is_publisher THEN
    PERFORM {schema}.list_all_tables() FROM pg_publication WHERE oid = {schema}.publication() AND puballtables;
    PERFORM {schema}.add_equality(ARRAY(SELECT oid FROM pg_class WHERE relreplident = 'f'));
    PERFORM {schema}.report_unpublished();
    -- A subscriber's own statements have been sent, or were never meant to be. A later gap must not deliver them.
    UPDATE {schema}.ddl SET facts = facts - 'lsn' WHERE outcome IS NULL AND facts ? 'lsn' AND {schema}.is_subscriber();
    RETURN NULL;
  END IF;
  PERFORM {schema}.send_changed_owners(), {schema}.send_clustered_indexes(), {schema}.drop_equality();
  RETURN {schema}.publish_missing();
END $$;

CREATE TRIGGER receive_rows BEFORE INSERT ON {schema}.copied FOR EACH ROW EXECUTE FUNCTION {schema}.receive_rows();
ALTER TABLE {schema}.copied ENABLE REPLICA TRIGGER receive_rows;

CREATE CONSTRAINT TRIGGER resume_triggers AFTER INSERT ON {schema}.ddl INITIALLY DEFERRED
  FOR EACH ROW WHEN (NEW.tag = 'TRUNCATE') EXECUTE FUNCTION {schema}.resume_triggers();
-- ALTER TABLE would refuse, because the migration runs within an INSERT into the table.
UPDATE pg_trigger SET tgenabled = 'R' WHERE tgrelid = '{schema}.ddl'::regclass AND tgname = 'resume_triggers';
DO $$ BEGIN PERFORM {schema}.watch_truncates(); END $$;

CREATE EVENT TRIGGER {on_drop} ON sql_drop EXECUTE FUNCTION {schema}.note_dropped();
CREATE EVENT TRIGGER {on_rewrite} ON table_rewrite EXECUTE FUNCTION {schema}.note_rewritten();
CREATE EVENT TRIGGER {on_start_caller} ON ddl_command_start WHEN TAG IN ({start_tags}) EXECUTE FUNCTION {schema}.note_caller();
CREATE EVENT TRIGGER {on_start} ON ddl_command_start WHEN TAG IN ({start_tags}) EXECUTE FUNCTION {schema}.before_ddl();
CREATE EVENT TRIGGER {on_end_caller} ON ddl_command_end EXECUTE FUNCTION {schema}.note_caller();
CREATE EVENT TRIGGER {on_end} ON ddl_command_end EXECUTE FUNCTION {schema}.after_ddl();
ALTER EVENT TRIGGER {on_drop} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_rewrite} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_start_caller} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_start} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_end_caller} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_end} ENABLE ALWAYS;
