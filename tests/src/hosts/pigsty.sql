-- The roles of Pigsty's defaults, and the kinds of object that it puts into template1.
CREATE ROLE dbrole_readonly;
CREATE ROLE dba LOGIN SUPERUSER PASSWORD 'dba-secret';
GRANT dbrole_readonly TO replicator, monitor, app;
GRANT pg_monitor TO replicator;
CREATE SCHEMA monitor;
CREATE EXTENSION pg_stat_statements SCHEMA monitor;
CREATE EXTENSION file_fdw;
CREATE TABLE monitor.heartbeat (id text PRIMARY KEY, at timestamptz);
GRANT USAGE ON SCHEMA monitor TO monitor;
GRANT SELECT, INSERT, UPDATE, DELETE ON monitor.heartbeat TO pg_monitor;
CREATE SERVER fs FOREIGN DATA WRAPPER file_fdw;
CREATE FOREIGN TABLE monitor.info (data jsonb) SERVER fs OPTIONS (program 'true', format 'text');
