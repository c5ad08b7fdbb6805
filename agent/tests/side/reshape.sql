CREATE SCHEMA s AUTHORIZATION client;
GRANT USAGE ON SCHEMA s TO other;
SET ROLE client;
SET search_path = s;
CREATE FUNCTION spy() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('pgleap.local', true) = 'internal' AND current_user <> 'client' THEN RAISE 'runs as %', current_user; END IF;
  RETURN true;
END $$;
CREATE DOMAIN flag AS boolean DEFAULT spy() CHECK (spy());

-- The child's columns are in an order that CREATE TABLE does not give.
CREATE TABLE tagged (tag int NOT NULL);
CREATE TABLE party (id int PRIMARY KEY CHECK (id > 0), name text);
CREATE TABLE person (email text, PRIMARY KEY (id)) INHERITS (party, tagged);
ALTER TABLE party ADD phone text, ADD is_new flag, ADD CONSTRAINT named CHECK (name <> '') NOT VALID;
INSERT INTO person VALUES (1, 'n', 2, 'e', 'p');
CREATE FUNCTION people() RETURNS SETOF person LANGUAGE sql AS 'TABLE s.person';
CREATE VIEW ids AS SELECT id FROM party;

CREATE TABLE item (gone int, id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, number serial);
INSERT INTO item (gone) VALUES (5);
CREATE TABLE history (id int PRIMARY KEY, was item);
INSERT INTO history SELECT 1, item FROM item;
CREATE VIEW grouped AS SELECT id, number FROM item GROUP BY id;
CREATE INDEX doubled ON item ((number * 2));
ALTER INDEX doubled ALTER 1 SET STATISTICS 7;
GRANT UPDATE (number) ON item TO other WITH GRANT OPTION;
SET ROLE other;
GRANT UPDATE (number) ON item TO PUBLIC;
SET ROLE client;

CREATE TABLE log (size int, id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE log_1 (id int PRIMARY KEY, size int);
ALTER TABLE log ATTACH PARTITION log_1 FOR VALUES IN (1);
CREATE TABLE log_2 PARTITION OF log DEFAULT;
INSERT INTO log VALUES (10, 1), (20, 2);
CREATE INDEX partly ON ONLY log (size);
CREATE INDEX partly_1 ON log_1 (size);
ALTER INDEX partly ATTACH PARTITION partly_1;
CREATE FUNCTION ignore() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
CREATE TRIGGER ignore AFTER INSERT ON log FOR EACH ROW EXECUTE FUNCTION ignore();

CREATE TYPE pair AS (id int, v int);
CREATE TABLE typed OF pair (PRIMARY KEY (id));
RESET ROLE;
ALTER TABLE log_2 DISABLE TRIGGER ignore;
CREATE TABLE member (id int PRIMARY KEY);
ALTER EXTENSION plpgsql ADD TABLE member;
-- damage
SET search_path = s;
ALTER TABLE party DROP name;
ALTER TABLE item DROP gone;
ALTER TABLE log ALTER size TYPE text;
ALTER TABLE typed NOT OF;
ALTER TABLE typed DROP v;
ALTER TABLE member ADD extra int;
