, owned(class, id, owner, acl, kind) AS (
  SELECT pg_class.tableoid, pg_class.oid, coalesce(lent.owner, relowner), relacl,
    CASE relkind WHEN 'S' THEN 's' ELSE 'r' END
  FROM pg_class LEFT JOIN lent ON id = pg_class.oid
  WHERE pg_class.oid < 16384 AND relacl IS NOT NULL OR pg_class.oid IN (SELECT objid FROM e)
  UNION ALL SELECT tableoid, oid, proowner, proacl, 'f' FROM pg_proc
  WHERE oid < 16384 AND proacl IS NOT NULL OR oid IN (SELECT objid FROM e)
  UNION ALL SELECT tableoid, oid, typowner, typacl, 'T' FROM pg_type
  WHERE oid >= 16384 AND typarray <> 0 AND typtype <> 'm'
    AND (typrelid = 0 OR typrelid IN (SELECT oid FROM pg_class WHERE relkind = 'c'))
  UNION ALL SELECT tableoid, oid, lanowner, lanacl, 'l' FROM pg_language
  UNION ALL SELECT tableoid, oid, fdwowner, fdwacl, 'F' FROM pg_foreign_data_wrapper
  UNION ALL SELECT tableoid, oid, srvowner, srvacl, 'S' FROM pg_foreign_server
  UNION ALL SELECT class, id, owner, NULL, NULL FROM (
    SELECT tableoid, oid, collowner FROM pg_collation
    UNION ALL SELECT tableoid, oid, conowner FROM pg_conversion
    UNION ALL SELECT tableoid, oid, oprowner FROM pg_operator
    UNION ALL SELECT tableoid, oid, opcowner FROM pg_opclass
    UNION ALL SELECT tableoid, oid, opfowner FROM pg_opfamily
    UNION ALL SELECT to_regclass('pg_publication'), oid, pubowner FROM pg_publication WHERE pubname !~ '^pgleap_'
    UNION ALL SELECT tableoid, oid, stxowner FROM pg_statistic_ext
    UNION ALL SELECT tableoid, oid, cfgowner FROM pg_ts_config
    UNION ALL SELECT tableoid, oid, dictowner FROM pg_ts_dict
  ) AS other(class, id, owner) WHERE id >= 16384
), o AS @materialized() (
  SELECT class, id, 'OWNER TO ' || pg_get_userbyid(owner) AS owner,
    NOT (now @> first AND first @> now) AND EXISTS (
      SELECT
      FROM (VALUES (true, now), (false, first)) AS lists(is_now, list), aclexplode(nullif(list, '{}'))
      WHERE grantee <> owned.owner AND pg_get_userbyid(grantee) !~ '^pgleap_'
      GROUP BY grantee, privilege_type, is_grantable HAVING count(DISTINCT is_now) = 1
    ) AS is_changed,
    (
      SELECT coalesce('GRANT ' || string_agg(DISTINCT (privilege_type || columns || ' TO '
        || CASE grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(grantee) END
        || CASE WHEN is_grantable THEN ' WITH GRANT OPTION' ELSE '' END) COLLATE "C", ', '), 'without grants')
      FROM (
        SELECT now, ''
        UNION ALL SELECT attacl, ' (' || attname || ')' FROM pg_attribute
        WHERE class = 'pg_class'::regclass AND attrelid = id AND NOT attisdropped
      ) AS lists(list, columns), aclexplode(nullif(list, '{}'))
      WHERE grantee <> owned.owner AND privilege_type <> 'MAINTAIN' AND pg_get_userbyid(grantee) !~ '^pgleap_'
    ) AS privileges
  FROM owned LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, id, 0),
    coalesce(acl, acldefault(kind::"char", owner)) AS now, coalesce(initprivs, acldefault(kind::"char", owner)) AS first
)
