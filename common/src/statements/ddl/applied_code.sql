SELECT name, author, array_agg(writer) FILTER (WHERE writer IS NOT NULL) AS writers FROM (
  SELECT format('%s (owner %I)', p.oid::regprocedure, rolname), proowner,
    CASE WHEN indisvalid THEN i.xmin WHEN indexrelid IS NULL THEN d.xmin END
  FROM pg_catalog.pg_depend d
    LEFT JOIN pg_catalog.pg_operator o ON (o.tableoid, o.oid) = (refclassid, refobjid)
    JOIN pg_catalog.pg_proc p
      ON p.oid = CASE refclassid WHEN 'pg_catalog.pg_proc'::regclass THEN refobjid ELSE oprcode::oid END
    JOIN pg_catalog.pg_roles r ON r.oid = proowner AND NOT rolsuper
    LEFT JOIN pg_catalog.pg_constraint k ON (k.tableoid, k.oid) = (classid, objid)
    LEFT JOIN pg_catalog.pg_attrdef f ON (f.tableoid, f.oid) = (classid, objid)
    LEFT JOIN pg_catalog.pg_attribute a ON (attrelid, attnum) = (adrelid, adnum) AND @attgenerated(a) <> ''
    LEFT JOIN pg_catalog.pg_class c
      ON c.oid = CASE classid WHEN 'pg_catalog.pg_class'::regclass THEN objid ELSE attrelid END
    LEFT JOIN pg_catalog.pg_index i ON indexrelid = c.oid
    LEFT JOIN pg_catalog.pg_type t ON (t.tableoid, t.oid) = (classid, objid) AND typtype = 'r'
  WHERE refclassid IN ('pg_catalog.pg_proc'::regclass, 'pg_catalog.pg_operator'::regclass) AND refobjid >= 16384
    AND coalesce(relnamespace, connamespace, typnamespace)::regnamespace::text !~ '^pg_temp_'
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_class m WHERE m.oid = indrelid AND m.relkind = 'm')
  UNION ALL
  SELECT format('%I in constraint %I (owner %I)', proname, conname, rolname), r.oid, k.xmin
  FROM pg_catalog.pg_constraint k
    LEFT JOIN pg_catalog.pg_class c ON c.oid = conrelid
    LEFT JOIN pg_catalog.pg_type t ON t.oid = contypid
    JOIN pg_catalog.pg_roles r ON r.oid = coalesce(relowner, typowner) AND NOT rolsuper
    CROSS JOIN regexp_matches(conbin::text, ':(?:op)?funcid (\d+)', 'g') AS called
    JOIN pg_catalog.pg_proc p ON p.oid = called[1]::oid
  WHERE contype = 'c' AND connamespace::regnamespace::text !~ '^pg_temp_' AND prolang IN (12, 13)
    AND (provolatile = 'v' AND proname NOT IN ('random', 'clock_timestamp') OR proname ~ '_to_xml')
) AS found(name, author, writer)
GROUP BY name, author ORDER BY name
