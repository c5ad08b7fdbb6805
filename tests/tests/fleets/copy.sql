SET ROLE app;
CREATE TABLE bloated (id int PRIMARY KEY, filler text) WITH (autovacuum_enabled = off);
INSERT INTO bloated SELECT n, repeat('é', 100) || md5(n::text) FROM generate_series(1, 80000) AS n;
DELETE FROM bloated WHERE id % 10 > 0;

-- A column and an array for each built-in type that a table can have. A type without a value here fails the test.
DO $$
DECLARE
  samples jsonb := '{"bool": "t", "bytea": "\\x00ff", "char": "a", "name": "né", "text": "é\t\\", "bpchar": "é", "varchar": "é", "json": "{\"é\":  1}",
    "jsonb": "{\"ééé\": 1, \"abcd\": [2]}", "jsonpath": "$.a", "float4": "0.1", "float8": "0.10000000000000002", "numeric": "1.50", "tid": "(1,2)",
    "point": "(0.1,2)", "lseg": "[(1,2),(3,4)]", "path": "[(1,2),(3,4)]", "box": "(3,4),(1,2)", "polygon": "((1,2),(3,4),(5,0))", "line": "{1,2,3}",
    "circle": "<(1,2),3>", "cidr": "10.0.0.0/8", "inet": "::1", "macaddr": "08:00:2b:01:02:03", "macaddr8": "08:00:2b:01:02:03:04:05",
    "date": "0044-03-15 BC", "time": "24:00", "timetz": "04:05+03", "timestamp": "infinity", "timestamptz": "2020-02-29 01:02:03.456789+05",
    "interval": "-1 mon 2 days -3 s", "uuid": "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "pg_lsn": "1/2", "tsvector": "é:1 b:2A", "tsquery": "a & !b",
    "txid_snapshot": "10:20:14", "pg_snapshot": "10:20:14", "aclitem": "reader=r/app", "regproc": "shop.orders_of", "regprocedure": "shop.orders_of(int)",
    "regoper": "||/", "regoperator": "+(int,int)", "regclass": "shop.orders", "regtype": "shop.mood", "regrole": "reader", "regnamespace": "shop",
    "regconfig": "english", "regdictionary": "english_stem", "regcollation": "shop.by_code", "mood": "ok", "money_of": "(EUR,1.50)"}';
  one record;
BEGIN
  CREATE TABLE all_types (id int PRIMARY KEY);
  INSERT INTO all_types VALUES (1), (2);
  FOR one IN SELECT oid::regtype AS type, typname, coalesce(samples ->> typname::text, CASE typtype WHEN 'r' THEN '(,)' WHEN 'm' THEN '{(,)}' ELSE '1' END) AS sample
    FROM pg_type WHERE oid < 10000 AND typtype IN ('b', 'r', 'm') AND typarray <> 0 AND typname NOT IN ('gtsvector', 'abstime', 'reltime', 'tinterval')
      OR typname IN ('mood', 'money_of', 'positive')
  LOOP
    BEGIN
      EXECUTE format('ALTER TABLE all_types ADD one_%1$s %2$s, ADD many_%1$s %2$s[]', one.typname, one.type);
      EXECUTE format('UPDATE all_types SET one_%1$s = %2$L, many_%1$s = %3$L WHERE id = 1', one.typname, one.sample, ARRAY[one.sample]);
    EXCEPTION WHEN feature_not_supported THEN
      IF one.typname <> 'xml' THEN RAISE; END IF;
    END;
  END LOOP;
END $$;
-- These are copied in binary.
CREATE TABLE binary_types AS SELECT id, one_text, one_jsonb, one_float8, one_interval, one_numeric, many_mood, many_money_of, many_positive, one_tstzrange FROM all_types;
ALTER TABLE binary_types ADD PRIMARY KEY (id);

CREATE FUNCTION unprivileged(value int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
  IF (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user) THEN RAISE 'code of a user runs as superuser'; END IF;
  RETURN value;
END $$;
CREATE DOMAIN guarded AS int CHECK (unprivileged(VALUE) > 0);
CREATE TABLE with_code (id int PRIMARY KEY CHECK (unprivileged(id) > 0), other guarded);
CREATE INDEX ON with_code (unprivileged(id));
INSERT INTO with_code VALUES (1, 1);

-- With a function that returns NULL, this key would be a constant.
CREATE FUNCTION home_zone() RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT 'UTC'::text $$;
CREATE TABLE by_local_time (at timestamptz) PARTITION BY RANGE ((at AT TIME ZONE home_zone()));

CREATE TABLE rewritten (id int PRIMARY KEY, n int);
CREATE TABLE truncated (LIKE rewritten INCLUDING ALL);
CREATE TABLE dropped (LIKE rewritten INCLUDING ALL);
CREATE TABLE renamed (LIKE rewritten INCLUDING ALL);
INSERT INTO rewritten VALUES (1, 1);
INSERT INTO truncated VALUES (1, 1);
INSERT INTO dropped VALUES (1, 1);
INSERT INTO renamed VALUES (1, 1);
CREATE UNLOGGED TABLE unlogged AS SELECT 'é' AS letter;
SELECT lo_from_bytea(4711, 'large');

ANALYZE bloated;
