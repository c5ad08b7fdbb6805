-- Cases as in replay_cases.sql, for an operation with a remote node. Only those whose names say so may be refused.

-- case: ordinary_migrations
CREATE TYPE mood AS ENUM ('calm');
CREATE TABLE a (id serial PRIMARY KEY, v text, mood mood);
INSERT INTO a (v) SELECT generate_series(1, 50);
CREATE TABLE p (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE p1 PARTITION OF p FOR VALUES FROM (0) TO (10) \; INSERT INTO p VALUES (1);
ALTER TABLE a ADD n int DEFAULT 3, ADD at timestamptz NOT NULL DEFAULT now();
ALTER TABLE a ALTER n TYPE bigint;
ALTER TABLE a RENAME v TO w;
CREATE UNIQUE INDEX CONCURRENTLY one_w ON a (w);
ALTER TABLE a ADD UNIQUE USING INDEX one_w, ADD CONSTRAINT positive CHECK (n > 0) NOT VALID;
ALTER TABLE a VALIDATE CONSTRAINT positive;
ALTER TYPE mood ADD VALUE 'glad' BEFORE 'calm';
UPDATE a SET mood = 'glad' WHERE id < 5;
ALTER TYPE mood ADD VALUE 'sad';
ALTER TABLE a ALTER mood SET DEFAULT 'sad';
CREATE VIEW v AS SELECT id FROM a;
CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n := NEW.n + 1; RETURN NEW; END';
CREATE TRIGGER f BEFORE UPDATE ON a FOR EACH ROW EXECUTE FUNCTION f() \; UPDATE a SET n = 7;
GRANT SELECT ON a, v TO client;
COMMENT ON TABLE a IS 'first';
CREATE STATISTICS s ON id, n FROM a;
ALTER TABLE a ENABLE ROW LEVEL SECURITY \; CREATE POLICY few ON a USING (id < 3);
CREATE TABLE b (id int, a int REFERENCES a, document json) \; ALTER TABLE b ADD PRIMARY KEY (id);
ALTER TABLE b ADD luck int DEFAULT random() * 1000;
INSERT INTO b VALUES (1, 1, '{}');
CREATE TABLE b_new (LIKE b INCLUDING ALL) \; INSERT INTO b_new TABLE b;
DROP TABLE b \; ALTER TABLE b_new RENAME TO b \; INSERT INTO b VALUES (2);
ALTER TABLE p DETACH PARTITION p1;
ALTER TABLE a DROP at \; DELETE FROM a WHERE id = 40;
CREATE MATERIALIZED VIEW total AS SELECT 1 AS id, count(*) FROM a;
CREATE UNIQUE INDEX ON total (id);
DELETE FROM a WHERE id = 41;
REFRESH MATERIALIZED VIEW CONCURRENTLY total;
ALTER MATERIALIZED VIEW total RENAME TO counted;

-- case: refused_forced_row_security
CREATE TABLE m (id int PRIMARY KEY) \; ALTER TABLE m ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;

-- case: refused_trigger_that_always_fires
CREATE TABLE m (id int PRIMARY KEY) \;
CREATE TRIGGER t BEFORE UPDATE ON m FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger() \;
ALTER TABLE m ENABLE ALWAYS TRIGGER t;

-- case: refused_loss_of_a_key
CREATE TABLE m (id int PRIMARY KEY, document json);
ALTER TABLE m DROP CONSTRAINT m_pkey;

-- case: refused_truncate_below_a_partitioned_table
CREATE TABLE m (id int PRIMARY KEY);
CREATE TABLE p (id int PRIMARY KEY REFERENCES m) PARTITION BY RANGE (id);
CREATE TABLE p1 PARTITION OF p DEFAULT;
TRUNCATE m CASCADE;

-- case: refused_partition_by_a_function
CREATE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
CREATE TABLE p (id int) PARTITION BY LIST (f(id));
CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1);

-- case: refused_trigger_with_a_name_of_pgleap
CREATE TABLE t (id int PRIMARY KEY);
CREATE TRIGGER pgleap_fence_2 BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
ALTER TABLE t ENABLE ALWAYS TRIGGER pgleap_fence_2;

-- case: grant_on_members_of_an_extension
GRANT SELECT ON ALL TABLES IN SCHEMA public TO client;
