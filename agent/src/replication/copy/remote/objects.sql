-- The objects of users and of pgleap in a database, without the extensions in $1 and the fence. Each has the statement
-- that removes it, unless an earlier one has.
SELECT type || ' ' || identity,
  format('DO %L', format('BEGIN IF EXISTS (SELECT FROM %s WHERE oid = %s) THEN %s; END IF; END', class::regclass, id,
    CASE type
      WHEN 'default acl' THEN (
        SELECT concat(
          format('%s REVOKE ALL ON %s FROM PUBLIC', alter_default, kind),
          (SELECT string_agg(', ' || grantee::regrole, '') FROM aclexplode(nullif(defaclacl, '{}')) WHERE grantee <> 0),
          CASE defaclnamespace WHEN 0 THEN format('; %s GRANT ALL ON %s TO %s%s', alter_default, kind,
            defaclrole::regrole, CASE WHEN defaclobjtype IN ('f', 'T') THEN ', PUBLIC' END) END)
        FROM pg_default_acl,
          concat('ALTER DEFAULT PRIVILEGES FOR ROLE ', defaclrole::regrole,
            ' IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace) AS alter_default,
          substring(identity FROM ' on (tables|sequences|functions|types|schemas|large objects)$') AS kind
        WHERE oid = id)
      ELSE format('DROP %s %s CASCADE', translate(replace(type, ' object', ''), '-', ' '), identity)
    END))
FROM (
  SELECT classid, objid FROM pg_shdepend
  WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND deptype = 'o'
    AND refobjid IN (SELECT oid FROM pg_roles WHERE NOT rolsuper)
    AND classid <> ALL ('{pg_extension, pg_largeobject, pg_user_mapping}'::regclass[])
  UNION SELECT tableoid, oid FROM pg_extension WHERE oid <> ALL ($1)
  UNION SELECT tableoid, oid FROM pg_namespace WHERE pg_has_role(nspowner, 'USAGE')
  UNION SELECT tableoid, oid FROM pg_class WHERE relkind IN ('r', 'p') AND pg_has_role(relowner, 'USAGE')
) AS owned(class, id), pg_identify_object(class, id, 0)
WHERE id >= 16384 AND coalesce(schema, name, '') !~ '^(pg_(toast|temp)|"?!?pgleap_fence)'
  AND (type, identity) <> ('schema', 'public')
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, objsubid) = (class, id, 0) AND deptype IN ('e', 'i'))
  AND NOT EXISTS (SELECT FROM pg_extension WHERE oid = ANY ($1) AND type = 'schema' AND extnamespace = id)
ORDER BY type <> 'event trigger', type <> 'table', id DESC
