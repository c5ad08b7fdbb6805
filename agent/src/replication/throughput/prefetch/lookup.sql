-- For table $1: a query that reads the pages which applying a batch of changes will touch.
--
-- The batch is a JSON array. For column number N, a change has its key in `oN`, its new value in `nN`, and `tN` if it
-- replaces a value that may be TOASTed. In the query, `o` is the existing row and `n` the new one.
WITH t AS (
  SELECT oid, oid::regclass AS name, relowner, pg_relation_size(reltoastrelid) > 0 AS has_toast,
    pg_stat_get_tuples_hot_updated(oid) > 0.8 * pg_stat_get_tuples_updated(oid) AS has_room_in_pages
  FROM pg_class WHERE oid = to_regclass($1) AND relkind = 'r' AND relnamespace::regnamespace::text !~ '^pgleap_'
),
indexes AS (
  SELECT i.*, pg_get_expr(indpred, indrelid) AS predicate
  FROM t JOIN pg_index i ON indrelid = t.oid JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam
  -- With fastupdate, new entries go to the pending list, which each lookup would have to scan.
  WHERE indisvalid
    AND (amname IN ('btree', 'hash', 'gist', 'spgist')
      OR amname = 'gin' AND EXISTS (
        SELECT FROM pg_options_to_table(reloptions) WHERE option_name = 'fastupdate' AND option_value ~* '^(of|f|n|0)'
      ))
),
keys AS (
  SELECT indexrelid, indkey[n] AS attnum, pg_get_indexdef(indexrelid, n + 1, false) AS expression,
    oprname = '@@' AS is_text_search, format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) AS operator,
    coalesce(' COLLATE ' || @regcollation(nullif(indcollation[n], 0)), '') AS sorting
  FROM indexes, generate_series(0, @indnkeyatts(indexes) - 1) AS n,
    LATERAL (
      SELECT o.*
      FROM pg_opclass c
        JOIN pg_amop ON amopfamily = opcfamily AND amoplefttype = opcintype
        JOIN pg_operator o ON o.oid = amopopr
        JOIN unnest('{=, ~=, @>, &&, @@}'::name[]) WITH ORDINALITY AS preferred(oprname, rank) USING (oprname)
      WHERE c.oid = indclass[n] AND amoprighttype IN (opcintype, 'tsquery'::regtype)
      ORDER BY rank LIMIT 1
    ) AS found
),
identity AS (
  SELECT * FROM keys
  WHERE indexrelid = (
    SELECT indexrelid FROM indexes WHERE indisreplident OR indisprimary ORDER BY indisreplident DESC LIMIT 1
  )
),
columns AS (
  SELECT attnum, attname, base::regtype::text IN ('json', 'jsonb') AS is_json, format_type(base, -1) AS type,
    attnum IN (SELECT attnum FROM identity) AS is_key,
    coalesce(has_toast AND attstorage IN ('x', 'e'), false) AS is_toastable,
    attnum IN (
      SELECT attnum FROM keys
      UNION
      SELECT refobjsubid FROM pg_depend JOIN indexes ON objid = indexrelid
      WHERE classid = 'pg_class'::regclass AND refobjid = t.oid
    ) AS is_indexed
  FROM t
    JOIN pg_attribute ON attrelid = t.oid
    JOIN pg_type y ON y.oid = atttypid,
    coalesce(nullif(typbasetype, 0), atttypid) AS base
  WHERE attnum > 0 AND NOT attisdropped
),
probes AS (
  SELECT format('(SELECT 1 FROM ONLY %s t WHERE %s%s LIMIT 1)', name,
    string_agg(
      format(
        '(%s) %s '
          || CASE WHEN is_text_search THEN $$replace(strip(%s)::text, ''' ''', '''&''')::tsquery$$ ELSE '%s%s' END,
        expression, operator,
        CASE attnum WHEN 0 THEN format('(SELECT %s FROM (SELECT n.*) n)', expression) ELSE 'n.' || expression END,
        sorting),
      ' AND '),
    ' AND ' || predicate || ' AND (SELECT ' || predicate || ' FROM (SELECT n.*) n)') AS query
  FROM t, indexes JOIN keys USING (indexrelid)
  GROUP BY name, indexrelid, predicate
)
SELECT relowner,
  -- A superuser's table may use another role's functions and domains.
  (
    SELECT CASE WHEN rolsuper THEN coalesce(to_regrole('pg_read_all_data'), 'pg_monitor')::oid ELSE oid END
    FROM pg_authid WHERE oid = relowner
  ),
  (SELECT json_object_agg(attname, c) FROM columns c),
  -- An update that keeps the indexed columns and fits into its page touches no other index.
  format(
    'SELECT count(o.xmin) + count(o.toasted) + '
    'count(CASE WHEN v.is_new AND (%s OR o.indexed IS DISTINCT FROM ROW(n.*)::text) THEN ARRAY[%s] END) '
    'FROM json_to_recordset($1[1]::json) AS v(is_new boolean, %s) CROSS JOIN LATERAL (SELECT %s) n '
    'LEFT JOIN LATERAL (SELECT xmin, ROW(%s)::text AS indexed, ARRAY[0%s] AS toasted FROM ONLY %s t '
    'WHERE %s LIMIT 1) o ON true',
    (NOT has_room_in_pages)::text, (SELECT string_agg(query, ', ') FROM probes),
    (
      SELECT string_agg(
        concat_ws(', ', CASE WHEN is_key THEN format('o%s %s', attnum, type) END,
          CASE WHEN is_toastable THEN format('t%s boolean', attnum) END,
          CASE WHEN is_indexed THEN format('n%s %s', attnum, CASE WHEN is_json THEN 'text' ELSE type END) END),
        ', ')
      FROM columns WHERE is_indexed OR is_toastable
    ),
    (
      SELECT string_agg(format('v.n%s::%s AS %I', attnum, type, attname), ', ' ORDER BY attnum)
      FROM columns WHERE is_indexed
    ),
    (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) FROM columns WHERE is_indexed),
    (
      SELECT string_agg(format(', CASE WHEN v.t%s THEN octet_length(concat(%I)) END', attnum, attname), '')
      FROM columns WHERE is_toastable
    ),
    name,
    coalesce((SELECT string_agg(format('%s %s v.o%s%s', expression, operator, attnum, sorting), ' AND ') FROM identity),
      'false'))
FROM t WHERE EXISTS (TABLE probes)
