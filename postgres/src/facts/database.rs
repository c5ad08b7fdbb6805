//! Facts about one database: its locale, and everything in it that matters for logical replication or
//! pg_upgrade.

use pgleap_common::pg_version::Feature;
use pgleap_common::statements::ddl::APPLIED_CODE;
use pgleap_proto::agent::{CureFacts, DatabaseFacts, ExtensionContent, ExtensionFacts, Refusal};
use pgleap_proto::handover::MAX_UNLOGGED_BYTES;
use pgleap_proto::step::CollationVersion;
use pgleap_proto::traffic::ForeignServer;
use pgleap_system::error::{Result, WithContext};
use serde_json::Value;
use tokio_postgres::Row;

use super::refusals;
use crate::extensions::content_of_extensions;
use crate::hazards::{
    self, CHANGEABLE_CHECKS, CODE_AUTHORS, FORCED_ROW_SECURITY, MIXED_OWNERS, REPLICA_TRIGGERS, UNLOGGED,
    UNQUALIFIED_FUNCTIONS, unreplicable_tables,
};
use crate::sql::Session;
use crate::{collations, large_objects, neighbors, unlogged};

/// Number of names to list for each kind of problem. The last entry counts the rest.
const MAX_LISTED: usize = 10_000;

/// All databases, with the facts from the shared catalogs. Measuring their sizes takes a system call for each file.
pub(super) async fn list(session: &Session, with_sizes: bool) -> Result<Vec<DatabaseFacts>> {
    let actual_version = if session.version().has(Feature::DatabaseCollations) {
        "pg_database_collation_actual_version(d.oid)"
    } else {
        "NULL::text"
    };
    // The columns differ between majors (datlocprovider and datcollversion since 15, daticulocale 15-16,
    // datlocale since 17). So the row is read as JSON, in which a missing column is simply absent.
    let statement = format!(
        "SELECT to_jsonb(d) - 'datacl' - 'datname' || jsonb_build_object('oid', d.oid), \
         pg_encoding_to_char(d.encoding)::text, \
         coalesce(CASE WHEN {with_sizes} AND has_database_privilege(d.oid, 'CONNECT') \
           THEN pg_database_size(d.oid) END, 0), \
         {actual_version}, replace(d.datname::text, chr(92), repeat(chr(92), 2))::bytea \
         FROM pg_catalog.pg_database d ORDER BY d.datname"
    );
    let rows = session.query(&statement, &[]).await.with_context(|| "could not list databases")?;
    Ok(rows.iter().map(from_row).collect())
}

fn from_row(row: &Row) -> DatabaseFacts {
    let json: Value = row.get(0);
    let text = |key: &str| json.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let flag = |key: &str| json.get(key).and_then(Value::as_bool).unwrap_or_default();
    // An oid becomes a JSON string in some majors and a number in others.
    let oid = json.get("oid").map(|v| v.as_str().map_or_else(|| v.to_string(), str::to_owned));
    let provider = text("datlocprovider");
    let icu = [text("datlocale"), text("daticulocale")].into_iter().find(|l| !l.is_empty());
    DatabaseFacts {
        // As bytes: a name is stored in the encoding of the database from which it was created.
        name: String::from_utf8_lossy(row.get(4)).into_owned(),
        oid: oid.and_then(|o| o.parse().ok()).unwrap_or_default(),
        allow_connections: flag("datallowconn"),
        is_template: flag("datistemplate"),
        encoding: row.get(1),
        // Before 15 a database could only use libc.
        locale_provider: if provider.is_empty() { "c".to_owned() } else { provider },
        collate: text("datcollate"),
        ctype: text("datctype"),
        icu_locale: icu.unwrap_or_default(),
        collation_version: text("datcollversion"),
        actual_collation_version: row.get::<_, Option<String>>(3).unwrap_or_default(),
        size_bytes: row.get::<_, i64>(2).unsigned_abs(),
        ..Default::default()
    }
}

/// Connects to the database and adds the facts about its content. Returns its foreign servers.
pub(super) async fn fill(
    node: &dyn crate::Server,
    facts: &mut DatabaseFacts,
    for_switchover: bool,
) -> Result<Vec<ForeignServer>> {
    let session = node.connect(&facts.name).await?;
    let counts = session
        .query_one(COUNTS, &[])
        .await
        .with_context(|| format!("could not count the relations of database \"{}\"", facts.name))?;
    let count = |column: usize| counts.get::<_, i64>(column).unsigned_abs();
    facts.tables = count(0);
    facts.sequences = count(1);
    facts.materialized_views = count(2);
    facts.large_objects = count(3);
    let is_superuser = counts.get(4);
    if facts.name == "template1" {
        facts.empty_tables = empty_tables(&session).await?;
    }
    let unlogged = session
        .query(&*unlogged::for_role(UNLOGGED, is_superuser), &[])
        .await
        .with_context(|| "could not list unlogged tables")?;
    facts.unlogged_tables = unlogged.iter().map(|row| row.get(0)).collect();
    facts.unlogged_tables_are_empty = unlogged.iter().all(|row| row.get(1));
    if !session.uses_pglogical() {
        facts.copies_large_objects = large_objects::are_within_limits(&session).await?;
        facts.copies_unlogged_tables =
            unlogged::list_as(&session, is_superuser).await?.1 <= MAX_UNLOGGED_BYTES;
    }
    if !for_switchover {
        add_prerequisites(&session, facts).await?;
    } else if hazards::shares_privileges(&session) {
        let rows = session.query(&hazards::reaching_code_query(&session), &[]).await;
        let rows = rows.with_context(|| "could not list the code that replication runs")?;
        facts.reaching_code = hazards::reaching_code(&facts.name, &rows);
    }
    neighbors::foreign_servers(&session).await
}

/// Returns a row for each table, or none if the database has any data.
const EMPTY_TABLES: &str = "SELECT format('%s.%I (%s)', relnamespace::regnamespace, relname, \
      (SELECT string_agg(format('%I %s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attnum) \
       FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)) COLLATE \"C\" \
    FROM pg_class c WHERE oid >= 16384 AND relkind = 'r' AND relpersistence <> 't' \
      AND NOT EXISTS (SELECT FROM pg_class WHERE oid >= 16384 AND relpersistence <> 't' \
        AND CASE WHEN relkind IN ('r', 'm') THEN pg_relation_size(oid) > 0 END) \
      AND NOT EXISTS (SELECT FROM pg_sequences WHERE last_value IS NOT NULL) \
      AND NOT EXISTS (SELECT FROM pg_largeobject_metadata) \
    ORDER BY 1";

/// See [`DatabaseFacts::empty_tables`].
pub async fn empty_tables(session: &Session) -> Result<Vec<String>> {
    if session.is_remote() || session.uses_pglogical() {
        return Ok(Vec::new());
    }
    names(session, EMPTY_TABLES).await
}

const ROW_SECURITY: &str = "SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_catalog.pg_class \
    WHERE relkind = 'r' AND relpersistence = 'p' AND relrowsecurity ORDER BY 1";
const ROW_SECURITY_LOGINS: &str =
    "SELECT rolname::text FROM pg_catalog.pg_roles WHERE rolreplication AND NOT (rolsuper OR rolbypassrls)";
const REFUSED_LOGINS: &str = "SELECT rolname::text FROM pg_catalog.pg_roles \
    WHERE rolreplication AND NOT has_database_privilege(oid, current_database(), 'CONNECT')";

/// Adds what `check` needs to know before an operation.
async fn add_prerequisites(session: &Session, facts: &mut DatabaseFacts) -> Result<()> {
    facts.extensions = extensions(session).await?;
    if session.is_remote() {
        let left_out = names(session, super::remote::PROVIDER_EXTENSIONS).await?;
        facts.extensions.retain(|extension| !left_out.contains(&extension.name));
    }
    (facts.no_replica_identity, facts.cures) = with_fixes(session, unreplicable_tables(session)).await?;
    facts.unlogged_references = names(session, UNLOGGED_REFERENCES).await?;
    facts.forced_row_security = names(session, FORCED_ROW_SECURITY).await?;
    facts.row_security = names(session, ROW_SECURITY).await?;
    if !facts.row_security.is_empty() {
        let logins =
            session.query(ROW_SECURITY_LOGINS, &[]).await.with_context(|| "could not list the roles")?;
        facts.row_security_logins = logins.iter().map(|row| row.get(0)).collect();
    }
    let logins = session.query(REFUSED_LOGINS, &[]).await.with_context(|| "could not list the roles")?;
    facts.refused_logins = logins.iter().map(|row| row.get(0)).collect();
    facts.unqualified_functions = names(session, UNQUALIFIED_FUNCTIONS).await?;
    facts.generated_identity = names(session, GENERATED_IDENTITY).await?;
    facts.refused_columns = names(session, REFUSED_COLUMNS).await?;
    facts.replica_triggers = names(session, REPLICA_TRIGGERS).await?;
    facts.applied_functions = names(session, APPLIED_CODE).await?;
    facts.mixed_owners = names(session, MIXED_OWNERS).await?;
    facts.code_authors = names(session, CODE_AUTHORS).await?;
    facts.foreign_attribute_options = names(session, ATTRIBUTE_OPTIONS).await?;
    facts.slow_tables = names(session, super::writes::SLOW_TABLES).await?;
    facts.event_triggers = names(session, EVENT_TRIGGERS).await?;
    facts.replica_event_triggers = names(session, REPLICA_EVENT_TRIGGERS).await?;
    facts.login_triggers = names(session, LOGIN_TRIGGERS).await?;
    (facts.overflowing_keys, facts.unreadable_sequences) = crate::ranges::overflowing(session).await?;
    facts.overflowing_keys.truncate(MAX_LISTED);
    facts.collations = collations(session).await?;
    facts.refusals = refusals::find(session, session.version().0).await?;
    let (items, fixes) = with_fixes(session, CHANGEABLE_CHECKS).await?;
    facts
        .refusals
        .extend((!items.is_empty()).then(|| Refusal { question: "changeable-checks".into(), items }));
    facts.cures.extend(fixes);
    facts.text_search_files = names(session, TEXT_SEARCH_FILES).await?;
    if session.uses_pglogical() {
        return Ok(());
    }
    facts.publications = names(session, PUBLICATIONS).await?;
    facts.subscriptions = names(session, SUBSCRIPTIONS).await?;
    let (publications, fixes) = with_fixes(session, ALL_TABLES_PUBLICATIONS).await?;
    facts.all_tables_publications = publications;
    facts.cures.extend(fixes);
    Ok(())
}

async fn collations(session: &Session) -> Result<Vec<CollationVersion>> {
    let used = collations::read_used(session).await?.into_iter();
    let versions = used.map(|collation| CollationVersion {
        schema: collation.schema,
        name: collation.name,
        provider: collation.provider,
        recorded: collation.recorded,
        actual: collation.actual,
    });
    Ok(versions.collect())
}

const COUNTS: &str = "\
SELECT count(*) FILTER (WHERE c.relkind = 'r'), count(*) FILTER (WHERE c.relkind = 'S'),
       count(*) FILTER (WHERE c.relkind = 'm'), (SELECT count(*) FROM pg_catalog.pg_largeobject_metadata), \
       current_setting('is_superuser')::boolean
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname NOT IN ('pg_catalog', 'information_schema') AND n.nspname !~ '^pg_toast'
  AND c.relpersistence <> 't'";

/// The options of a dictionary that name files, with the ending that its template adds (ts_utils.c,
/// get_tsearch_config_filename).
const TEXT_SEARCH_FILES: &str = "\
SELECT DISTINCT option[2] || CASE lower(option[1])
         WHEN 'dictfile' THEN CASE WHEN t.tmplname = 'thesaurus' THEN '.ths' ELSE '.dict' END
         WHEN 'afffile' THEN '.affix' WHEN 'synonyms' THEN '.syn' WHEN 'rules' THEN '.rules' ELSE '.stop' END
FROM pg_catalog.pg_ts_dict d JOIN pg_catalog.pg_ts_template t ON t.oid = d.dicttemplate,
     regexp_matches(d.dictinitoption, '(\\w+)\"?\\s*=\\s*''([^'']+)''', 'g') AS option
WHERE d.dictnamespace <> 'pg_catalog'::regnamespace
  AND lower(option[1]) IN ('dictfile', 'afffile', 'synonyms', 'rules', 'stopwords') ORDER BY 1";

const EVENT_TRIGGERS: &str = "SELECT evtname::text FROM pg_catalog.pg_event_trigger ORDER BY 1";

const REPLICA_EVENT_TRIGGERS: &str = "SELECT evtname::text FROM pg_catalog.pg_event_trigger \
    WHERE evtenabled IN ('A', 'R') AND evtevent <> 'login' AND evtname !~ '^!?pgleap_' ORDER BY 1";

const LOGIN_TRIGGERS: &str = "SELECT evtname::text FROM pg_catalog.pg_event_trigger \
    WHERE evtevent = 'login' AND evtenabled IN ('O', 'A') ORDER BY 1";

const PUBLICATIONS: &str = "SELECT pubname::text FROM pg_catalog.pg_publication ORDER BY 1";

/// Each with a statement that publishes the same changes of the users' present schemas or, before 15, tables.
const ALL_TABLES_PUBLICATIONS: &str = "\
SELECT p.pubname::text, format('CREATE PUBLICATION %I %s WITH (publish = %L%s%s);',
  left(p.pubname, 56) || '_listed', CASE WHEN current_setting('server_version_num')::int >= 150000
    THEN (SELECT 'FOR TABLES IN SCHEMA ' || string_agg(quote_ident(nspname), ', ' ORDER BY nspname) FROM pg_namespace
      WHERE nspname !~ '^(pg_|pgleap_|information_schema$)')
    ELSE (SELECT 'FOR TABLE ' || string_agg(format('ONLY %I.%I', schemaname, tablename), ', ') \
      FROM pg_publication_tables t
      WHERE t.pubname = p.pubname AND schemaname !~ '^pgleap_') END,
  concat_ws(', ', CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END, CASE \
    WHEN pubdelete THEN 'delete' END,
    CASE WHEN @pubtruncate(p) THEN 'truncate' END),
  CASE WHEN @pubviaroot(p) THEN ', publish_via_partition_root = true' END,
  CASE WHEN to_jsonb(p) ->> 'pubgencols' = 's' THEN ', publish_generated_columns = stored' END), false
FROM pg_publication p WHERE puballtables AND pubname !~ '^pgleap_' ORDER BY 1";

const SUBSCRIPTIONS: &str = "\
SELECT s.subname::text FROM pg_catalog.pg_subscription s JOIN pg_catalog.pg_database d ON d.oid = s.subdbid
WHERE d.datname = current_database() ORDER BY 1";

/// Unlogged tables that refer to logged ones. TRUNCATE ... CASCADE of the logged table is replicated without
/// CASCADE and without the unlogged table (worker.c, `apply_handle_truncate`).
const UNLOGGED_REFERENCES: &str = "\
SELECT DISTINCT format('%I.%I refers to %I.%I', n.nspname, c.relname, pn.nspname, p.relname) \
FROM pg_catalog.pg_constraint f
JOIN pg_catalog.pg_class c ON c.oid = f.conrelid AND c.relpersistence = 'u' \
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
JOIN pg_catalog.pg_class p ON p.oid = f.confrelid AND p.relpersistence = 'p' \
JOIN pg_catalog.pg_namespace pn ON pn.oid = p.relnamespace
WHERE f.contype = 'f' ORDER BY 1";

/// Tables with generated columns whose every key contains one of them. From 18 on nothing can be their
/// replica identity (publicationcmds.c, `pub_contains_invalid_column`).
const GENERATED_IDENTITY: &str = "\
SELECT format('%I.%I', n.nspname, c.relname) FROM pg_catalog.pg_class c \
JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.oid >= 16384
  AND EXISTS (SELECT FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid AND @attgenerated(a) <> '')
  AND NOT EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
    AND (i.indisprimary OR i.indisreplident AND c.relreplident = 'i')
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute a WHERE a.attrelid = c.oid
      AND @attgenerated(a) <> '' AND a.attnum = ANY ((i.indkey::int2[])[0:@indnkeyatts(i) - 1])))
ORDER BY 1";

/// Columns whose types pg_upgrade refuses (pg_upgrade/check.c, `data_types_usage_checks`, and the
/// version-specific checks before 17). These are types that keep objects as their OIDs, which change, rows of
/// catalogs, whose columns differ, and types that were removed or changed their format. Domains, arrays,
/// rows and ranges of these types count, too.
const REFUSED_COLUMNS: &str = concat!(
    refusals::with_type_parts!(),
    ",
refused AS (
  SELECT t.oid FROM pg_catalog.pg_type t JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace
  WHERE n.nspname = 'pg_catalog' AND (t.typname IN
      ('regcollation', 'regconfig', 'regdictionary', 'regnamespace', 'regoper', 'regoperator', 'regproc', \
        'regprocedure')
      OR t.typname IN ('abstime', 'reltime', 'tinterval', 'unknown') OR t.typname = 'aclitem' \
      AND current_setting('server_version_num')::int < 160000)
    OR t.oid = 'information_schema.sql_identifier'::regtype AND t.typbasetype <> 'name'::regtype
    OR t.typtype = 'c' AND (t.oid < 16384 OR n.nspname = 'information_schema')
  UNION
  SELECT h.whole FROM refused r JOIN holds h ON h.part = r.oid)
SELECT DISTINCT format('%I.%I.%I (%s)', n.nspname, c.relname, a.attname, a.atttypid::regtype)
FROM refused r JOIN pg_catalog.pg_attribute a ON a.atttypid = r.oid AND NOT a.attisdropped
JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'm', 'i') AND n.nspname NOT IN ('pg_catalog', 'information_schema')
  AND n.nspname !~ '^pg_(toast_)?temp_'
ORDER BY 1"
);

/// Columns with attribute options that only newer minor versions know (pg_attver). On an older minor version
/// they stop the schema restore of pg_upgrade, and `pg_upgrade --check` does not find them. System schemas
/// have such options, too, where they do no harm.
const ATTRIBUTE_OPTIONS: &str = "\
SELECT format('%I.%I.%I (%s)', n.nspname, c.relname, a.attname, o) FROM pg_catalog.pg_attribute a
JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace,
unnest(a.attoptions) o
WHERE a.attoptions IS NOT NULL AND a.attnum > 0 AND NOT a.attisdropped AND c.relkind IN ('r', 'p', 'm')
  AND n.nspname NOT IN ('pg_catalog', 'information_schema')
  AND split_part(o, '=', 1) NOT IN ('n_distinct', 'n_distinct_inherited') ORDER BY 1";

/// The first [`MAX_LISTED`] names of a query, and how many more there are.
pub(super) async fn names(session: &Session, statement: &'static str) -> Result<Vec<String>> {
    let rows = session
        .query(&session.expand(statement), &[])
        .await
        .with_context(|| format!("could not run query {statement}"))?;
    let mut names: Vec<String> = rows.iter().take(MAX_LISTED).map(|row| row.get(0)).collect();
    if rows.len() > MAX_LISTED {
        names.push(format!("and {} more", rows.len() - MAX_LISTED));
    }
    Ok(names)
}

/// As [`names`], for a query whose second column is the statement that fixes the first, or NULL, and whose third
/// column is whether that statement rewrites the table.
async fn with_fixes(session: &Session, statement: &'static str) -> Result<(Vec<String>, Vec<CureFacts>)> {
    let rows = session
        .query(&session.expand(statement), &[])
        .await
        .with_context(|| format!("could not run query {statement}"))?;
    let mut names: Vec<String> = rows.iter().take(MAX_LISTED).map(|row| row.get(0)).collect();
    let fixes = rows.iter().take(MAX_LISTED).filter_map(|row| {
        let statement: Option<String> = row.get(1);
        Some(CureFacts { entry: row.get(0), statement: statement?, rewrites: row.get(2) })
    });
    let fixes = fixes.collect();
    if rows.len() > MAX_LISTED {
        names.push(format!("and {} more", rows.len() - MAX_LISTED));
    }
    Ok((names, fixes))
}

async fn extensions(session: &Session) -> Result<Vec<ExtensionFacts>> {
    let rows = session
        .query(
            concat!(
                "SELECT e.extname::text, e.extversion, coalesce(a.default_version, ''), \
                 coalesce(m.has_rows, false), coalesce(m.has_rights, false), coalesce(m.has_library, false) \
                 FROM pg_catalog.pg_extension e \
                 LEFT JOIN pg_catalog.pg_available_extensions a ON a.name = e.extname ",
                content_of_extensions!(),
                " ORDER BY 1"
            ),
            &[],
        )
        .await
        .with_context(|| "could not list extensions")?;
    let extension = |row: &Row| ExtensionFacts {
        name: row.get(0),
        version: row.get(1),
        available: row.get(2),
        content: Some(ExtensionContent { rows: row.get(3), rights: row.get(4), library: row.get(5) }),
    };
    Ok(rows.iter().map(extension).collect())
}
