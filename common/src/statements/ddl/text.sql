-- Finds the text of the statement that fired an event. PostgreSQL tells an event trigger only the string that
-- contains it.

-- Splits a string into statements, in time proportional to its length. The three results have the same length:
-- `code` has blanks for comments and underscores for what is quoted; `outline` also has underscores within parentheses.
CREATE FUNCTION {schema}.split(query text, standard_strings boolean)
RETURNS TABLE (statement text, code text, outline text) LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
  pieces text[] := ARRAY(SELECT m[1] FROM regexp_matches(query, '[^][()''"$;/*\\\r\n-]+|.', 'g') AS m);
  total int := cardinality(pieces);
  at int := 1;
  last int;
  piece text;
  masked text := '';
  escapes boolean;
  width int;
  nesting int;
  depth int := 0;
  texts text[] := '{}';
  codes text[] := '{}';
  outlines text[] := '{}';
BEGIN
  WHILE at <= total + 1 LOOP
    piece := pieces[at];
    last := at;
    IF piece IS NULL OR piece = ';' AND depth = 0 THEN
      code := array_to_string(codes, '');
      IF piece IS NULL
        OR code !~* '\mBEGIN\s+ATOMIC\M'
        OR (SELECT count(*) FROM regexp_matches(code, '\m(?:ATOMIC|CASE)\M', 'gi'))
          <= (SELECT count(*) FROM regexp_matches(code, '\mEND\M', 'gi'))
      THEN
        IF code ~ '\S' THEN
          -- Without the comments around it, which may be long or contain anything.
          width := length(substring(code FROM '^\s*'));
          code := rtrim(substr(code, width + 1), E' \t\r\n\f');
          statement := substr(array_to_string(texts, ''), width + 1, length(code));
          outline := substr(array_to_string(outlines, ''), width + 1, length(code));
          RETURN NEXT;
        END IF;
        texts := '{}'; codes := '{}'; outlines := '{}'; masked := '';
        at := at + 1;
        CONTINUE;
      END IF;
    ELSIF piece IN ('''', '"') THEN
      escapes := piece = '''' AND (NOT standard_strings OR right(masked, 2) ~* '(^|[^[:alnum:]_$])e$');
      last := at + 1;
      WHILE last < total AND (pieces[last] <> piece OR pieces[last + 1] = piece) LOOP
        last := last + CASE WHEN pieces[last] = piece OR escapes AND pieces[last] = '\' THEN 2 ELSE 1 END;
      END LOOP;
    ELSIF piece = '$' AND right(masked, 1) !~ '[[:alnum:]_$]|[^[:ascii:]]' THEN
      width := CASE WHEN pieces[at + 1] = '$' THEN 1
        WHEN pieces[at + 2] = '$' AND pieces[at + 1] ~ '^(?![0-9])(?:\w|[^[:ascii:]])+$' THEN 2 END;
      IF width IS NOT NULL THEN
        last := at + 2 * width + 1;
        WHILE last < total
          AND NOT (pieces[last] = '$' AND pieces[last - width] = '$' AND pieces[last - width + 1] = pieces[at + 1])
        LOOP
          last := last + 1;
        END LOOP;
      END IF;
    ELSIF piece = '-' AND pieces[at + 1] = '-' THEN
      WHILE pieces[last + 1] NOT IN (E'\n', E'\r') LOOP last := last + 1; END LOOP;
    ELSIF piece = '/' AND pieces[at + 1] = '*' THEN
      nesting := 1;
      last := at + 1;
      WHILE nesting > 0 AND last < total LOOP
        width := CASE pieces[last + 1] || pieces[last + 2] WHEN '/*' THEN 1 WHEN '*/' THEN -1 ELSE 0 END;
        nesting := nesting + width;
        last := last + 1 + abs(width);
      END LOOP;
    ELSIF piece IN (')', ']') THEN
      depth := depth - 1;
    END IF;
    masked := piece;
    IF last > at THEN
      piece := array_to_string(pieces[at:last], '');
      masked := CASE WHEN masked IN ('-', '/') THEN repeat(' ', length(piece))
        ELSE translate(masked || repeat('_', length(piece) - 2) || masked, '$', '''') END;
    END IF;
    texts := array_append(texts, piece);
    codes := array_append(codes, masked);
    outlines := array_append(outlines, CASE WHEN depth > 0 THEN repeat('_', length(piece)) ELSE masked END);
    IF piece IN ('(', '[') THEN depth := depth + 1; END IF;
    at := least(last, total) + 1;
  END LOOP;
END $$;

-- Whether a statement fires an event for which its text is looked up.
CREATE FUNCTION {schema}.fires_event(outline text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE
    WHEN outline ~* '^(CREATE|ALTER|DROP)\M'
      THEN outline !~* '^\w+\s+(DATABASE|TABLESPACE|ROLE|GROUP|SYSTEM|EVENT|USER(?!\s+MAPPING\s+(FOR|IF)\M))\M'
    WHEN outline ~* '^(GRANT|REVOKE)\M'
      THEN outline ~* '\mON\M' AND outline !~* '\mON\s+(DATABASE|TABLESPACE|PARAMETER)\s*(?!(TO|FROM)\M)("|\m)'
    WHEN outline ~* '^(COMMENT|SECURITY)\M' THEN outline !~* '\mON\s+(DATABASE|TABLESPACE|ROLE|EVENT)\M'
    ELSE outline ~* '^(IMPORT|REFRESH)\M' END
$$;

-- The statements of a string that fire events, in order. Those that the string itself rolls back are left out,
-- because the rollback also forgets that they were counted.
CREATE FUNCTION {schema}.ddl_statements(query text, standard_strings boolean)
RETURNS jsonb[] LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
  one record;
  statements jsonb[] := '{}';
  committed int := 0;
  savepoints jsonb := '{}';
  savepoint text;
BEGIN
  FOR one IN SELECT * FROM {schema}.split(query, standard_strings) LOOP
    IF {schema}.fires_event(one.outline) THEN
      -- Their options contain passwords.
      statements := array_append(statements, CASE WHEN one.outline ~* '^(CREATE|ALTER)\s+(USER|SUBSCRIPTION)\M'
        THEN jsonb_build_object('outline', substring(one.outline FROM '^\w+')) ELSE to_jsonb(one) END);
    ELSIF one.outline ~* '^(COMMIT|END)\M' THEN
      committed := cardinality(statements);
    ELSIF one.outline ~* '^(SAVEPOINT|ROLLBACK|ABORT)\M' THEN
      savepoint := btrim(lower(substring(one.statement FROM '("[^"]*"|[\w$]+)$')), '"');
      IF one.outline ~* '^SAVEPOINT' THEN
        savepoints := savepoints || jsonb_build_object(savepoint, cardinality(statements));
      ELSIF one.outline !~* '^ROLLBACK\s+PREPARED' THEN
        statements :=
          statements[:coalesce(CASE WHEN one.outline ~* '\mTO\M' THEN (savepoints ->> savepoint)::int END, committed)];
      END IF;
    END IF;
  END LOOP;
  RETURN statements;
END $$;

-- What has run the present statement, from the error context of an event trigger, whose first line is about itself.
CREATE FUNCTION {schema}.caller(context text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT substr(context, strpos(context || E'\n', E'\n') + 1)
$$;

-- Tells the statement's string from those that functions and other event triggers run within it.
CREATE FUNCTION {schema}.frame(context text) RETURNS text LANGUAGE sql STABLE AS $$
  SELECT format('%s %s', statement_timestamp(), @hash({schema}.caller(context)))
$$;

-- The statements that may have fired the present event: one, unless SQL functions share a name; none if it is unknown.
-- `context` is the error context of the event trigger, in English. `consume` moves on to the next statement of
-- the string.
CREATE FUNCTION {schema}.current_statements(tag text, context text, role name, settings jsonb, consume boolean)
RETURNS jsonb[] LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
  standard_strings boolean := settings ->> 'standard_conforming_strings' = 'on';
  verb text := '^' || split_part(tag, ' ', 1) || '\M';
  caller text := {schema}.caller(context);
  frame text := {schema}.frame(context);
  progress jsonb := {schema}.recall('position ' || frame);
  statements jsonb[];
  query text;
  called text[];
  next int;
  addresses jsonb;
  found jsonb;
BEGIN
  IF caller LIKE 'SQL function "%' THEN
    called := regexp_match(left(caller, 200), '^SQL function "([^\n]*)" statement (\d+)');
    -- Anybody can create a function with the same name, and its text must not run as this role on the subscriber.
    RETURN ARRAY(
      WITH candidates AS (
        SELECT jsonb_build_object('statement', s.statement, 'code', s.code, 'outline', s.outline) AS text, p.proowner
        FROM pg_proc p
          JOIN pg_language l ON l.oid = p.prolang AND l.lanname = 'sql'
          CROSS JOIN {schema}.split(p.prosrc, standard_strings) WITH ORDINALITY AS s
        WHERE p.proname = called[1]::name AND s.ordinality = called[2]::int AND s.outline ~* verb
      )
      SELECT DISTINCT text
      FROM candidates
      WHERE pg_has_role(proowner, role, 'USAGE')
        OR (SELECT count(DISTINCT text) = 1 OR count(DISTINCT proowner) = 1 FROM candidates)
    );
  END IF;
  IF progress IS NULL THEN
    query := CASE
      WHEN caller = '' OR caller ~ '^(unnamed portal|portal) ' THEN current_query()
      WHEN caller LIKE 'SQL statement "%'
        THEN (regexp_split_to_array(substr(caller, 16) || E'\nSQL ',
          '"\n(?:PL/|SQL |COPY |unnamed portal |portal ")'))[1]
    END;
    statements := {schema}.ddl_statements(query, standard_strings);
    found := statements[1];
    -- Statements that the string rolls back fire events too, and each would split it again.
    IF cardinality(statements) > 1 OR query ~* '\m(ROLLBACK|ABORT)\M' THEN
      -- Rows of the session's earlier queries. At a higher isolation level, this could conflict with the agent, which
      -- removes the rest.
      IF current_setting('transaction_isolation') = 'read committed' THEN
        DELETE FROM {schema}.state
        WHERE ctid = ANY (ARRAY(
          SELECT ctid FROM {schema}.state
          WHERE pid = pg_backend_pid() AND at < statement_timestamp() FOR UPDATE SKIP LOCKED
        ));
      END IF;
      WITH added AS (
        INSERT INTO {schema}.state (pid, key, seq, value)
        SELECT pg_backend_pid(), 'statement ' || frame, seq, value
        FROM unnest(statements) WITH ORDINALITY AS u(value, seq)
        RETURNING ctid, seq
      )
      SELECT jsonb_agg(ctid ORDER BY seq) INTO addresses FROM added;
      PERFORM {schema}.remember('addresses ' || frame, addresses) WHERE {schema}.addresses() IS NOT NULL;
      PERFORM {schema}.remember('position ' || frame,
        jsonb_build_array(consume::int, greatest(cardinality(statements), 1)));
    END IF;
  ELSE
    -- A loop may run the same string again.
    next := (progress ->> 0)::int % (progress ->> 1)::int + 1;
    IF {schema}.addresses() IS NULL THEN
      found := (
        SELECT value FROM {schema}.state WHERE pid = pg_backend_pid() AND key = 'statement ' || frame AND seq = next
      );
    ELSE
      found := {schema}.recall_at(({schema}.recall('addresses ' || frame) ->> next - 1)::tid, 'statement ' || frame);
    END IF;
    IF consume THEN PERFORM {schema}.remember('position ' || frame, jsonb_build_array(next, progress -> 1)); END IF;
  END IF;
  RETURN CASE WHEN found ->> 'outline' ~* verb THEN ARRAY[found] ELSE '{}' END;
END $$;

-- The part of a statement that the second group of a pattern matches in its outline. The first group is all before it.
CREATE FUNCTION {schema}.part(source jsonb, pattern text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT substr(source ->> 'statement', length(m[1]) + 1, length(m[2]))
  FROM regexp_match(source ->> 'outline', pattern, 'i') AS m
$$;

-- The statement with that part replaced. NULL if the pattern does not match.
CREATE FUNCTION {schema}.replace_part(source jsonb, pattern text, replacement text)
RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT overlay(source ->> 'statement' PLACING replacement FROM length(m[1]) + 1 FOR length(m[2]))
  FROM regexp_match(source ->> 'outline', pattern, 'i') AS m
$$;
