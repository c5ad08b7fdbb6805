-- The settings of a remote node that also make sense on another host, without those of the provider's libraries.
WITH libraries AS (
  SELECT library, place
  FROM regexp_split_to_table(translate(current_setting('shared_preload_libraries'), '"', ''), '\s*,\s*')
    WITH ORDINALITY AS listed(library, place)
  WHERE library ~ '^\w+$'
    AND library !~ '^(rds|aws|apg|aurora|google|g_|cloudsql|azure|pgms_|pgaadauth|writeforward)'
    AND library NOT IN ('pg_availability', 'pg_qs', 'pg_tle', 'pg_transport')
)
SELECT 'shared_preload_libraries', coalesce(string_agg(library, ',' ORDER BY place), '') FROM libraries
UNION ALL
SELECT name, current_setting(name) FROM pg_settings
WHERE source IN ('configuration file', 'command line') AND CASE
  WHEN name ~ '[.]' THEN EXISTS (SELECT FROM libraries WHERE split_part(name, '.', 1) IN (library, substr(library, 4)))
  ELSE name !~ '^(log_|logging_|syslog_|ssl|krb_|unix_|archive_|recovery_|bonjour|huge_page|primary_)'
    AND name !~ '^synchron(ous|ized)_standby'
    AND name !~ '_(files?|directory|path|command|libraries|tablespaces?|memory_type)$'
    -- A provider's storage may make the first three unnecessary.
    AND name NOT IN ('fsync', 'full_page_writes', 'wal_sync_method', 'listen_addresses',
      'max_stack_depth', 'jit_provider')
END
