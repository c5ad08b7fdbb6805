-- What a read can run or reach, by name: whether that is built in, may act, or is not replicated, and what it uses.
SELECT DISTINCT proname::text, true, true, false, '' FROM pg_proc
WHERE oid < 16384 AND (provolatile = 'v' OR proname ~ '_to_xml|^txid_current|^pg_current_xact_id')
UNION ALL
-- Those of tablefunc run the query that they are given.
SELECT proname, false,
  provolatile = 'v' OR lanname NOT IN ('sql', 'plpgsql', 'c', 'internal') OR prosrc ~ '^(crosstab|connectby)', false,
  concat_ws(' ', pg_get_expr(proargdefaults, 0),
    CASE WHEN lanname NOT IN ('sql', 'plpgsql') THEN prosrc || '()' WHEN prosrc = '' THEN pg_get_functiondef(p.oid)
      ELSE prosrc END,
    (SELECT format('%s() %s()', aggtransfn, aggfinalfn) FROM pg_aggregate WHERE aggfnoid = p.oid))
FROM pg_proc p JOIN pg_language l ON l.oid = prolang
WHERE p.oid >= 16384 AND pronamespace::regnamespace::text !~ '^pgleap_'
UNION ALL
SELECT relname, false, relkind = 'f', relkind IN ('m', 'S') OR relpersistence <> 'p',
  concat_ws(' ', CASE relkind WHEN 'v' THEN pg_get_viewdef(c.oid) END,
    (SELECT string_agg(pg_get_expr(polqual, polrelid), ' ') FROM pg_policy WHERE polrelid = c.oid),
    (
      SELECT string_agg(concat(pg_get_expr(indexprs, indrelid), ' ', pg_get_expr(indpred, indrelid)), ' ')
      FROM pg_index WHERE indrelid = c.oid),
    (SELECT string_agg(inhrelid::regclass::text, ' ') FROM pg_inherits WHERE inhparent = c.oid))
FROM pg_class c
WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't'
  AND relnamespace::regnamespace::text !~ '^pgleap_'
UNION ALL
SELECT oprname, false, false, false, oprcode || '()' FROM pg_operator WHERE oid >= 16384
UNION ALL
SELECT typname, false, false, false, pg_get_constraintdef(k.oid)
FROM pg_constraint k JOIN pg_type t ON t.oid = contypid WHERE k.oid >= 16384
UNION ALL
SELECT typname, false, false, false, castfunc::regproc || '()'
FROM pg_cast k JOIN pg_type t ON t.oid IN (castsource, casttarget) WHERE k.oid >= 16384 AND castfunc <> 0
