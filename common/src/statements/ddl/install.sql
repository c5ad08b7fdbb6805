-- The triggers.

CREATE TRIGGER note_missed_heartbeat AFTER UPDATE ON {schema}.marker
  FOR EACH ROW WHEN (NEW.side IN ('old, heartbeats', 'new, heartbeats') AND NEW.mark <> OLD.mark + 1)
  EXECUTE PROCEDURE {schema}.note_missed_heartbeat();
ALTER TABLE {schema}.marker ENABLE REPLICA TRIGGER note_missed_heartbeat;

CREATE TRIGGER receive_rows BEFORE INSERT ON {schema}.copied FOR EACH ROW EXECUTE PROCEDURE {schema}.receive_rows();
ALTER TABLE {schema}.copied ENABLE REPLICA TRIGGER receive_rows;

CREATE CONSTRAINT TRIGGER resume_triggers AFTER INSERT ON {schema}.ddl INITIALLY DEFERRED
  FOR EACH ROW WHEN (NEW.tag = 'TRUNCATE') EXECUTE PROCEDURE {schema}.resume_triggers();
-- ALTER TABLE would refuse, because the migration runs within an INSERT into the table.
DO $$ BEGIN
  PERFORM {schema}.set_trigger_mode(array_agg(oid), 'R')
  FROM pg_trigger WHERE tgrelid = '{schema}.ddl'::regclass AND tgname = 'resume_triggers';
  PERFORM {schema}.watch_truncates();
END $$;

CREATE EVENT TRIGGER {on_drop} ON sql_drop EXECUTE PROCEDURE {schema}.note_dropped();
CREATE EVENT TRIGGER {on_rewrite} ON table_rewrite EXECUTE PROCEDURE {schema}.note_rewritten();
CREATE EVENT TRIGGER {on_start_caller} ON ddl_command_start WHEN TAG IN ({start_tags})
  EXECUTE PROCEDURE {schema}.note_caller();
CREATE EVENT TRIGGER {on_start} ON ddl_command_start WHEN TAG IN ({start_tags}) EXECUTE PROCEDURE {schema}.before_ddl();
CREATE EVENT TRIGGER {on_end_caller} ON ddl_command_end EXECUTE PROCEDURE {schema}.note_caller();
CREATE EVENT TRIGGER {on_end} ON ddl_command_end EXECUTE PROCEDURE {schema}.after_ddl();
ALTER EVENT TRIGGER {on_drop} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_rewrite} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_start_caller} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_start} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_end_caller} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_end} ENABLE ALWAYS;
