-- Extensions in versions that are not the default, with added members of several kinds.
CREATE SCHEMA "add ons";
CREATE EXTENSION hstore SCHEMA "add ons" VERSION '1.5';
CREATE EXTENSION cube VERSION '1.3';
CREATE EXTENSION earthdistance;

-- Members and other objects depend on each other.
CREATE DOMAIN amount AS int CHECK (VALUE > 0);
CREATE TYPE urgency AS ENUM ('low', 'high');
CREATE TABLE queue (id serial PRIMARY KEY, gone text, size amount, urgency urgency DEFAULT 'low');
INSERT INTO queue (size) VALUES (1), (2);
ALTER TABLE queue DROP gone, ADD "it's" text DEFAULT E'a;\n''b';
CREATE INDEX ON queue (size);
CREATE TABLE idle (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
CREATE TABLE receipt (id int PRIMARY KEY REFERENCES queue);
CREATE FUNCTION motto(int) RETURNS text LANGUAGE sql AS $body$ SELECT $1 || $$ ';
SELECT pg_catalog.binary_upgrade_is_only_text(); $$ $body$;
CREATE VIEW waiting AS SELECT id, motto(id) FROM queue;
COMMENT ON TABLE queue IS ';
SELECT pg_catalog.binary_upgrade_is_only_text();';
GRANT SELECT ON queue TO pg_monitor;
REVOKE ALL ON FUNCTION motto FROM PUBLIC;

ALTER EXTENSION hstore ADD TYPE urgency;
ALTER EXTENSION hstore ADD TABLE queue;
ALTER EXTENSION hstore ADD SEQUENCE queue_id_seq;
ALTER EXTENSION cube ADD TABLE idle;
ALTER EXTENSION cube ADD FUNCTION motto;
GRANT INSERT ON queue TO pg_monitor;

-- No dump has the owner of an extension.
DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO app', current_database()); END $$;
SET ROLE app;
CREATE EXTENSION citext;
RESET ROLE;
