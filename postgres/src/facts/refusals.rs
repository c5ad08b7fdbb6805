//! What pg_upgrade's own check would reject only after the new nodes have been seeded, indexes that some minor
//! versions damage, tables at which some versions stop applying, and harmful settings. There is one query for each;
//! the coordinator knows between which versions it matters.

use pgleap_proto::agent::Refusal;
use pgleap_system::error::{Result, WithContext};

use super::database::names;
use crate::sql::Session;

/// Starts a query with `holds`, which pairs each type with the domains, arrays, ranges and rows that contain it.
macro_rules! with_type_parts {
    () => {
        "\
WITH RECURSIVE holds (part, whole) AS @materialized() (
  SELECT typbasetype, oid FROM pg_catalog.pg_type WHERE typtype = 'd'
  UNION ALL SELECT typelem, oid FROM pg_catalog.pg_type WHERE typtype = 'b' AND typelem <> 0
  UNION ALL SELECT rngsubtype, rngtypid FROM pg_catalog.pg_range
  UNION ALL SELECT a.atttypid, c.reltype FROM pg_catalog.pg_class c
    JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
    WHERE c.reltype <> 0 AND c.oid >= 16384)"
    };
}
pub(super) use with_type_parts;

struct Query {
    name: &'static str,
    /// The query applies only to servers older than this major version.
    below: u32,
    sql: &'static str,
}

impl Query {
    async fn ask(&self, session: &Session) -> Result<Option<Refusal>> {
        let items = names(session, self.sql).await?;
        Ok((!items.is_empty()).then(|| Refusal { question: self.name.to_owned(), items }))
    }
}

/// After `check.c` of pg_upgrade. What concerns the whole cluster is queried in its first database only.
const QUERIES: [Query; 19] = [
    Query { name: "role-administrators", below: 16, sql: crate::hazards::ROLE_ADMINISTRATORS },
    Query { name: "refreshed-views", below: 17, sql: crate::hazards::UNREFRESHABLE_VIEWS },
    Query {
        name: "session-libraries",
        below: u32::MAX,
        sql: "SELECT DISTINCT substr(setting, strpos(setting, '=') + 1)
              FROM pg_db_role_setting, unnest(setconfig) AS setting
              WHERE setting ~ '^session_preload_libraries='
                AND (setrole = 0 OR setrole IN (SELECT oid FROM pg_roles WHERE rolcanlogin))
                AND current_database() = (SELECT min(datname) FROM pg_database WHERE datallowconn) ORDER BY 1",
    },
    // A value is moved out of line only from a row of 2 kB, and only after all longer ones.
    Query {
        name: "long-keys",
        below: 10,
        sql: "SELECT format('%s.%I.%I', relnamespace::regnamespace, relname, attname)
              FROM pg_class c JOIN pg_index ON indrelid = c.oid
                JOIN pg_attribute ON attrelid = c.oid AND attnum = ANY (indkey)
              WHERE c.oid >= 16384 AND relpersistence = 'p'
                AND relnamespace::regnamespace::text !~ '^(pgleap_|pglogical$)'
                AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
                AND attstorage IN ('x', 'e') AND (atttypmod < 0 OR 4::bigint * atttypmod * relnatts > 2000)
                AND pg_relation_size(nullif(reltoastrelid, 0)) > 0
              ORDER BY 1",
    },
    Query { name: "owner-privileges", below: u32::MAX, sql: crate::hazards::OWNERS_WITHOUT_PRIVILEGES },
    Query {
        name: "hash-indexes",
        below: 10,
        sql: "SELECT c.oid::regclass::text FROM pg_class c JOIN pg_am m ON m.oid = c.relam \
            WHERE m.amname = 'hash' AND c.relpersistence <> 't' ORDER BY 1",
    },
Query { name: "oid-tables", below: 12, sql: "SELECT oid::regclass::text FROM pg_class \
    WHERE relhasoids AND oid >= 16384 AND relpersistence <> 't' ORDER BY 1" },
Query { name: "cube-columns", below: 12, sql: "SELECT format('%s.%I', attrelid::regclass, attname) FROM pg_attribute \
    JOIN pg_type t ON t.oid = atttypid
              JOIN pg_class c ON c.oid = attrelid WHERE typname IN ('cube', '_cube', 'earth') AND relkind = 'r' \
              ORDER BY 1" },
    Query {
        name: "char-columns",
        below: 15,
        sql: concat!(with_type_parts!(), r#",
            chars AS (SELECT '"char"'::regtype::oid UNION SELECT whole FROM chars JOIN holds ON part = oid)
            SELECT format('%I.%I.%I', nspname, relname, attname) FROM chars
              JOIN pg_attribute ON atttypid = chars.oid AND NOT attisdropped
              JOIN pg_class c ON c.oid = attrelid JOIN pg_namespace n ON n.oid = relnamespace
            WHERE relkind = 'r' AND nspname !~ '^(pg_|pgleap_|pglogical$|information_schema$)' ORDER BY 1"#),
    },
    Query {
        name: "gin-indexes",
        below: 19,
        sql: "SELECT c.oid::regclass::text FROM pg_class c JOIN pg_am m ON m.oid = c.relam \
            WHERE m.amname = 'gin' AND c.relkind = 'i'
              AND c.relpersistence = 'p' ORDER BY 1",
    },
    Query {
        name: "bpchar-indexes",
        below: 19,
        sql: "SELECT DISTINCT c.oid::regclass::text FROM pg_class c JOIN pg_am m ON m.oid = c.relam \
            JOIN pg_attribute a ON a.attrelid = c.oid
              WHERE m.amname = 'btree' AND c.relkind = 'i' AND a.atttypid = 'bpchar'::regtype AND a.atttypmod < 0 \
              ORDER BY 1",
    },
    Query {
        name: "trigram-indexes",
        below: 19,
        sql: "SELECT DISTINCT i.indexrelid::regclass::text FROM pg_index i JOIN pg_opclass o ON o.oid = ANY (i.indclass)
              WHERE o.opcname = 'gist_trgm_ops' ORDER BY 1",
    },
    Query {
        name: "names",
        below: 19,
        sql: r"SELECT what || ' ' || to_json(name)::text FROM (
                 SELECT 'database', datname::text FROM pg_database UNION ALL SELECT 'role', rolname::text FROM pg_roles
                 UNION ALL SELECT 'tablespace', spcname::text FROM pg_tablespace) AS named(what, name)
               WHERE name ~ '[\n\r]'
                 AND current_database() = (SELECT min(datname) FROM pg_database WHERE datallowconn) ORDER BY 1",
    },
    Query {
        name: "encodings",
        below: 19,
        sql: "SELECT 'database ' || datname FROM pg_database WHERE pg_encoding_to_char(encoding) = 'MULE_INTERNAL'
              AND current_database() = (SELECT min(datname) FROM pg_database WHERE datallowconn) ORDER BY 1",
    },
    Query {
        name: "inet-indexes",
        below: 19,
        sql: "SELECT DISTINCT i.indexrelid::regclass::text FROM pg_index i JOIN pg_opclass o ON o.oid = ANY (i.indclass)
              WHERE o.opcname IN ('gist_inet_ops', 'gist_cidr_ops') AND o.opcdefault ORDER BY 1",
    },
    Query {
        name: "not-null",
        below: 18,
        sql: "SELECT DISTINCT format('%s.%I', c.attrelid::regclass, c.attname) FROM pg_inherits i
              JOIN pg_attribute c ON c.attrelid = i.inhrelid JOIN pg_attribute p ON p.attrelid = i.inhparent \
                AND p.attname = c.attname
              WHERE p.attnum > 0 AND p.attnotnull AND NOT c.attnotnull ORDER BY 1",
    },
    Query {
        name: "conversions",
        below: 14,
        sql: "SELECT format('%I.%I', n.nspname, c.conname) FROM pg_conversion c \
            JOIN pg_namespace n ON n.oid = c.connamespace
              WHERE c.oid >= 16384 ORDER BY 1",
    },
    Query {
        name: "postfix-operators",
        below: 14,
        sql: "SELECT o.oid::regoperator::text FROM pg_operator o WHERE o.oprright = 0 AND o.oid >= 16384 ORDER BY 1",
    },
    Query {
        name: "polymorphic-functions",
        below: 14,
        sql: "WITH changed AS (SELECT unnest(ARRAY['array_append(anyarray,anyelement)', 'array_cat(anyarray,anyarray)',
                'array_prepend(anyelement,anyarray)', 'array_remove(anyarray,anyelement)', \
                'array_replace(anyarray,anyelement,anyelement)',
                'array_position(anyarray,anyelement)', 'array_position(anyarray,anyelement,integer)', \
                'array_positions(anyarray,anyelement)',
                'width_bucket(anyelement,anyarray)']::regprocedure[]) AS function)
              SELECT 'aggregate ' || a.aggfnoid::oid::regprocedure::text FROM pg_aggregate a \
              JOIN changed ON function IN (a.aggtransfn, a.aggfinalfn)
              WHERE a.aggfnoid::oid >= 16384 AND a.aggtranstype IN ('anyarray'::regtype, 'anyelement'::regtype)
              UNION SELECT 'operator ' || o.oid::regoperator::text FROM pg_operator o \
              JOIN changed ON function = o.oprcode
              WHERE o.oid >= 16384 AND o.oprleft IN ('anyarray'::regtype, 'anyelement'::regtype) ORDER BY 1",
    },
];

/// The tables with range partitions on text in a collation of this provider, other than those that sort by bytes.
macro_rules! text_ranges {
    ($provider:literal) => {
        concat!(
            "SELECT DISTINCT partrelid::regclass::text
            FROM pg_partitioned_table JOIN pg_collation c ON c.oid = ANY (partcollation), pg_database d
            WHERE partstrat = 'r' AND datname = current_database() AND collname NOT IN ('C', 'POSIX', 'ucs_basic')
              AND CASE collprovider WHEN 'd' THEN coalesce(to_jsonb(d) ->> 'datlocprovider', 'c')
                ELSE collprovider::text END = '",
            $provider,
            "' ORDER BY 1"
        )
    };
}

/// From version 10 on.
const PARTITION_QUERIES: [Query; 2] = [
    Query { name: "libc-ranges", below: u32::MAX, sql: text_ranges!("c") },
    Query { name: "icu-ranges", below: u32::MAX, sql: text_ranges!("i") },
];

/// About the configuration files, which only a superuser may read, from version 10 on.
const FILE_QUERIES: [Query; 3] = [
    // For the server's own host, only where an earlier rule treats a superuser differently.
    Query {
        name: "trust-rules",
        below: u32::MAX,
        sql: "WITH rules AS (SELECT *, row_number() OVER () AS place FROM pg_hba_file_rules WHERE type <> 'local')
              SELECT 'line ' || line_number FROM rules t
              WHERE auth_method = 'trust' AND database <> '{replication}'
                AND EXISTS (SELECT FROM unnest(user_name) AS u
                  WHERE CASE WHEN u ~ '^/' THEN 'pgleap_0123ab_r' ~ substr(u, 2) ELSE u = 'all' END)
                AND (CASE WHEN netmask IS NULL THEN address NOT IN ('samehost', 'localhost')
                    ELSE NOT (address::inet << '127.0.0.0/8' AND netmask::inet >= '255.0.0.0'
                      OR address = '::1' AND netmask::inet >= 'ffff::') END
                  OR EXISTS (SELECT FROM rules e
                  WHERE e.place < t.place AND e.auth_method <> 'trust' AND e.database <> '{replication}'
                    AND EXISTS (SELECT FROM unnest(e.user_name) AS u, pg_roles r WHERE rolsuper AND rolcanlogin
                      AND (u = rolname OR u = '+' || rolname
                        OR u IN (SELECT '+' || pg_get_userbyid(roleid) FROM pg_auth_members WHERE member = r.oid)))
                    AND CASE WHEN e.netmask IS NULL OR t.netmask IS NULL THEN true
                      WHEN family(e.netmask::inet) <> family(t.netmask::inet) THEN false
                      ELSE (e.address::inet & e.netmask::inet & t.netmask::inet)
                        = (t.address::inet & e.netmask::inet & t.netmask::inet) END))
              ORDER BY place",
    },
    Query {
        name: "radius-rules",
        below: 19,
        sql: "SELECT 'line ' || line_number FROM pg_hba_file_rules WHERE auth_method = 'radius'",
    },
    // pg_settings has only the session's own value.
    Query {
        name: "nonstandard-strings",
        below: 19,
        sql: "SELECT format('%s line %s', sourcefile, sourceline) FROM pg_file_settings
              WHERE CASE WHEN lower(name) = 'standard_conforming_strings' AND applied THEN NOT setting::boolean END
              UNION ALL
              SELECT concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, 'database ' || datname)
              FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) AS setting
              WHERE CASE WHEN setting ~ '^standard_conforming_strings='
                THEN NOT split_part(setting, '=', 2)::boolean END",
    },
];

const READS_FILES: &str = "SELECT current_setting('is_superuser')::boolean \
    AND current_database() = (SELECT min(datname) FROM pg_database WHERE datallowconn)";

/// Runs all queries that apply to this major version, in one database. Returns those that found something.
pub(super) async fn find(session: &Session, major: u32) -> Result<Vec<Refusal>> {
    let mut refusals = Vec::new();
    let row = session.query_one(READS_FILES, &[]).await.with_context(|| "could not read the role")?;
    let reads_files = row.get(0) && !session.version().needs_pglogical();
    let partitions = PARTITION_QUERIES.iter().filter(|_| major >= 10);
    let questions = QUERIES.iter().chain(partitions).chain(FILE_QUERIES.iter().filter(|_| reads_files));
    for question in questions.filter(|question| major < question.below) {
        refusals.extend(question.ask(session).await?);
    }
    Ok(refusals)
}
