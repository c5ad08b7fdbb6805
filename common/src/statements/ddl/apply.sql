-- Runs what the other side has recorded, within the transaction that arrives from there. The trigger fires
-- for the apply worker alone.

-- Makes a function that runs as another role. Within a SECURITY DEFINER function nobody can get other rights
-- back, whatever functions the statement calls. It has to be dropped after its only use: its owner could change it.
CREATE FUNCTION {schema}.act_as(role name) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  EXECUTE format('CREATE FUNCTION {schema}.run(statement text, value text[]) RETURNS void LANGUAGE plpgsql SECURITY DEFINER
    AS ''BEGIN EXECUTE statement USING value; SET CONSTRAINTS ALL IMMEDIATE; END''; ALTER FUNCTION {schema}.run(text, text[]) OWNER TO %I', role);
END $$;

-- Empties a table whose rows come behind its statement.
CREATE FUNCTION {schema}.make_room(of_schema text, of_table text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF EXISTS (SELECT FROM pg_constraint f JOIN pg_class c ON c.oid = f.confrelid JOIN pg_namespace n ON n.oid = c.relnamespace
      WHERE n.nspname = of_schema AND c.relname = of_table AND f.conrelid <> f.confrelid) THEN
    EXECUTE format('DELETE FROM ONLY %I.%I', of_schema, of_table);
  ELSE
    EXECUTE format('TRUNCATE ONLY %I.%I', of_schema, of_table);
  END IF;
END $$;

-- Adds such rows, as the table's owner: his checks and indexes may call functions of his.
CREATE FUNCTION {schema}.add_copied() RETURNS trigger LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET "TimeZone" = 'UTC' SET "DateStyle" = 'ISO, YMD' SET "IntervalStyle" = 'postgres' SET lc_monetary = 'C'
SET pgleap.applying = 'on' AS $$
DECLARE
  id oid := (SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE n.nspname = NEW.of_schema AND c.relname = NEW.of_table);
  columns text;
  typed text;
  arrays text;
BEGIN
  SELECT string_agg(quote_ident(attname), ', ' ORDER BY at), string_agg(format('v.c%s::%s', at, format_type(atttypid, atttypmod)), ', ' ORDER BY at),
    string_agg(format('$1[%s]::text[]', at), ', ' ORDER BY at) INTO columns, typed, arrays FROM unnest(NEW.columns) WITH ORDINALITY AS u(name, at) JOIN pg_attribute ON attrelid = id AND attname = name;
  PERFORM {schema}.act_as((SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = id));
  PERFORM {schema}.run(format('INSERT INTO %I.%I (%s) OVERRIDING SYSTEM VALUE SELECT %s FROM unnest(%s) AS v(%s)',
    NEW.of_schema, NEW.of_table, columns, typed, arrays, (SELECT string_agg('c' || at, ', ') FROM generate_series(1, cardinality(NEW.columns)) AS at)),
    NEW.present);
  DROP FUNCTION {schema}.run(text, text[]);
  NEW.present := NULL;
  RETURN NEW;
END $$;
CREATE TRIGGER add_copied BEFORE INSERT ON {schema}.copied FOR EACH ROW EXECUTE FUNCTION {schema}.add_copied();
ALTER TABLE {schema}.copied ENABLE REPLICA TRIGGER add_copied;

-- Gives a column the value that its old rows have on the other side. Both values are in the catalogs only.
CREATE FUNCTION {schema}.set_missing(of_schema text, of_table text, of_column text, wanted text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE there record;
BEGIN
  SELECT a.attrelid, a.attnum, format_type(a.atttypid, a.atttypmod) AS type INTO there FROM pg_attribute a
    JOIN pg_class c ON c.oid = a.attrelid JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = of_schema AND c.relname = of_table AND a.attname = of_column AND a.atthasmissing AND a.attmissingval::text <> wanted;
  IF NOT FOUND THEN RETURN; END IF;
  CREATE TABLE {schema}.missing ();
  EXECUTE format('ALTER TABLE {schema}.missing ADD COLUMN value %s DEFAULT (%L::%s[])[1]', there.type, wanted, there.type);
  UPDATE pg_attribute SET attmissingval = (SELECT m.attmissingval FROM pg_attribute m WHERE m.attrelid = '{schema}.missing'::regclass AND m.attname = 'value')
    WHERE attrelid = there.attrelid AND attnum = there.attnum;
  DROP TABLE {schema}.missing;
END $$;

-- Statements that a person has run on this side by hand.
CREATE TABLE {schema}.by_hand (id uuid PRIMARY KEY);

CREATE FUNCTION {schema}.apply() RETURNS trigger LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET "TimeZone" = 'UTC' SET "DateStyle" = 'ISO, YMD' SET "IntervalStyle" = 'postgres'
SET check_function_bodies = off SET pgleap.applying = 'on' SET extra_float_digits = 1 SET bytea_output = 'hex' AS $$
DECLARE
  one jsonb;
  statement text := NEW.statement;
  name text;
  -- These decide how rows look. Going on without them would lose or change rows.
  shapes_rows boolean := NEW.tag ~ '^(CREATE TABLE|CREATE TABLE AS|SELECT INTO|CREATE SCHEMA|ALTER TABLE|ALTER SCHEMA|DROP TABLE|DROP SCHEMA|(CREATE|ALTER|DROP) (TYPE|DOMAIN)|IMPORT FOREIGN SCHEMA)$';
BEGIN
  IF EXISTS (SELECT FROM {schema}.by_hand WHERE id = NEW.id) THEN
    NEW.outcome := 'done';
    PERFORM {schema}.follow(coalesce(NEW.facts -> 'tables', '[]') || jsonb_build_array(NEW.settings -> 'made'));
    RETURN NEW;
  ELSIF NEW.problem IS NOT NULL THEN
    IF shapes_rows THEN
      RAISE EXCEPTION USING MESSAGE = format('pgleap: this %s of the other side was not carried over: %s', NEW.tag, NEW.problem), DETAIL = statement,
        HINT = format('After SET default_transaction_read_only = off, do by hand what it does, and then: INSERT INTO {schema}.by_hand VALUES (''%s''). '
          'Replication goes on by itself.', NEW.id);
    END IF;
    NEW.outcome := 'not carried: ' || NEW.problem;
    RETURN NEW;
  END IF;
  -- Roles belong to no database, so they come another way. Until then an empty one is enough.
  PERFORM {schema}.have_role(role) FROM jsonb_array_elements_text(NEW.facts -> 'roles') AS r(role);
  IF NEW.tag LIKE '%INDEX' OR NEW.tag = 'ALTER TABLE' THEN
    statement := regexp_replace(statement, '\mCONCURRENTLY\M', '', 'i');
  END IF;
  -- The other hosts may have only a newer one.
  IF EXISTS (SELECT FROM pg_available_extension_versions v WHERE v.name = NEW.facts -> 'extension' ->> 0 AND v.version = NEW.facts -> 'extension' ->> 1) THEN
    statement := statement || format(' VERSION %L', NEW.facts -> 'extension' ->> 1);
  END IF;
  IF NEW.facts ? 'later' AND (NEW.facts ->> 'bytes')::numeric > {later} THEN
    -- It would hold up every row behind it. The agent does it beside replication.
    NEW.outcome := 'later';
    RETURN NEW;
  END IF;
  BEGIN
    PERFORM {schema}.act_as(NEW.role);
    FOREACH name IN ARRAY ARRAY['TimeZone', 'DateStyle', 'IntervalStyle', 'search_path'] LOOP
      PERFORM pg_catalog.set_config(name, NEW.settings ->> name, true) WHERE NEW.settings ? name;
    END LOOP;
    PERFORM {schema}.run(statement, NULL);
    PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true), pg_catalog.set_config('TimeZone', 'UTC', true),
      pg_catalog.set_config('DateStyle', 'ISO, YMD', true), pg_catalog.set_config('IntervalStyle', 'postgres', true);
    DROP FUNCTION {schema}.run(text, text[]);
    FOR one IN SELECT * FROM jsonb_array_elements(NEW.facts -> 'missing') LOOP
      PERFORM {schema}.set_missing(one ->> 0, one ->> 1, one ->> 2, one ->> 3);
    END LOOP;
    PERFORM {schema}.follow(coalesce(NEW.facts -> 'tables', '[]') || jsonb_build_array(NEW.settings -> 'made'));
    FOR one IN SELECT * FROM jsonb_array_elements(NEW.facts -> 'copy') LOOP
      PERFORM {schema}.make_room(one ->> 0, one ->> 1);
      -- Its rows stayed on the other side until now.
      UPDATE {schema}.ddl SET outcome = 'done' WHERE tag = 'INSERT' AND settings ->> 'table' = format('%I.%I', one ->> 0, one ->> 1);
    END LOOP;
    NEW.outcome := 'done';
  EXCEPTION WHEN OTHERS THEN
    -- Locks, cancels, missing space: the worker tries the whole transaction again.
    IF SQLSTATE ~ '^(08|25|40|53|55P03|57|58|XX)' THEN
      RAISE;
    ELSIF SQLSTATE IN ('42P01', '42704') AND EXISTS (SELECT FROM {schema}.ddl WHERE outcome = 'later') THEN
      RAISE EXCEPTION USING ERRCODE = SQLSTATE, MESSAGE = format('pgleap: this %s waits for an index that is being built: %s', NEW.tag, SQLERRM);
    ELSIF shapes_rows THEN
      RAISE EXCEPTION USING ERRCODE = SQLSTATE, MESSAGE = format('pgleap: this %s of the other side cannot run here: %s', NEW.tag, SQLERRM),
        DETAIL = statement, HINT = format('After SET default_transaction_read_only = off, remove what is in its way, or do by hand what it does and then: '
          'INSERT INTO {schema}.by_hand VALUES (''%s''). Replication goes on by itself.', NEW.id);
    END IF;
    NEW.outcome := 'failed: ' || SQLERRM;
  END;
  RETURN NEW;
END $$;
CREATE TRIGGER apply BEFORE INSERT ON {schema}.ddl FOR EACH ROW EXECUTE FUNCTION {schema}.apply();
ALTER TABLE {schema}.ddl ENABLE REPLICA TRIGGER apply;

CREATE EVENT TRIGGER {on_drop} ON sql_drop EXECUTE FUNCTION {schema}.note_dropped();
CREATE EVENT TRIGGER {on_rewrite} ON table_rewrite EXECUTE FUNCTION {schema}.note_rewritten();
CREATE EVENT TRIGGER {on_start} ON ddl_command_start WHEN TAG IN ('CREATE TABLE AS', 'SELECT INTO') EXECUTE FUNCTION {schema}.before_ddl();
CREATE EVENT TRIGGER {on_end} ON ddl_command_end EXECUTE FUNCTION {schema}.after_ddl();
ALTER EVENT TRIGGER {on_drop} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_rewrite} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_start} ENABLE ALWAYS;
ALTER EVENT TRIGGER {on_end} ENABLE ALWAYS;

-- The agents replicate roles, so a statement may name a role before it exists here. The agent fills the
-- placeholder in, or drops it. Apply workers of several databases may create the same role at once.
CREATE FUNCTION {schema}.have_role(role text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = role) THEN
    EXECUTE format('CREATE ROLE %1$I; COMMENT ON ROLE %1$I IS %2$L', role, {placeholder});
  END IF;
EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL;
END $$;
