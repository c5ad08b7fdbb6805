-- The text of a value whose keys or lexemes are printed in an order that depends on the encoding. It consists of the
-- printed parts, which keep array bounds and SQL nulls, and of each scalar with its path. Both lists are sorted
-- in UTF-8.
(SELECT CASE WHEN v ~ '^[[:ascii:]]*$' THEN v ELSE ARRAY(
  WITH RECURSIVE node(path, value) AS (
    SELECT ''::text, pg_catalog.to_jsonb({column})
    UNION ALL
    SELECT node.path || child.key, child.value FROM node, LATERAL (
      SELECT pg_catalog.quote_literal(e.key), e.value
      FROM pg_catalog.jsonb_each(CASE pg_catalog.jsonb_typeof(node.value) WHEN 'object' THEN node.value END) AS e
      UNION ALL
      SELECT '[' || e.ordinality, e.value
      FROM pg_catalog.jsonb_array_elements(CASE pg_catalog.jsonb_typeof(node.value) WHEN 'array' THEN node.value END)
        WITH ORDINALITY AS e) AS child(key, value))
  SELECT pg_catalog.convert_to(path || kind || part, 'UTF8')
  FROM node, pg_catalog.jsonb_typeof(value) AS kind, pg_catalog.unnest(CASE
    WHEN kind IN ('object', 'array', 'null') THEN ARRAY['']
    -- A tsvector has become a string.
    WHEN value #>> '{}' LIKE '''%' THEN pg_catalog.regexp_split_to_array(value #>> '{}', ' (?='')')
    ELSE ARRAY[value #>> '{}'] END) AS part
  UNION ALL
  SELECT pg_catalog.convert_to(pg_catalog.btrim(part, ' "\'), 'UTF8')
  FROM pg_catalog.regexp_split_to_table(v, '[,{}()]| (?='')') AS part
  ORDER BY 1)::text END
FROM pg_catalog.format('%s', ROW({column})) AS v)
