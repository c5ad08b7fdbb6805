-- More that works on PostgreSQL 11.
SET ROLE app;
CREATE FUNCTION breaks.classify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF NEW.id > 3AND NEW.id < 9 THEN NEW.kind := 'urgent'; END IF;
  RETURN NEW;
END $$;
CREATE FUNCTION breaks.ages() RETURNS TABLE (id int, seconds float8) LANGUAGE plpgsql AS $$
BEGIN
  RETURN QUERY SELECT i.id, extract(epoch FROM i.at) FROM fine.item i;
END $$;
CREATE TABLE fine.job (id int PRIMARY KEY, state int, filler text);
INSERT INTO fine.job SELECT n, (n - 1) / 2000, repeat('x', 100) FROM generate_series(1, 100000) AS n;
CREATE INDEX ON fine.job (state);
ANALYZE fine.job;
CREATE FUNCTION breaks.kept_wal() RETURNS text LANGUAGE sql AS $$ SELECT current_setting('wal_keep_segments') $$;
CREATE FUNCTION breaks.polymorphic(anyelement) RETURNS text LANGUAGE sql AS $$ SELECT $1::text || max(adsrc) FROM pg_attrdef $$;
CREATE FUNCTION fine.normalize() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NEW; END $$;
CREATE FUNCTION fine.adapting() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  IF current_setting('server_version_num')::int < 120000 THEN RETURN (SELECT max(adsrc) FROM pg_attrdef); END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION breaks.branching() RETURNS text LANGUAGE sql AS $$
  SELECT CASE WHEN current_setting('server_version_num')::int < 120000 THEN max(adsrc) END FROM pg_attrdef $$;
