-- As read.sql, for ALTER SYSTEM.
-- The last entry of a name counts. The settings primary_*, and those of throughput/settings.rs, belong to one node.
SELECT json_build_object('System', lower(name)), json_build_object('Text', (array_agg(setting ORDER BY seqno DESC))[1]),
  NULL::text[]
FROM pg_file_settings
WHERE sourcefile = current_setting('data_directory') || '/postgresql.auto.conf' AND lower(name) !~ '^primary_'
  AND name || '=' || setting
    NOT IN ('checkpoint_timeout=1801', 'max_wal_size=16385', 'bgwriter_lru_maxpages=1001', 'bgwriter_delay=11')
GROUP BY lower(name)
