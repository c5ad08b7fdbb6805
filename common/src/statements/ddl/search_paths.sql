-- An apply worker has an empty search_path, and from version 17 on so has an index build. While a cluster subscribes, a
-- function that they call and that seems to need a path is therefore lent one. Such a path ends with pg_pgleap, which
-- no schema can be named, so the catalog always shows which paths are lent.
-- agent/src/replication/definitions/queries.rs removes it too.

CREATE FUNCTION {schema}.lent_path(config text[]) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT setting FROM unnest(config) AS setting WHERE setting ~ '^search_path=.*, pg_pgleap$'
$$;

CREATE FUNCTION {schema}.unquoted(word text) RETURNS name LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN word LIKE '"%' THEN replace(left(substr(word, 2), -1), '""', '"') ELSE lower(word) END::name
$$;

-- Whether a constraint, index, partition key or generated column uses this function or operator.
CREATE FUNCTION {schema}.runs_for_rows(class oid, id oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN EXISTS (
    WITH RECURSIVE caller(of_class, object) AS (
      SELECT class, id
      UNION SELECT classid, objid FROM caller JOIN pg_depend ON (refclassid, refobjid) = (of_class, object)
      WHERE of_class IN ('pg_proc'::regclass, 'pg_operator'::regclass)
    )
    SELECT FROM caller
    WHERE of_class IN ('pg_constraint'::regclass, 'pg_class'::regclass) OR of_class = 'pg_attrdef'::regclass AND (
      SELECT @attgenerated(a) <> '' FROM pg_attrdef d JOIN pg_attribute a ON (attrelid, attnum) = (adrelid, adnum)
      WHERE d.oid = object
    )
  );
END $$;

-- Whether a function's text names a user's object without its schema, or calls a function that might. It is false if
-- several other schemas have such a name and `path` has one of them, because each caller may then mean another object.
CREATE FUNCTION {schema}.needs_path(body text, own_schema oid, path text)
RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (
    SELECT bool_and(is_clear) IS TRUE
    FROM (
      SELECT CASE WHEN is_qualified OR bool_or(namespace = own_schema) OR count(DISTINCT namespace) = 1 THEN true
        WHEN bool_or(strpos(', ' || path, format(', %s, ', namespace::regnamespace)) > 0) THEN false END
      FROM (
          SELECT DISTINCT m[1] = '.', {schema}.unquoted(m[2])
          FROM regexp_matches(body, '(\.?)((?:"[^"]*")+|(?:[\w$]|[^[:ascii:]])+|[-+*/<>=~!@#%^&|`?]+)', 'g') AS m
        ) AS words(is_qualified, word),
        LATERAL (
          -- Languages 12 and 13 are internal and C.
          SELECT oid, pronamespace, prolang > 13 FROM pg_proc WHERE proname = word
          UNION ALL SELECT oid, typnamespace, false FROM pg_type WHERE typname = word
          UNION ALL SELECT oid, own_schema, false FROM pg_operator WHERE oprname = word
          UNION ALL SELECT oid, collnamespace, false FROM pg_collation WHERE collname = word
          UNION ALL SELECT oid, cfgnamespace, false FROM pg_ts_config WHERE cfgname = word
          UNION ALL SELECT oid, dictnamespace, false FROM pg_ts_dict WHERE dictname = word
          OFFSET 0
        ) AS named(id, namespace, has_text)
      WHERE id >= 16384 AND (has_text OR NOT is_qualified) AND {schema}.is_replicated(namespace::regnamespace::text)
      GROUP BY is_qualified, word
    ) AS found(is_clear)
  );
END $$;

-- Whether only roles with this owner's privileges can put code into the schema. Any other could overload a name, and so
-- have its code run as the owner of a table, who may be a superuser.
CREATE FUNCTION {schema}.is_trusted_schema(id oid, owner oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN NOT EXISTS (
    SELECT
    FROM (
      SELECT nspowner FROM pg_namespace WHERE oid = id
      UNION SELECT grantee FROM pg_namespace n, aclexplode(nspacl) WHERE n.oid = id AND privilege_type = 'CREATE'
      UNION SELECT proowner FROM pg_proc WHERE oid >= 16384 AND pronamespace = id
      UNION SELECT oprowner FROM pg_operator WHERE oid >= 16384 AND oprnamespace = id
    ) AS author(role) JOIN pg_database ON datname = current_database()
    WHERE role = 0
      OR NOT pg_has_role(CASE role WHEN to_regrole('pg_database_owner') THEN datdba ELSE role END, owner, 'USAGE')
  );
END $$;

-- The trusted ones of these schemas: the function's own, those in the path of its owner's last statement that names it,
-- those in the owner's default path, and any that alone has a function that it calls. `entry` is not in table ddl yet.
CREATE FUNCTION {schema}.path_for(of_name text, body text, own_schema oid, owner oid, entry {schema}.ddl)
RETURNS text LANGUAGE sql STABLE AS $$
  WITH path(rank, list, role) AS (
    SELECT 1, quote_ident(nspname), NULL::name FROM pg_namespace WHERE oid = own_schema
    UNION ALL (
      SELECT 2, settings ->> 'search_path', role
      FROM (SELECT (entry).* UNION ALL SELECT * FROM {schema}.ddl) AS d JOIN pg_authid r ON rolname = role
      WHERE tag ~ '^CREATE (FUNCTION|INDEX)$| (TABLE|DOMAIN)$' AND {schema}.names_function(statement, of_name)
        AND pg_has_role(r.oid, owner, 'USAGE')
      -- Other schemas may have a function with the same name.
      ORDER BY strpos(concat(statement, settings ->> 'search_path'), own_schema::regnamespace::text) = 0, at DESC
      LIMIT 1
    )
    UNION ALL
    SELECT 3,
      coalesce(
        (
          SELECT substr(setting, length('search_path=') + 1) FROM pg_db_role_setting, unnest(setconfig) AS setting
          WHERE setting ~ '^search_path=' AND setrole IN (0, owner)
            AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
          ORDER BY setrole DESC, setdatabase DESC LIMIT 1
        ),
        '"$user", public'),
      pg_get_userbyid(owner)
    UNION ALL
    SELECT 4, (
      SELECT min(pronamespace)::regnamespace::text FROM pg_proc WHERE proname = word
      HAVING count(DISTINCT pronamespace) = 1
    ), NULL
    FROM regexp_matches(body, '(\.?)("[^"]+"|(?:[\w$]|[^[:ascii:]])+)\s*\(', 'g') AS m, {schema}.unquoted(m[2]) AS word
    WHERE m[1] = ''
  )
  SELECT string_agg(quote_ident(nspname), ', ' ORDER BY first, nspname) || ', pg_temp, pg_pgleap'
  FROM (
    SELECT nspname, min(ARRAY[rank, at])
    FROM path CROSS JOIN regexp_matches(list, '(?:"[^"]*")+|[^,\s]+', 'g') WITH ORDINALITY AS element(m, at)
      JOIN pg_namespace n ON nspname = coalesce(nullif({schema}.unquoted(m[1]), '$user'), role)
    WHERE nspname !~ '^pg_' AND {schema}.is_replicated(nspname)
    GROUP BY nspname HAVING {schema}.is_trusted_schema(min(n.oid), owner)
  ) AS schemas(nspname, first)
$$;

CREATE FUNCTION {schema}.names_function(statement text, name text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT strpos(lower(statement), lower(name)) > 0
    AND statement ~* ('\W' || regexp_replace(name, '([ -/:-@[-^`{-~])', '\\\1', 'g') || '\\?"?\s*\(')
$$;

-- Two lists in table state save scans of pg_proc: the functions that rows have needed ('row functions'), and those that
-- have been lent a path ('lent paths'). Function 0 marks a list as complete, which it is not after a crash, a failover
-- or a migration. `maintain` keeps rows with this process and time.
CREATE FUNCTION {schema}.note_function(list text, id oid) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  INSERT INTO {schema}.state (pid, key, seq, at) SELECT -1, list, id::int, 'infinity'
  WHERE NOT EXISTS (SELECT FROM {schema}.state WHERE pid = -1 AND key = list AND seq = id::int);
END $$;

-- NULL if the list is incomplete.
CREATE FUNCTION {schema}.noted_functions(list text) RETURNS oid[] LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  RETURN (SELECT array_agg(seq::oid) FROM {schema}.state WHERE pid = -1 AND key = list HAVING bool_or(seq = 0));
END $$;

-- The functions that a statement names, or that the objects which it has changed use.
CREATE FUNCTION {schema}.functions_of(entry {schema}.ddl, upcoming text) RETURNS oid[] LANGUAGE plpgsql AS $$
DECLARE objects jsonb := {schema}.recall('replay') -> 'objects';
BEGIN
  RETURN ARRAY(
    WITH RECURSIVE used(class, id) AS (
      SELECT 'pg_proc'::regclass::oid, unnest(ARRAY(SELECT oid FROM pg_proc WHERE proname = word))
      FROM regexp_matches(replace(concat_ws(' ', entry.statement, upcoming), '\"', '"'),
          '("[^"]+"|(?:[\w$]|[^[:ascii:]])+)\s*\(', 'g') AS m,
        {schema}.unquoted(m[1]) AS word
      UNION SELECT (o ->> 0)::oid, (o ->> 1)::oid FROM jsonb_array_elements(objects) AS o
      UNION
      SELECT 'pg_class'::regclass::oid, {schema}.relation(d -> 'name')
      FROM jsonb_array_elements(entry.facts -> 'definitions') AS d
      UNION
      SELECT next.*
      FROM used,
        LATERAL (
          -- Its constraints, indexes and other parts. Its partitions add no function.
          SELECT classid, objid FROM pg_depend
          WHERE (refclassid, refobjid) = (class, id) AND deptype IN ('a', 'i', 'e')
            AND NOT EXISTS (SELECT FROM pg_inherits WHERE (inhrelid, inhparent) = (objid, id) OFFSET 0)
          UNION ALL
          SELECT refclassid, refobjid FROM pg_depend
          WHERE (classid, objid) = (class, id)
            -- IS TRUE keeps the planner from reading the dependents of all functions.
            AND (refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)) IS TRUE
          OFFSET 0
        ) AS next
    )
    SELECT id FROM used WHERE class = 'pg_proc'::regclass AND id >= 16384
  );
END $$;

-- NULL removes the lent path.
CREATE FUNCTION {schema}.set_path(id oid, path text) RETURNS void LANGUAGE plpgsql
SET pgleap.local = 'internal' SET session_replication_role = replica AS $$
BEGIN
  PERFORM {schema}.note_function('lent paths', id) WHERE path IS NOT NULL;
  -- ALTER FUNCTION does not lock the function, whose owner may just have given it a path.
  PERFORM FROM pg_proc
  WHERE oid = id AND {schema}.lent_path(proconfig) IS DISTINCT FROM 'search_path=' || path
    AND ({schema}.lent_path(proconfig) IS NOT NULL OR concat(proconfig) !~ '[{,"]search_path=')
    AND pg_has_role(proowner, 'USAGE')
  FOR UPDATE OF pg_proc;
  IF NOT FOUND THEN RETURN; END IF;
  EXECUTE format('ALTER FUNCTION %s %s', id::regprocedure, coalesce('SET search_path = ' || path, 'RESET search_path'));
END $$;

-- `entry` is the statement that is being replayed, if any. `upcoming` defines indexes that have yet to be built.
CREATE FUNCTION {schema}.lend_paths(entry {schema}.ddl, upcoming text) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
  noted oid[] := CASE WHEN entry.tag IS NOT NULL THEN {schema}.noted_functions('row functions') END;
  -- The trusted schemas may have changed, or `apply` has removed the paths.
  reviews_all boolean := noted IS NULL OR concat(entry.tag, entry.statement) ~* 'SCHEMA|OWNED|EXTENSION'
    OR entry.tag LIKE 'ALTER%' AND entry.statement ~* 'search_path';
  -- A function's text may name an object before it exists.
  object text := lower(substring(split_part(entry.facts ->> 'object', '(', 1) FROM '([^."]*)"?$'));
  candidates oid[];
  one record;
  path text;
BEGIN
  IF noted IS NULL THEN
    candidates := ARRAY(SELECT oid FROM pg_proc WHERE oid >= 16384 AND prolang > 13);
    PERFORM {schema}.note_function('row functions', 0), {schema}.note_function('lent paths', 0);
  ELSE
    candidates := {schema}.functions_of(entry, upcoming)
      || ARRAY(SELECT oid FROM pg_proc WHERE oid = ANY (noted) AND (reviews_all OR strpos(lower(prosrc), object) > 0));
  END IF;
  FOR one IN
    SELECT p.oid AS id, proname, pronamespace, proowner, prosrc FROM pg_proc p
    WHERE p.oid = ANY (candidates) AND prolang > 13 AND @prokind(p) = 'f' AND pronamespace <> '{schema}'::regnamespace
      AND CASE
        WHEN concat(proconfig) ~ '[{,"]search_path=' THEN {schema}.lent_path(proconfig) IS NOT NULL
          AND (reviews_all OR {schema}.names_function(entry.statement, proname))
        WHEN provolatile = 'i' AND {schema}.names_function(upcoming, proname) THEN true
        WHEN prorettype <> 'trigger'::regtype THEN {schema}.runs_for_rows(p.tableoid, p.oid)
      END
  LOOP
    CONTINUE WHEN NOT {schema}.is_replicated(one.pronamespace::regnamespace::text);
    PERFORM {schema}.note_function('row functions', one.id);
    path := CASE WHEN {schema}.needs_path(one.prosrc, one.pronamespace, '')
      THEN {schema}.path_for(one.proname, one.prosrc, one.pronamespace, one.proowner, entry) END;
    PERFORM {schema}.set_path(one.id,
      CASE WHEN path IS NOT NULL AND {schema}.needs_path(one.prosrc, one.pronamespace, path) THEN path END);
  END LOOP;
END $$;

CREATE FUNCTION {schema}.remove_lent_paths() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.set_path(id, NULL)
  FROM unnest(coalesce({schema}.noted_functions('lent paths'), ARRAY(
    SELECT oid FROM pg_proc WHERE oid >= 16384 AND @prokind(pg_proc) = 'f' AND proconfig::text LIKE '%pg_pgleap%'
  ))) AS id
  WHERE id <> 0;
END $$;
