-- The users' objects whose names this server understands differently than the other one. The parameters are that one's
-- keywords, functions and operators.
WITH keywords AS (
  SELECT word,
    catcode IN ('R', 'T') AND NOT ARRAY[word || ':R', word || ':T'] && $1 AS is_no_column,
    catcode IN ('R', 'C') AND NOT ARRAY[word || ':R', word || ':C'] && $1 AS is_no_function
  FROM pg_get_keywords() WHERE catcode <> 'U'),
functions AS (
  SELECT oid, proname, proargtypes, pronargs FROM pg_proc
  WHERE oid < 16384 AND pronamespace = 'pg_catalog'::regnamespace
    AND proname IN (SELECT proname FROM pg_proc WHERE oid >= 16384)
    AND proname || ':' || proargtypes::text NOT IN (SELECT unnest($2::text[]))),
found(kind, catalog, id, namespace, name, object, qualified, meaning) AS (
  SELECT 0, c.tableoid, c.oid, relnamespace, word, format('column %s.%I', c.oid::regclass, attname),
    relname || '.' || attname, 'is a keyword'
  FROM keywords JOIN pg_attribute ON attname = word::name JOIN pg_class c ON c.oid = attrelid
  WHERE is_no_column AND relkind IN ('r', 'p', 'v', 'm', 'f') AND attinhcount = 0
  UNION ALL
  SELECT 0, c.tableoid, c.oid, relnamespace, word, 'relation ' || c.oid::regclass, relname, 'is a keyword'
  FROM keywords JOIN pg_class c ON relname = word::name WHERE is_no_column AND relkind IN ('r', 'p', 'v', 'm', 'f')
  UNION ALL
  SELECT 0, n.tableoid, n.oid, n.oid, word, format('schema %I', nspname), '', 'is a keyword'
  FROM keywords JOIN pg_namespace n ON nspname = word::name WHERE is_no_column
  UNION ALL
  SELECT 0, t.tableoid, t.oid, typnamespace, word, 'type ' || t.oid::regtype, typname, 'is a keyword'
  FROM keywords JOIN pg_type t ON typname = word::name WHERE is_no_function AND typrelid = 0
  UNION ALL
  SELECT 1, p.tableoid, p.oid, pronamespace, word, 'function ' || p.oid::regprocedure, proname, 'is a keyword'
  FROM keywords JOIN pg_proc p ON proname = word::name
  WHERE is_no_function AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
  UNION ALL
  -- The built-in function takes calls that the user's function used to get.
  SELECT 1, own.tableoid, own.oid, own.pronamespace, own.proname, 'function ' || own.oid::regprocedure, own.proname,
    'is that of the built-in function ' || min(built.oid::regprocedure::text)
  FROM functions built JOIN pg_proc own ON own.proname = built.proname
  WHERE built.pronargs >= own.pronargs - own.pronargdefaults AND (built.pronargs <= own.pronargs OR provariadic <> 0)
    AND NOT EXISTS (
      SELECT FROM generate_series(0, least(built.pronargs, own.pronargs - (provariadic <> 0)::int) - 1) AS place,
        pg_type given, pg_type taken
      WHERE given.oid = built.proargtypes[place] AND taken.oid = own.proargtypes[place] AND given.oid <> taken.oid
        AND NOT (taken.typtype = 'p' AND (taken.typname !~ 'array' OR given.typcategory IN ('A', 'P')))
        AND NOT EXISTS (SELECT FROM pg_cast WHERE (castsource, casttarget, castcontext) = (given.oid, taken.oid, 'i')))
  GROUP BY own.tableoid, own.oid, own.pronamespace, own.proname
  UNION ALL
  SELECT 2, own.tableoid, own.oid, own.oprnamespace, oprname, 'operator ' || own.oid::regoperator, oprname,
    'is that of a built-in operator'
  FROM pg_operator own JOIN pg_operator built USING (oprname, oprleft, oprright)
  WHERE built.oid < 16384 AND concat_ws(':', oprname, oprleft, oprright) NOT IN (SELECT unnest($3::text[]))
  UNION ALL
  SELECT 3, c.tableoid, c.oid, relnamespace, '', 'materialized view ' || c.oid::regclass, relname,
    'is refreshed without a search_path, so the names that it stores get their schema'
  FROM ({views}) AS views JOIN pg_class c ON c.oid = view WHERE prints_names AND $4)
SELECT kind, name::text, object, concat_ws('.', nspname, nullif(qualified, '')), meaning,
  kind IN (0, 3) OR nspname = 'public' OR nspname IN (SELECT rolname FROM pg_roles)
    OR EXISTS (
      SELECT FROM (
        SELECT unnest(setconfig) FROM pg_db_role_setting
        UNION ALL SELECT 'search_path=' || reset_val FROM pg_settings WHERE name = 'search_path') AS given(setting)
      WHERE setting ~ '^search_path=' AND strpos(substr(setting, 13), nspname) > 0)
FROM found JOIN pg_namespace n ON n.oid = namespace
WHERE id >= 16384 AND nspname !~ '^(pg_|pgleap_|information_schema$)'
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (catalog, id, 'e'))
ORDER BY 3
