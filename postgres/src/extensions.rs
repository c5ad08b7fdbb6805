//! What extensions consist of.

/// Joins `m` to an extension `e`: whether it has rows, C functions, and privileges that were granted or revoked.
#[macro_export]
macro_rules! content_of_extensions {
    () => {
        "CROSS JOIN LATERAL (
        SELECT bool_or(o.has_rows) AS has_rows, bool_or(o.in_c) AS has_library,
               bool_or(o.acl IS DISTINCT FROM i.initprivs) AS has_rights
        FROM pg_catalog.pg_depend d
        JOIN (SELECT 'pg_catalog.pg_class'::regclass AS class, oid, relacl AS acl, \
          relkind IN ('r', 'p', 'm', 'f', 'S') AS has_rows, false AS in_c
                  FROM pg_catalog.pg_class
              UNION ALL SELECT 'pg_catalog.pg_proc'::regclass, oid, proacl, false,
                  prolang = (SELECT oid FROM pg_catalog.pg_language WHERE lanname = 'c') FROM pg_catalog.pg_proc
              UNION ALL SELECT 'pg_catalog.pg_type'::regclass, oid, typacl, false, false FROM pg_catalog.pg_type
              UNION ALL SELECT 'pg_catalog.pg_namespace'::regclass, oid, nspacl, false, false \
              FROM pg_catalog.pg_namespace) o
            ON o.class = d.classid AND o.oid = d.objid
        LEFT JOIN pg_catalog.pg_init_privs i ON i.classoid = d.classid AND i.objoid = d.objid AND i.objsubid = 0
        WHERE d.refclassid = 'pg_catalog.pg_extension'::regclass AND d.refobjid = e.oid AND d.deptype = 'e') m"
    };
}
pub use content_of_extensions;
