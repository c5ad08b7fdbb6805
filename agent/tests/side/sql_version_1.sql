-- Records every DDL statement of the side that takes the writes, in the same transaction, as a row of a
-- published table. The row reaches the other side between the rows that were written before and after it.

CREATE TABLE {schema}.ddl (
  id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
  at timestamptz NOT NULL DEFAULT clock_timestamp(),
  role name NOT NULL DEFAULT current_user,
  tag text NOT NULL,
  -- What runs on the other side. NULL: nothing does, and `problem` says why.
  statement text,
  settings jsonb NOT NULL,
  -- What a statement alone does not say. Only `complete` fills it in.
  facts jsonb,
  problem text,
  -- Set on the side that follows: what became of the statement there.
  outcome text);
-- A switchover asks for these rows while clients wait.
CREATE INDEX ON {schema}.ddl (at) WHERE outcome <> 'done';
-- Whoever runs DDL writes the row, so that `role` is proven. Nobody may read what others have run.
GRANT USAGE ON SCHEMA {schema} TO PUBLIC;
GRANT INSERT (tag, statement, settings, problem) ON {schema}.ddl TO PUBLIC;

-- Reads one statement of a text, from a position on. `code` is the statement with blanks for comments and for
-- what is quoted, so that both have the same length. `next` is the position behind it.
CREATE FUNCTION {schema}.next_statement(query text, start int, OUT statement text, OUT code text, OUT next int)
LANGUAGE plpgsql IMMUTABLE STRICT SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  rest text := substr(query, start);
  part text;
  quote text;
  depth int;
BEGIN
  next := start;
  code := '';
  LOOP
    part := substring(rest FROM '^[^;''"$/-]+');
    IF part IS NULL THEN
      quote := left(rest, 1);
      part := CASE quote
        WHEN '''' THEN CASE WHEN code ~* '(^|[^a-z0-9_$])e$' THEN substring(rest FROM '^''(?:[^''\\]|\\.|'''')*''')
                            ELSE substring(rest FROM '^''(?:[^'']|'''')*''') END
        WHEN '"' THEN substring(rest FROM '^"(?:[^"]|"")*"')
        WHEN '-' THEN substring(rest FROM '^--[^\n]*')
        ELSE NULL END;
      IF quote = '$' AND code !~* '[a-z0-9_$]$' THEN
        part := substring(rest FROM '^\$(?:[^$\s''"(),;0-9][^$\s''"(),;]*)?\$');
        IF part IS NOT NULL THEN
          depth := strpos(substr(rest, length(part) + 1), part);
          part := CASE WHEN depth = 0 THEN rest ELSE left(rest, depth + 2 * length(part) - 1) END;
        END IF;
      ELSIF quote = '/' AND left(rest, 2) = '/*' THEN
        part := '';
        depth := 0;
        LOOP
          part := part || coalesce(substring(substr(rest, length(part) + 1) FROM '^(?:[^*/]|\*(?!/)|/(?!\*))+'), '');
          quote := substr(rest, length(part) + 1, 2);
          EXIT WHEN quote = '';
          part := part || quote;
          depth := depth + CASE quote WHEN '/*' THEN 1 ELSE -1 END;
          EXIT WHEN depth = 0;
        END LOOP;
        quote := '/*';
      END IF;
      EXIT WHEN rest = '';
      IF quote = ';' THEN
        next := next + 1;
        rest := substr(rest, 2);
        -- A rule has several commands in parentheses, and a function may have a body between BEGIN ATOMIC and END.
        EXIT WHEN length(replace(code, '(', '')) >= length(replace(code, ')', '')) AND NOT (code ~* '\mBEGIN\s+ATOMIC\M'
          AND (SELECT count(*) FROM regexp_matches(code, '\m(?:ATOMIC|CASE)\M', 'gi'))
            > (SELECT count(*) FROM regexp_matches(code, '\mEND\M', 'gi')));
        code := code || ';';
        CONTINUE;
      END IF;
      part := coalesce(part, left(rest, 1));
      code := code || CASE WHEN length(part) = 1 THEN part WHEN quote IN ('''', '"', '$') THEN quote || repeat('_', length(part) - 2) || quote
        ELSE repeat(' ', length(part)) END;
    ELSE
      code := code || part;
    END IF;
    next := next + length(part);
    rest := substr(rest, length(part) + 1);
  END LOOP;
  statement := substr(query, start, length(code));
END $$;

-- Whether a statement is the kind that fires an event with this tag.
CREATE FUNCTION {schema}.fits(tag text, code text) RETURNS boolean
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT CASE
    WHEN tag IN ('CREATE TABLE AS', 'SELECT INTO') THEN head ~ '^(CREATE .*TABLE|SELECT|WITH|EXPLAIN|\()'
    WHEN tag IN ('GRANT', 'REVOKE', 'COMMENT', 'SECURITY LABEL')
      THEN starts_with(head, tag) AND head ~ ' ON ' AND head !~ ' ON (DATABASE|TABLESPACE|ROLE|PARAMETER|SUBSCRIPTION) '
    ELSE starts_with(regexp_replace(head,
      '^CREATE (?:(?:OR REPLACE|GLOBAL|LOCAL|TEMP|TEMPORARY|UNLOGGED|UNIQUE|RECURSIVE|TRUSTED|PROCEDURAL|CONSTRAINT|DEFAULT) )+', 'CREATE '), tag)
    END FROM btrim(regexp_replace(upper(left(code, 500)), '\s+', ' ', 'g')) AS head
$$;

-- The statement in a text of several that fired the present event. Each of them fires one, so they are read
-- in order, and the session remembers how far.
CREATE FUNCTION {schema}.statement_of(query text, tag text, names text[]) RETURNS text
LANGUAGE plpgsql STRICT SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  one record;
  found text;
  behind int;
  key text := extract(epoch FROM statement_timestamp())::text || md5(query);
  noted text[] := string_to_array(current_setting('pgleap.read', true), ' ');
  start int := CASE WHEN noted[1] = key THEN noted[2]::int ELSE 1 END;
BEGIN
  FOR pass IN 1..2 LOOP
    LOOP
      one := {schema}.next_statement(query, start);
      EXIT WHEN one.next <= start;
      start := one.next;
      CONTINUE WHEN NOT {schema}.fits(tag, one.code);
      IF names = '{}' OR EXISTS (SELECT FROM unnest(names) AS name WHERE strpos(lower(one.statement), lower(name)) > 0) THEN
        PERFORM set_config('pgleap.read', key || ' ' || start, false);
        RETURN one.statement;
      END IF;
      IF found IS NULL THEN
        found := one.statement;
        behind := start;
      END IF;
    END LOOP;
    EXIT WHEN found IS NOT NULL;
    -- Nothing further on: a loop may run the same text again, and a rollback forgets how far it was read.
    start := 1;
  END LOOP;
  PERFORM set_config('pgleap.read', key || ' ' || coalesce(behind, 1), false);
  RETURN found;
END $$;

-- What the present event's statement came in: the text of a function, or what the client sent.
CREATE FUNCTION {schema}.text_of(query text, context text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
-- The first line is about the event trigger. Behind it is who ran the statement, if that was a function.
DECLARE caller text := coalesce(substring(context FROM '^[^\n]*\n(.*)$'), '');
BEGIN
  IF caller LIKE 'SQL statement "%' THEN
    RETURN substring(caller FROM '^SQL statement "(.*?)"(?=\n[A-Z][A-Za-z/]* (?:function|statement) |$)');
  ELSIF caller LIKE 'SQL function "%' THEN
    RETURN (SELECT string_agg(p.prosrc, ';') FROM pg_proc p JOIN pg_language l ON l.oid = p.prolang
      WHERE l.lanname = 'sql' AND p.proname = substring(caller FROM '^SQL function "([^"]*)"'));
  END IF;
  RETURN (query);
END $$;

-- Whether an expression gives another value each time.
CREATE FUNCTION {schema}.is_volatile(expression text) RETURNS boolean
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT expression ~ 'NEXTVALUEEXPR' OR EXISTS (SELECT FROM regexp_matches(expression, ':(?:funcid|opfuncid) (\d+)', 'g') AS f(id)
    JOIN pg_proc p ON p.oid = f.id[1]::oid WHERE p.provolatile = 'v')
$$;

-- Rows of tables that the same statement would not give on the other side, many in each row of this table:
-- `present` has one text for each column, and that is the array of the column's values.
CREATE TABLE {schema}.copied (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), of_schema name, of_table name, columns text[], present text[]);

-- Sends all rows of a table, as texts of its columns' output functions. No function of a user runs.
CREATE FUNCTION {schema}.copy_rows(id oid) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET "TimeZone" = 'UTC' SET "DateStyle" = 'ISO, YMD' SET "IntervalStyle" = 'postgres'
SET extra_float_digits = 1 SET bytea_output = 'hex' SET lc_monetary = 'C' SET row_security = off AS $$
DECLARE
  place record;
  columns text[] := ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = id AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum);
BEGIN
  SELECT n.nspname, c.relname INTO place FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = id;
  EXECUTE format('INSERT INTO {schema}.copied (of_schema, of_table, columns, present) SELECT %L, %L, %L, ARRAY[%s]
      FROM (SELECT t.*, row_number() OVER () AS pgleap_row FROM ONLY %I.%I t) AS t GROUP BY pgleap_row / 1000',
    place.nspname, place.relname, columns,
    (SELECT string_agg(format('array_agg(CASE WHEN num_nulls(t.%1$I) = 0 THEN format(''%%s'', t.%1$I) END ORDER BY pgleap_row)::text', name), ', ')
      FROM unnest(columns) AS name),
    place.nspname, place.relname);
  DELETE FROM {schema}.copied;
END $$;

-- Makes this side's subscription follow tables from this transaction on. REFRESH PUBLICATION could not run
-- here, and later it would skip the rows that came first. On the side that takes the writes the subscription is
-- disabled, and has to know the tables when it is enabled.
CREATE FUNCTION {schema}.follow(tables jsonb) RETURNS void
LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate, srsublsn)
  SELECT s.oid, c.oid, 'r', NULL FROM jsonb_array_elements(tables) AS t
    JOIN pg_namespace n ON n.nspname = t ->> 0 JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t ->> 1
    JOIN pg_subscription s ON s.subname IN ({subscriptions})
    JOIN pg_database d ON d.oid = s.subdbid AND d.datname = current_database()
  -- pg_repack fills its working tables on each side by itself.
  WHERE c.relkind = 'r' AND NOT (n.nspname = 'repack' AND c.relname ~ '^(log|table)_\d+$')
    AND NOT EXISTS (SELECT FROM pg_subscription_rel r WHERE r.srsubid = s.oid AND r.srrelid = c.oid)
$$;

-- The same for the tables of the present event.
CREATE FUNCTION {schema}.follow_made() RETURNS void
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT {schema}.follow(jsonb_agg(jsonb_build_array(n.nspname, c.relname))) FROM pg_event_trigger_ddl_commands() d
    JOIN pg_class c ON c.oid = d.objid JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE d.classid = 'pg_class'::regclass AND c.relpersistence = 'p'
$$;

-- Adds to a row what is known here only. Runs as superuser, and trusts the catalogs alone.
CREATE FUNCTION {schema}.complete() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET "TimeZone" = 'UTC' SET "DateStyle" = 'ISO, YMD'
SET "IntervalStyle" = 'postgres' SET extra_float_digits = 1 SET bytea_output = 'hex' AS $$
DECLARE
  objects oid[];
  tables oid[];
  rewritten text[] := string_to_array(current_setting('pgleap.rewritten', true), ' ');
  created oid;
BEGIN
  -- This fails outside of an event trigger, so nobody can add rows by hand.
  objects := ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_class'::regclass);
  tables := ARRAY(WITH RECURSIVE touched AS (SELECT unnest(objects) AS id
    UNION SELECT i.inhrelid FROM touched JOIN pg_inherits i ON i.inhparent = touched.id)
    SELECT id FROM touched JOIN pg_class c ON c.oid = id WHERE c.relkind = 'r' AND c.relpersistence = 'p');
  created := objects[1];
  IF NEW.tag = 'CREATE INDEX' AND cardinality(objects) = 1 AND (SELECT relkind = 'i' FROM pg_class WHERE oid = created) THEN
    NEW.statement := pg_get_indexdef(created);
  ELSIF NEW.tag = 'CREATE EXTENSION' THEN
    NEW.statement := (SELECT format('CREATE EXTENSION IF NOT EXISTS %I SCHEMA %I', e.extname, n.nspname)
      FROM pg_event_trigger_ddl_commands() d JOIN pg_extension e ON e.oid = d.objid JOIN pg_namespace n ON n.oid = e.extnamespace
      WHERE d.classid = 'pg_extension'::regclass LIMIT 1);
  END IF;
  NEW.facts := jsonb_strip_nulls(jsonb_build_object(
    'object', (SELECT object_identity FROM pg_event_trigger_ddl_commands() LIMIT 1),
    'extension', (SELECT jsonb_build_array(e.extname, e.extversion) FROM pg_event_trigger_ddl_commands() d JOIN pg_extension e ON e.oid = d.objid
      WHERE d.classid = 'pg_extension'::regclass AND NEW.tag = 'CREATE EXTENSION' LIMIT 1),
    'tables', (SELECT jsonb_agg(jsonb_build_array(n.nspname, c.relname)) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
      WHERE c.oid = ANY (tables)),
    -- Columns that were added with a default are not written into every row. The value for the old rows is
    -- in the catalog; with now(), for example, it would differ on the other side.
    'missing', (SELECT jsonb_agg(jsonb_build_array(n.nspname, c.relname, a.attname, a.attmissingval::text)) FROM pg_class c
      JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_attribute a ON a.attrelid = c.oid
      WHERE c.oid = ANY (tables) AND a.atthasmissing),
    -- The same from the catalogs alone, for the agent, which is superuser there.
    'later', (SELECT CASE c.relkind WHEN 'i' THEN pg_get_indexdef(c.oid) WHEN 'm' THEN format('REFRESH MATERIALIZED VIEW %I.%I', n.nspname, c.relname) END
      FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = created AND cardinality(objects) = 1
        AND (NEW.tag, c.relkind) IN (('CREATE INDEX', 'i'), ('REFRESH MATERIALIZED VIEW', 'm'))),
    -- How much there is to read for a statement that builds something.
    'bytes', (SELECT sum(pg_table_size(coalesce(i.indrelid, c.oid))) FROM pg_class c LEFT JOIN pg_index i ON i.indexrelid = c.oid
      WHERE c.oid = ANY (objects) AND NEW.tag IN ('CREATE INDEX', 'REFRESH MATERIALIZED VIEW')),
    'roles', (SELECT jsonb_agg(rolname) FROM pg_roles WHERE rolname = NEW.role OR strpos(NEW.statement, rolname) > 0),
    -- Tables whose present rows the same statement would not give on the other side.
    'copy', (SELECT jsonb_agg(jsonb_build_array(n.nspname, c.relname, c.oid, pg_table_size(c.oid))) FROM unnest(rewritten) AS w
      JOIN pg_class c ON c.oid = split_part(w, ':', 1)::oid JOIN pg_namespace n ON n.oid = c.relnamespace
      WHERE c.oid = ANY (tables) AND (split_part(w, ':', 2)::int & 1 > 0
        OR split_part(w, ':', 2)::int & 2 > 0 AND EXISTS (SELECT FROM pg_attrdef d WHERE d.adrelid = c.oid AND {schema}.is_volatile(d.adbin::text))
        OR split_part(w, ':', 2)::int & 4 > 0 AND EXISTS (SELECT FROM regexp_matches(lower(NEW.statement), '([a-z_][a-z0-9_]*)\s*\(', 'g') AS f(name)
          JOIN pg_proc p ON p.proname = f.name[1] AND p.provolatile = 'v')))));
  PERFORM {schema}.follow(coalesce(NEW.facts -> 'tables', '[]'));
  IF EXISTS (SELECT FROM jsonb_array_elements(NEW.facts -> 'copy') AS t WHERE (t ->> 3)::bigint > {later}) THEN
    NEW.problem := 'the rows of a large table would have to travel with it, because it gives each row a value of its own';
  END IF;
  RETURN NEW;
END $$;
CREATE TRIGGER complete BEFORE INSERT ON {schema}.ddl FOR EACH ROW EXECUTE FUNCTION {schema}.complete();

-- Sends the rows behind their statement, or warns whoever typed it.
CREATE FUNCTION {schema}.copy_tables() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF NEW.problem IS NOT NULL THEN
    RAISE WARNING USING MESSAGE = format('pgleap: this %s does not reach the other side of the upgrade: %s', NEW.tag, NEW.problem),
      HINT = 'It has to be run there as well. The operator of the upgrade sees it in "pgleap status".';
  ELSE
    PERFORM {schema}.copy_rows((t ->> 2)::oid) FROM jsonb_array_elements(NEW.facts -> 'copy') AS t;
  END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER copy_tables AFTER INSERT ON {schema}.ddl FOR EACH ROW WHEN (NEW.problem IS NOT NULL OR NEW.facts ? 'copy') EXECUTE FUNCTION {schema}.copy_tables();

-- What the operator wants: carry, warn or refuse.
CREATE FUNCTION {schema}.policy() RETURNS text LANGUAGE sql IMMUTABLE AS $$ SELECT {policy}::text $$;

-- Adds one statement to what travels, as the operator wants it.
CREATE FUNCTION {schema}.add(tag text, statement text, settings jsonb, problem text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF {schema}.policy() = 'refuse' THEN
    RAISE EXCEPTION USING ERRCODE = 'PGLEA', MESSAGE = format('pgleap: %s is refused while this cluster is being upgraded', tag),
      HINT = 'The operator of the upgrade decided so (ddl = "refuse"). Wait until it is finished, or ask there.';
  ELSIF {schema}.policy() = 'warn' THEN
    problem := 'the operator wants it done by hand (ddl = "warn")';
  END IF;
  PERFORM {schema}.note(tag, statement, settings, problem);
END $$;

-- Whoever restores data often does so as `replica`, and the table's triggers would take the row for one of the other side.
CREATE FUNCTION {schema}.note(tag text, statement text, settings jsonb, problem text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE replication_role text := current_setting('session_replication_role');
BEGIN
  IF replication_role <> 'origin' THEN PERFORM set_config('session_replication_role', 'origin', true); END IF;
  INSERT INTO {schema}.ddl (tag, statement, settings, problem) VALUES (tag, statement, settings, problem);
  IF replication_role <> 'origin' THEN PERFORM set_config('session_replication_role', replication_role, true); END IF;
END $$;

-- Decides what to record about one statement.
CREATE FUNCTION {schema}.record(tag text, query text, context text, settings jsonb) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  dropped text := current_setting('pgleap.dropped', true);
  done record;
  statement text;
  problem text;
BEGIN
  IF 'on' IN (current_setting('pgleap.local', true), current_setting('pgleap.applying', true)) THEN RETURN; END IF;
  IF tag IN ('CREATE TABLE AS', 'SELECT INTO') THEN
    -- `before_rows` has recorded it.
    PERFORM {schema}.follow_made();
    RETURN;
  END IF;
  SELECT count(*) AS objects, coalesce(bool_and(in_extension), false) AS in_extension, coalesce(bool_and(schema_name = 'pg_temp'), false) AS temporary,
    array_remove(array_agg(DISTINCT CASE classid WHEN 'pg_class'::regclass THEN (SELECT relname::text FROM pg_class WHERE oid = objid)
      WHEN 'pg_proc'::regclass THEN (SELECT proname::text FROM pg_proc WHERE oid = objid)
      WHEN 'pg_type'::regclass THEN (SELECT typname::text FROM pg_type WHERE oid = objid)
      WHEN 'pg_namespace'::regclass THEN (SELECT nspname::text FROM pg_namespace WHERE oid = objid) END), NULL) AS names
    INTO done FROM pg_event_trigger_ddl_commands();
  PERFORM set_config('pgleap.dropped', '', true);
  IF done.in_extension OR tag IN ('REINDEX', 'ANALYZE', 'VACUUM') THEN RETURN; END IF;
  query := {schema}.text_of(query, context);
  statement := {schema}.statement_of(query, tag, coalesce(done.names, '{}'));
  IF done.temporary OR tag LIKE 'DROP %' AND tag <> 'DROP OWNED' AND dropped IS DISTINCT FROM 'yes'
    OR done.objects = 0 AND tag ~ '^(CREATE|ALTER) ' AND tag <> 'ALTER DEFAULT PRIVILEGES' THEN RETURN; END IF;
  -- pg_repack notes in a trigger what changes while it copies a table. There is nothing to copy on the other side.
  IF tag IN ('CREATE TRIGGER', 'DROP TRIGGER', 'ALTER TABLE') AND statement ~* '\mtrigger\s+(if\s+exists\s+)?repack_trigger\M' THEN RETURN; END IF;
  IF statement IS NULL THEN
    -- Scripts of extensions drop and alter things, too.
    IF query ~* '^\s*(CREATE|ALTER|DROP)\s+EXTENSION\M' THEN RETURN; END IF;
    problem := 'its text could not be found in what the client sent';
  END IF;
  IF tag LIKE '% SUBSCRIPTION' THEN
    problem := 'both sides would receive the same rows';
  END IF;
  PERFORM {schema}.add(tag, statement, settings, problem);
  PERFORM set_config('pgleap.rewritten', '', true);
END $$;

-- CREATE TABLE AS and SELECT INTO write their rows before the statement ends, and the other side needs the
-- table for them. So its columns are found out beforehand, by making it without rows and taking that back.
CREATE FUNCTION {schema}.before_rows(tag text, query text, context text, settings jsonb) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  one record;
  into_table text[];
  made record;
  said text;
BEGIN
  IF 'on' OPERATOR(pg_catalog.=) ANY (ARRAY[pg_catalog.current_setting('pgleap.local', true),
    pg_catalog.current_setting('pgleap.applying', true)]) THEN RETURN; END IF;
  one := {schema}.next_statement({schema}.statement_of({schema}.text_of(query, context), tag, '{}'), 1);
  said := {schema}.without_rows(one.statement, one.code);
  IF said IS NULL THEN RETURN; END IF;
  BEGIN
    PERFORM pg_catalog.set_config('pgleap.local', 'on', true);
    EXECUTE said;
    RAISE EXCEPTION USING ERRCODE = 'PGLEB', MESSAGE = {schema}.columns_made()::text;
  EXCEPTION WHEN SQLSTATE 'PGLEB' THEN
    said := SQLERRM;
  END;
  IF said IS NOT NULL AND said OPERATOR(pg_catalog.<>) '' THEN
    PERFORM {schema}.add(tag, said::pg_catalog.jsonb OPERATOR(pg_catalog.->>) 'statement',
      settings OPERATOR(pg_catalog.||) pg_catalog.jsonb_build_object('made', said::pg_catalog.jsonb OPERATOR(pg_catalog.->) 'table'), NULL);
  END IF;
END $$;

-- The same statement, so that it makes the table only. NULL: the table is temporary.
CREATE FUNCTION {schema}.without_rows(statement text, code text) RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  into_table text := substring(code FROM '(?i)(?<!insert\s)(?<!merge\s)\minto\s+(?:(?:local|global)\s+)?(?:temp(?:orary)?\s+|unlogged\s+)?(?:table\s+)?(?:"_*"|[^\s"(.]+)(?:\s*\.\s*(?:"_*"|[^\s"(.]+))?');
  at int;
BEGIN
  IF code ~* '^\s*create\s+(?:(?:local|global)\s+)?temp' OR into_table ~* '^into\s+(?:(?:local|global)\s+)?temp' THEN RETURN NULL; END IF;
  IF code ~* '^\s*create\s' THEN
    RETURN regexp_replace(statement, '(?i)\s+with\s+(?:no\s+)?data\s*$', '') || E'\n WITH NO DATA';
  END IF;
  at := strpos(code, into_table);
  RETURN 'CREATE TABLE ' || regexp_replace(substr(statement, at, length(into_table)), '(?i)^into\s+(?:unlogged\s+)?(?:table\s+)?', '')
    || ' AS ' || left(statement, at - 1) || substr(statement, at + length(into_table)) || E'\n WITH NO DATA';
END $$;

-- The table that the present transaction has made last, as a statement, and its name.
CREATE FUNCTION {schema}.columns_made() RETURNS jsonb
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT jsonb_build_object('table', jsonb_build_array(n.nspname, c.relname), 'statement',
    format('CREATE %sTABLE %I.%I (%s)', CASE c.relpersistence WHEN 'u' THEN 'UNLOGGED ' ELSE '' END, n.nspname, c.relname,
      (SELECT string_agg(format('%I %s%s', a.attname, format_type(a.atttypid, a.atttypmod),
         CASE WHEN a.attcollation <> t.typcollation THEN format(' COLLATE %I.%I', cn.nspname, co.collname) ELSE '' END), ', ' ORDER BY a.attnum)
       FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid LEFT JOIN pg_collation co ON co.oid = a.attcollation
       LEFT JOIN pg_namespace cn ON cn.oid = co.collnamespace WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped)))
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE c.relkind = 'r' AND c.relowner = (SELECT oid FROM pg_roles WHERE rolname = current_user) AND pg_xact_status(
    ((pg_current_xact_id()::text::bigint & ~4294967295) | c.xmin::text::bigint)::text::xid8) = 'in progress' ORDER BY c.oid DESC LIMIT 1
$$;

CREATE FUNCTION {schema}.before_ddl() RETURNS event_trigger LANGUAGE plpgsql AS $$
DECLARE context text;
BEGIN
  GET DIAGNOSTICS context = PG_CONTEXT;
  PERFORM {schema}.before_rows(TG_TAG, pg_catalog.current_query(), context, pg_catalog.jsonb_build_object(
    'search_path', pg_catalog.current_setting('search_path')));
EXCEPTION WHEN SQLSTATE 'PGLEA' THEN
  RAISE;
WHEN OTHERS THEN
  -- The statement itself must not fail.
  RAISE WARNING 'pgleap: this % does not reach the other side of the upgrade: %', TG_TAG, SQLERRM;
END $$;

CREATE FUNCTION {schema}.after_ddl() RETURNS event_trigger LANGUAGE plpgsql AS $$
DECLARE context text;
BEGIN
  -- The caller's search_path is in force here, so every name is qualified.
  GET DIAGNOSTICS context = PG_CONTEXT;
  PERFORM {schema}.record(TG_TAG, pg_catalog.current_query(), context, pg_catalog.jsonb_build_object(
    'search_path', pg_catalog.current_setting('search_path'), 'TimeZone', pg_catalog.current_setting('TimeZone'),
    'DateStyle', pg_catalog.current_setting('DateStyle'), 'IntervalStyle', pg_catalog.current_setting('IntervalStyle')));
EXCEPTION WHEN SQLSTATE 'PGLEA' THEN
  RAISE;
WHEN OTHERS THEN
  -- The statement itself must not fail.
  RAISE WARNING 'pgleap: this % does not reach the other side of the upgrade: %', TG_TAG, SQLERRM;
END $$;

CREATE FUNCTION {schema}.note_dropped() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF EXISTS (SELECT FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary) THEN
    PERFORM set_config('pgleap.dropped', 'yes', true);
  END IF;
END $$;

CREATE FUNCTION {schema}.note_rewritten() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM set_config('pgleap.rewritten', concat_ws(' ', nullif(current_setting('pgleap.rewritten', true), ''),
    pg_event_trigger_table_rewrite_oid() || ':' || pg_event_trigger_table_rewrite_reason()), true);
END $$;

-- A statement may take an hour on the other side, and its worker answers nothing meanwhile. The server would end
-- the connection after wal_sender_timeout, and all would begin anew. TCP still notices a host that is gone.
CREATE FUNCTION {schema}.be_patient(is_patient boolean) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  login text;
  own text;
BEGIN
  FOR login IN SELECT rolname FROM pg_roles WHERE rolname IN ({logins}) LOOP
    own := (SELECT one FROM pg_db_role_setting, unnest(setconfig) AS one WHERE setrole = (SELECT oid FROM pg_roles WHERE rolname = login)
      AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database()) AND one LIKE 'wal_sender_timeout=%');
    IF is_patient AND own IS NULL THEN
      EXECUTE format('ALTER ROLE %I IN DATABASE %I SET wal_sender_timeout = ''1441min''', login, current_database());
    ELSIF NOT is_patient AND own = 'wal_sender_timeout=1441min' THEN
      EXECUTE format('ALTER ROLE %I IN DATABASE %I RESET wal_sender_timeout', login, current_database());
    END IF;
  END LOOP;
END $$;
DO $$ BEGIN PERFORM {schema}.be_patient(true); END $$;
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
-- What belongs to no single database: roles with their passwords, memberships, settings, and the owners and
-- rights of databases. The agent of the side that takes the writes records what changed, and the row's way
-- through replication brings it to the other side.

CREATE TABLE {schema}.shared (side text PRIMARY KEY, base jsonb NOT NULL, state jsonb NOT NULL);

CREATE FUNCTION {schema}.shared_state() RETURNS jsonb
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp SET "TimeZone" = 'UTC' SET "DateStyle" = 'ISO, YMD' AS $$
BEGIN
  RETURN jsonb_build_object(
    'role', (SELECT coalesce(jsonb_object_agg(oid, jsonb_build_object('name', rolname, 'password', rolpassword, 'comment', shobj_description(oid, 'pg_authid'),
        'options', concat_ws(' ', CASE WHEN rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END, CASE WHEN rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
          CASE WHEN rolcreaterole THEN 'CREATEROLE' ELSE 'NOCREATEROLE' END, CASE WHEN rolcreatedb THEN 'CREATEDB' ELSE 'NOCREATEDB' END,
          CASE WHEN rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END, CASE WHEN rolreplication THEN 'REPLICATION' ELSE 'NOREPLICATION' END,
          CASE WHEN rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END, 'CONNECTION LIMIT ' || rolconnlimit,
          'VALID UNTIL ' || quote_literal(coalesce(rolvaliduntil, 'infinity'))))), '{}')
      FROM pg_authid WHERE oid >= 16384 AND rolname NOT IN ({subscriptions})),
    'member', (SELECT coalesce(jsonb_object_agg(key, options), '{}') FROM (
        SELECT format('GRANT %I TO %I', r.rolname, u.rolname) AS key, jsonb_build_object('admin', bool_or(m.admin_option),
          'inherit', bool_or(coalesce((to_jsonb(m) ->> 'inherit_option')::boolean, u.rolinherit)),
          'set', bool_or(coalesce((to_jsonb(m) ->> 'set_option')::boolean, true))) AS options
        FROM pg_auth_members m JOIN pg_roles r ON r.oid = m.roleid JOIN pg_roles u ON u.oid = m.member
        WHERE u.oid >= 16384 AND u.rolname NOT IN ({subscriptions}) GROUP BY 1) AS m),
    'setting', (SELECT coalesce(jsonb_object_agg(CASE WHEN s.setdatabase = 0 THEN format('ALTER ROLE %I', r.rolname)
          WHEN s.setrole = 0 THEN format('ALTER DATABASE %I', d.datname) ELSE format('ALTER ROLE %I IN DATABASE %I', r.rolname, d.datname) END
          || ' SET ' || quote_ident(split_part(one, '=', 1)), substr(one, strpos(one, '=') + 1)), '{}')
      FROM pg_db_role_setting s CROSS JOIN unnest(s.setconfig) AS one LEFT JOIN pg_roles r ON r.oid = s.setrole LEFT JOIN pg_database d ON d.oid = s.setdatabase
      WHERE (r.rolname IS NULL OR r.rolname NOT IN ({subscriptions})) AND (s.setrole <> 0 OR s.setdatabase <> 0)
        AND split_part(one, '=', 1) NOT IN ('default_transaction_read_only', 'pgleap.closed', 'wal_sender_timeout')),
    'database', (SELECT jsonb_object_agg(datname, jsonb_build_object('owner', pg_get_userbyid(datdba), 'limit', datconnlimit,
        'rights', (SELECT jsonb_agg(format('%s ON DATABASE %%I TO %s%s', a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END,
            CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END) ORDER BY a.privilege_type, a.grantee)
          FROM aclexplode(coalesce(datacl, acldefault('d', datdba))) AS a))) FROM pg_database WHERE datallowconn AND datname <> 'template1'),
    -- What ALTER SYSTEM has set. The last entry of a name counts. How a standby finds its primary is its own, and may
    -- contain a password.
    'system', (SELECT coalesce(jsonb_object_agg(lower(name), setting ORDER BY seqno), '{}') FROM pg_file_settings
      WHERE sourcefile = current_setting('data_directory') || '/postgresql.auto.conf' AND lower(name) !~ '^primary_'));
END $$;

-- Records what has changed since the last time. Says whether anything has.
CREATE FUNCTION {schema}.share(of_side text) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE present jsonb;
BEGIN
  PERFORM {schema}.drop_kept_roles();
  IF NOT EXISTS (SELECT FROM {schema}.shared WHERE side = of_side AND state <> {schema}.shared_state()) THEN RETURN false; END IF;
  -- Two calls may meet. Whoever comes second looks again after the first, so that nothing older replaces its row.
  PERFORM FROM {schema}.shared WHERE side = of_side FOR UPDATE;
  present := {schema}.shared_state();
  UPDATE {schema}.shared SET base = state, state = present WHERE side = of_side AND state <> present;
  RETURN FOUND;
END $$;

-- Takes over one change, unless this side was made to differ on purpose: where it had another value than the
-- other side already, it keeps it.
CREATE FUNCTION {schema}.share_here() RETURNS trigger LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET pgleap.applying = 'on' AS $$
DECLARE
  base jsonb := NEW.base;
  key text;
  was jsonb;
  now jsonb;
BEGIN
  PERFORM {schema}.drop_kept_roles();
  FOR key, was, now IN SELECT * FROM {schema}.changes(base -> 'role', NEW.state -> 'role') LOOP
    BEGIN
      PERFORM {schema}.share_role(was, now);
      IF was ->> 'name' <> now ->> 'name' THEN
        base := regexp_replace(base::text, '\m' || (was ->> 'name') || '\M', now ->> 'name', 'g');
      END IF;
    EXCEPTION WHEN OTHERS THEN
      PERFORM {schema}.leave(SQLSTATE, SQLERRM, 'role ' || coalesce(now ->> 'name', was ->> 'name'));
    END;
  END LOOP;
  FOR key, was, now IN SELECT * FROM {schema}.changes(base -> 'member', NEW.state -> 'member') LOOP
    BEGIN
      PERFORM {schema}.share_member(key, was, now);
    EXCEPTION WHEN OTHERS THEN
      PERFORM {schema}.leave(SQLSTATE, SQLERRM, key);
    END;
  END LOOP;
  FOR key, was, now IN SELECT * FROM {schema}.changes(base -> 'setting', NEW.state -> 'setting') LOOP
    BEGIN
      PERFORM {schema}.share_setting(key, was, now);
    EXCEPTION WHEN OTHERS THEN
      PERFORM {schema}.leave(SQLSTATE, SQLERRM, key);
    END;
  END LOOP;
  FOR key, was, now IN SELECT * FROM {schema}.changes(base -> 'database', NEW.state -> 'database') LOOP
    BEGIN
      PERFORM {schema}.share_database(key, was, now);
    EXCEPTION WHEN OTHERS THEN
      PERFORM {schema}.leave(SQLSTATE, SQLERRM, 'database ' || key);
    END;
  END LOOP;
  -- ALTER SYSTEM cannot run here. The agent does it, or says why not.
  INSERT INTO {schema}.ddl (tag, statement, settings, facts) SELECT 'ALTER SYSTEM',
      'ALTER SYSTEM ' || CASE WHEN c.now IS NULL THEN format('RESET %s', c.key) ELSE format('SET %s = %L', c.key, c.now #>> '{}') END, '{}',
      jsonb_build_object('object', c.key, 'was', c.was, 'now', c.now, 'later', 'ALTER SYSTEM', 'bytes', {later} + 1)
    FROM {schema}.changes(base -> 'system', NEW.state -> 'system') AS c;
  -- These changes are known here, and do not go back.
  PERFORM {schema}.forget_changes(CASE NEW.side WHEN 'old' THEN 'new' ELSE 'old' END);
  RETURN NEW;
END $$;

CREATE FUNCTION {schema}.changes(base jsonb, state jsonb, OUT key text, OUT was jsonb, OUT now jsonb) RETURNS SETOF record
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT key, base -> key, state -> key FROM jsonb_object_keys(base || state) AS key WHERE base -> key IS DISTINCT FROM state -> key ORDER BY key
$$;

-- Forgets the changes so far: before this side takes the writes, what differs here stays here.
CREATE FUNCTION {schema}.forget_changes(of_side text) RETURNS void LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  SELECT FROM {schema}.shared WHERE side = of_side FOR UPDATE;
  UPDATE {schema}.shared SET base = now.state, state = now.state FROM (SELECT {schema}.shared_state()) AS now(state) WHERE side = of_side
$$;

-- What cannot be taken over is left as it is. Locks, cancels and missing space are no reason: the worker tries again.
CREATE FUNCTION {schema}.leave(code text, reason text, what text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF code ~ '^(08|25|40|53|55P03|57|58|XX)' THEN RAISE EXCEPTION USING ERRCODE = code, MESSAGE = reason; END IF;
  RAISE LOG 'pgleap: % was not taken over from the other side: %', what, reason;
END $$;

-- Each database has a replication of its own, so statements that name a role may come before the role does, or
-- at the same moment.
CREATE FUNCTION {schema}.have_role(role text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = role) THEN EXECUTE format('CREATE ROLE %I', role); END IF;
EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL;
END $$;

-- And what depended on a role may go after the role does.
CREATE FUNCTION {schema}.drop_role(role text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  EXECUTE format('DROP ROLE %I', role);
EXCEPTION WHEN dependent_objects_still_exist THEN
  EXECUTE format('ALTER ROLE %I NOLOGIN PASSWORD NULL', role);
  EXECUTE format('COMMENT ON ROLE %I IS %L', role, {schema}.kept_role());
END $$;

CREATE FUNCTION {schema}.kept_role() RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT 'dropped on the other side of the upgrade, kept while something here depends on it'
$$;

CREATE FUNCTION {schema}.drop_kept_roles() RETURNS void LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  SELECT {schema}.drop_role(rolname) FROM pg_roles r JOIN pg_shdescription d ON d.objoid = r.oid AND d.classoid = 'pg_authid'::regclass
    WHERE d.description = {schema}.kept_role() AND NOT r.rolcanlogin
$$;

CREATE FUNCTION {schema}.share_role(was jsonb, now jsonb) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  name text := coalesce(was ->> 'name', now ->> 'name');
  own jsonb := (SELECT r.value FROM jsonb_each({schema}.shared_state() -> 'role') AS r WHERE r.value ->> 'name' = name);
BEGIN
  IF now IS NULL THEN
    IF own IS NULL THEN RETURN; END IF;
    PERFORM {schema}.drop_role(name);
    RETURN;
  ELSIF own IS NULL THEN
    PERFORM {schema}.have_role(now ->> 'name');
  ELSIF name <> now ->> 'name' THEN
    BEGIN
      EXECUTE format('ALTER ROLE %I RENAME TO %I', name, now ->> 'name');
    EXCEPTION WHEN duplicate_object OR unique_violation THEN
      -- Statements needed the new name before. Its role gets all that the former one has.
      EXECUTE format('ALTER ROLE %I NOLOGIN', name);
      EXECUTE format('GRANT %I TO %I', name, now ->> 'name');
      was := NULL;
    END;
  END IF;
  -- A role that statements needed before this row came has nothing of its own yet.
  IF own IS NULL OR was IS NULL THEN own := was; END IF;
  name := now ->> 'name';
  IF was ->> 'options' IS DISTINCT FROM now ->> 'options' AND own ->> 'options' IS NOT DISTINCT FROM was ->> 'options' THEN
    EXECUTE format('ALTER ROLE %I %s', name, now ->> 'options');
  END IF;
  IF was ->> 'password' IS DISTINCT FROM now ->> 'password' AND own ->> 'password' IS NOT DISTINCT FROM was ->> 'password' THEN
    EXECUTE format('ALTER ROLE %I PASSWORD %L', name, now ->> 'password');
  END IF;
  IF was IS NULL OR was ->> 'comment' IS DISTINCT FROM now ->> 'comment' THEN
    EXECUTE format('COMMENT ON ROLE %I IS %L', name, now ->> 'comment');
  END IF;
END $$;

CREATE FUNCTION {schema}.share_member(statement text, was jsonb, now jsonb) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE own jsonb := {schema}.shared_state() -> 'member' -> statement;
BEGIN
  IF own IS NOT DISTINCT FROM now OR own IS DISTINCT FROM was THEN RETURN; END IF;
  IF now IS NULL THEN
    EXECUTE replace(replace(statement, 'GRANT ', 'REVOKE '), ' TO ', ' FROM ');
  ELSIF current_setting('server_version_num')::int >= 160000 THEN
    EXECUTE statement || format(' WITH ADMIN %s, INHERIT %s, SET %s', now ->> 'admin', now ->> 'inherit', now ->> 'set');
  ELSE
    EXECUTE statement || CASE WHEN (now ->> 'admin')::boolean THEN ' WITH ADMIN OPTION' ELSE '' END;
  END IF;
END $$;

CREATE FUNCTION {schema}.share_setting(statement text, was jsonb, now jsonb) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  own jsonb := {schema}.shared_state() -> 'setting' -> statement;
  value text := now #>> '{}';
BEGIN
  IF own IS NOT DISTINCT FROM now OR own IS DISTINCT FROM was THEN RETURN; END IF;
  IF value IS NULL THEN
    EXECUTE regexp_replace(statement, ' SET ([^ ]+)$', ' RESET \1');
    RETURN;
  END IF;
  -- Settings that are lists keep their quotes; every other value is one text.
  IF value = '' OR lower(substring(statement FROM ' SET "?([^ "]+)"?$')) NOT IN ('search_path', 'temp_tablespaces', 'local_preload_libraries',
    'session_preload_libraries', 'createrole_self_grant') THEN value := quote_literal(value); END IF;
  EXECUTE statement || ' TO ' || value;
END $$;

CREATE FUNCTION {schema}.share_database(name text, was jsonb, now jsonb) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE statement text;
BEGIN
  IF now IS NULL OR was IS NULL OR NOT EXISTS (SELECT FROM pg_database WHERE datname = name) THEN RETURN; END IF;
  IF was ->> 'owner' <> now ->> 'owner' THEN EXECUTE format('ALTER DATABASE %I OWNER TO %I', name, now ->> 'owner'); END IF;
  IF was ->> 'limit' <> now ->> 'limit' THEN EXECUTE format('ALTER DATABASE %I CONNECTION LIMIT %s', name, now ->> 'limit'); END IF;
  FOR statement IN
    SELECT format('REVOKE ' || replace(replace(r, ' TO ', ' FROM '), ' WITH GRANT OPTION', ''), name) FROM jsonb_array_elements_text(was -> 'rights') AS r WHERE NOT now -> 'rights' ? r
    UNION ALL SELECT format('GRANT ' || r, name) FROM jsonb_array_elements_text(now -> 'rights') AS r WHERE NOT was -> 'rights' ? r
  LOOP
    EXECUTE statement;
  END LOOP;
END $$;

CREATE TRIGGER share_here BEFORE UPDATE ON {schema}.shared FOR EACH ROW WHEN (pg_trigger_depth() = 0) EXECUTE FUNCTION {schema}.share_here();
ALTER TABLE {schema}.shared ENABLE REPLICA TRIGGER share_here;
INSERT INTO {schema}.shared SELECT side, state, state FROM (VALUES ('old'), ('new')) AS s(side), {schema}.shared_state() AS state;
