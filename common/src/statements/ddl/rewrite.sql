-- Turns a statement into one that gives the same result on the subscriber, and decides which rows have to be sent.

-- Whether calls of a function are immutable. The defaults of its arguments need not be.
CREATE FUNCTION {schema}.is_immutable(function pg_proc) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT function.provolatile = 'i'
    AND (function.pronamespace = 'pg_catalog'::regnamespace
      OR concat(function.proargdefaults) !~ 'FUNCEXPR|OPEXPR|SQLVALUEFUNCTION|COERCEVIAIO')
$$;

-- Whether a stored expression is immutable.
CREATE FUNCTION {schema}.is_immutable(expression text) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT expression !~ 'NEXTVALUEEXPR|SQLVALUEFUNCTION|COERCEVIAIO'
    AND NOT EXISTS (
      SELECT
      FROM regexp_matches(expression, ':(?:funcid|opfuncid|aggfnoid|winfnoid) (\d+)', 'g') AS f(id)
        JOIN pg_proc p ON p.oid = f.id[1]::oid
      WHERE NOT {schema}.is_immutable(p)
    )
$$;

-- Whether a text has a constant that depends on the time at which it is parsed.
CREATE FUNCTION {schema}.names_a_moment(statement text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT statement ~* '[''$]\s*(now|today|tomorrow|yesterday)\M'
$$;

-- Whether ALTER COLUMN TYPE provably computes the same values again. Its expression is stored nowhere, so every
-- function and operator that the text could refer to has to be immutable, or depend only on settings that are replayed.
CREATE FUNCTION {schema}.converts_alike(source jsonb) RETURNS boolean LANGUAGE sql STABLE AS $$
  WITH word AS (
    SELECT CASE WHEN m[1] LIKE '"%' THEN replace(btrim(m[1], '"'), '""', '"') ELSE lower(m[1]) END::name AS name,
      m[2] IS NOT NULL AS called
    FROM regexp_matches(source ->> 'statement', '((?:"[^"]*")+|(?:[\w$]|[^[:ascii:]])+)(\s*(?:\(|/\*|--))?', 'g') AS m
  )
  SELECT NOT {schema}.names_a_moment(source ->> 'statement')
    AND source ->> 'code' !~*
      '\m(current_\w+|localtime(stamp)?|(session_|system_)?user|ctid|[cx]min|[cx]max|tableoid|oid|'
      'reg(class|type|role|proc|oper|name|config|dict|coll)\w*)\M|U&|"\s*''|''\s*"'
    AND NOT EXISTS (
      SELECT FROM word w JOIN pg_proc p ON p.proname = w.name
      WHERE NOT {schema}.is_immutable(p)
        AND (p.oid >= 16384
          OR w.called
            AND w.name NOT IN ('timestamp', 'timestamptz', 'date', 'time', 'numeric', 'int4', 'int8', 'money', 'text',
              'to_char', 'to_date', 'to_number', 'to_timestamp', 'timezone', 'date_trunc', 'date_part', 'extract',
              'concat', 'concat_ws', 'format', 'array_to_string', 'to_json', 'to_jsonb', 'json_build_object',
              'jsonb_build_object', 'json_build_array', 'jsonb_build_array', 'convert_from', 'convert_to', 'length'))
    )
    AND NOT EXISTS (
      SELECT FROM pg_operator o JOIN pg_proc p ON p.oid = o.oprcode
      WHERE o.oid >= 16384 AND NOT {schema}.is_immutable(p) AND strpos(source ->> 'code', o.oprname) > 0
    )
    AND NOT EXISTS (
      SELECT FROM pg_cast c JOIN pg_proc p ON p.oid = c.castfunc JOIN pg_language l ON l.oid = p.prolang
      WHERE c.oid >= 16384 AND NOT {schema}.is_immutable(p) AND l.lanname NOT IN ('c', 'internal')
    )
$$;

-- A table's columns as a statement. Defaults, constraints and indexes follow as repairs.
CREATE FUNCTION {schema}.create_table(id oid, if_not_exists text DEFAULT '')
RETURNS text LANGUAGE sql STABLE {portable} AS $$
  SELECT format('CREATE %sTABLE %s%s (%s)%s%s%s',
    CASE WHEN c.relpersistence = 'u' AND c.relkind = 'r' THEN 'UNLOGGED ' END, if_not_exists, id::regclass,
    (
      SELECT string_agg(
        concat_ws(' ', quote_ident(a.attname), format_type(a.atttypid, a.atttypmod),
          'COLLATE ' || @regcollation(nullif(a.attcollation, t.typcollation)),
          CASE WHEN a.attnotnull AND a.attnum <> ALL ({schema}.unvalidated_not_null(id)) THEN 'NOT NULL' END,
          'GENERATED ALWAYS AS (' || pg_get_expr(d.adbin, id)
            || CASE @attgenerated(a) WHEN 's' THEN ') STORED' ELSE ') VIRTUAL' END),
        ', ' ORDER BY a.attnum)
      FROM pg_attribute a
        JOIN pg_type t ON t.oid = a.atttypid
        LEFT JOIN pg_attrdef d ON d.adrelid = id AND d.adnum = a.attnum AND @attgenerated(a) <> ''
      WHERE a.attrelid = id AND a.attnum > 0 AND NOT a.attisdropped
    ),
    CASE c.relkind
      WHEN 'p' THEN ' PARTITION BY ' || pg_get_partkeydef(id)
      ELSE (
        SELECT ' USING ' || quote_ident(amname)
        FROM pg_am
        WHERE oid = c.relam AND (amname <> 'heap' OR current_setting('default_table_access_method', true) <> 'heap')
      )
    END,
    (
      SELECT ' WITH (' || string_agg(format('%I = %L', option_name, option_value), ', ') || ')'
      FROM pg_options_to_table(c.reloptions)
    ),
    (SELECT ' TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace WHERE oid = c.reltablespace))
  FROM pg_class c WHERE c.oid = id
$$;

-- The statement with the partition's bound as constants. NULL if it has none.
CREATE FUNCTION {schema}.with_constant_bound(source jsonb, relations oid[], span bigint[])
RETURNS text LANGUAGE sql AS $$
  SELECT {schema}.replace_part(source, '^(.*)(\mFOR\s+VALUES\s+(?:IN\s*\(_*\)|FROM\s*\(_*\)\s*TO\s*\(_*\)))',
    pg_get_expr(c.relpartbound, c.oid))
  FROM pg_class c JOIN pg_inherits i ON i.inhrelid = c.oid
  WHERE c.oid = ANY (relations) AND c.relispartition AND {schema}.is_written(i.xmin, i.cmin, span)
$$;

-- DETACH PARTITION CONCURRENTLY may leave the bound as a check constraint. Returns what adds the partition's newest one
-- unless it exists.
CREATE FUNCTION {schema}.keep_bound(source jsonb) RETURNS text LANGUAGE sql AS $$
  SELECT coalesce(
    (
      SELECT format('DO %L; ',
        format('BEGIN ALTER TABLE %s ADD CONSTRAINT %I %s; EXCEPTION WHEN duplicate_object THEN NULL; END',
          conrelid::regclass, conname, pg_get_constraintdef(k.oid)))
      FROM {schema}.find_relation({schema}.part(source, '^(.*\mDETACH\s+PARTITION\M\s*)({name})'),
          replace(current_setting('pgleap.caller_settings')::jsonb ->> 'search_path', '"$user"',
            quote_ident(current_setting('pgleap.role')))) AS id
        JOIN pg_constraint k ON conrelid = id AND contype = 'c'
      ORDER BY k.oid DESC LIMIT 1
    ),
    '')
$$;

-- The comma-separated parts of ALTER TABLE. Those that add a column have its name.
CREATE FUNCTION {schema}.actions(source jsonb) RETURNS TABLE (action jsonb, added name) LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  outline text;
  at int := 1;
BEGIN
  FOREACH outline IN ARRAY string_to_array(source ->> 'outline', ',') LOOP
    action := jsonb_build_object('statement', substr(source ->> 'statement', at, length(outline)), 'outline', outline);
    added := (parse_ident({schema}.part(action,
      '^((?:\s*|ALTER\s+TABLE\s+(?:IF\s+EXISTS\s+)?(?:ONLY\M\s*)?(?:\(_*\)|{name})\s*\*?\s*)'
        || 'ADD\M\s*(?:COLUMN\M\s*)?(?:IF\s+NOT\s+EXISTS\M\s*)?)({identifier})')))[1];
    at := at + length(outline) + 1;
    RETURN NEXT;
  END LOOP;
END $$;

-- For ALTER TABLE: the tables whose rows have to be sent, and the statement without defaults that the subscriber must
-- not evaluate. Their place takes the value that existing rows got; a repair sets the real default afterwards.
CREATE FUNCTION {schema}.rewrite_alter_table(
  source jsonb, root oid, rewrites jsonb, span bigint[], OUT statement text, OUT copy oid[], OUT family oid[]
) LANGUAGE plpgsql AS $$
DECLARE
  rewritten oid[] := ARRAY(SELECT key::oid FROM jsonb_each_text(rewrites) WHERE value::int & 6 <> 0);
  conversion constant text := '^(.*\mALTER\M.*\mTYPE\M.*\mUSING\M)(.*)$';
  one record;
  added record;
  expression text[];
  parts text[];
BEGIN
  copy := '{}';
  IF EXISTS (SELECT FROM jsonb_each_text(rewrites) WHERE value::int & 4 <> 0) AND NOT {schema}.converts_alike(source)
  THEN
    copy := rewritten;
  END IF;
  FOR one IN SELECT * FROM {schema}.actions(source) LOOP
    -- SET LOGGED and SET UNLOGGED have no effect on a partitioned table, and PostgreSQL 18 rejects them. RESET has
    -- none either.
    parts := array_append(parts,
      coalesce(
        (
          SELECT {schema}.replace_part(one.action, '^(.*)(\mSET\s+(?:UN)?LOGGED)\s*$', 'RESET (pgleap)')
          FROM pg_partitioned_table WHERE partrelid = root
        ),
        one.action ->> 'statement'));
    -- The subscriber lacks temporary functions. It needs no conversion, because the rows follow.
    IF rewritten <> '{}' AND one.action ->> 'statement' ~* '\mpg_temp' AND one.action ->> 'outline' ~* conversion THEN
      parts[cardinality(parts)] := {schema}.replace_part(one.action, conversion, ' NULL');
      copy := ARRAY(SELECT unnest(copy) UNION SELECT unnest(rewritten));
    END IF;
    SELECT a.attidentity, d.adbin IS NOT NULL AS has_default, coalesce(d.adbin, t.typdefaultbin)::text AS expression
      INTO added
    FROM pg_attribute a
      JOIN pg_type t ON t.oid = a.atttypid
      LEFT JOIN pg_attrdef d ON d.adrelid = root AND d.adnum = a.attnum
    WHERE a.attrelid = root AND a.attname = one.added AND @attgenerated(a) = ''
      AND {schema}.is_written(a.xmin, a.cmin, span);
    CONTINUE WHEN NOT FOUND OR added.attidentity = '' AND {schema}.is_immutable(coalesce(added.expression, ''))
      AND NOT {schema}.names_a_moment(one.action ->> 'statement');
    family := coalesce(family, {schema}.with_descendants(root));
    -- Without a rewrite, the value is in the catalog. It can take the place of an explicit default, but not of
    -- a domain's.
    expression := regexp_match(one.action ->> 'outline', '^(.*?(?<!BY\s|SET\s)\mDEFAULT\M)(.+?)'
      || '(?:\m(?:NOT|NULL|CHECK|UNIQUE|PRIMARY|REFERENCES|CONSTRAINT|COLLATE|DEFERRABLE|INITIALLY)\M.*)?$', 'i');
    IF rewritten <> '{}' OR NOT added.has_default OR expression IS NULL OR expression[2] ~* '\m(CASE|IS)\M' THEN
      copy := ARRAY(SELECT oid FROM pg_class WHERE oid = ANY (family) AND relkind = 'r');
    END IF;
    CONTINUE WHEN expression IS NULL OR expression[2] ~* '\m(CASE|IS)\M';
    parts[cardinality(parts)] := overlay(
      one.action ->> 'statement' PLACING format(' %L ',
        (
          SELECT array_to_string(@attmissingval(a), '')
          FROM pg_attribute a WHERE attrelid = ANY (family) AND attname = one.added AND @atthasmissing(a) LIMIT 1
        ))
      FROM length(expression[1]) + 1 FOR length(expression[2]));
  END LOOP;
  statement := array_to_string(parts, ',');
  family := CASE WHEN copy <> '{}' THEN coalesce(family, {schema}.with_descendants(root)) END;
END $$;

CREATE FUNCTION {schema}.with_descendants(root oid) RETURNS oid[] LANGUAGE sql STABLE AS $$
  WITH RECURSIVE family(id) AS (SELECT root UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = id)
  SELECT array_agg(id)
  FROM family
$$;

-- A sequence's position is copied only in a switchover, so on the subscriber it may be outside the new bounds. Returns
-- the statement with the publisher's position, or NULL.
CREATE FUNCTION {schema}.with_restart(source jsonb, relations oid[]) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  sequences oid[] := ARRAY(SELECT seqrelid FROM pg_sequence WHERE seqrelid = ANY (relations));
  last bigint;
BEGIN
  IF cardinality(sequences) <> 1 OR source ->> 'outline' ~* '\m(RESTART|ADD)\M|,' THEN RETURN NULL; END IF;
  EXECUTE format('SELECT last_value FROM %s', sequences[1]::regclass) INTO last;
  RETURN (source ->> 'statement') || E'\nRESTART ' || last;
END $$;

-- pg_get_indexdef omits the tablespace. That of the database is named only to override default_tablespace.
CREATE FUNCTION {schema}.create_index(id oid) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (
    SELECT concat(left(definition, length(definition) - length(predicate)),
      (
        SELECT ' TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace s, pg_database
        WHERE datname = current_database() AND s.oid = coalesce(nullif(reltablespace, 0), dattablespace)
          AND (reltablespace <> 0 OR relkind = 'i' AND current_setting('default_tablespace') <> '')
      ),
      predicate)
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid, pg_get_indexdef(id) AS definition,
      concat(' WHERE ' || pg_get_expr(indpred, indrelid)) AS predicate
    WHERE indexrelid = id
  );
END $$;

-- The statement that moves an index to its tablespace. NULL if that is the database's.
CREATE FUNCTION {schema}.move_index(id oid) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format('ALTER INDEX %s SET TABLESPACE %I', id::regclass, spcname)
  FROM pg_class c JOIN pg_tablespace s ON s.oid = reltablespace WHERE c.oid = id
$$;

-- Whether a statement may refer to a temporary table of this session.
CREATE FUNCTION {schema}.names_temporary_table(statement text) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT pg_my_temp_schema() <> 0
    AND EXISTS (
      SELECT FROM pg_depend d JOIN pg_class c ON c.oid = d.objid
      WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = pg_my_temp_schema()
        AND d.classid = 'pg_class'::regclass AND strpos(lower(statement), lower(replace(c.relname, '"', '""'))) > 0
    )
$$;

-- How the subscriber replays the present event: `statements`, of which it takes the first that gives the right
-- result, the relations whose rows follow (`copy`), and further `facts`. A statement is built from the catalogs where
-- that is simple.
CREATE FUNCTION {schema}.plan_replay(
  tag text, sources jsonb[], relations oid[], dropped jsonb, rewrites jsonb, span bigint[], OUT statements text[],
  OUT copy oid[], OUT facts jsonb
) LANGUAGE plpgsql {portable} AS $$
DECLARE
  source jsonb := sources[1];
  first oid := {schema}.target(tag);
  altered record;
  is_large boolean;
BEGIN
  statements := ARRAY(SELECT s ->> 'statement' FROM unnest(sources) AS s);
  copy := '{}';
  facts := '{}';
  CASE
  WHEN tag IN ('CREATE TABLE AS', 'SELECT INTO')
    OR tag = 'CREATE TABLE' AND source ->> 'code' ~* '\mLIKE\M' AND {schema}.names_temporary_table(statements[1])
  THEN
    statements := ARRAY[{schema}.create_table((
      SELECT min(oid) FROM pg_class WHERE oid = ANY (relations) AND relkind IN ('r', 'p')
    ))];
  WHEN tag IN ('CREATE TABLE', 'CREATE FOREIGN TABLE', 'ALTER TABLE') AND source ->> 'outline' ~* '\mFOR\s+VALUES\M'
  THEN
    statements := ARRAY(
      SELECT coalesce({schema}.with_constant_bound(s, relations, span), s ->> 'statement') FROM unnest(sources) AS s
    );
  WHEN tag = 'ALTER TABLE' AND source ->> 'outline' ~* '\mDETACH\s+PARTITION\M' THEN
    statements := ARRAY(
      SELECT coalesce({schema}.keep_bound(s) || {schema}.replace_part(s, '^(.*[\s"])(CONCURRENTLY|FINALIZE)$', ''),
        s ->> 'statement')
      FROM unnest(sources) AS s
    );
  WHEN tag = 'ALTER TABLE' THEN
    statements := '{}';
    FOREACH source IN ARRAY sources LOOP
      altered := {schema}.rewrite_alter_table(source, first, rewrites, span);
      statements := statements || altered.statement;
      IF altered.copy <> '{}' THEN
        copy := {schema}.logged(altered.copy);
        facts := jsonb_build_object(
          'empty', {schema}.names(altered.copy),
          'referenced', {schema}.names(altered.family));
      END IF;
    END LOOP;
    IF (SELECT relpersistence = 'u' FROM pg_class WHERE oid = first) THEN
      facts := facts || jsonb_build_object('unlogged', {schema}.names(ARRAY[first]));
    END IF;
    -- An index whose concurrent build failed at first exists on the publisher only.
    IF source ->> 'outline' ~* '\mUSING\s+INDEX\M' AND source ->> 'outline' !~ ',' THEN
      statements := statements || ARRAY(
        SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', first::regclass, conname, pg_get_constraintdef(oid))
          || concat('; ' || {schema}.move_index(conindid))
        FROM pg_constraint WHERE conrelid = first AND contype IN ('p', 'u') AND {schema}.is_written(xmin, cmin, span)
      );
    END IF;
  WHEN tag = 'CREATE INDEX' AND (SELECT relkind = 'i' FROM pg_class WHERE oid = first) THEN
    statements := ARRAY[{schema}.create_index(first)];
    -- The agent builds a large index concurrently, as superuser. Parsing a constant of a user's type could run the
    -- user's code.
    IF pg_table_size((SELECT indrelid FROM pg_index WHERE indexrelid = first)) > {later}
      AND NOT EXISTS (
        SELECT FROM pg_depend d JOIN pg_type t ON t.oid = d.refobjid
        WHERE d.classid = 'pg_class'::regclass AND d.objid = first AND d.refclassid = 'pg_type'::regclass
          AND t.typtype <> 'e' AND NOT EXISTS (SELECT FROM pg_type WHERE oid = t.typelem AND typtype = 'e')
      )
    THEN
      facts := jsonb_build_object('later', statements[1]);
    END IF;
  WHEN tag IN ('CREATE MATERIALIZED VIEW', 'REFRESH MATERIALIZED VIEW') THEN
    -- Even an immutable query reads another snapshot on the subscriber.
    statements := CASE
      WHEN tag LIKE 'CREATE%' THEN ARRAY(
        SELECT coalesce({schema}.replace_part(s, '^(.*)(\mWITH\s+(?:NO\s+)?DATA)$', ''), s ->> 'statement')
          || ' WITH NO DATA'
        FROM unnest(sources) AS s
      )
      ELSE ARRAY[format('REFRESH MATERIALIZED VIEW %s WITH NO DATA', first::regclass)]
    END;
    IF (SELECT relispopulated FROM pg_class WHERE oid = first) THEN
      is_large := pg_table_size(first) > {later};
      copy := CASE WHEN is_large THEN copy ELSE ARRAY[first] END;
      facts := jsonb_build_object(
        'keep_readers', source ->> 'outline' ~* '^REFRESH\s+MATERIALIZED\s+VIEW\s+CONCURRENTLY\M',
        'later', CASE WHEN is_large THEN format('REFRESH MATERIALIZED VIEW %s', first::regclass) END,
        'differs', CASE
          WHEN is_large AND NOT (SELECT {schema}.is_immutable(ev_action::text) FROM pg_rewrite WHERE ev_class = first)
            THEN 'it is too large to be sent, and its query is not immutable: '
              'refresh it on the subscriber if other contents are acceptable'
        END);
      IF tag LIKE 'REFRESH%' THEN statements := ARRAY['']; facts := facts || '{"unverified": true}'; END IF;
    END IF;
  WHEN tag IN ('DROP TABLE', 'DROP VIEW', 'DROP MATERIALIZED VIEW', 'DROP SEQUENCE', 'DROP INDEX', 'DROP FOREIGN TABLE',
    'DROP FUNCTION', 'DROP PROCEDURE')
  THEN
    statements := ARRAY[format('%s IF EXISTS %s%s', tag,
      (SELECT string_agg(value, ', ') FROM jsonb_array_elements_text(dropped -> 'named')),
      CASE WHEN source IS NULL OR source ->> 'outline' ~* '\mCASCADE$' THEN ' CASCADE' END)];
    facts := '{"if_exists": true}';
  WHEN tag IN ('GRANT', 'REVOKE') AND relations <> '{}' AND {schema}.names_temporary_table(statements[1]) THEN
    statements := ARRAY(
      SELECT {schema}.replace_part(s, '^(.*\mON\M)(.*)\m(?:TO|FROM)\M',
        format(' %s %s ', (SELECT object_type FROM pg_event_trigger_ddl_commands() LIMIT 1),
          array_to_string(relations::regclass[], ', ')))
      FROM unnest(sources) AS s
    );
  WHEN tag = 'CREATE EXTENSION' THEN
    statements := ARRAY[''];
    facts := jsonb_build_object(
      'extensions', (
        SELECT jsonb_agg(jsonb_build_array(extname, extnamespace::regnamespace, extversion) ORDER BY oid)
        FROM pg_extension WHERE {schema}.is_written(xmin, cmin, span)
      ),
      'unverified', true);
  WHEN tag IN ('CREATE USER MAPPING', 'ALTER USER MAPPING') THEN
    -- The agent fetches the options, which contain passwords.
    statements := ARRAY(
      SELECT format('CREATE USER MAPPING IF NOT EXISTS FOR %s SERVER %I',
        CASE umuser WHEN 0 THEN 'PUBLIC' ELSE umuser::regrole::text END, srvname)
      FROM pg_event_trigger_ddl_commands() c
        JOIN pg_user_mapping m ON m.oid = c.objid
        JOIN pg_foreign_server s ON s.oid = m.umserver
    );
    facts := '{"later": "options", "unverified": true}';
  WHEN tag = 'ALTER EXTENSION' THEN
    facts := '{"unverified": true}';
  ELSE
    NULL;
  END CASE;
  -- UNLOGGED has no effect on a partitioned table, and PostgreSQL 18 rejects it.
  IF tag = 'CREATE TABLE' AND source ->> 'outline' ~* '^CREATE\s+UNLOGGED\M.*\mPARTITION\s+BY\M' THEN
    statements := statements
      || {schema}.replace_part(source || jsonb_build_object('statement', statements[1]), '^(CREATE\s+)(UNLOGGED)', '');
  END IF;
  IF tag IN ('ALTER SEQUENCE', 'ALTER TABLE') AND source ->> 'outline' ~* '\m(MINVALUE|MAXVALUE|AS)\M' THEN
    statements := statements || {schema}.with_restart(source, relations);
  END IF;
  statements := array_remove(statements, NULL);
END $$;
