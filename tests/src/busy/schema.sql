-- Eight tables with three indexes each. t1 is partitioned, t2 has an expression index, t3 a GIN index, and t4 TOASTed values.
CREATE EXTENSION pg_prewarm;
CREATE SCHEMA busy AUTHORIZATION app;
SET ROLE app;
SET search_path = busy;
-- Two servers that run this get the same rows.
SET seed = 0;
CREATE SEQUENCE ids START 100000000;
CREATE TABLE scratch (id bigint PRIMARY KEY DEFAULT nextval('ids'));
DO $$
DECLARE
  storage constant text := 'WITH (fillfactor = 90, autovacuum_enabled = off)';
  writes text := '';
BEGIN
  FOR n IN 1..8 LOOP
    EXECUTE format($t$CREATE TABLE t%s (id bigint DEFAULT nextval('ids'), account int DEFAULT random() * 1e9,
      token text COLLATE "C" DEFAULT md5(random()::text), amount int DEFAULT 0, note text DEFAULT repeat('x', 40)) %s$t$,
      n, CASE n WHEN 1 THEN 'PARTITION BY HASH (id)' ELSE storage END);
    FOR remainder IN 0..CASE n WHEN 1 THEN 1 ELSE -1 END LOOP
      EXECUTE format('CREATE TABLE t1_%1$s PARTITION OF t1 FOR VALUES WITH (MODULUS 2, REMAINDER %1$s) %2$s', remainder, storage);
    END LOOP;
    EXECUTE format($t$ALTER TABLE t%1$s ALTER note SET STORAGE EXTERNAL;
      INSERT INTO t%1$s (id, note) SELECT g, repeat('x', CASE WHEN %1$s = 4 AND g %% 20 = 0 THEN 2500 ELSE 40 END) FROM generate_series(1, :rows) g;
      ALTER TABLE t%1$s ADD PRIMARY KEY (id); CREATE INDEX ON t%1$s (token); CREATE INDEX ON t%1$s %2$s; ANALYZE t%1$s$t$,
      n, CASE n WHEN 2 THEN '((account / 7))' WHEN 3 THEN 'USING gin ((ARRAY[account])) WITH (fastupdate = off)' ELSE '(account)' END);
    writes := writes || format($t$
      IF a %% 8 = %1$s - 1 THEN UPDATE busy.t%1$s SET amount = amount + 1 WHERE id = b; END IF;
      IF b %% 8 = %1$s - 1 THEN UPDATE busy.t%1$s SET account = DEFAULT, note = reverse(note) WHERE id = c; END IF;
      IF c %% 8 = %1$s - 1 THEN INSERT INTO busy.t%1$s DEFAULT VALUES; END IF;$t$, n);
  END LOOP;
  -- Changes three rows in random tables: a plain UPDATE, an UPDATE of an indexed column, and an INSERT.
  EXECUTE format('CREATE FUNCTION write() RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS %L',
    'DECLARE a int := ceil(random() * :rows); b int := ceil(random() * :rows); c int := ceil(random() * :rows); BEGIN' || writes || ' END');
END $$;
