-- Exists while restore.rs runs.
CREATE SCHEMA pgleap_restore;
GRANT USAGE ON SCHEMA pgleap_restore TO PUBLIC;

CREATE FUNCTION pgleap_restore.run(statement text, entry text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  EXECUTE statement;
  RETURN '';
EXCEPTION WHEN OTHERS THEN
  RAISE '%: %', entry, SQLERRM USING ERRCODE = SQLSTATE;
END $$;

-- A dump grants privileges last, and an owner may have lost those with which it created an object. This grants the
-- missing ones, and returns the statements that revoke them. Names are quoted, and need not exist.
CREATE FUNCTION pgleap_restore.lend(owner name, needs jsonb) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  privilege text;
  kind text;
  name text;
  revocations text := '';
BEGIN
  FOR privilege, kind, name IN SELECT need ->> 0, need ->> 1, need ->> 2 FROM jsonb_array_elements(needs) AS need LOOP
    IF kind = 'DATABASE' THEN name := quote_ident(current_database()); END IF;
    CONTINUE WHEN CASE kind
      WHEN 'DATABASE' THEN has_database_privilege(owner, current_database(), privilege)
      WHEN 'SCHEMA' THEN name ~ '^"pg_' OR has_schema_privilege(owner, to_regnamespace(name), privilege)
      WHEN 'TABLE' THEN has_table_privilege(owner, to_regclass(name), privilege)
      ELSE (SELECT has_server_privilege(owner, oid, privilege) FROM pg_foreign_server
        WHERE srvname = (parse_ident(name))[1])
    END IS NOT FALSE;
    EXECUTE format('GRANT %s ON %s %s TO %I', privilege, kind, name, owner);
    revocations := revocations || format('REVOKE %s ON %s %s FROM %I;', privilege, kind, name, owner);
  END LOOP;
  RETURN revocations;
END $$;
