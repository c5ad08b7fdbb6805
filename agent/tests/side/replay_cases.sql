-- Each case runs in a schema of its own. None of its statements may fail, and afterwards both clusters have to be equal.
-- `\;` keeps psql from sending the statements one by one.

-- case: comment_above_two_statements
CREATE TABLE m (id int PRIMARY KEY, amount numeric(10, 2));
/* Licensed under the terms of a license that is long enough to hide the first keyword from a reader that looks only at the
   beginning of a statement; ALTER TABLE m DROP amount; /* comments nest, and it's fine for them to have quotes */ and so on,
   and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on,
   and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on,
   and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on, and so on. */
ALTER TABLE m ALTER amount TYPE numeric(10, 4) \; ALTER TABLE m ALTER amount SET DEFAULT 0;
INSERT INTO m VALUES (1, 1.2345);

-- case: nested_ddl_between_two_statements
CREATE TABLE m (id int PRIMARY KEY, amount numeric(10, 2));
ALTER TABLE m ADD IF NOT EXISTS note text \; DO $$ BEGIN CREATE TYPE mood AS ENUM ('a'); END $$ \; ALTER TABLE m ALTER amount TYPE numeric(10, 4);
INSERT INTO m VALUES (1, 1.2345);

-- case: rollbacks_within_one_string
CREATE TABLE m (id int PRIMARY KEY);
BEGIN \; ALTER TABLE m ADD a int \; ROLLBACK \; BEGIN \; ALTER TABLE m ADD b int \; SAVEPOINT s \; ALTER TABLE m ADD c int \; ROLLBACK TO s \;
ALTER TABLE m ADD d int \; COMMIT;

-- case: sql_functions_with_one_name
CREATE FUNCTION make(int) RETURNS void LANGUAGE sql AS 'CREATE TABLE made (a int)';
CREATE FUNCTION make(text) RETURNS void LANGUAGE sql AS 'CREATE TABLE made (a text)';
SELECT make('x'::text);
DROP TABLE made;
SELECT make(1);

-- case: statement_after_a_prepared_transaction
BEGIN;
CREATE TABLE prepared (id int PRIMARY KEY) \; COMMENT ON TABLE prepared IS 'x';
DROP TABLE prepared;
PREPARE TRANSACTION 'ddl';
CREATE TABLE m (id int PRIMARY KEY);
DROP TABLE m;
COMMIT PREPARED 'ddl';

-- case: keywords_in_constants
CREATE TABLE m (id int PRIMARY KEY);
ALTER TABLE m ADD mode text DEFAULT 'run concurrently' CHECK (mode <> 'concurrently');
CREATE INDEX CONCURRENTLY i ON m (id) WHERE mode = 'concurrently';
INSERT INTO m VALUES (1);

-- case: nonstandard_strings
CREATE TABLE m (id int PRIMARY KEY);
SET standard_conforming_strings = off;
SET escape_string_warning = off;
COMMENT ON TABLE m IS 'it\'s; here' \; COMMENT ON COLUMN m.id IS 'a\\';

-- case: rewrite_with_stable_default
CREATE TABLE m (id serial PRIMARY KEY);
CREATE TABLE child (m int REFERENCES m);
INSERT INTO m VALUES (1), (2);
INSERT INTO child VALUES (1);
ALTER TABLE m ALTER id TYPE bigint, ADD created timestamptz NOT NULL DEFAULT now();

-- case: conversion_with_stable_expression
CREATE TABLE m (id int PRIMARY KEY, at timestamp, seen timestamp);
INSERT INTO m VALUES (1);
ALTER TABLE m ALTER at TYPE timestamptz USING coalesce(at, now());
ALTER TABLE m ALTER seen TYPE timestamptz USING coalesce(seen, CURRENT_TIMESTAMP);

-- case: defaults_without_rewrite
CREATE DOMAIN moment AS timestamptz DEFAULT now();
CREATE TABLE m (id int PRIMARY KEY);
INSERT INTO m VALUES (1);
SET app.tenant = '7';
ALTER TABLE m ADD tenant int NOT NULL DEFAULT current_setting('app.tenant')::int, ADD "When, exactly" timestamptz DEFAULT 'now';
ALTER TABLE m ADD at moment;

-- case: identity_follows_the_physical_order
CREATE TABLE m (name text UNIQUE);
INSERT INTO m VALUES ('a'), ('b'), ('c');
DELETE FROM m WHERE name = 'a';
VACUUM m;
INSERT INTO m VALUES ('d');
ALTER TABLE m ADD id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY;
DELETE FROM m WHERE id = 1;
INSERT INTO m VALUES ('e');
UPDATE m SET name = 'f' WHERE id = 2;
VACUUM m;
INSERT INTO m VALUES ('g');
ALTER TABLE m ADD number serial;

-- case: side_effects_happen_once
CREATE TABLE m (id int PRIMARY KEY);
CREATE TABLE log (n int);
INSERT INTO m VALUES (1), (2);
CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'INSERT INTO log VALUES (1) RETURNING n';
ALTER TABLE m ADD n int DEFAULT f();

-- case: rows_that_violate_a_later_check
CREATE TABLE m (id int PRIMARY KEY, v int);
INSERT INTO m VALUES (1, -1);
ALTER TABLE m ADD CHECK (v > 0) NOT VALID;
CREATE ROLE without_privileges;
ALTER TABLE m OWNER TO without_privileges;
REVOKE ALL ON m FROM without_privileges;
ALTER TABLE m ADD u uuid DEFAULT gen_random_uuid();

-- case: partition_bounds_from_expressions
CREATE TABLE m (at timestamptz) PARTITION BY RANGE (at);
CREATE TABLE early PARTITION OF m FOR VALUES FROM (MINVALUE) TO (now());
CREATE TABLE late (at timestamptz);
ALTER TABLE m ATTACH PARTITION late FOR VALUES FROM (now()) TO (MAXVALUE);

-- case: materialized_views
CREATE MATERIALIZED VIEW m AS SELECT 1 AS id, now(), gen_random_uuid();
CREATE MATERIALIZED VIEW refreshed AS SELECT 1 AS id, random() WITH NO DATA;
CREATE UNIQUE INDEX ON refreshed (id);
REFRESH MATERIALIZED VIEW refreshed;
REFRESH MATERIALIZED VIEW CONCURRENTLY refreshed;

-- case: reassign_and_drop_owned
CREATE ROLE leaving;
CREATE ROLE staying;
CREATE TABLE m (id serial PRIMARY KEY);
CREATE TYPE mood AS ENUM ('a');
ALTER TABLE m OWNER TO leaving;
ALTER TYPE mood OWNER TO leaving;
REASSIGN OWNED BY leaving TO staying;
DROP OWNED BY leaving;
REASSIGN OWNED BY staying TO postgres;
DROP OWNED BY staying;

-- case: reassign_alone
CREATE ROLE former_owner;
CREATE ROLE next_owner;
CREATE TABLE m (id int PRIMARY KEY);
CREATE VIEW v AS SELECT 1 AS one;
ALTER TABLE m OWNER TO former_owner;
ALTER VIEW v OWNER TO former_owner;
GRANT USAGE ON SCHEMA :schema TO next_owner;
REASSIGN OWNED BY former_owner TO next_owner;
SET ROLE next_owner;
ALTER TABLE m ADD note text;

-- case: membership_granted_just_before
CREATE ROLE table_owner;
CREATE ROLE deploy;
GRANT ALL ON SCHEMA :schema TO table_owner, deploy;
GRANT table_owner TO deploy \; SET ROLE deploy \; CREATE TABLE m (id int PRIMARY KEY) \; ALTER TABLE m OWNER TO table_owner \;
RESET ROLE \; REVOKE table_owner FROM deploy;

-- case: role_renamed_just_before
GRANT ALL ON SCHEMA :schema TO client;
ALTER ROLE client RENAME TO customer \; SET ROLE customer \; CREATE TABLE m (id int PRIMARY KEY);
RESET ROLE;
ALTER ROLE customer RENAME TO client \; GRANT SELECT ON m TO client;

-- case: tables_from_queries
DO $$ DECLARE most int := 2; BEGIN CREATE TABLE by_variable AS SELECT g FROM generate_series(1, 3) g WHERE g <= most; END $$;
DO $$ BEGIN EXECUTE 'CREATE TABLE by_parameter AS SELECT $1 AS v' USING 5; END $$;
SELECT 1 \; CREATE TABLE after_select AS SELECT random(), ARRAY['a "b"', NULL] AS list, '{"a": 1}'::jsonb AS document;
EXPLAIN (ANALYZE) CREATE TABLE without_event AS SELECT 1 AS v;
INSERT INTO by_variable VALUES (3);

-- case: keywords_of_another_version
CREATE TABLE m AS SELECT 1 AS "system_user";
CREATE INDEX ON m ("system_user");

-- case: temporary_tables
CREATE TABLE m (id int PRIMARY KEY);
CREATE TABLE other (id int);
CREATE TABLE opened (id int);
CREATE TEMPORARY TABLE m (id int PRIMARY KEY, v text NOT NULL DEFAULT 'x' CHECK (v <> ''));
GRANT SELECT ON m TO PUBLIC;
GRANT INSERT ON m, opened TO PUBLIC;
CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER g BEFORE INSERT ON m FOR EACH ROW EXECUTE FUNCTION f();
CREATE TABLE kept (LIKE m INCLUDING ALL);
DROP TABLE m, other;

-- case: temporary_tables_among_others
CREATE TEMP TABLE a (id int) \; CREATE TABLE m (id int PRIMARY KEY) \; DROP TABLE a \; CREATE TABLE n (v text);
DO $$ BEGIN EXECUTE 'CREATE TEMP TABLE a (id int); CREATE TABLE o (id int)'; CREATE TEMP TABLE b (); ALTER TABLE o ADD v int; END $$;

-- case: unlogged_and_back
CREATE TABLE m (id int PRIMARY KEY);
CREATE TABLE stays_unlogged (id int PRIMARY KEY);
INSERT INTO m VALUES (1);
ALTER TABLE m SET UNLOGGED \; ALTER TABLE stays_unlogged SET UNLOGGED;
INSERT INTO m VALUES (2);
ALTER TABLE m SET LOGGED;
INSERT INTO m VALUES (3);

-- case: rows_without_key_or_equality
CREATE TYPE placed AS (at point, notes json[]);
CREATE TABLE m (id int, document json, place placed, shape polygon);
INSERT INTO m SELECT g, '{"a":  1}', ROW(point(0.1, g), ARRAY['[]'::json])::placed, '((0,0),(1,1),(1,0))' FROM generate_series(1, 3) g;
UPDATE m SET document = '{}' WHERE id = 2;
DELETE FROM m WHERE id = 3;

-- case: truncate_with_partitioned_foreign_key
CREATE TABLE c (id int PRIMARY KEY);
CREATE TABLE o (id int PRIMARY KEY, c int REFERENCES c) PARTITION BY RANGE (id);
CREATE TABLE o1 PARTITION OF o DEFAULT;
INSERT INTO c VALUES (1);
INSERT INTO o VALUES (1, 1);
TRUNCATE c, o \; INSERT INTO c VALUES (1) \; TRUNCATE c CASCADE \; INSERT INTO c VALUES (2);

-- case: volatile_default_of_an_argument
CREATE FUNCTION same(float8 DEFAULT random()) RETURNS float8 IMMUTABLE LANGUAGE sql AS 'SELECT $1';
CREATE TABLE m AS SELECT 1 AS id;
ALTER TABLE m ADD r float8 DEFAULT same();

-- case: partitions_attached_and_detached
CREATE TABLE m (id int PRIMARY KEY, parent int CONSTRAINT taken REFERENCES m) PARTITION BY RANGE (id);
CREATE TABLE m1 (id int NOT NULL, parent int CONSTRAINT taken CHECK (true));
ALTER TABLE m ATTACH PARTITION m1 FOR VALUES FROM (0) TO (10);
ALTER TABLE m DROP CONSTRAINT taken;
ALTER TABLE m DETACH PARTITION m1 CONCURRENTLY;

-- case: changes_without_an_event
CREATE ROLE giver;
CREATE ROLE taker;
GRANT ALL ON SCHEMA :schema TO giver;
SET ROLE giver;
CREATE TYPE span AS RANGE (subtype = int);
RESET ROLE;
REASSIGN OWNED BY giver TO taker;
SET ROLE giver;
CREATE TYPE dropped_span AS RANGE (subtype = int);
RESET ROLE;
DROP OWNED BY giver;
CREATE TABLE m (id int PRIMARY KEY);
CLUSTER m USING m_pkey;
ALTER DEFAULT PRIVILEGES IN SCHEMA :schema GRANT SELECT ON TABLES TO taker;
EXPLAIN (ANALYZE) CREATE TABLE granted AS SELECT 1 AS v;
ALTER DEFAULT PRIVILEGES IN SCHEMA :schema REVOKE SELECT ON TABLES FROM taker;

-- case: publications_of_users
CREATE TABLE m (id int PRIMARY KEY, v int);
CREATE TABLE n (id int PRIMARY KEY);
CREATE PUBLICATION :schema FOR TABLE m;
ALTER PUBLICATION :schema SET TABLE m, n;
ALTER PUBLICATION :schema SET TABLE m (id) WHERE (id > 0);
ALTER PUBLICATION :schema SET TABLES IN SCHEMA :schema;
ALTER PUBLICATION :schema SET TABLE m, n;
ALTER PUBLICATION :schema DROP TABLE m;
ALTER PUBLICATION :schema ADD TABLE m;

-- case: ddl_within_the_event_trigger_of_a_drop
CREATE TABLE m (id int);
CREATE TABLE history (id int);
CREATE FUNCTION forget() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
  IF EXISTS (SELECT FROM pg_event_trigger_dropped_objects() WHERE object_name = 'm') THEN DROP TABLE history; END IF; END $$;
CREATE EVENT TRIGGER forget ON sql_drop EXECUTE FUNCTION forget();
DROP TABLE m;
DROP EVENT TRIGGER forget;

-- case: constraint_from_an_index_whose_first_build_failed
CREATE TABLE m (id int PRIMARY KEY, email text);
INSERT INTO m VALUES (1, 'a'), (2, 'a');
\set ON_ERROR_STOP off
CREATE UNIQUE INDEX CONCURRENTLY one_email ON m (email);
\set ON_ERROR_STOP on
DELETE FROM m WHERE id = 2;
REINDEX INDEX CONCURRENTLY one_email;
ALTER TABLE m ADD UNIQUE USING INDEX one_email;

-- case: unlogged_partitioned_table
SELECT current_setting('server_version_num')::int < 180000 AS is_allowed \gset
\if :is_allowed
CREATE /* UNLOGGED */ UNLOGGED TABLE m (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE UNLOGGED TABLE m1 PARTITION OF m FOR VALUES FROM (0) TO (10) PARTITION BY LIST (id);
CREATE TABLE m11 PARTITION OF m1 DEFAULT;
INSERT INTO m VALUES (1);
ALTER TABLE m SET LOGGED;
ALTER TABLE m ADD at timestamptz DEFAULT now(), SET /* no effect */ UNLOGGED, ADD note text DEFAULT 'SET LOGGED';
INSERT INTO m VALUES (2);
\endif

-- case: session_that_claims_to_run_an_extension_script
GRANT ALL ON SCHEMA :schema TO client;
SET ROLE client;
CREATE TABLE m (id int PRIMARY KEY, amount numeric(10, 2));
SET pgleap.script = '(';
ALTER TABLE m ALTER amount TYPE numeric(10, 4);
INSERT INTO m VALUES (1, 1.2345);

-- case: mapping_dropped_before_its_options_arrive
CREATE FOREIGN DATA WRAPPER :schema;
CREATE SERVER :schema FOREIGN DATA WRAPPER :schema;
CREATE USER MAPPING FOR client SERVER :schema OPTIONS (password 'secret');
DROP USER MAPPING FOR client SERVER :schema;

-- case: detach_after_an_announced_truncate
CREATE TABLE r (id int PRIMARY KEY);
CREATE TABLE p (id int PRIMARY KEY, r int REFERENCES r) PARTITION BY RANGE (id);
CREATE TABLE p1 PARTITION OF p FOR VALUES FROM (0) TO (10);
CREATE TABLE c (id int PRIMARY KEY REFERENCES p1) PARTITION BY RANGE (id);
CREATE TABLE c1 PARTITION OF c DEFAULT;
TRUNCATE p1 CASCADE \; ALTER TABLE p DETACH PARTITION p1 \; TRUNCATE p1 CASCADE;

-- case: truncate_with_disabled_triggers
CREATE TABLE r (id int PRIMARY KEY);
CREATE TABLE p (id int PRIMARY KEY REFERENCES r) PARTITION BY RANGE (id);
CREATE TABLE p1 PARTITION OF p DEFAULT;
ALTER TABLE r DISABLE TRIGGER ALL \; TRUNCATE r CASCADE;
ALTER TABLE r ENABLE TRIGGER ALL;
SET session_replication_role = replica;
TRUNCATE r CASCADE;

-- case: refresh_with_a_publication_for_all_tables
CREATE MATERIALIZED VIEW m AS SELECT 1 AS id, random();
CREATE UNIQUE INDEX ON m (id);
CREATE PUBLICATION :schema FOR ALL TABLES;
REFRESH MATERIALIZED VIEW CONCURRENTLY m;
DROP PUBLICATION :schema;

-- case: converted_key_that_a_partitioned_table_references
CREATE FUNCTION f(i int) RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN i; END';
CREATE TABLE r (id int PRIMARY KEY);
CREATE TABLE p (id int PRIMARY KEY CONSTRAINT to_r REFERENCES r ON DELETE CASCADE) PARTITION BY RANGE (id);
CREATE TABLE p1 PARTITION OF p FOR VALUES FROM (0) TO (10);
CREATE TABLE p2 PARTITION OF p DEFAULT PARTITION BY LIST (id);
CREATE TABLE p21 PARTITION OF p2 DEFAULT;
COMMENT ON CONSTRAINT to_r ON p IS 'kept';
INSERT INTO r VALUES (1), (11);
INSERT INTO p VALUES (1), (11);
ALTER TABLE r ALTER id TYPE bigint USING f(id);

-- case: converted_key_of_a_partitioned_table
CREATE FUNCTION f(i int) RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN i; END';
CREATE TABLE r (k int, id int, PRIMARY KEY (k, id)) PARTITION BY LIST (k);
CREATE TABLE r1 PARTITION OF r FOR VALUES IN (1);
CREATE TABLE r2 PARTITION OF r FOR VALUES IN (2);
CREATE TABLE c (k int, id int PRIMARY KEY, FOREIGN KEY (k, id) REFERENCES r);
ALTER TABLE r DETACH PARTITION r1;
INSERT INTO r VALUES (2, 1);
INSERT INTO c VALUES (2, 1);
ALTER TABLE r ALTER id TYPE bigint USING f(id);
-- Dumps omit the keys that reference partitions. This fails on a cluster where one of them is not valid.
CREATE FUNCTION are_valid() RETURNS boolean LANGUAGE sql AS $$
  SELECT bool_and(convalidated) FROM pg_catalog.pg_constraint WHERE conname ^@ 'c_k_id_fkey' $$;
ALTER TABLE c ADD CONSTRAINT probe CHECK (are_valid());
ALTER TABLE c DROP CONSTRAINT probe;

-- case: rows_that_violate_a_domain_constraint
CREATE DOMAIN small AS int;
CREATE TABLE m (id int PRIMARY KEY, v small);
INSERT INTO m VALUES (1, 100);
ALTER DOMAIN small ADD CONSTRAINT below CHECK (VALUE < 10 OR VALUE = 50) NOT VALID \; UPDATE m SET id = 2;
COMMENT ON CONSTRAINT below ON DOMAIN small IS 'kept';
ALTER DOMAIN small RENAME CONSTRAINT below TO bounded;
ALTER DOMAIN small ADD CONSTRAINT positive CHECK (VALUE > 0) NOT VALID;
ALTER DOMAIN small VALIDATE CONSTRAINT positive;
ALTER TABLE m ADD luck float8 DEFAULT random();
UPDATE m SET id = 3;

-- case: functions_with_unqualified_names
\set helpers :schema _helpers
CREATE SCHEMA :helpers;
SET search_path = :schema, :helpers;
CREATE FUNCTION :helpers.:helpers(i int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT i';
SELECT format('CREATE FUNCTION %I(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS %L',
  name, format('BEGIN RETURN %s(i); END', :'helpers'))
FROM unnest('{in_check, in_domain, in_column, In Index, in_key, in_operator}'::text[]) AS name \gexec
BEGIN;
CREATE OPERATOR ### (FUNCTION = in_operator, RIGHTARG = int);
CREATE DOMAIN positive AS int CHECK (in_domain(VALUE) > 0);
CREATE TABLE m (id int PRIMARY KEY CHECK (in_check(id) > 0), v positive CHECK (### v > 0),
  w int GENERATED ALWAYS AS (in_column(id)) STORED);
INSERT INTO m VALUES (1, 1);
COMMIT;
CREATE TABLE p (id int) PARTITION BY LIST (in_key(id));
CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1);
INSERT INTO p VALUES (1);
-- From version 17 on, the publisher itself can build this index only while the table is empty.
DELETE FROM m WHERE current_setting('server_version_num')::int >= 170000;
CREATE TABLE indexed AS SELECT id FROM m;
CREATE INDEX ON indexed ("In Index"(id));
INSERT INTO indexed VALUES (2);
CREATE OR REPLACE FUNCTION in_check(i int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT in_domain(i)';
ALTER FUNCTION in_column SET work_mem = '1MB';
INSERT INTO m VALUES (2, 2);
ALTER FUNCTION in_column SET search_path = :helpers;
UPDATE m SET v = 3;

-- case: function_that_needs_a_path_only_later
BEGIN;
CREATE FUNCTION is_small(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN $1 < late_limit(); END';
CREATE OPERATOR <<< (FUNCTION = is_small, RIGHTARG = int);
CREATE TABLE m (id int PRIMARY KEY CHECK (<<< id));
CREATE FUNCTION late_limit() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 10';
INSERT INTO m VALUES (1);
COMMIT;

-- case: state_that_the_subscriber_lacks
CREATE TABLE m (id int PRIMARY KEY GENERATED BY DEFAULT AS IDENTITY, v int, w int);
CREATE SEQUENCE s;
SELECT setval('s', 500), setval('m_id_seq', 500);
ALTER SEQUENCE s MINVALUE 100 START 100;
ALTER TABLE m ALTER id SET MINVALUE 100 SET START 100;
INSERT INTO m (v, w) VALUES (1, 1);
CREATE FUNCTION pg_temp.doubled(i int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT i * 2';
ALTER TABLE m ALTER v TYPE bigint USING pg_temp.doubled(v), ALTER w TYPE text;
SET app.tenant = 7;
ALTER TABLE m ADD tenant int DEFAULT current_setting('app.tenant')::int;
ALTER TABLE m ALTER w TYPE int USING current_setting('app.tenant')::int;

-- case: type_json_in_identities
CREATE TYPE mood AS ENUM ('calm');
CREATE CAST (mood AS json) WITH INOUT;
CREATE FUNCTION first(json, json[]) RETURNS json LANGUAGE sql AS 'SELECT $1';
COMMENT ON FUNCTION first IS 'its identity is printed with or without pg_catalog';
CREATE FUNCTION dropped(json) RETURNS json LANGUAGE sql AS 'SELECT $1';
DROP FUNCTION dropped;

-- case: settings_from_current
SET work_mem = '77MB';
SET app.tenant = 'north';
CREATE FUNCTION sorts() RETURNS int LANGUAGE sql SET work_mem FROM CURRENT SET "app".tenant FROM CURRENT AS 'SELECT 1';
SET enable_sort = off;
ALTER FUNCTION sorts SET enable_sort FROM CURRENT;

-- case: truncate_cascades_into_an_unlogged_table
CREATE TABLE m (id int PRIMARY KEY);
CREATE TABLE other (id int PRIMARY KEY);
CREATE UNLOGGED TABLE cache (id int REFERENCES m);
CREATE TABLE later (id int PRIMARY KEY REFERENCES other);
ALTER TABLE later SET UNLOGGED;
INSERT INTO m VALUES (1);
TRUNCATE m, other CASCADE;
INSERT INTO m VALUES (2);
DROP TABLE cache, later;
