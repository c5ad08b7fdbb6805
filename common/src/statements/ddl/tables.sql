-- The tables and types that functions use, and the functions that hold facts of one operation. update.sql keeps them.

-- A function with an argument of type name compares in collation "C", and could not use an index in another one.
CREATE UNLOGGED TABLE {schema}.state (
  pid int, key text COLLATE "C", seq int, value jsonb, at timestamptz NOT NULL DEFAULT clock_timestamp()
);
-- Not unique: a session would wait for the rows of a transaction that it has prepared.
CREATE INDEX ON {schema}.state (pid, key, seq);

-- Objects that were changed on purpose on one cluster only. Replays are not verified against them.
CREATE TABLE {schema}.local_changes (id uuid PRIMARY KEY DEFAULT @random_uuid(), key text COLLATE "C" NOT NULL);
CREATE INDEX ON {schema}.local_changes (key);

-- One property of an object. `xmin` and `cmin` are those of its catalog row. `repair` establishes the property.
CREATE TYPE {schema}.property AS (key text, state text, xmin xid, cmin cid, repair text);

-- Whether this database was restored from a dump. Unlike an upgrade, that gives tables new OIDs.
DO $$ BEGIN
  EXECUTE format('CREATE FUNCTION {schema}.is_restored() RETURNS boolean LANGUAGE sql STABLE AS %L',
    format('SELECT ARRAY[to_regclass(''{schema}.marker''), to_regclass(''{schema}.state'')]::oid[] <> %L',
      ARRAY['{schema}.marker'::regclass, '{schema}.state'::regclass]::oid[]));
END $$;

CREATE FUNCTION {schema}.resyncs_automatically() RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT {auto_resync} AND {schema}.policy() = 'carry'
$$;
