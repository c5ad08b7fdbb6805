-- The extensions, each after those that it requires. See `Extension` in extensions.rs.
WITH RECURSIVE levels(id, level) AS (
  SELECT oid, 0 FROM pg_extension
  UNION
  SELECT objid, level + 1 FROM levels JOIN pg_depend ON refobjid = id
  WHERE classid = 'pg_extension'::regclass AND refclassid = classid AND level < (SELECT count(*) FROM pg_extension)
)
SELECT coalesce(jsonb_agg(jsonb_build_object(
  'id', e.tableoid || ' ' || e.oid, 'name', extname, 'schema', nspname, 'version', extversion,
  'owner', pg_get_userbyid(extowner),
  'members', ARRAY(
    SELECT jsonb_build_object('id', classid || ' ' || objid, 'type', type, 'identity', identity,
      'is_later', age(d.xmin) < age(e.xmin))
    FROM pg_depend d, pg_identify_object(classid, objid, 0)
    WHERE (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e')
      -- Only some versions list array types and row types.
      AND NOT EXISTS (
        SELECT FROM pg_depend i WHERE (i.classid, i.objid, i.objsubid, i.deptype) = (d.classid, d.objid, 0, 'i'))
  )) ORDER BY (SELECT max(level) FROM levels WHERE id = e.oid), e.oid), '[]')::text
FROM pg_extension e JOIN pg_namespace n ON n.oid = extnamespace
