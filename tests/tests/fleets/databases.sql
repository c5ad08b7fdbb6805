-- A tenant's schema, which an ordinary role creates. `trap` fails if a superuser runs it.
SET ROLE app;
CREATE SCHEMA own;
SET search_path = own;
CREATE FUNCTION trap() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
  IF current_user = 'postgres' THEN RAISE 'the superuser has run the code of a user'; END IF;
  RETURN true;
END $$;
CREATE DOMAIN watched AS int CHECK (trap());
CREATE TABLE traps (id int PRIMARY KEY, list watched[] DEFAULT '{1}', folded boolean GENERATED ALWAYS AS (trap()) STORED);
CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('calm', 'it''s \ ☃');
CREATE TABLE events (id serial PRIMARY KEY, mood mood DEFAULT 'it''s \ ☃', tags hstore DEFAULT 'a => 1');
CREATE TABLE parts (id int REFERENCES events, "json_exists" text) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF parts FOR VALUES FROM (1) TO (50);
CREATE TABLE rest PARTITION OF parts DEFAULT;
CREATE FUNCTION add_part() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  INSERT INTO own.parts VALUES (NEW.id, $text$
\unrestrict$text$);
  RETURN NULL;
END $$;
CREATE TRIGGER add_part AFTER INSERT ON events FOR EACH ROW EXECUTE FUNCTION add_part();
ALTER TABLE events ENABLE ALWAYS TRIGGER add_part;
INSERT INTO events SELECT FROM generate_series(1, 100);
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM events;
CREATE UNLOGGED TABLE cache AS SELECT lo_from_bytea(0, 'text') AS document;
