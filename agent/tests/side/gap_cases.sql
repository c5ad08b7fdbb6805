-- What the publisher runs before, within and after a gap.
CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE part_0 PARTITION OF parted FOR VALUES FROM (0) TO (10);
CREATE TABLE widened (id int PRIMARY KEY);
CREATE TABLE dropped (id int PRIMARY KEY);
CREATE TABLE old_name (id int PRIMARY KEY);
CREATE TABLE rewritten (id int PRIMARY KEY);
CREATE TABLE conflicting (id int PRIMARY KEY);
CREATE TABLE spanning (id int PRIMARY KEY, v int);
CREATE TABLE of_extension (id int PRIMARY KEY);
CREATE EXTENSION tsm_system_rows;
ALTER EXTENSION tsm_system_rows ADD TABLE of_extension;
CREATE TYPE mood AS ENUM ('sad');
CREATE SCHEMA own AUTHORIZATION client;
CREATE FUNCTION own.is_client() RETURNS boolean LANGUAGE sql AS $$ SELECT current_user = 'client' $$;
CREATE TABLE own.checked (id int PRIMARY KEY);
ALTER TABLE own.checked OWNER TO client;
INSERT INTO own.checked VALUES (1);
INSERT INTO rewritten VALUES (1);
INSERT INTO conflicting VALUES (1);
-- within
CREATE TABLE part_1 PARTITION OF parted FOR VALUES FROM (10) TO (20);
INSERT INTO parted VALUES (10);
ALTER TYPE mood ADD VALUE 'glad';
ALTER TABLE widened ADD mood mood DEFAULT 'glad';
DROP TABLE dropped;
ALTER TABLE old_name RENAME TO new_name;
GRANT SELECT ON new_name TO other;
ALTER TABLE rewritten ADD v float DEFAULT random();
CREATE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 1';
DELETE FROM conflicting;
INSERT INTO of_extension VALUES (1);
-- The replay succeeds only as this role.
SET ROLE client;
ALTER TABLE own.checked ADD CHECK (own.is_client());
-- after
CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 2';
INSERT INTO parted VALUES (11);
INSERT INTO widened VALUES (1);
INSERT INTO new_name VALUES (1);
INSERT INTO conflicting VALUES (1);
