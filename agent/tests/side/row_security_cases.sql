-- Runs on the publisher, in the schema named by the psql variable.
CREATE SCHEMA :schema AUTHORIZATION client;
SET search_path = :schema;
SET ROLE client;
BEGIN;
CREATE TABLE p (id int PRIMARY KEY, v text, twice int GENERATED ALWAYS AS (id * 2) STORED) PARTITION BY RANGE (id);
CREATE TABLE m PARTITION OF p FOR VALUES FROM (0) TO (100);
CREATE TABLE rest PARTITION OF p DEFAULT;
CREATE POLICY low ON m USING (id < 10);
ALTER TABLE m ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SAVEPOINT announced;
INSERT INTO m VALUES (1);
ROLLBACK TO announced;
INSERT INTO m VALUES (2);
ALTER TABLE m SET (fillfactor = 90);
UPDATE m SET v = 'after a statement';
COMMIT;
TRUNCATE m;
INSERT INTO p VALUES (1), (2), (3), (50), (51), (200);
UPDATE p SET id = 300 WHERE id = 51;
ALTER TABLE p ADD luck float8 DEFAULT random();
BEGIN ISOLATION LEVEL SERIALIZABLE;
DELETE FROM m WHERE id = 3;
COMMIT;
BEGIN;
ALTER TABLE m NO FORCE ROW LEVEL SECURITY;
UPDATE m SET v = 'not forced';
ALTER TABLE m FORCE ROW LEVEL SECURITY;
UPDATE m SET v = 'forced again';
COMMIT;
-- A writer cannot suppress an announcement, even with a value that was valid.
BEGIN;
SELECT 'pgleap.announced_' || 'm'::regclass::oid AS parameter \gset
SELECT set_config('pgleap.announced', format('(%s)', 'm'::regclass::oid), true);
SAVEPOINT noted;
UPDATE m SET v = 'rolled back';
SELECT concat(current_setting(:'parameter', true)) AS note \gset
ROLLBACK TO noted;
SELECT set_config(:'parameter', :'note', true);
UPDATE m SET v = 'after a rollback';
SELECT current_setting(:'parameter') AS note, set_config(:'parameter', '', true) \gset
ALTER TABLE m RESET (fillfactor);
SELECT set_config(:'parameter', :'note', true);
UPDATE m SET v = 'after a replay';
COMMIT;
RESET ROLE;
ALTER TABLE m DISABLE TRIGGER ALL;
SET session_replication_role = replica;
UPDATE m SET v = 'in replica mode' WHERE id = 50;
