//! Objects that stop replication or make it write other rows. `check` looks for them before `start`, and the
//! subscriber's agent after each DDL statement.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::ddl::APPLIED_CODE;
use pgleap_proto::traffic::ReachingCode;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Row;

use super::sql::Session;

/// The most objects of one kind that a database reports.
const MAX_REPORTED: usize = 10;

/// One such object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hazard {
    /// The object, and what it will cause.
    pub message: String,
    /// What to do on the publisher.
    pub fix: String,
}

/// The hazards in one database of a subscriber with this major version.
pub async fn find(session: &Session, major: u32) -> Result<Vec<Hazard>> {
    let applies_as_owner = PgVersion(major).has(Feature::ApplyAsOwner) && !session.uses_pglogical();
    let kinds = [
        (
            true,
            unreplicable_tables(session),
            "an UPDATE or DELETE will stop replication",
            "add a primary key",
        ),
        (
            true,
            CHANGEABLE_CHECKS,
            "a CHECK constraint depends on the time or the session, and stops replication at a row that fails it here",
            "add it again as CHECK (current_setting('session_replication_role') = 'replica' OR …) NOT VALID",
        ),
        (
            applies_as_owner,
            FORCED_ROW_SECURITY,
            "forced row-level security slows replication down, and may stop it",
            "ALTER TABLE … NO FORCE ROW LEVEL SECURITY until the operation is finished, if the owner may see all rows",
        ),
        (
            applies_as_owner && session.is_remote(),
            OWNERS_WITHOUT_PRIVILEGES,
            "a change for which the table's owner lacks the privilege will stop replication",
            "GRANT ALL ON TABLE … TO the owner until the operation is finished",
        ),
        (
            true,
            UNQUALIFIED_FUNCTIONS,
            "a function needs a search_path, and stops replication unless the subscriber can infer it",
            "ALTER FUNCTION … SET search_path",
        ),
        (
            true,
            UNVALIDATED_DOMAINS,
            "changing a row that violates a NOT VALID constraint may stop replication",
            "drop the constraint, correct these rows, and add it again without NOT VALID",
        ),
        (
            true,
            REPLICA_TRIGGERS,
            "a trigger fires again when its row is replicated",
            "if it writes to tables, ALTER TABLE … ENABLE TRIGGER, then validate these tables",
        ),
        (
            true,
            MUTED_TRIGGERS,
            "a trigger would fire again when its row is replicated, so the subscriber has muted it",
            "no action is needed, because a switchover restores the trigger's mode",
        ),
    ];
    let mut hazards = Vec::new();
    for (_, query, effect, fix) in kinds.into_iter().filter(|(applies, ..)| *applies) {
        let rows = session
            .query(&session.expand(query), &[])
            .await
            .with_context(|| "could not check for replication hazards")?;
        let objects = rows.iter().map(|row| row.get::<_, &str>(0));
        let objects = objects.filter(|object| !object.starts_with("pgleap_")).take(MAX_REPORTED);
        hazards.extend(
            objects.map(|object| Hazard { message: format!("{effect}: {object}"), fix: fix.to_owned() }),
        );
    }
    Ok(hazards)
}

/// The query for the tables whose changes cannot be replicated. Its columns are those of `NO_REPLICA_IDENTITY`.
pub fn unreplicable_tables(session: &Session) -> &'static str {
    if session.uses_pglogical() { UNFIT_FOR_PGLOGICAL } else { NO_REPLICA_IDENTITY }
}

/// pglogical finds a row only by the index of its replica identity, and cannot defer the check of an index. A new
/// key is proposed only if no other role inserts, because that would lack the privilege for its sequence.
const UNFIT_FOR_PGLOGICAL: &str = "\
WITH tables AS (
  SELECT c.oid, format('%I.%I', n.nspname, c.relname) AS name, c.relreplident,
    NOT c.relhassubclass AND c.reloftype = 0
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_index WHERE indrelid = c.oid AND indisprimary)
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
      WHERE attrelid = c.oid AND (attname = 'row_id' OR attacl IS NOT NULL))
    AND NOT EXISTS (SELECT FROM aclexplode(c.relacl) WHERE privilege_type = 'INSERT' AND grantee <> c.relowner)
    AS takes_serial
  FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.oid >= 16384 AND n.nspname !~ '^(pgleap_|pglogical$)')
SELECT c.name || CASE c.relreplident WHEN 'n' THEN ': REPLICA IDENTITY NOTHING' WHEN 'f' THEN ': REPLICA IDENTITY FULL'
         WHEN 'i' THEN ': its replica identity index is missing or invalid' ELSE ': no usable primary key' END,
       CASE WHEN k.is_primary THEN format('ALTER TABLE %s REPLICA IDENTITY DEFAULT;', c.name)
         WHEN k.name IS NOT NULL THEN format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %I;', c.name, k.name)
         WHEN c.takes_serial
         THEN format('ALTER TABLE %s ADD COLUMN row_id bigserial PRIMARY KEY, REPLICA IDENTITY DEFAULT;', c.name) END,
       k.name IS NULL
FROM tables c LEFT JOIN LATERAL (
  SELECT x.relname AS name, i.indisprimary AS is_primary
  FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class x ON x.oid = i.indexrelid
  WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indimmediate AND i.indpred IS NULL
    AND i.indexprs IS NULL AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a
      WHERE a.attrelid = c.oid AND NOT a.attnotnull AND a.attnum = ANY (i.indkey::int2[]))
  ORDER BY i.indisprimary DESC, i.indnatts, x.relname LIMIT 1) k ON true
WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
  AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END)
UNION ALL
SELECT format('%s: index %I is DEFERRABLE', c.name, x.relname), NULL, false
FROM tables c JOIN pg_catalog.pg_index i ON i.indrelid = c.oid JOIN pg_catalog.pg_class x ON x.oid = i.indexrelid
WHERE NOT i.indimmediate ORDER BY 1";

/// Tables for which UPDATE and DELETE would fail on the publisher, or could not be applied, once they are
/// published. A deferrable primary key is not a replica identity (relcache.c, `RelationGetIndexList`).
///
/// If the whole row is the identity, and the subscriber has no primary key to find it by, PostgreSQL compares
/// each column by the default operator class of its type (execReplication.c, `tuples_equal`). Types without
/// such a class stop the subscription, and so do arrays, domains and rows of them. A key with generated
/// columns stops it, too: no subscription can follow such a table, whatever the publisher's identity is
/// (relation.c, `logicalrep_rel_mark_updatable`).
///
/// The second column is the statement that fixes the table, using its own key or an index that can be the identity,
/// an index beside a deferrable key, the whole row, or else a new key. It is NULL if only a person can choose a key.
/// The third column is whether the statement rewrites the table.
const NO_REPLICA_IDENTITY: &str = "\
WITH RECURSIVE tables AS (
  SELECT c.oid, n.nspname, c.relname, c.relreplident, coalesce(bool_or(i.indisprimary AND i.indimmediate), \
    false) AS is_primary,
    coalesce(bool_or(i.indisreplident AND i.indimmediate), false) AS is_identity,
    coalesce(bool_or(i.indisprimary AND NOT i.indimmediate), false) AS is_deferrable,
    min((SELECT min(a.attname::text) FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid AND @attgenerated(a) <> ''
      AND a.attnum = ANY ((i.indkey::int2[])[0:@indnkeyatts(i) - 1])))
      FILTER (WHERE i.indimmediate AND CASE c.relreplident WHEN 'i' THEN i.indisreplident \
        ELSE i.indisprimary END) AS generated
  FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN pg_catalog.pg_index i ON i.indrelid = c.oid AND i.indisvalid
  WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.oid >= 16384 GROUP BY 1, 2, 3, 4),
columns AS (
  SELECT a.attrelid, a.attnum, a.attname, a.atttypid FROM tables c JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid
  WHERE NOT c.is_primary AND a.attnum > 0 AND NOT a.attisdropped AND @attgenerated(a) = ''),
parts AS (
  SELECT atttypid AS whole, atttypid AS part FROM columns
  UNION
  SELECT p.whole, x.part FROM parts p JOIN pg_catalog.pg_type t ON t.oid = p.part CROSS JOIN LATERAL (
    SELECT t.typbasetype WHERE t.typtype = 'd' UNION ALL SELECT t.typelem WHERE t.typcategory = 'A' AND t.typelem <> 0
    UNION ALL SELECT a.atttypid FROM pg_catalog.pg_attribute a
    WHERE t.typtype = 'c' AND a.attrelid = t.typrelid AND a.attnum > 0 AND NOT a.attisdropped) x (part)),
incomparable AS (
  SELECT p.whole FROM parts p JOIN pg_catalog.pg_type t ON t.oid = p.part
  WHERE t.typtype = 'b' AND t.typcategory <> 'A' AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_opclass o JOIN pg_catalog.pg_am m ON m.oid = o.opcmethod AND m.amname IN ('btree', 'hash')
    WHERE o.opcdefault AND (o.opcintype = t.oid OR EXISTS (SELECT FROM pg_catalog.pg_cast s
      WHERE s.castsource = t.oid AND s.casttarget = o.opcintype AND s.castmethod = 'b' AND s.castcontext = 'i'))))
SELECT format('%I.%I: ', c.nspname, c.relname) || CASE
         WHEN c.relreplident = 'n' THEN 'REPLICA IDENTITY NOTHING'
         WHEN c.generated IS NOT NULL \
         THEN format('its key has the generated column %I, \
           which is not replicated: REPLICA IDENTITY USING INDEX of another key', c.generated)
         WHEN c.relreplident = 'f' THEN 'REPLICA IDENTITY FULL, no primary key, and column ' || t.col \
         || ' has no equality operator'
         WHEN c.relreplident = 'i' THEN 'its replica identity index is missing or invalid'
         WHEN c.is_deferrable THEN 'its primary key is DEFERRABLE, and so is no replica identity'
         ELSE 'no primary key' END,
       CASE WHEN k.name IS NOT NULL AND k.is_primary THEN format('ALTER TABLE %I.%I REPLICA IDENTITY DEFAULT;', \
         c.nspname, c.relname)
         WHEN k.name IS NOT NULL THEN format('ALTER TABLE %I.%I REPLICA IDENTITY USING INDEX %I;', c.nspname, \
           c.relname, k.name)
         WHEN c.generated IS NOT NULL THEN NULL
         WHEN c.is_deferrable THEN format('DROP INDEX CONCURRENTLY IF EXISTS %2$I.%1$I; \
           CREATE UNIQUE INDEX CONCURRENTLY %1$I ON %2$I.%3$I (%4$s); \
           ALTER TABLE %2$I.%3$I REPLICA IDENTITY USING INDEX %1$I;',
           'pgleap_identity_' || c.oid, c.nspname, c.relname, (
             SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY array_position(i.indkey::int2[], a.attnum))
             FROM pg_catalog.pg_index i JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid
               AND a.attnum = ANY ((i.indkey::int2[])[0:@indnkeyatts(i) - 1])
             WHERE i.indrelid = c.oid AND i.indisprimary))
         WHEN t.col IS NULL THEN format('ALTER TABLE %I.%I REPLICA IDENTITY FULL;', c.nspname, c.relname)
         WHEN EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhparent = c.oid)
           OR (SELECT relispartition OR reloftype <> 0 FROM pg_catalog.pg_class WHERE oid = c.oid) THEN NULL
         ELSE format('ALTER TABLE %I.%I ADD COLUMN %I bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY; \
           ALTER TABLE %1$I.%2$I REPLICA IDENTITY DEFAULT;',
           c.nspname, c.relname, CASE WHEN EXISTS (SELECT FROM pg_catalog.pg_attribute a \
             WHERE a.attrelid = c.oid AND a.attname = 'id')
             THEN 'row_id' ELSE 'id' END) END,
       k.name IS NULL AND NOT c.is_deferrable AND t.col IS NOT NULL
FROM tables c LEFT JOIN (
  SELECT DISTINCT ON (attrelid) attrelid, format('%I (%s)', attname, pg_catalog.format_type(atttypid, NULL)) AS col
  FROM columns WHERE atttypid IN (SELECT whole FROM incomparable) ORDER BY attrelid, attnum) t ON t.attrelid = c.oid
LEFT JOIN LATERAL (
  SELECT x.relname AS name, i.indisprimary AS is_primary FROM pg_catalog.pg_index i \
  JOIN pg_catalog.pg_class x ON x.oid = i.indexrelid
  WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indimmediate AND i.indpred IS NULL \
    AND i.indexprs IS NULL
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a \
      WHERE a.attrelid = c.oid AND (@attgenerated(a) <> '' OR NOT a.attnotnull)
      AND a.attnum = ANY ((i.indkey::int2[])[0:@indnkeyatts(i) - 1]))
  ORDER BY i.indisprimary DESC, @indnkeyatts(i), x.relname LIMIT 1) k ON true
WHERE c.generated IS NOT NULL OR CASE c.relreplident WHEN 'n' THEN true WHEN 'd' THEN NOT c.is_primary \
  WHEN 'i' THEN NOT c.is_identity
  ELSE t.col IS NOT NULL AND NOT c.is_primary END
ORDER BY 1";

/// CHECK constraints that a row can pass on the publisher, and fail later or in another session. Only a limit such as
/// `created <= now()` on a `timestamptz` stays true, because dates depend on the session's time zone. The other columns
/// are those of `NO_REPLICA_IDENTITY`.
pub const CHANGEABLE_CHECKS: &str = r#"
WITH RECURSIVE calls AS (
  SELECT k.oid, proname, prosrc, prolang, provolatile,
    'timestamptz'::regtype = ANY (proargtypes::oid[] || prorettype) AS has_time_zone
  FROM pg_catalog.pg_constraint k, regexp_matches(conbin::text, ':(?:op)?funcid (\d+)', 'g') AS called,
    LATERAL (SELECT * FROM pg_catalog.pg_proc WHERE oid = called[1]::oid OFFSET 0) AS p
  WHERE contype = 'c' AND k.oid >= 16384 AND (provolatile <> 'i' OR prolang > 13)),
suspects AS (
  SELECT k.oid, conname, conrelid, connoinherit, pg_get_expr(conbin, conrelid) AS expression,
    CASE conrelid WHEN 0 THEN 'DOMAIN ' || (pg_identify_object('pg_type'::regclass, contypid, 0)).identity
      ELSE format('TABLE %s.%I', relnamespace::regnamespace, relname) END AS owner
  FROM pg_catalog.pg_constraint k LEFT JOIN pg_catalog.pg_class c ON c.oid = conrelid
  WHERE contype = 'c' AND k.oid >= 16384 AND coninhcount = 0 AND coalesce(relpersistence = 'p', convalidated)
    AND (conbin::text ~ 'SQLVALUEFUNCTION|COERCEVIAIO' OR k.oid IN (SELECT oid FROM calls))
  OFFSET 0),
heirs(oid, relation) AS (
  SELECT oid, conrelid FROM suspects WHERE NOT connoinherit
  UNION SELECT oid, inhrelid FROM heirs JOIN pg_catalog.pg_inherits ON inhparent = relation)
SELECT format('constraint %I of %s', conname, regexp_replace(owner, '^\w+ ', '')),
  concat_ws(' ', format('BEGIN; ALTER %s DROP CONSTRAINT %I;', owner, conname),
    (
      SELECT string_agg(format('ALTER TABLE %s.%I DROP CONSTRAINT IF EXISTS %I;', connamespace::regnamespace, relname,
        own.conname), ' ' ORDER BY coninhcount, c.oid)
      FROM heirs h JOIN pg_catalog.pg_constraint own ON own.conrelid = relation
        JOIN pg_catalog.pg_class c ON c.oid = relation
      WHERE h.oid = s.oid AND own.oid <> s.oid AND own.conname = s.conname AND conislocal
    ),
    format('ALTER %s ADD CONSTRAINT %I CHECK (current_setting(%L) = %L OR %s)%s NOT VALID;', owner, conname,
      'session_replication_role', 'replica', expression, CASE WHEN connoinherit THEN ' NO INHERIT' END),
    format('COMMENT ON CONSTRAINT %I ON %s IS ', conname, regexp_replace(owner, '^TABLE ', ''))
      || quote_literal(obj_description(s.oid, 'pg_constraint')) || ';',
    'COMMIT;'),
  false
FROM suspects s,
  regexp_replace(
    regexp_replace(replace(expression, '''now''::text', 'CURRENT_DATE'), '''[^'']*''|"[^"]*"', '_', 'g'),
    '\m((now|(clock|statement|transaction)_timestamp)\(\)|CURRENT_TIMESTAMP\M)', '`', 'g') AS outline,
  CAST('\m(CURRENT_(USER|ROLE|SCHEMA|DATE|TIME)|SESSION_USER|LOCALTIME(STAMP)?)\M|\mage\((?![^,]*,)'
    '|\m(current_setting|current_schema|inet_client_addr|pg_backend_pid|txid_current|currval)\(' AS text) AS of_session
WHERE expression !~ 'session_replication_role'
  AND (outline ~ of_session OR outline ~ '\mUSER\M'
    OR EXISTS (
      SELECT FROM regexp_split_to_table(outline, ' (AND|OR) ') AS term
      WHERE term ~ '`' AND (outline ~ '\(NOT |CASE' OR term !~ '^[^`]* <=? [^<>]*$|^[^<>]* >=? [^`]*$'))
    OR EXISTS (
      SELECT FROM calls
      WHERE oid = s.oid AND CASE
        WHEN proname IN ('current_user', 'session_user', 'current_schema') THEN true
        WHEN provolatile = 's' AND has_time_zone AND prolang = 12
          THEN proname !~ '^(now|statement_timestamp|transaction_timestamp|timestamptz_(pl|mi)_interval)$'
        ELSE prolang > 13 AND prosrc !~ 'session_replication_role'
          AND prosrc ~* (of_session || '|\m(now\(\)|(clock|statement|transaction|current)_timestamp\M)')
      END))
ORDER BY 1"#;

/// Tables with a forced policy. From 16 on a subscription applies changes as the table's owner, and a forced
/// policy binds the owner (worker.c, `TargetPrivilegesCheck`).
pub const FORCED_ROW_SECURITY: &str = "\
SELECT format('%I.%I (owner %I)', n.nspname, c.relname, r.rolname) FROM pg_catalog.pg_class c
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace JOIN pg_catalog.pg_roles r ON r.oid = c.relowner
WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.relrowsecurity AND c.relforcerowsecurity AND NOT r.rolsuper \
  AND NOT r.rolbypassrls
ORDER BY 1";

/// Tables whose owner has revoked one of its own privileges that a subscription needs from 16 on.
pub(crate) const OWNERS_WITHOUT_PRIVILEGES: &str = "\
SELECT format('%I.%I (owner %s lacks %s)', n.nspname, c.relname, c.relowner::regrole, string_agg(p, ', ' ORDER BY p))
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace,
  unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE', 'TRUNCATE']) AS p
WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.relacl IS NOT NULL \
  AND NOT pg_catalog.has_table_privilege(c.relowner, c.oid, p)
GROUP BY n.nspname, c.relname, c.relowner ORDER BY 1";

/// Unlogged tables. WAL does not have their content, and a standby has only the empty init fork.
/// The second column says whether the table's file is empty, without waiting for a lock.
pub const UNLOGGED: &str = "\
SELECT format('%I.%I', n.nspname, c.relname), \
  (pg_stat_file(pg_relation_filepath(c.oid), true)).size IS NOT DISTINCT FROM 0 FROM pg_catalog.pg_class c
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE c.relpersistence = 'u' AND c.relkind = 'r' AND NOT (n.nspname ~ '^pgleap_' AND c.relname = 'state') ORDER BY 1";

/// Constraints of domains that existing rows may violate. The subscriber checks every value that it receives,
/// unless `domains.sql` has relaxed the constraint.
const UNVALIDATED_DOMAINS: &str = "\
SELECT format('constraint %I of domain %s', conname, contypid::regtype) FROM pg_catalog.pg_constraint
WHERE contypid <> 0 AND NOT convalidated AND pg_catalog.pg_get_constraintdef(oid) !~ 'pgleap: replica' ORDER BY 1";

/// The functions of `users(function, relation, what)` whose text names a user's object without its schema. Any word in
/// the text that equals such a name counts, too.
macro_rules! unqualified {
    ($users:expr) => {
        concat!(r#"
WITH names AS (
  SELECT relname AS name FROM pg_catalog.pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
  UNION SELECT proname FROM pg_catalog.pg_proc WHERE oid >= 16384
  UNION SELECT typname FROM pg_catalog.pg_type
  WHERE oid >= 16384 AND typtype IN ('b', 'd', 'e', 'r') AND typcategory <> 'A'),
users AS ("#, $users, r#")
SELECT format('%I.%I names %I, in %s of %I.%I', fn.nspname, p.proname, m.name, u.what, n.nspname, c.relname)
FROM users u JOIN pg_catalog.pg_proc p ON p.oid = u.function JOIN pg_catalog.pg_namespace fn ON fn.oid = p.pronamespace
JOIN pg_catalog.pg_language l ON l.oid = p.prolang AND l.lanname IN ('sql', 'plpgsql')
JOIN pg_catalog.pg_class c ON c.oid = u.relation JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
CROSS JOIN LATERAL (SELECT min(names.name) AS name FROM names
  WHERE names.name <> p.proname AND ' ' || lower(p.prosrc) || ' '
    ~ ('[^.\w"$]"?' || regexp_replace(lower(names.name), '(\W)', '\\\1', 'g') || '"?[^\w.$]')) m
WHERE m.name IS NOT NULL
  AND NOT EXISTS (SELECT FROM unnest(p.proconfig) s WHERE s LIKE 'search_path=%' AND s NOT LIKE '%, pg_pgleap')"#)
    };
}

/// Those that run while a row is written. Subscriptions apply changes with an empty search_path, and maintenance commands
/// run with one.
pub const UNQUALIFIED_FUNCTIONS: &str = concat!(unqualified!("
  SELECT d.refobjid AS function, c.conrelid AS relation, format('constraint %I', c.conname) AS what
  FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_constraint c ON c.oid = d.objid AND c.contype = 'c' AND c.conrelid <> 0
  WHERE d.classid = 'pg_catalog.pg_constraint'::regclass AND d.refclassid = 'pg_catalog.pg_proc'::regclass
  UNION SELECT d.refobjid, i.indrelid, format('index %I', x.relname)
  FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_index i ON i.indexrelid = d.objid
  JOIN pg_catalog.pg_class x ON x.oid = i.indexrelid
  WHERE d.classid = 'pg_catalog.pg_class'::regclass AND d.refclassid = 'pg_catalog.pg_proc'::regclass
  UNION SELECT d.refobjid, a.attrelid, format('generated column %I', a.attname)
  FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_attrdef f ON f.oid = d.objid
  JOIN pg_catalog.pg_attribute a ON a.attrelid = f.adrelid AND a.attnum = f.adnum AND @attgenerated(a) <> ''
  WHERE d.classid = 'pg_catalog.pg_attrdef'::regclass
    AND d.refclassid = 'pg_catalog.pg_proc'::regclass"), " ORDER BY 1");

/// See the file.
pub const REFRESHED_VIEWS: &str = include_str!("refreshed_views.sql");

/// What a refresh without a search_path would break.
pub(crate) const UNREFRESHABLE_VIEWS: &str = concat!(
    "SELECT * FROM (",
    unqualified!(concat!(
        "SELECT unnest(functions) AS function, view AS relation, 'the refresh'::text AS what FROM (",
        include_str!("refreshed_views.sql"),
        ") AS views"
    )),
    ") AS unqualified UNION SELECT view::regclass || ' stores names of objects, which get their schema' FROM (",
    include_str!("refreshed_views.sql"),
    ") AS views WHERE prints_names ORDER BY 1"
);

/// For each role that may manage others only by `CREATEROLE`, the statement that keeps this from version 16 on.
pub(crate) const ROLE_ADMINISTRATORS: &str = "\
SELECT format('GRANT %s TO %I WITH ADMIN TRUE, INHERIT FALSE, SET FALSE',
  string_agg(quote_ident(r.rolname), ', ' ORDER BY r.rolname), a.rolname)
FROM pg_catalog.pg_roles a, pg_catalog.pg_roles r
WHERE a.rolcreaterole AND NOT a.rolsuper AND r.oid >= 16384 AND r.rolname !~ '^pgleap_'
  AND NOT (r.rolsuper OR r.rolreplication OR r.rolcreaterole)
  AND NOT pg_has_role(r.oid, a.oid, 'MEMBER') AND NOT pg_has_role(a.oid, r.oid, 'MEMBER WITH ADMIN OPTION')
  AND current_database() = (SELECT min(datname) FROM pg_database WHERE datallowconn)
GROUP BY a.rolname ORDER BY a.rolname";

/// Triggers that fire while a subscription applies changes, since that runs with session_replication_role =
/// replica.
pub const REPLICA_TRIGGERS: &str = concat!(
    "\
SELECT format('%I.%I.%I', n.nspname, c.relname, t.tgname) FROM pg_catalog.pg_trigger t
JOIN pg_catalog.pg_class c ON c.oid = t.tgrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE NOT t.tgisinternal AND t.tgenabled IN ('R', 'A') AND NOT ",
    crate::is_pgleaps_trigger!(),
    " ORDER BY 1"
);

/// Triggers whose mode on the subscriber differs for that reason (`triggers.sql`).
const MUTED_TRIGGERS: &str = "\
SELECT format('%s.%I', t.tgrelid::regclass, t.tgname) FROM pg_catalog.pg_seclabel l
JOIN pg_catalog.pg_trigger t ON (t.tableoid, t.oid) = (l.classoid, l.objoid) WHERE l.provider = 'pgleap' ORDER BY 1";

/// The owners of the replicated tables, unless one ordinary role owns all.
pub const MIXED_OWNERS: &str = "\
SELECT name FROM (
  SELECT quote_ident(rolname), rolsuper OR count(*) OVER () > 1 FROM pg_catalog.pg_roles WHERE oid IN (
    SELECT relowner FROM pg_catalog.pg_class c WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384
      AND relnamespace::regnamespace::text !~ '^pgleap_[0-9a-f]{6}')) AS owner(name, is_mixed)
WHERE is_mixed ORDER BY 1";

/// The ordinary roles that own a table or can create one, and can therefore add such code.
pub const CODE_AUTHORS: &str = "\
SELECT DISTINCT coalesce(quote_ident(rolname), 'PUBLIC') FROM (
  SELECT relowner FROM pg_catalog.pg_class WHERE relkind IN ('r', 'p') AND relpersistence <> 't'
  UNION SELECT grantee FROM (SELECT coalesce(nspacl, acldefault('n', nspowner)) FROM pg_catalog.pg_namespace
    UNION ALL SELECT coalesce(datacl, acldefault('d', datdba)) FROM pg_catalog.pg_database \
    WHERE datname = current_database()) AS o(acl),
    aclexplode(acl) WHERE privilege_type = 'CREATE') AS found(id)
LEFT JOIN pg_catalog.pg_roles r ON r.oid = id WHERE id = 0 OR NOT rolsuper AND rolname <> 'pg_database_owner' \
ORDER BY 1";

/// The functions that an apply worker before version 16 would run, each with its author and the [`MIXED_OWNERS`].
pub fn reaching_code_query(session: &Session) -> String {
    let sql = format!(
        "SELECT name, pg_get_userbyid(author)::text, ARRAY({MIXED_OWNERS}) FROM ({APPLIED_CODE}) AS applied"
    );
    session.version().sql(&sql)
}

/// Those of its rows in which a function reaches other owners' tables.
pub fn reaching_code(database: &str, rows: &[Row]) -> Vec<ReachingCode> {
    let code = rows.iter().map(|row| ReachingCode {
        database: database.to_owned(),
        function: row.get(0),
        author: row.get(1),
        owners: row.get(2),
    });
    code.filter(|code| !code.owners.is_empty()).collect()
}

/// Whether code can reach other owners' tables when this server subscribes. With pglogical, `start` has asked for that.
pub fn shares_privileges(session: &Session) -> bool {
    !session.uses_pglogical() && !session.version().has(Feature::ApplyAsOwner)
}
