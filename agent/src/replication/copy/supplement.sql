-- The statements for the database's comment and, if $1, for the user mappings. Only a superuser can
-- read the options of those.
SELECT coalesce(string_agg(statement, ''), '')
FROM (
  SELECT format('DO %L;',
    format('BEGIN EXECUTE format(%L, current_database(), %L); END', 'COMMENT ON DATABASE %I IS %L', comment))
  FROM pg_database d, shobj_description(d.oid, 'pg_database') AS comment
  WHERE datname = current_database() AND comment IS NOT NULL
  UNION ALL
  SELECT format('CREATE USER MAPPING FOR "%s" SERVER "%s" %s;',
    replace(usename, '"', '""'), replace(srvname, '"', '""'), (
      SELECT 'OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')'
      FROM pg_options_to_table(umoptions)))
  FROM pg_user_mappings
  WHERE $1
) AS supplement(statement)
