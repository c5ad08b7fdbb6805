CREATE TABLE customer (id bigserial PRIMARY KEY, name text);
INSERT INTO customer (name) SELECT 'customer ' || g FROM generate_series(1, 200) g;
-- Rows and DDL of one transaction.
BEGIN; CREATE TABLE invoice (id int PRIMARY KEY, customer bigint REFERENCES customer); INSERT INTO invoice VALUES (1, 1);
ALTER TABLE invoice ADD COLUMN note text DEFAULT 'none'; INSERT INTO invoice VALUES (2, 2, 'late');
ALTER TABLE invoice RENAME TO bill; UPDATE bill SET note = 'paid' WHERE id = 1; COMMIT;
BEGIN; CREATE TABLE never (id int PRIMARY KEY); ROLLBACK;
-- Values that the same statement would not give twice.
ALTER TABLE customer ADD COLUMN created timestamptz NOT NULL DEFAULT now();
ALTER TABLE customer ADD COLUMN token uuid DEFAULT md5(random()::text)::uuid;
ALTER TABLE customer ADD COLUMN number bigserial;
CREATE TABLE keyless (v int); INSERT INTO keyless SELECT g FROM generate_series(1, 50) g; ALTER TABLE keyless ADD COLUMN id bigserial PRIMARY KEY;
UPDATE keyless SET v = v + 1;
CREATE UNLOGGED TABLE fast (id int PRIMARY KEY); INSERT INTO fast VALUES (7); ALTER TABLE fast SET LOGGED;
-- Tables that queries make.
CREATE TABLE first_customers AS SELECT id, name FROM customer WHERE id < 10;
SELECT * INTO copied FROM customer;
-- Indexes.
CREATE INDEX CONCURRENTLY ON customer (name);
CREATE UNIQUE INDEX IF NOT EXISTS customer_token ON customer (token);
CREATE UNIQUE INDEX IF NOT EXISTS customer_token ON customer (token);
ALTER TABLE customer ADD CONSTRAINT one_token UNIQUE USING INDEX customer_token;
-- Functions that make tables, as those of partitions do.
DO $$ BEGIN FOR i IN 1..3 LOOP EXECUTE format('CREATE TABLE part_%s (id int PRIMARY KEY)', i); EXECUTE format('INSERT INTO part_%s VALUES (%s)', i, i); END LOOP; END $$;
CREATE FUNCTION make(name text) RETURNS void LANGUAGE plpgsql AS $f$ BEGIN EXECUTE format('CREATE TABLE %I (x int); INSERT INTO %1$I VALUES (1); CREATE INDEX ON %1$I (x)', name); END $f$;
SELECT make('my table'); SELECT make('"odd"');
CREATE FUNCTION make_two() RETURNS void LANGUAGE sql AS 'CREATE TABLE two_a (x int); CREATE TABLE two_b (y int); SELECT';
SELECT make_two();
CREATE PROCEDURE make_and_commit() LANGUAGE plpgsql AS 'BEGIN CREATE TABLE by_call (x int); COMMIT; CREATE TABLE by_call_too (x int); END'; CALL make_and_commit();
CREATE TABLE visit (id int, at date, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
CREATE TABLE visit_2026 PARTITION OF visit FOR VALUES FROM ('2026-01-01') TO ('2027-01-01'); INSERT INTO visit VALUES (1, '2026-05-05');
CREATE TABLE visit_2027 PARTITION OF visit FOR VALUES FROM ('2027-01-01') TO ('2028-01-01'); ALTER TABLE visit DETACH PARTITION visit_2027;
CREATE INDEX ON visit (at);
-- Types, domains, views, rules, triggers, policies, privileges, comments, extensions.
CREATE TYPE mood AS ENUM ('sad'); ALTER TYPE mood ADD VALUE 'well'; CREATE TABLE feeling (id int PRIMARY KEY, mood mood); INSERT INTO feeling VALUES (1, 'well');
CREATE DOMAIN positive AS int CHECK (value > 0); CREATE VIEW names AS SELECT name FROM customer; CREATE OR REPLACE VIEW names AS SELECT name, id FROM customer;
CREATE MATERIALIZED VIEW many AS SELECT count(*) AS n FROM customer; REFRESH MATERIALIZED VIEW many;
CREATE OR REPLACE RULE quiet AS ON DELETE TO feeling DO INSTEAD (SELECT 1; SELECT 2);
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.note := 'touched; and more'; RETURN NEW; END $$;
CREATE TRIGGER touch BEFORE INSERT ON bill FOR EACH ROW EXECUTE FUNCTION touch(); INSERT INTO bill VALUES (3, 3, 'x');
CREATE ROLE late LOGIN PASSWORD 'secret'; GRANT SELECT ON customer TO late; CREATE SCHEMA late AUTHORIZATION late CREATE TABLE own (id int PRIMARY KEY);
CREATE POLICY only_late ON bill FOR SELECT TO late USING (true); ALTER TABLE bill ENABLE ROW LEVEL SECURITY;
ALTER DEFAULT PRIVILEGES FOR ROLE late GRANT SELECT ON TABLES TO client;
COMMENT ON TABLE customer IS 'it''s; us'; CREATE EXTENSION hstore; CREATE STATISTICS s ON id, name FROM customer;
SET ROLE late; CREATE TABLE late.mine (id int PRIMARY KEY); INSERT INTO late.mine VALUES (1); RESET ROLE;
-- What stays here, and what comes to nothing.
CREATE TEMP TABLE passing (x int); ALTER TABLE passing ADD y int; DROP TABLE passing; DROP TABLE IF EXISTS never;
-- Changes of what was there before.
SET TIME ZONE 'Asia/Tokyo'; CREATE TABLE clock (id int PRIMARY KEY, t timestamp); INSERT INTO clock VALUES (1, '2026-01-01 00:00'); ALTER TABLE clock ALTER t TYPE timestamptz; RESET TIME ZONE;
ALTER TABLE t ALTER COLUMN v TYPE varchar(200), ADD COLUMN more int NOT NULL DEFAULT 3; TRUNCATE first_customers; INSERT INTO first_customers VALUES (5, 'five');
ALTER TABLE customer DROP COLUMN number; DROP TABLE copied; DROP INDEX CONCURRENTLY customer_name_idx; DROP FUNCTION make(text);
