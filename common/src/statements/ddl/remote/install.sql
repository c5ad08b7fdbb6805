-- The further triggers of an operation with a remote node.

CREATE CONSTRAINT TRIGGER check_keys AFTER INSERT ON {schema}.ddl INITIALLY DEFERRED
  FOR EACH ROW WHEN (NEW.facts ? 'check_keys' AND NEW.outcome IS NULL) EXECUTE FUNCTION {schema}.check_keys();

CREATE TRIGGER ignore_update BEFORE UPDATE ON {schema}.ddl
  FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION {schema}.ignore_replicated();
ALTER TABLE {schema}.ddl ENABLE REPLICA TRIGGER ignore_update;

-- It fires before `receive_rows`.
CREATE TRIGGER ignore_rows BEFORE INSERT ON {schema}.copied FOR EACH ROW EXECUTE FUNCTION {schema}.ignore_replicated();
ALTER TABLE {schema}.copied ENABLE REPLICA TRIGGER ignore_rows;
