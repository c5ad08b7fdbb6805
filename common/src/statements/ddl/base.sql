-- The objects that every migration keeps, with the tables' rows.

-- One row for each DDL statement. It reaches the subscriber in order with the rows of its transaction.
CREATE TABLE {schema}.ddl (
  id uuid PRIMARY KEY DEFAULT @random_uuid(),
  at timestamptz NOT NULL DEFAULT clock_timestamp(),
  role name NOT NULL DEFAULT current_user,
  tag text NOT NULL,
  statement text,
  settings jsonb NOT NULL,
  -- What the statement did, and what the subscriber needs to do the same.
  facts jsonb,
  -- Why the subscriber must not replay the statement.
  problem text,
  -- Set on the subscriber.
  outcome text);
-- A switchover reads these rows while clients wait.
CREATE INDEX ON {schema}.ddl (at) WHERE outcome <> 'done';

-- Statements that an operator has run manually on the subscriber.
CREATE TABLE {schema}.by_hand (id uuid PRIMARY KEY);

-- The contents of a table: a row with `columns`, rows with a batch in `present`, and a row with neither.
-- A row with both stands for TRUNCATE (truncate.sql).
-- Without `of_table`, `columns` is the name of a table that row_security.sql announces.
CREATE TABLE {schema}.copied (
  id uuid PRIMARY KEY DEFAULT @random_uuid(), of_schema name, of_table name, columns text[], present text[]
);

-- What the operator wants: carry, warn or refuse.
CREATE FUNCTION {schema}.policy() RETURNS text LANGUAGE sql IMMUTABLE AS $$ SELECT {policy}::text $$;

-- A replay may take an hour, and the apply worker does not answer meanwhile. The publisher would close the connection
-- after wal_sender_timeout, and the replay would start again. TCP still notices a host that is gone.
CREATE FUNCTION {schema}.be_patient(is_patient boolean)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  login text;
  own text;
BEGIN
  IF current_setting('server_version_num')::int < 120000 THEN RETURN; END IF;
  FOR login IN SELECT rolname FROM pg_roles WHERE rolname IN ({logins})
    AND (rolname = current_user OR current_setting('is_superuser')::boolean)
  LOOP
    own := (
      SELECT one FROM pg_db_role_setting, unnest(setconfig) AS one
      WHERE setrole = (SELECT oid FROM pg_roles WHERE rolname = login)
        AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND one LIKE 'wal_sender_timeout=%'
    );
    IF is_patient AND own IS NULL THEN
      EXECUTE format('ALTER ROLE %I IN DATABASE %I SET wal_sender_timeout = ''1441min''', login, current_database());
    ELSIF NOT is_patient AND own = 'wal_sender_timeout=1441min' THEN
      EXECUTE format('ALTER ROLE %I IN DATABASE %I RESET wal_sender_timeout', login, current_database());
    END IF;
  END LOOP;
END $$;

DO $$ BEGIN PERFORM {schema}.be_patient(true); END $$;

-- apply.sql replaces the body. The trigger has to exist before the migration, which runs within it.
CREATE FUNCTION {schema}.apply() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  RAISE 'pgleap: the installation is incomplete';
END $$;
CREATE TRIGGER apply BEFORE INSERT ON {schema}.ddl FOR EACH ROW EXECUTE PROCEDURE {schema}.apply();
ALTER TABLE {schema}.ddl ENABLE REPLICA TRIGGER apply;

-- So that pg_dump can see the schema.
GRANT USAGE ON SCHEMA {schema} TO PUBLIC;
