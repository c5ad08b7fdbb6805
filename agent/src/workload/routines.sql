-- The users' functions and procedures in SQL and PL/pgSQL. Extensions bring their own for each version, and a provider
-- keeps those of its superusers.
SELECT p.oid, p.oid::regprocedure::text AS signature, proname::text AS name, nspname || '.' || proname AS qualified,
  quote_ident(nspname) AS schema, lanname = 'plpgsql' AS is_plpgsql, prosrc AS body, rolname::text AS owner,
  rolsuper AND NOT prosecdef AS is_for_anybody, has_function_privilege('public', p.oid, 'EXECUTE') AS is_public,
  (SELECT option_value FROM pg_options_to_table(proconfig) WHERE option_name = 'search_path') AS search_path,
  coalesce(proargnames, '{}') AS argument_names,
  ARRAY(SELECT format_type(unnest(coalesce(proallargtypes, proargtypes::oid[])), NULL)) AS argument_types,
  coalesce(
    (SELECT array_agg(type) FROM unnest(proallargtypes, proargmodes) AS a(type, mode) WHERE mode IN ('o', 'b', 't')),
    (
      SELECT array_agg(atttypid ORDER BY attnum) FROM pg_type t JOIN pg_attribute ON attrelid = typrelid
      WHERE t.oid = prorettype AND attnum > 0 AND NOT attisdropped),
    ARRAY[prorettype]) AS result_types,
  triggers.relation::regclass::text AS trigger_table
FROM pg_proc p
  JOIN pg_language l ON l.oid = prolang
  JOIN pg_namespace n ON n.oid = pronamespace
  JOIN pg_roles r ON r.oid = proowner
  LEFT JOIN (SELECT tgfoid, min(tgrelid) FROM pg_trigger GROUP BY 1) AS triggers(function, relation)
    ON function = p.oid
WHERE p.oid >= 16384 AND lanname IN ('sql', 'plpgsql') AND nspname !~ '^(pg_temp|pgleap_|information_schema$)'
  AND (pg_has_role(proowner, 'USAGE') OR NOT rolsuper)
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))
