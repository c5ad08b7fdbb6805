-- The tables whose columns a plain dump would reorder, because INHERITS puts those of the parents first.
SELECT jsonb_agg(jsonb_build_object('nspname', nspname, 'relname', relname, 'columns', actual))::text
FROM pg_class c
  JOIN pg_namespace n ON n.oid = relnamespace,
  LATERAL (
    SELECT array_agg(attname ORDER BY attnum), array_agg(attname ORDER BY place, attnum)
    FROM pg_attribute a, LATERAL (
      SELECT min(ARRAY[inhseqno, p.attnum]) FROM pg_inherits JOIN pg_attribute p ON p.attrelid = inhparent
      WHERE inhrelid = a.attrelid AND p.attname = a.attname
    ) AS inherited(place)
    WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
  ) AS orders(actual, restored)
WHERE NOT relispartition AND c.oid IN (SELECT inhrelid FROM pg_inherits) AND actual <> restored
