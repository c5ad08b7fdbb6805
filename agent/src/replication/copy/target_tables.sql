-- The state of the initial copy of one database. The tables that wait for it are tasks of resync.sql.
CREATE SCHEMA {copy};

CREATE TABLE {copy}.state AS SELECT NULL::jsonb AS snapshots, 0::oid AS last_large_object, 0::bigint AS total_bytes;
-- The tables of the present wave. While there is one, the subscription is disabled. `lsn` is set when it has all rows.
CREATE TABLE {copy}.tables (relation oid PRIMARY KEY, task uuid NOT NULL, saved jsonb, lsn pg_lsn);
-- The finished ranges. `writer` is the xmin of their rows; `lsn` and `horizon` belong to their snapshot.
CREATE TABLE {copy}.pieces (relation oid, first_page oid, pages oid, version text, rows bigint, lsn pg_lsn, horizon oid,
  writer xid DEFAULT (txid_current() % 4294967296)::text::xid, PRIMARY KEY (relation, first_page));
CREATE TABLE {copy}.domain_checks AS SELECT oid AS id, conbin AS expression FROM pg_constraint LIMIT 0;
CREATE DOMAIN {copy}.unchecked AS int CHECK (true);
-- A user's publication may be FOR ALL TABLES.
ALTER TABLE {copy}.state REPLICA IDENTITY FULL;
ALTER TABLE {copy}.domain_checks REPLICA IDENTITY FULL;

CREATE VIEW {copy}.waiting AS
  SELECT t.id AS task, t.relation, nspname::text AS of_schema, relname::text AS name,
    coalesce((t.facts ->> 'bytes')::bigint, 0) AS bytes, w.relation IS NOT NULL AS is_started
  FROM {schema}.tasks() AS t
    JOIN pg_class c ON c.oid = t.relation
    JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN {copy}.tables w USING (relation)
  WHERE t.step = 'unloaded' AND w.lsn IS NULL AND relpersistence = 'p';
