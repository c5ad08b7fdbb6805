//! The queries of the catalogs. Each one reads every object of one kind.
//!
//! A row begins with the object's kind, schema, name and arguments, then has what the properties belong to
//! (`column`) and its name, then one column for each property. A property that is NULL is left out. Names
//! come as they are, because servers quote them by their own keywords.

/// One query, and the names of the properties that it returns.
pub(super) struct Query {
    /// What it reads, for messages.
    pub what: &'static str,
    /// The names of the columns from the seventh on.
    pub aspects: &'static [&'static str],
    /// Continues [`SCOPE`].
    pub sql: &'static str,
}

/// The kind of an object that stands for a role's password.
pub(super) const PASSWORD: &str = "password of role";
/// The name of the property that lists privileges.
pub(super) const GRANTS: &str = "grants";
/// In place of a property's name: this column is compared instead of the previous one, unless it is NULL.
pub(super) const MEANING: &str = "meaning";

/// The objects that count. `n`: schemas of users. `e`: what belongs to an extension, and functions that
/// PostgreSQL makes for a type, which differ between majors. `r`: relations. `lent`: the real owners of the
/// sequences that an apply worker's role has borrowed.
pub(super) const SCOPE: &str = "\
WITH n AS @materialized() (
  SELECT oid, nspname::text, nspowner, nspacl FROM pg_namespace \
  WHERE nspname <> 'information_schema' AND nspname !~ '^(pg_|pgleap_)'),
e AS @materialized() (
  SELECT classid, objid FROM pg_depend WHERE refclassid = 'pg_extension'::regclass AND deptype = 'e'
  UNION ALL SELECT classid, objid FROM pg_depend WHERE refclassid = 'pg_type'::regclass AND deptype = 'i' \
  AND classid = 'pg_proc'::regclass),
lent AS (
  SELECT s.oid AS id, t.relowner AS owner FROM pg_roles w JOIN pg_class s ON s.relowner = w.oid
    JOIN pg_depend ON (classid, objid, refclassid) = (s.tableoid, s.oid, s.tableoid) AND deptype IN ('a', 'i')
    JOIN pg_class t ON t.oid = refobjid
  WHERE rolname ~ '^pgleap_.*_apply_' AND s.relkind = 'S'),
r AS @materialized() (
  SELECT c.oid, n.nspname, c.relname::text, c.relkind, CASE c.relkind WHEN 'f' THEN 'foreign table' WHEN 'v' THEN 'view'
    WHEN 'm' THEN 'materialized view' WHEN 'S' THEN 'sequence' WHEN 'c' THEN 'type' ELSE 'table' END AS kind
  FROM pg_class c JOIN n ON n.oid = c.relnamespace WHERE c.relkind IN ('r', 'p', 'f', 'v', 'm', 'S', 'c')
    AND NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_class'::regclass AND e.objid = c.oid))";

/// The real mode of a trigger that may be muted. A partition's copy of a trigger is listed only if it has its own mode.
macro_rules! trigger_mode {
    ($t:literal) => {
        concat!(
            "coalesce((SELECT label FROM pg_seclabel WHERE (objoid, classoid, provider) = (",
            $t,
            ".oid, 'pg_trigger'::regclass, 'pgleap')), ",
            $t,
            ".tgenabled::text)"
        )
    };
}

/// What each database has.
pub(super) const IN_DATABASE: [Query; 27] = [
    // In a database that was copied to version 13 or earlier, its owner stands for pg_database_owner.
    Query {
        what: "schemas",
        aspects: &["owner", "comment"],
        sql: "SELECT 'schema', '', n.nspname, '', '', '', 'OWNER TO ' || coalesce(
  (SELECT 'pg_database_owner'::text FROM pg_database d JOIN ({labels}) AS record ON key = 'public owner ' || d.oid
   WHERE datname = current_database() AND datdba = n.nspowner AND n.nspname = 'public'), pg_get_userbyid(n.nspowner)),
  'COMMENT ' || quote_literal(obj_description(n.oid, 'pg_namespace')) FROM n",
    },
    // The replica identity is the table's own, also while pgleap has replaced it. It notes that as the
    // comment of the table's row type.
    Query {
        what: "tables and views",
        aspects: &[
            "definition", "persistence", "partition key", "parents", "bounds", "server", "options", "row security",
            "replica identity", "access method", "tablespace", "owner", "comment",
        ],
        sql: "SELECT r.kind, r.nspname, r.relname, '', '', '',
  CASE WHEN c.relkind IN ('v', 'm') THEN 'AS' || chr(10) || pg_get_viewdef(c.oid) END,
  CASE WHEN c.relpersistence = 'u' AND c.relkind <> 'p' THEN 'UNLOGGED' END,
  CASE c.relkind WHEN 'p' THEN 'PARTITION BY ' || @partkeydef(c.oid) END,
  CASE WHEN @relispartition(c) THEN 'PARTITION OF ' ELSE 'INHERITS ' END || i.parents,
  pg_get_expr(@relpartbound(c), c.oid),
  (SELECT 'SERVER ' || s.srvname || ' OPTIONS ('
     || array_to_string(ARRAY(SELECT o FROM unnest(f.ftoptions) o ORDER BY o COLLATE \"C\"), ', ') || ')'
   FROM pg_foreign_table f JOIN pg_foreign_server s ON s.oid = f.ftserver WHERE f.ftrelid = c.oid),
  'WITH (' || array_to_string(c.reloptions, ', ') || ')',
  nullif(concat_ws(', ', CASE WHEN c.relrowsecurity THEN 'ENABLE ROW LEVEL SECURITY' END,
    CASE WHEN c.relforcerowsecurity THEN 'FORCE ROW LEVEL SECURITY' END), ''),
  CASE CASE WHEN t.noted[2] = c.relreplident::text THEN t.noted[1] ELSE c.relreplident::text END
    WHEN 'f' THEN 'REPLICA IDENTITY FULL' WHEN 'i' THEN 'REPLICA IDENTITY USING INDEX'
    WHEN 'n' THEN CASE WHEN c.relkind IN ('r', 'p') THEN 'REPLICA IDENTITY NOTHING' END END,
  (SELECT 'USING ' || m.amname FROM pg_am m WHERE m.oid = c.relam AND m.amname <> 'heap'),
  (SELECT 'TABLESPACE ' || s.spcname FROM pg_tablespace s WHERE s.oid = c.reltablespace),
  'OWNER TO ' || pg_get_userbyid(coalesce((SELECT owner FROM lent WHERE id = c.oid), c.relowner)),
  'COMMENT ' || quote_literal(d.description)
FROM r JOIN pg_class c ON c.oid = r.oid
LEFT JOIN pg_description d ON d.classoid = 'pg_class'::regclass AND d.objoid = c.oid AND d.objsubid = 0
LEFT JOIN (SELECT inhrelid, string_agg(inhparent::regclass::text, ', ' ORDER BY inhseqno) AS parents FROM pg_inherits \
  GROUP BY 1) i
  ON i.inhrelid = c.oid
LEFT JOIN (SELECT objoid, regexp_matches(description, '^pgleap: replica identity was (.), is (.)') AS noted \
  FROM pg_description
  WHERE classoid = 'pg_type'::regclass AND objsubid = 0 AND description LIKE 'pgleap: replica identity was %') t \
    ON t.objoid = c.reltype",
    },
    // The newest minor releases set the option pg_attver themselves, to another value on each cluster.
    // From 17 on, a partition inherits the identity, so only a column with its own sequence counts.
    Query {
        what: "columns",
        aspects: &[
            "type", "collation", "not null", "identity", "generated", "default", "storage", "options",
            "comment",
        ],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'column', a.attname::text, format_type(a.atttypid, a.atttypmod),
  CASE WHEN a.attcollation <> t.typcollation THEN 'COLLATE ' || @regcollation(a.attcollation) END,
  CASE WHEN a.attnotnull THEN 'NOT NULL' END,
  (SELECT 'GENERATED ' || CASE @attidentity(a) WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END || ' AS IDENTITY'
    FROM pg_depend WHERE @attidentity(a) <> '' AND deptype = 'i' AND refclassid = 'pg_class'::regclass
      AND refobjid = a.attrelid AND refobjsubid = a.attnum LIMIT 1),
  CASE WHEN @attgenerated(a) <> '' THEN 'GENERATED ALWAYS AS (' || pg_get_expr(f.adbin, f.adrelid) || ')' END
    || CASE @attgenerated(a) WHEN 's' THEN ' STORED' ELSE ' VIRTUAL' END,
  CASE WHEN @attgenerated(a) = '' THEN 'DEFAULT ' || pg_get_expr(f.adbin, f.adrelid) END,
  CASE WHEN a.attstorage <> t.typstorage THEN 'STORAGE '
    || CASE a.attstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END END,
  (SELECT 'WITH (' || string_agg(o, ', ') || ')' FROM unnest(a.attoptions) o WHERE o !~ '^pg_attver='), \
  'COMMENT ' || quote_literal(d.description)
FROM r JOIN pg_attribute a ON a.attrelid = r.oid AND a.attnum > 0 AND NOT a.attisdropped \
JOIN pg_type t ON t.oid = a.atttypid
LEFT JOIN pg_attrdef f ON f.adrelid = a.attrelid AND f.adnum = a.attnum
LEFT JOIN pg_description d ON d.classoid = 'pg_class'::regclass AND d.objoid = a.attrelid AND d.objsubid = a.attnum
WHERE r.relkind IN ('r', 'p', 'f', 'c') ORDER BY a.attrelid, a.attnum",
    },
    // NOT NULL is a property of the column: only from 18 on it is a constraint, too. Foreign keys to a
    // partitioned table have more of them, one for each partition.
    Query {
        what: "constraints",
        aspects: &["definition", "comment", "comment of its index"],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'constraint', k.conname::text, pg_get_constraintdef(k.oid),
  'COMMENT ' || quote_literal(d.description), 'COMMENT ON INDEX ' || quote_literal(x.description)
FROM r JOIN pg_constraint k ON k.conrelid = r.oid
LEFT JOIN pg_description d ON d.classoid = k.tableoid AND d.objoid = k.oid
LEFT JOIN pg_description x ON x.classoid = 'pg_class'::regclass AND x.objoid = k.conindid AND k.contype <> 'f'
WHERE k.contype IN ('c', 'p', 'u', 'x') OR k.contype = 'f' AND @conparentid(k) = 0 ORDER BY k.conname",
    },
    // A constraint stands for its index. Like pg_dump, this omits what a failed concurrent build has left, except
    // with REPLICA IDENTITY FULL: the apply workers of some releases would search that index, and miss rows.
    Query {
        what: "indexes",
        aspects: &["definition", "valid", "comment"],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'index', x.relname::text,
  CASE WHEN i.indisunique THEN 'UNIQUE ' ELSE '' END || regexp_replace(pg_get_indexdef(x.oid), '^.*? USING ', 'USING '),
  CASE WHEN NOT i.indisvalid THEN 'INVALID' END, 'COMMENT ' || quote_literal(d.description)
FROM r JOIN pg_index i ON i.indrelid = r.oid JOIN pg_class x ON x.oid = i.indexrelid
LEFT JOIN pg_description d ON d.classoid = x.tableoid AND d.objoid = x.oid
WHERE x.oid NOT IN (SELECT conindid FROM pg_constraint WHERE contype IN ('p', 'u', 'x'))
  AND (i.indisvalid OR x.relkind = 'I' OR (SELECT relreplident FROM pg_class WHERE oid = r.oid) = 'f')
ORDER BY x.relname",
    },
    Query {
        what: "triggers",
        aspects: &["definition", "enabled", "comment"],
        sql: concat!("SELECT r.kind, r.nspname, r.relname, '', 'trigger', t.tgname::text,
  regexp_replace(@triggerdef(t.oid), '^.*? (BEFORE|AFTER|INSTEAD OF) ', '\\1 '),
  CASE ", trigger_mode!("t"), "
    WHEN 'D' THEN 'DISABLED' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'A' THEN 'ENABLE ALWAYS' END,
  'COMMENT ' || quote_literal(obj_description(t.oid, 'pg_trigger'))
FROM r JOIN pg_trigger t ON t.tgrelid = r.oid
WHERE (NOT t.tgisinternal AND @tgparentid(t) = 0 OR (NOT t.tgisinternal OR t.tgfoid >= 16384) AND EXISTS (
    SELECT FROM pg_trigger p WHERE p.oid = @tgparentid(t) AND ", trigger_mode!("p"), " <> ", trigger_mode!("t"), "))
  AND NOT ", pgleap_postgres::is_pgleaps_trigger!(), " ORDER BY t.tgname"),
    },
    Query {
        what: "policies",
        aspects: &["definition", "comment"],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'policy', p.polname::text, concat_ws(' ',
  CASE WHEN @polpermissive(p) THEN 'AS PERMISSIVE' ELSE 'AS RESTRICTIVE' END,
  'FOR ' || CASE p.polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE' WHEN 'd' THEN 'DELETE' \
  ELSE 'ALL' END,
  'TO ' || (SELECT string_agg(CASE o WHEN 0 THEN 'public' ELSE pg_get_userbyid(o) END, ', ' \
    ORDER BY o = 0, pg_get_userbyid(o))
    FROM unnest(p.polroles) o),
  'USING (' || pg_get_expr(p.polqual, p.polrelid) || ')', 'WITH CHECK (' || pg_get_expr(p.polwithcheck, p.polrelid) \
    || ')'),
  'COMMENT ' || quote_literal(obj_description(p.oid, 'pg_policy'))
FROM r JOIN pg_policy p ON p.polrelid = r.oid ORDER BY p.polname",
    },
    Query {
        what: "rules",
        aspects: &["definition", "comment"],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'rule', w.rulename::text, pg_get_ruledef(w.oid),
  'COMMENT ' || quote_literal(obj_description(w.oid, 'pg_rewrite'))
FROM r JOIN pg_rewrite w ON w.ev_class = r.oid WHERE w.rulename <> '_RETURN' ORDER BY w.rulename",
    },
    // An owner's own privileges are left out here and below.
    Query {
        what: "privileges of tables",
        aspects: &[GRANTS],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'grants to', CASE a.grantee WHEN 0 THEN 'public' \
            ELSE pg_get_userbyid(a.grantee) END,
  string_agg(DISTINCT a.privilege_type || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END, ', ')
FROM r JOIN pg_class c ON c.oid = r.oid CROSS JOIN LATERAL aclexplode(c.relacl) a
WHERE a.grantee <> c.relowner AND pg_get_userbyid(a.grantee) !~ '^pgleap_' GROUP BY 1, 2, 3, 6 ORDER BY 6",
    },
    Query {
        what: "privileges of columns",
        aspects: &[GRANTS],
        sql: "SELECT r.kind, r.nspname, r.relname, '', 'column', c.attname::text, \
            'GRANT ' || string_agg(DISTINCT a.privilege_type
  || ' TO ' || CASE a.grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(a.grantee) END
  || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END, ', ')
FROM r JOIN pg_attribute c ON c.attrelid = r.oid AND NOT c.attisdropped AND c.attacl IS NOT NULL \
CROSS JOIN LATERAL aclexplode(c.attacl) a GROUP BY 1, 2, 3, 6",
    },
    Query {
        what: "sequences",
        aspects: &["type", "start", "increment", "min", "max", "cache", "cycle", "owned by"],
        sql: "SELECT r.kind, r.nspname, r.relname, '', '', '', 'AS ' || format_type(s.seqtypid, NULL), \
            'START ' || s.seqstart,
  'INCREMENT ' || s.seqincrement, 'MINVALUE ' || s.seqmin, 'MAXVALUE ' || s.seqmax, 'CACHE ' || s.seqcache,
  CASE WHEN s.seqcycle THEN 'CYCLE' END, 'OWNED BY ' || d.refobjid::regclass || '.' || a.attname
FROM r JOIN pg_sequence s ON s.seqrelid = r.oid
LEFT JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.objid = r.oid AND d.deptype IN ('a', 'i')
  AND d.refclassid = 'pg_class'::regclass AND d.refobjsubid > 0
LEFT JOIN pg_attribute a ON a.attrelid = d.refobjid AND a.attnum = d.refobjsubid",
    },
    Query {
        what: "functions",
        aspects: &["definition", "owner", "comment"],
        sql: "SELECT CASE @prokind(p) WHEN 'p' THEN 'procedure' WHEN 'a' THEN 'aggregate' ELSE 'function' END, \
            n.nspname, p.proname::text,
  '(' || oidvectortypes(p.proargtypes) || ')', '', '',
  CASE WHEN @prokind(p) <> 'a' THEN rtrim(regexp_replace(pg_get_functiondef(p.oid),
    '^ SET search_path TO .*, ''pg_pgleap''' || chr(10), '', 'n'), chr(10)) ELSE (
    SELECT concat_ws(' ', 'SFUNC', g.aggtransfn::oid::regprocedure, 'STYPE', format_type(g.aggtranstype, NULL), \
      'FINALFUNC',
      g.aggfinalfn::oid::regprocedure, 'COMBINEFUNC', g.aggcombinefn::oid::regprocedure, 'INITCOND', \
      quote_nullable(g.agginitval))
    FROM pg_aggregate g WHERE g.aggfnoid = p.oid) END,
  'OWNER TO ' || pg_get_userbyid(p.proowner), 'COMMENT ' || quote_literal(obj_description(p.oid, 'pg_proc'))
FROM pg_proc p JOIN n ON n.oid = p.pronamespace
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_proc'::regclass AND e.objid = p.oid)",
    },
    Query {
        what: "privileges of functions",
        aspects: &[GRANTS],
        sql: "SELECT CASE @prokind(p) WHEN 'p' THEN 'procedure' WHEN 'a' THEN 'aggregate' ELSE 'function' END, \
            n.nspname, p.proname::text,
  '(' || oidvectortypes(p.proargtypes) || ')', 'grants to', CASE a.grantee WHEN 0 THEN 'public' \
  ELSE pg_get_userbyid(a.grantee) END,
  string_agg(DISTINCT a.privilege_type || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END, ', ')
FROM pg_proc p JOIN n ON n.oid = p.pronamespace \
CROSS JOIN LATERAL aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
WHERE a.grantee <> p.proowner AND pg_get_userbyid(a.grantee) !~ '^pgleap_'
  AND NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_proc'::regclass AND e.objid = p.oid)
GROUP BY 1, 2, 3, 4, 6 ORDER BY 6",
    },
    Query {
        what: "types",
        aspects: &["type", "not null", "default", "owner", "comment"],
        sql: "SELECT CASE t.typtype WHEN 'd' THEN 'domain' ELSE 'type' END, n.nspname, t.typname::text, '', '', '',
  CASE t.typtype WHEN 'd' THEN format_type(t.typbasetype, t.typtypmod) WHEN 'e' THEN 'AS ENUM'
    WHEN 'r' THEN (SELECT 'AS RANGE OF ' || format_type(g.rngsubtype, NULL) FROM pg_range g WHERE g.rngtypid = t.oid)
    ELSE 'INPUT ' || t.typinput || ' OUTPUT ' || t.typoutput END,
  CASE WHEN t.typnotnull THEN 'NOT NULL' END, 'DEFAULT ' || t.typdefault, 'OWNER TO ' || pg_get_userbyid(t.typowner),
  'COMMENT ' || quote_literal(obj_description(t.oid, 'pg_type'))
FROM pg_type t JOIN n ON n.oid = t.typnamespace \
WHERE (t.typtype IN ('d', 'e', 'r') OR t.typtype = 'b' AND t.typcategory <> 'A')
  AND NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_type'::regclass AND e.objid = t.oid)",
    },
    Query {
        what: "labels of types",
        aspects: &["label"],
        sql: "SELECT 'type', n.nspname, t.typname::text, '', 'label', l.enumlabel::text, ''
FROM pg_enum l JOIN pg_type t ON t.oid = l.enumtypid JOIN n ON n.oid = t.typnamespace
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_type'::regclass AND e.objid = t.oid) ORDER BY l.enumsortorder",
    },
    Query {
        what: "constraints of domains",
        aspects: &["definition"],
        sql: "SELECT 'domain', n.nspname, t.typname::text, '', 'constraint', k.conname::text,
  coalesce('CHECK (' || substring(pg_get_constraintdef(k.oid)
    FROM '^CHECK .COALESCE.NULLIF[^,]*''pgleap: replica''[^,]*, false., ?(.*).. NOT VALID$') || ') NOT VALID', \
      pg_get_constraintdef(k.oid))
FROM pg_constraint k JOIN pg_type t ON t.oid = k.contypid JOIN n ON n.oid = t.typnamespace
WHERE k.contype = 'c' AND NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_type'::regclass AND e.objid = t.oid) \
ORDER BY k.conname",
    },
    Query {
        what: "privileges of schemas and types",
        aspects: &[GRANTS],
        sql: "SELECT g.kind, g.nspname, g.name, '', 'grants to', CASE a.grantee WHEN 0 THEN 'public' \
            ELSE pg_get_userbyid(a.grantee) END,
  string_agg(DISTINCT a.privilege_type || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END, ', ')
FROM (SELECT 'schema' AS kind, '' AS nspname, n.nspname AS name, n.nspowner AS owner, n.nspacl AS acl FROM n
  UNION ALL SELECT CASE t.typtype WHEN 'd' THEN 'domain' ELSE 'type' END, n.nspname, t.typname::text, t.typowner, \
  t.typacl
  FROM pg_type t JOIN n ON n.oid = t.typnamespace WHERE t.typacl IS NOT NULL AND t.typtype IN ('d', 'e', 'r')) g
CROSS JOIN LATERAL aclexplode(g.acl) a WHERE a.grantee <> g.owner \
AND pg_get_userbyid(a.grantee) !~ '^pgleap_' GROUP BY 1, 2, 3, 6 ORDER BY 6",
    },
    // CREATE EXTENSION installs the default version, which differs between majors.
    Query {
        what: "extensions",
        aspects: &["version", MEANING, "schema"],
        sql: "SELECT 'extension', '', x.extname::text, '', '', '', 'VERSION ' || x.extversion,
  CASE WHEN x.extversion = a.default_version THEN 'default version' END, 'SCHEMA ' || s.nspname
FROM pg_extension x JOIN pg_namespace s ON s.oid = x.extnamespace \
LEFT JOIN pg_available_extensions() a ON a.name = x.extname",
    },
    Query {
        what: "default privileges",
        aspects: &[GRANTS],
        sql: "SELECT 'default privileges', '', pg_get_userbyid(d.defaclrole),
  ' ON ' || CASE d.defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS' \
  WHEN 'T' THEN 'TYPES'
    WHEN 'n' THEN 'SCHEMAS' ELSE 'LARGE OBJECTS' END || coalesce(' IN SCHEMA ' || s.nspname, ''),
  'grants to', CASE a.grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(a.grantee) END,
  string_agg(DISTINCT a.privilege_type || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END, ', ')
FROM pg_default_acl d LEFT JOIN pg_namespace s ON s.oid = d.defaclnamespace CROSS JOIN LATERAL aclexplode(d.defaclacl) a
GROUP BY 3, 4, 6 ORDER BY 6",
    },
    Query {
        what: "statistics",
        aspects: &["definition"],
        sql: "SELECT 'statistics', n.nspname, s.stxname::text, '', '', '', @statisticsobjdef(s.oid)
FROM pg_statistic_ext s JOIN n ON n.oid = s.stxnamespace",
    },
    // Those with an exclamation mark implement DDL replication.
    Query {
        what: "event triggers",
        aspects: &["definition", "enabled"],
        sql: "SELECT 'event trigger', '', t.evtname::text, '', '', '', 'ON ' || t.evtevent
  || coalesce(' WHEN TAG IN (' || array_to_string(t.evttags, ', ') || ')', '') || ' EXECUTE FUNCTION ' \
  || t.evtfoid::regprocedure,
  coalesce(substring(obj_description(t.oid, 'pg_event_trigger')
      FROM '^pgleap: was (ENABLE ' || CASE t.evtenabled WHEN 'O' THEN 'ALWAYS)' WHEN 'D' THEN 'REPLICA)' END),
    CASE t.evtenabled WHEN 'D' THEN 'DISABLED' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'A' THEN 'ENABLE ALWAYS' END)
FROM pg_event_trigger t WHERE t.evtname !~ '^!?pgleap_'
  AND NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_event_trigger'::regclass AND e.objid = t.oid)",
    },
    // Names of a cast are types, and those of an operator are signs: both come as arguments.
    Query {
        what: "casts and operators",
        aspects: &["definition"],
        sql: "SELECT 'cast', '', '', '(' || format_type(k.castsource, NULL) || ' AS ' || format_type(k.casttarget, \
              NULL) || ')', '', '',
  CASE k.castmethod WHEN 'f' THEN 'WITH FUNCTION ' || k.castfunc::regprocedure WHEN 'i' THEN 'WITH INOUT' \
  ELSE 'WITHOUT FUNCTION' END
  || CASE k.castcontext WHEN 'i' THEN ' AS IMPLICIT' WHEN 'a' THEN ' AS ASSIGNMENT' ELSE '' END
FROM pg_cast k WHERE k.oid >= 16384 AND NOT EXISTS (SELECT FROM e
  WHERE e.classid = 'pg_cast'::regclass AND e.objid = k.oid OR e.classid = 'pg_proc'::regclass AND e.objid = k.castfunc)
UNION ALL SELECT 'operator', n.nspname, o.oprname::text,
  ' (' || format_type(nullif(o.oprleft, 0), NULL) || ', ' || format_type(o.oprright, NULL) || ')', '', '', \
  'FUNCTION ' || o.oprcode
FROM pg_operator o JOIN n ON n.oid = o.oprnamespace AND o.oprcode <> 0
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_operator'::regclass AND e.objid = o.oid)
UNION ALL SELECT 'operator class', n.nspname, o.opcname::text, ' USING ' || m.amname, '', '', \
'FOR TYPE ' || format_type(o.opcintype, NULL)
FROM pg_opclass o JOIN n ON n.oid = o.opcnamespace JOIN pg_am m ON m.oid = o.opcmethod
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_opclass'::regclass AND e.objid = o.oid)",
    },
    // The columns for locales have other names in each major.
    Query {
        what: "collations",
        aspects: &["definition"],
        sql: "SELECT 'collation', n.nspname, l.collname::text, '', '', '', concat_ws(' ', 'PROVIDER', \
              @collprovider(l), 'LOCALE',
  coalesce(to_jsonb(l) ->> 'colllocale', to_jsonb(l) ->> 'colliculocale', to_jsonb(l) ->> 'collcollate'),
  CASE WHEN NOT @collisdeterministic(l) THEN 'NOT DETERMINISTIC' END)
FROM pg_collation l JOIN n ON n.oid = l.collnamespace
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_collation'::regclass AND e.objid = l.oid)",
    },
    Query {
        what: "text search",
        aspects: &["definition"],
        sql: "SELECT 'text search configuration', n.nspname, c.cfgname::text, '', '', '', (
  SELECT string_agg(m.maptokentype || ' ' || m.mapdict::regdictionary, ', ' ORDER BY m.maptokentype, m.mapseqno)
  FROM pg_ts_config_map m WHERE m.mapcfg = c.oid)
FROM pg_ts_config c JOIN n ON n.oid = c.cfgnamespace
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_ts_config'::regclass AND e.objid = c.oid)
UNION ALL SELECT 'text search dictionary', n.nspname, d.dictname::text, '', '', '', coalesce(d.dictinitoption, '')
FROM pg_ts_dict d JOIN n ON n.oid = d.dictnamespace
WHERE NOT EXISTS (SELECT FROM e WHERE e.classid = 'pg_ts_dict'::regclass AND e.objid = d.oid)",
    },
    // The options of a user mapping are left out, because they have passwords.
    Query {
        what: "foreign servers",
        aspects: &["definition"],
        sql: "SELECT 'server', '', s.srvname::text, '', '', '',
  'FOREIGN DATA WRAPPER ' || w.fdwname || ' OPTIONS ('
    || array_to_string(ARRAY(SELECT o FROM unnest(s.srvoptions) o ORDER BY o COLLATE \"C\"), ', ') || ')'
FROM pg_foreign_server s JOIN pg_foreign_data_wrapper w ON w.oid = s.srvfdw
UNION ALL SELECT 'user mapping', '', CASE m.umuser WHEN 0 THEN 'public' ELSE pg_get_userbyid(m.umuser) END, \
' SERVER ' || s.srvname, '', '', ''
FROM pg_user_mappings m JOIN pg_foreign_server s ON s.oid = m.srvid",
    },
    Query {
        what: "publications",
        aspects: &["definition"],
        sql: "SELECT 'publication', '', p.pubname::text, '', '', '', \
            concat_ws(' ', CASE WHEN p.puballtables THEN 'FOR ALL TABLES' END, 'PUBLISH',
  CASE WHEN p.pubinsert THEN 'insert' END, CASE WHEN p.pubupdate THEN 'update' END, CASE \
  WHEN p.pubdelete THEN 'delete' END,
  CASE WHEN @pubtruncate(p) THEN 'truncate' END, CASE WHEN @pubviaroot(p) THEN 'VIA ROOT' END)
FROM pg_publication p WHERE p.pubname !~ '^pgleap_'",
    },
    Query {
        what: "tables of publications",
        aspects: &["table"],
        sql: "SELECT 'publication', '', p.pubname::text, '', 'table', r.nspname || '.' || r.relname, ''
FROM pg_publication_rel t JOIN pg_publication p ON p.oid = t.prpubid JOIN r ON r.oid = t.prrelid
WHERE p.pubname !~ '^pgleap_' ORDER BY 6",
    },
];

/// What the whole server has.
pub(super) const OF_SERVER: [Query; 5] = [
    Query {
        what: "roles",
        aspects: &["attributes", "limit", "valid until", "comment"],
        sql: "SELECT 'role', '', o.rolname::text, '', '', '', concat_ws(' ', CASE WHEN o.rolcanlogin THEN 'LOGIN' \
              ELSE 'NOLOGIN' END,
  CASE WHEN o.rolsuper THEN 'SUPERUSER' END, CASE WHEN o.rolcreatedb THEN 'CREATEDB' END, CASE \
  WHEN o.rolcreaterole THEN 'CREATEROLE' END,
  CASE WHEN o.rolreplication THEN 'REPLICATION' END, CASE WHEN o.rolbypassrls THEN 'BYPASSRLS' END,
  CASE WHEN NOT o.rolinherit THEN 'NOINHERIT' END),
  CASE WHEN o.rolconnlimit <> -1 THEN 'CONNECTION LIMIT ' || o.rolconnlimit END, \
  'VALID UNTIL ' || quote_literal(o.rolvaliduntil::text),
  'COMMENT ' || quote_literal(shobj_description(o.oid, 'pg_authid'))
FROM pg_roles o WHERE o.rolname !~ '^(pg_|pgleap_)'",
    },
    // From 16 on a role may be a member several times, by several grantors, and each membership has the
    // options INHERIT and SET. They are listed only where their effect differs from that of a membership in
    // 15.
    Query {
        what: "memberships",
        aspects: &["membership", "inherit", "set"],
        sql: "SELECT 'role', '', o.rolname::text, '', 'member of', g.rolname::text, CASE \
            WHEN bool_or(m.admin_option) THEN 'WITH ADMIN OPTION' ELSE '' END,
  'INHERIT ' || upper(nullif(bool_or((to_jsonb(m) ->> 'inherit_option')::boolean), bool_or(o.rolinherit))::text),
  CASE WHEN NOT bool_or((to_jsonb(m) ->> 'set_option')::boolean) THEN 'SET FALSE' END
FROM pg_auth_members m JOIN pg_roles o ON o.oid = m.member JOIN pg_roles g ON g.oid = m.roleid
WHERE o.rolname !~ '^(pg_|pgleap_)' AND g.rolname !~ '^pgleap_' GROUP BY 3, 6 ORDER BY 6",
    },
    Query {
        what: "databases",
        aspects: &["owner", "limit", "connections", "comment"],
        sql: "SELECT 'database', '', d.datname::text, '', '', '', 'OWNER TO ' || pg_get_userbyid(d.datdba),
  CASE WHEN d.datconnlimit <> -1 THEN 'CONNECTION LIMIT ' || d.datconnlimit END, CASE \
  WHEN NOT d.datallowconn THEN 'ALLOW_CONNECTIONS false' END,
  'COMMENT ' || quote_literal(shobj_description(d.oid, 'pg_database'))
FROM pg_database d WHERE NOT d.datistemplate AND d.datconnlimit <> -2",
    },
    Query {
        what: "privileges of databases",
        aspects: &[GRANTS],
        sql: "SELECT 'database', '', d.datname::text, '', 'grants to', CASE a.grantee WHEN 0 THEN 'public' \
            ELSE pg_get_userbyid(a.grantee) END,
  string_agg(DISTINCT a.privilege_type || CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END, ', ')
FROM pg_database d CROSS JOIN LATERAL aclexplode(coalesce(d.datacl, acldefault('d', d.datdba))) a
WHERE a.grantee <> d.datdba AND pg_get_userbyid(a.grantee) !~ '^pgleap_'
  AND NOT d.datistemplate AND d.datconnlimit <> -2 GROUP BY 3, 6 ORDER BY 6",
    },
    // pgleap closes the databases of the subscriber. It saves the owner's value as `pgleap.found`.
    Query {
        what: "settings of roles and databases",
        aspects: &["setting"],
        sql: "SELECT CASE WHEN s.setdatabase = 0 THEN 'role' ELSE 'database' END, '', \
            coalesce(d.datname, o.rolname, '')::text,
  CASE WHEN s.setdatabase = 0 AND s.setrole = 0 THEN 'ALL' ELSE '' END,
  CASE WHEN s.setdatabase <> 0 AND s.setrole <> 0 THEN 'setting for role ' || o.rolname ELSE 'setting' END,
  CASE c.name WHEN 'pgleap.found' THEN 'default_transaction_read_only' ELSE c.name END, c.value
FROM pg_db_role_setting s LEFT JOIN pg_database d ON d.oid = s.setdatabase LEFT JOIN pg_roles o ON o.oid = s.setrole
CROSS JOIN pg_options_to_table(s.setconfig) AS c(name, value)
WHERE coalesce(o.rolname, '') !~ '^pgleap_' AND c.name <> 'pgleap.closed'
  AND NOT (c.name = 'default_transaction_read_only' AND EXISTS (SELECT FROM unnest(s.setconfig) x \
    WHERE x LIKE 'pgleap.closed=%'))
ORDER BY 6",
    },
];

/// What the server stores instead of passwords. Only digests of it may leave the agent.
pub(super) const PASSWORDS: [Query; 1] = [Query {
    what: "passwords",
    aspects: &["password"],
    sql: "SELECT 'password of role', '', o.rolname::text, '', '', '', o.rolpassword
FROM pg_authid o WHERE o.rolpassword IS NOT NULL AND o.rolname !~ '^pgleap_'",
}];
