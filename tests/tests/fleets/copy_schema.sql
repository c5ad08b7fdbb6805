-- As pg_upgrade to version 10 or earlier did.
DROP EXTENSION plpgsql;
CREATE EXTENSION plpgsql;

CREATE ROLE watcher;
CREATE EXTENSION pg_stat_statements;
GRANT EXECUTE ON FUNCTION pg_stat_statements_reset TO watcher;
REVOKE SELECT ON pg_stat_statements FROM PUBLIC;

-- The old version of this function depends on search_path.
CREATE EXTENSION earthdistance CASCADE;
CREATE TABLE depot (id int PRIMARY KEY, north float8, east float8, name char(1900) DEFAULT '');
CREATE INDEX ON depot USING gist (ll_to_earth(north, east));
ALTER TABLE depot OWNER TO watcher;
INSERT INTO depot SELECT n, 48 + (n - 1) / 100.0, 2 + (n - 1) % 17 FROM generate_series(1, 800) AS n;

CREATE EXTENSION lo;
CREATE SCHEMA trees; CREATE ROLE installer SUPERUSER;
SET ROLE installer; CREATE EXTENSION ltree SCHEMA trees; RESET ROLE; ALTER ROLE installer NOSUPERUSER;
CREATE TABLE adopted AS SELECT 1 AS id;
ALTER TABLE adopted ADD PRIMARY KEY (id), OWNER TO watcher;
ALTER EXTENSION lo ADD TABLE adopted;

CREATE EXTENSION pg_partman;
CREATE TABLE trip (day date PRIMARY KEY) PARTITION BY RANGE (day);
SELECT create_parent('public.trip', 'day', 'native', 'monthly', p_premake => 1);
ALTER TABLE template_public_trip REPLICA IDENTITY FULL;

-- An enum is hashed by the OID of its value.
CREATE TYPE fuel AS ENUM ('diesel', 'petrol', 'gas', 'coal', 'wind', 'oats');
CREATE TABLE pump (fuel fuel PRIMARY KEY DEFAULT 'gas') PARTITION BY HASH (fuel);
CREATE TABLE pump0 PARTITION OF pump FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE pump1 PARTITION OF pump FOR VALUES WITH (MODULUS 2, REMAINDER 1);
INSERT INTO pump SELECT unnest(enum_range(NULL::fuel));
CREATE DOMAIN liters AS int CHECK (VALUE > 0);
CREATE TYPE fuels AS RANGE (subtype = fuel);
CREATE TYPE refill AS (fuel fuel, amount liters);

CREATE FOREIGN DATA WRAPPER nothing;
CREATE SERVER nowhere FOREIGN DATA WRAPPER nothing;
CREATE USER MAPPING FOR watcher SERVER nowhere OPTIONS (user 'w', password 'it''s');
CREATE USER MAPPING FOR PUBLIC SERVER nowhere;

CREATE COLLATION outdated (provider = icu, locale = 'de', version = '1');

-- This leaves a shell operator, which no dump contains.
CREATE OPERATOR <~> (FUNCTION = int4eq, LEFTARG = int, RIGHTARG = int, NEGATOR = <!>);
DROP OPERATOR <~> (int, int);
