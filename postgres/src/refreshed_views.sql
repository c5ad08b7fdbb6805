-- Each materialized view with the users' functions that its query calls, also through other views, and whether it
-- prints names of objects. Those depend on search_path.
WITH RECURSIVE rules(view, rule) AS (
  SELECT c.oid, w.oid FROM pg_catalog.pg_class c JOIN pg_catalog.pg_rewrite w ON ev_class = c.oid WHERE relkind = 'm'
  UNION
  SELECT view, w.oid FROM rules
    JOIN pg_catalog.pg_depend ON classid = 'pg_rewrite'::regclass AND objid = rule AND refclassid = 'pg_class'::regclass
    JOIN pg_catalog.pg_class c ON c.oid = refobjid AND relkind = 'v'
    JOIN pg_catalog.pg_rewrite w ON ev_class = c.oid),
views AS (
  SELECT view, string_agg(ev_action::text, ' ') AS tree FROM rules JOIN pg_catalog.pg_rewrite w ON w.oid = rule
  GROUP BY view)
SELECT view, functions,
  -- The OIDs are those of regproc, regprocedure, regoper, regoperator, regclass and regtype.
  tree ~ 'COERCEVIAIO' AND tree ~ ':(var|result|funcresult)type (24|220[2-6]) '
    OR EXISTS (
      SELECT FROM pg_catalog.pg_proc
      WHERE proname IN ('format_type', 'current_schema', 'pg_get_viewdef', 'pg_get_constraintdef')
        AND strpos(tree, ':funcid ' || oid || ' ') > 0)
    OR EXISTS (
      SELECT FROM pg_catalog.pg_proc
      WHERE oid = ANY (functions) AND prosrc ~* '::\s*reg(class|type|proc\w*)\W*::\s*text'
        AND coalesce(proconfig::text, '') !~ 'search_path=')
  AS prints_names
FROM views,
  LATERAL (SELECT ARRAY(
    SELECT DISTINCT refobjid FROM rules
      JOIN pg_catalog.pg_depend ON classid = 'pg_rewrite'::regclass AND objid = rule
    WHERE rules.view = views.view AND refclassid = 'pg_proc'::regclass AND refobjid >= 16384)) AS called(functions)
