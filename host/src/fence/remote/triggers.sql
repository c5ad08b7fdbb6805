CREATE SCHEMA pgleap_fence;

CREATE FUNCTION pgleap_fence.refuse(command text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF session_user <> current_user AND to_regrole('pgleap_fence') IS NOT NULL THEN
    RAISE read_only_sql_transaction USING MESSAGE = format('cannot execute %s on a fenced server', command),
      HINT = 'Connect to the cluster that accepts writes.';
  END IF;
END $$;

CREATE FUNCTION pgleap_fence.refuse_write() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM pgleap_fence.refuse(TG_OP);
  RETURN NULL;
END $$;

CREATE FUNCTION pgleap_fence.refuse_ddl() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM pgleap_fence.refuse(TG_TAG);
END $$;

CREATE EVENT TRIGGER pgleap_fence ON ddl_command_start EXECUTE FUNCTION pgleap_fence.refuse_ddl();
