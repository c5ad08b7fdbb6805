CREATE SCHEMA swarm AUTHORIZATION app;
CREATE TABLE swarm.events (event text PRIMARY KEY);
-- On a managed server, that is the master user.
ALTER TABLE swarm.events OWNER TO postgres;
GRANT USAGE ON SCHEMA swarm TO postgres;
GRANT ALL ON swarm.events TO app;
SET ROLE app;
CREATE TYPE swarm.mood AS ENUM ('first');
CREATE TABLE swarm.large (id serial PRIMARY KEY, n int NOT NULL DEFAULT 0, filler text DEFAULT repeat('x', 100));
INSERT INTO swarm.large (n) SELECT generate_series(1, 3000);
CREATE INDEX large_unused ON swarm.large (filler);
CREATE TABLE swarm.small (id serial PRIMARY KEY, large int REFERENCES swarm.large, mood swarm.mood);
CREATE TABLE swarm.parted (day int, id serial, PRIMARY KEY (day, id)) PARTITION BY LIST (day);
CREATE TABLE swarm.queue (id serial PRIMARY KEY);
CREATE TABLE swarm.report (id int);
ALTER TABLE swarm.report REPLICA IDENTITY FULL;
CREATE MATERIALIZED VIEW swarm.totals AS SELECT count(*) FROM swarm.small;
CREATE UNIQUE INDEX ON swarm.totals (count);
ANALYZE swarm.large;
