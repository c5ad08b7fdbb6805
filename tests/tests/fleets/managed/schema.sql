-- Run by the provider's superuser in database postgres, which a managed target has already.
CREATE SCHEMA rds_internal;
CREATE FUNCTION rds_internal.heartbeat() RETURNS int LANGUAGE sql AS 'SELECT 1';
CREATE FUNCTION public.of_provider() RETURNS int LANGUAGE sql AS 'SELECT 1';
GRANT EXECUTE ON FUNCTION public.of_provider TO rds_superuser;

SET ROLE postgres;
CREATE ROLE "Ten; ""ant";
CREATE ROLE clerk LOGIN PASSWORD 'plain: ünd \' IN ROLE rds_password;
ALTER ROLE clerk SET work_mem = '7MB';
GRANT "Ten; ""ant", clerk TO postgres;
CREATE EXTENSION hstore;
CREATE SCHEMA "a;b";
CREATE TABLE "a;b".parent (id serial PRIMARY KEY, tags hstore);
INSERT INTO "a;b".parent (tags) VALUES ('a => 1');
GRANT ALL ON SCHEMA "a;b" TO "Ten; ""ant";
GRANT SELECT, REFERENCES ON "a;b".parent TO "Ten; ""ant" WITH GRANT OPTION;

SET ROLE "Ten; ""ant";
GRANT SELECT ON "a;b".parent TO clerk;
CREATE FUNCTION "a;b".guarded(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
  IF current_user IN ('pgleap', 'dba') THEN RAISE 'the code of a user runs as %', current_user; END IF;
  RETURN $1;
END $$;
CREATE DOMAIN "a;b".positive AS int CHECK ("a;b".guarded(VALUE) > 0);
CREATE VIEW "a;b".constant AS SELECT '{1}'::"a;b".positive[] AS one, CASE WHEN true THEN ';' END AS two;
CREATE TABLE "a;b".child (id int PRIMARY KEY REFERENCES "a;b".parent);
CREATE RULE twice AS ON INSERT TO "a;b".constant DO INSTEAD (DELETE FROM "a;b".child; DELETE FROM "a;b".child);
CREATE POLICY own ON "a;b".child TO clerk USING (true);
COMMENT ON TABLE "a;b".child IS E'x;\n-- Name: x; Type: TABLE; Schema: x; Owner: rdsadmin\n';
GRANT SELECT, UPDATE (id) ON "a;b".child TO rds_superuser;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO clerk, rds_superuser;
ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;

SET ROLE postgres;
REVOKE CREATE ON SCHEMA "a;b" FROM "Ten; ""ant";
REVOKE REFERENCES ON "a;b".parent FROM "Ten; ""ant";
GRANT USAGE ON SCHEMA public TO clerk;
CREATE PUBLICATION parents FOR TABLE "a;b".parent;
CREATE FUNCTION public.audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM "a;b".guarded(1); END';
CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE PROCEDURE public.audit();
ALTER EVENT TRIGGER audit ENABLE ALWAYS;
