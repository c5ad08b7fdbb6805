-- Objects that work on PostgreSQL 15 or earlier, and not on 18. Those in schema `fine` work on both.
CREATE EXTENSION pg_stat_statements;
CREATE ROLE provisioner CREATEROLE;
CREATE SCHEMA breaks AUTHORIZATION app;
CREATE SCHEMA fine AUTHORIZATION app;
CREATE FUNCTION public.json_value(text) RETURNS text LANGUAGE sql IMMUTABLE AS $$ SELECT upper($1) $$;
CREATE FUNCTION public.array_sort(anyarray) RETURNS anyarray LANGUAGE sql IMMUTABLE
  AS $$ SELECT ARRAY(SELECT DISTINCT unnest($1) ORDER BY 1) $$;
CREATE TABLE public.rate (percent int PRIMARY KEY);
INSERT INTO public.rate VALUES (20);
GRANT SELECT ON public.rate TO app;
-- A superuser's function that anybody may call.
CREATE FUNCTION breaks.of_superuser() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
  RETURN (SELECT buffers_backend FROM pg_stat_bgwriter, fine.item);
END $$;
CREATE FUNCTION breaks.for_exporter() RETURNS bigint LANGUAGE sql AS $$ SELECT buffers_backend FROM pg_stat_bgwriter $$;
REVOKE ALL ON FUNCTION breaks.for_exporter FROM PUBLIC;

SET ROLE app;
CREATE TABLE fine.item (id int PRIMARY KEY, kind text, at timestamptz DEFAULT '2020-01-01', tags int[]);
INSERT INTO fine.item (id, kind) SELECT n, 'k' || n FROM generate_series(1, 2000) AS n;
CREATE TABLE fine.part (k int PRIMARY KEY) PARTITION BY RANGE (k);
CREATE TABLE fine.part_1 PARTITION OF fine.part FOR VALUES FROM (0) TO (10);
ANALYZE fine.item;
CREATE FUNCTION fine.array_reverse(text) RETURNS text LANGUAGE sql AS $$ SELECT reverse($1) $$;
CREATE FUNCTION fine.total(wanted text) RETURNS TABLE (id int, kind text) LANGUAGE plpgsql AS $$
DECLARE r record;
BEGIN
  CREATE TEMPORARY TABLE scratch AS SELECT 1 AS one;
  FOR r IN SELECT * FROM scratch LOOP RAISE NOTICE '%', date_trunc('day', r.one); END LOOP;
  RETURN QUERY SELECT i.id, i.kind FROM fine.item i WHERE i.kind = wanted;
END $$;
CREATE FUNCTION fine.backends() RETURNS bigint LANGUAGE sql AS $$ SELECT count(*) FROM pg_stat_activity $$;

CREATE TABLE breaks.change (id int PRIMARY KEY, system_user text);
CREATE FUNCTION breaks.checkpoints() RETURNS bigint LANGUAGE sql AS $$ SELECT checkpoints_timed FROM pg_stat_bgwriter $$;
CREATE FUNCTION breaks.describe(wanted int) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  RETURN (SELECT 'canary' || json_value(kind) FROM fine.item WHERE id = wanted);
END $$;
CREATE FUNCTION breaks.sorted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.tags := array_sort(NEW.tags); RETURN NEW; END $$;
CREATE FUNCTION breaks.stage() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  CREATE UNLOGGED TABLE breaks.batch (id int PRIMARY KEY) PARTITION BY HASH (id);
  DROP TABLE breaks.batch;
END $$;
CREATE FUNCTION breaks.percent() RETURNS int LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT percent FROM rate); END $$;
CREATE FUNCTION breaks.gross(net int) RETURNS int LANGUAGE sql AS $$ SELECT net * breaks.percent() $$;
CREATE MATERIALIZED VIEW breaks.total AS SELECT breaks.gross(1);
CREATE MATERIALIZED VIEW breaks.shards AS SELECT oid::regclass::text AS name FROM pg_class WHERE relname = 'rate';
