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
