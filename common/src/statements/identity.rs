//! Keeps the tables of a publisher writable. Once a table is published, UPDATE and DELETE fail in it unless
//! it has a replica identity that the server can use (execReplication.c, `CheckCmdReplicaIdentity`).
//! Applications create and alter tables at any time. So an event trigger gives such a table another identity
//! in the same transaction: its primary key, or else the whole row.
//!
//! The trigger must not harm the statement that fires it. It runs as the superuser that created it, whoever
//! owns the table. It waits for no lock for longer than [`LOCK_TIMEOUT`]. If anything in it fails, the
//! server's log contains the error and the statement succeeds. Other event triggers do not see its changes.
//!
//! From 18 on no identity suits a table with generated columns and without a key, so such a table leaves the
//! publication (`ddl/publication.sql`). It comes back with its rows when it gets a key.
//!
//! The comment of the table's row type records the identity that the table had before. So the comment of the
//! table itself stays free for its owner. The record disappears with the table, is no row that would be
//! replicated, and needs no lock for which others wait.

use crate::pg_version::PgVersion;
use crate::quote::{ident, literal};

/// How long the trigger waits for a table that others use. Only DROP INDEX CONCURRENTLY makes it wait.
const LOCK_TIMEOUT: &str = "100ms";

/// The schema's comment, which identifies it as pgleap's.
pub const COMMENT: &str = "Made by pgleap: keeps UPDATE and DELETE working in tables that are published.";

/// The schema for a publication's event trigger. It contains the functions, and the view of tables that need
/// another identity.
pub fn schema(publication: &str) -> String {
    format!("{publication}_identity")
}

/// Statements after which a table may lack a usable identity. Those in `TABLE_TAGS` name the tables that they
/// changed. After those in `OTHERS` the trigger checks every table that it has locked. DROP TABLE is missing,
/// because it is frequent and takes no column from another table.
const TABLE_TAGS: &str = "'CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'ALTER TABLE', 'CREATE SCHEMA'";
const OTHERS: &str = "'ALTER TYPE', 'DROP INDEX', 'DROP TYPE', 'DROP DOMAIN', 'DROP EXTENSION', 'DROP SCHEMA', 'DROP FUNCTION', \
    'DROP COLLATION', 'DROP OPERATOR CLASS', 'DROP OPERATOR FAMILY', 'DROP OWNED'";

/// Returns one row for each table in which UPDATE and DELETE fail once it is published: `oid`, `nspname`,
/// `relname`, `present` (its `relreplident`) and `wanted` (`d` or `f`, NULL if neither helps). Use it as a
/// subquery. It locks nothing.
///
/// Since 18 an identity must not contain generated columns unless these are published (publicationcmds.c,
/// `pub_contains_invalid_column`).
pub const UNUSABLE: &str = "\
SELECT c.oid, n.nspname, c.relname, c.relreplident AS present,
  CASE WHEN k.is_primary THEN 'd' WHEN NOT g.generated THEN 'f' END AS wanted
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
CROSS JOIN LATERAL (SELECT current_setting('server_version_num')::int >= 180000 AND EXISTS (
  SELECT FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid AND @attgenerated(a) <> '') AS generated) g
CROSS JOIN LATERAL (
  SELECT coalesce(bool_or(i.indisprimary), false) AS is_primary, \
    coalesce(bool_or(i.indisreplident), false) AS is_identity
  FROM pg_catalog.pg_index i
  WHERE i.indrelid = c.oid AND i.indisunique AND i.indimmediate AND i.indisvalid AND i.indpred IS NULL
    AND NOT (g.generated AND EXISTS (SELECT FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid
      AND @attgenerated(a) <> '' AND a.attnum = ANY ((i.indkey::int2[])[0:@indnkeyatts(i) - 1])))) k
WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.oid >= 16384
  AND NOT CASE c.relreplident WHEN 'd' THEN k.is_primary WHEN 'i' THEN k.is_identity WHEN 'f' THEN NOT g.generated \
  ELSE false END";

const FUNCTION_OPTIONS: &str =
    "LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET standard_conforming_strings = on";

/// The function of the event trigger.
fn after_ddl(publication: &str) -> String {
    let marks = ident(super::schema_of(publication));
    let schema = ident(&schema(publication));
    format!(
        "CREATE OR REPLACE FUNCTION {schema}.after_ddl() RETURNS event_trigger {FUNCTION_OPTIONS} \
         SET client_min_messages = error @without_jit(SET) SET enable_seqscan = off SECURITY DEFINER AS $$
DECLARE changed oid[]; t record;
BEGIN
  IF tg_tag IN ({TABLE_TAGS}) THEN
    PERFORM FROM pg_event_trigger_ddl_commands() WHERE schema_name <> 'pg_temp';
    IF NOT FOUND THEN RETURN; END IF;
    changed := ARRAY(WITH RECURSIVE touched AS (
      SELECT objid FROM pg_event_trigger_ddl_commands() \
      WHERE classid = 'pg_class'::regclass AND schema_name <> 'pg_temp'
      UNION SELECT i.inhrelid FROM touched JOIN pg_inherits i ON i.inhparent = objid) SELECT objid FROM touched);
  ELSE
    changed := ARRAY(SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
      AND mode IN ('ShareUpdateExclusiveLock', 'AccessExclusiveLock'));
  END IF;
  IF to_regproc('{marks}.is_restored') IS NOT NULL THEN
    IF {marks}.is_restored() THEN RETURN; END IF;
  END IF;
  FOR t IN SELECT oid, nspname, relname, wanted FROM {schema}.unusable WHERE oid = ANY (changed) LOOP
    BEGIN
      IF t.wanted IS NULL THEN PERFORM {marks}.unpublish(t.oid); ELSE PERFORM {schema}.replace_identity(t.oid); END IF;
    EXCEPTION WHEN OTHERS THEN
      RAISE WARNING 'pgleap: UPDATE and DELETE fail in table %.%, \
      which is published without a usable replica identity: %',
        t.nspname, t.relname, SQLERRM;
    END;
  END LOOP;
EXCEPTION WHEN OTHERS THEN
  RAISE WARNING 'pgleap: could not check replica identities after %: %', tg_tag, SQLERRM;
END $$"
    )
}

/// Creates the functions in the publication's schema.
pub fn functions(version: PgVersion, publication: &str) -> Vec<String> {
    let schema = ident(&schema(publication));
    // These need functions of their own, because SET LOCAL would last until the application's transaction
    // ends.
    let quiet = format!(
        "{FUNCTION_OPTIONS} SET session_replication_role = replica SET pgleap.local = 'internal' \
         SET lock_timeout = '{LOCK_TIMEOUT}'"
    );
    let note = "'^pgleap: replica identity was (.), is (.)\\n?(.*)$'";
    vec![
        format!(
            "CREATE FUNCTION {schema}.replace_identity(of_table oid) RETURNS void {quiet} AS $$
DECLARE t record; noted text[]; comment text;
BEGIN
  SELECT u.*, c.reltype INTO t FROM {schema}.unusable u JOIN pg_class c ON c.oid = u.oid WHERE u.oid = of_table;
  IF NOT FOUND THEN RETURN; END IF;
  IF t.wanted IS NULL THEN RAISE 'it has generated columns, and no primary key without them'; END IF;
  EXECUTE format('ALTER TABLE %I.%I REPLICA IDENTITY %s', t.nspname, t.relname, CASE t.wanted WHEN 'f' THEN 'FULL' \
    ELSE 'DEFAULT' END);
  comment := obj_description(t.reltype, 'pg_type');
  noted := regexp_match(comment, {note});
  EXECUTE format('COMMENT ON TYPE %I.%I IS %L', t.nspname, t.relname, \
    concat_ws(E'\\n', format('pgleap: replica identity was %s, is %s',
    coalesce(noted[1], t.present::text), t.wanted), nullif(CASE WHEN noted IS NULL THEN comment ELSE noted[3] END, \
    '')));
END $$"
        ),
        format!(
            "CREATE FUNCTION {schema}.give_identity_back(of_table oid) RETURNS void {quiet} AS $$
DECLARE t record; noted text[];
BEGIN
  SELECT c.relname, c.relreplident, c.reltype, n.nspname INTO t FROM pg_class c \
  JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = of_table;
  noted := regexp_match(obj_description(t.reltype, 'pg_type'), {note});
  IF noted IS NULL THEN RETURN; END IF;
  -- First, because the event trigger may replace the identity again, and record that.
  EXECUTE format('COMMENT ON TYPE %I.%I IS %L', t.nspname, t.relname, nullif(noted[3], ''));
  IF t.relreplident::text = noted[2] THEN
    EXECUTE format('ALTER TABLE %I.%I REPLICA IDENTITY %s', t.nspname, t.relname,
      CASE noted[1] WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' ELSE 'DEFAULT' END);
  END IF;
END $$"
        ),
        version.sql(&after_ddl(publication)),
    ]
}

/// Creates the event trigger of a publication and everything it needs. Run the statements in one transaction,
/// before the publication is created.
pub fn create(version: PgVersion, publication: &str) -> Vec<String> {
    let (schema, trigger) = (ident(&schema(publication)), ident(publication));
    let mut statements = vec![
        super::event_triggers::mute(),
        format!("CREATE SCHEMA {schema}"),
        format!("COMMENT ON SCHEMA {schema} IS {}", literal(COMMENT)),
        format!("CREATE VIEW {schema}.unusable AS\n{}", version.sql(UNUSABLE)),
    ];
    statements.extend(functions(version, publication));
    statements.extend([
        format!("REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {schema} FROM PUBLIC"),
        format!(
            "CREATE EVENT TRIGGER {trigger} ON ddl_command_end \
             WHEN TAG IN ({TABLE_TAGS}, {OTHERS}) EXECUTE PROCEDURE {schema}.after_ddl()"
        ),
        // Fire also where tables are created with session_replication_role = replica.
        format!("ALTER EVENT TRIGGER {trigger} ENABLE ALWAYS"),
    ]);
    statements
}

/// Drops the event trigger. Do this first, so that nothing fires it any more. [`drop_schema`] drops the rest,
/// after every table has its old identity back.
pub fn drop_trigger(publication: &str) -> String {
    format!("DROP EVENT TRIGGER IF EXISTS {}", ident(publication))
}

/// Drops everything that the event trigger needed.
pub fn drop_schema(publication: &str) -> String {
    let schema = ident(&schema(publication));
    format!(
        "DROP FUNCTION IF EXISTS {schema}.after_ddl(), {schema}.replace_identity(oid), {schema}.give_identity_back(oid); {}; \
         DROP VIEW IF EXISTS {schema}.unusable; DROP SCHEMA IF EXISTS {schema}; {}",
        super::ddl::migrate::drop_list_functions(&schema),
        super::event_triggers::restore(super::schema_of(publication))
    )
}

/// The tables whose identity was replaced: `oid`, and the name as text.
pub const REPLACED: &str = "\
SELECT c.oid, n.nspname || '.' || c.relname FROM pg_catalog.pg_description d
JOIN pg_catalog.pg_class c ON c.reltype = d.objoid AND c.relkind = 'r' \
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE d.classoid = 'pg_catalog.pg_type'::pg_catalog.regclass AND d.objsubid = 0 \
  AND d.description LIKE 'pgleap: replica identity was %'
ORDER BY 2";

/// Gives one table (parameter 1 is its OID) a usable identity.
pub fn replace(publication: &str) -> String {
    format!("SELECT {}.replace_identity($1)", ident(&schema(publication)))
}

/// Restores the replica identity of one table (parameter 1 is its OID).
pub fn give_back(publication: &str) -> String {
    format!("SELECT {}.give_identity_back($1)", ident(&schema(publication)))
}
