//! Copies the schema of a database, as of one position in the publisher's WAL.

use std::path::Path;
use std::time::{Duration, Instant};

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::identity;
use pgleap_postgres::labels;
use pgleap_postgres::run_as::restore;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{DatabaseDump, SchemaReply};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::{extensions, publisher, script};
use crate::replication::{definitions, globals};

/// How long to wait for a dump during which no DDL commits.
const QUIET_TIMEOUT: Duration = Duration::from_secs(40);
/// The reply has to fit into one message.
const MAX_BYTES: usize = 15 << 20;

/// The locale options of `CREATE DATABASE` on version `$1`.
pub(crate) const LOCALE: &str = "SELECT concat_ws(' ', format('ENCODING %L LC_COLLATE %L LC_CTYPE %L', \
      pg_encoding_to_char(encoding), datcollate, datctype), \
    CASE WHEN provider = 'i' THEN 'LOCALE_PROVIDER icu ICU_LOCALE ' || locale \
      WHEN provider = 'b' THEN 'LOCALE_PROVIDER builtin BUILTIN_LOCALE ' || locale \
      WHEN $1 >= 15 THEN 'LOCALE_PROVIDER libc' END, \
    'ICU_RULES ' || quote_literal(j ->> 'daticurules')) AS options \
    FROM pg_database d, to_jsonb(d) AS j, \
      jsonb_extract_path_text(j, 'datlocprovider') AS provider, \
      quote_literal(coalesce(j ->> 'datlocale', j ->> 'daticulocale')) AS locale WHERE datname = current_database()";

/// Naming the template's tablespace would need a privilege. `$1`: the tablespaces are the provider's.
const OTHER_OPTIONS: &str = "SELECT 'IS_TEMPLATE ' || datistemplate || CASE \
      WHEN $1 OR t.oid = 1663 AND t.oid = (SELECT dattablespace FROM pg_database WHERE datname = 'template0') THEN '' \
      ELSE format(' TABLESPACE %I', spcname) END \
    FROM pg_database JOIN pg_tablespace t ON t.oid = dattablespace WHERE datname = current_database()";

/// The relations that may have rows, with their sizes.
const SIZES: &str = "SELECT coalesce(jsonb_agg(jsonb_build_array(nspname, relname, pg_table_size(c.oid))), \
      '[]')::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE CASE WHEN c.oid >= 16384 AND relkind IN ('r', 'm') \
      AND relpersistence = 'p' THEN pg_relation_size(c.oid) > 0 END";

/// The database's owner, if schema `public` belongs to `pg_database_owner`.
const PUBLIC_OWNER: &str = "SELECT pg_get_userbyid(datdba)::text FROM pg_database, pg_namespace \
    WHERE datname = current_database() AND nspname = 'public' AND nspowner = to_regrole('pg_database_owner')";
/// Begins the statements for a subscriber that lacks this role.
const REPLACE_PUBLIC_OWNER: &str = "/* pg_database_owner */ ALTER SCHEMA public OWNER TO";

/// What to dump.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    /// The operation's schema.
    pub tag: &'a str,
    /// Of the subscriber.
    pub major: u32,
    /// The subscriber's agent runs `pg_dump`, and needs only what that omits.
    pub is_supplement: bool,
    /// The members of extensions that their scripts do not create on the subscriber.
    pub added_members: &'a [String],
}

fn refusal(message: String) -> StepError {
    StepError::new(Code::DatabaseNotChanged, message)
}

/// Dumps a new database that has pgleap's schema and a slot.
pub async fn dump(
    node: &Node,
    database: &str,
    wanted @ Wanted { tag, .. }: Wanted<'_>,
    state_dir: &Path,
) -> Result<SchemaReply> {
    let context = || format!("could not dump the schema of database \"{database}\" on node {}", node.name);
    let (session, schema) = (publisher::connect(node, database, tag).await?, ident(tag));
    let reply = without_ddl(&session, tag, || attempt(node, &session, (database, wanted), state_dir))
        .await
        .with_context(context)?;
    if reply.statements.len() + reply.outlines.len() + reply.extensions.len() > MAX_BYTES {
        return Err(refusal(format!("its definitions exceed {} MB", MAX_BYTES >> 20)).context(context()));
    }
    let views = format!(
        "{}; SET pgleap.local = 'internal'; SET lock_timeout = '10s'; \
         SELECT {schema}.lock_against_ddl(oid), {schema}.send_rows(oid) FROM pg_class \
         WHERE relkind = 'm' AND relispopulated",
        sql::PRINTED_ALIKE
    );
    session.batch_execute(&views).await.with_context(context).map(|()| reply)
}

/// As [`dump`], for the copy of a whole cluster. The outlines are arrays of schema, name and size.
pub async fn dump_for_copy(
    node: &Node,
    database: &str,
    wanted: Wanted<'_>,
    state_dir: &Path,
    is_replicated: bool,
) -> Result<DatabaseDump> {
    let context = || format!("could not dump the schema of database \"{database}\" on node {}", node.name);
    if !is_replicated {
        let schema = describe(node, &sql::connect(node, database).await?, (database, wanted), state_dir)
            .await
            .with_context(context)?;
        return Ok(DatabaseDump { schema: Some(schema), definitions: b"[]".into() });
    }
    let session = publisher::connect(node, database, wanted.tag).await?;
    let read = || async {
        let mut schema = attempt(node, &session, (database, wanted), state_dir).await?;
        schema.outlines =
            session.query_one(SIZES, &[]).await.with_context(|| "could not measure the tables")?.get(0);
        let definitions = Vec::from_iter(definitions::read(node, &[database.to_owned()], "").await?);
        Ok(DatabaseDump {
            schema: Some(schema),
            definitions: serde_json::to_vec(&definitions).with_context(|| "could not encode it")?,
        })
    };
    without_ddl(&session, wanted.tag, read).await.with_context(context)
}

/// Repeats `read` until no DDL has committed meanwhile.
async fn without_ddl<T, F: Future<Output = Result<T>>>(
    session: &Session,
    tag: &str,
    read: impl Fn() -> F,
) -> Result<T> {
    let (schema, context) = (ident(tag), || "could not check for DDL");
    if session
        .execute(&format!("SELECT FROM {schema}.marker WHERE mark <> 0"), &[])
        .await
        .with_context(context)?
        > 0
    {
        return Err(refusal("it is already replicated".to_owned()));
    }
    until_quiet(|| async {
        // The dump contains these statements, so the repair of a later gap must not replay them.
        let forget = format!(
            "SELECT {schema}.maintain(true); DELETE FROM {schema}.ddl; DELETE FROM {schema}.local_changes"
        );
        session.batch_execute(&forget).await.with_context(context)?;
        let result = read().await;
        (count_ddl(session, tag).await? == 0).then_some(result).transpose()
    })
    .await
}

/// The statements that have committed since the last dump began.
pub(crate) async fn count_ddl(session: &Session, tag: &str) -> Result<i64> {
    let row = session.query_one(&format!("SELECT count(*) FROM {}.ddl", ident(tag)), &[]).await;
    Ok(row.with_context(|| "could not check for DDL")?.get(0))
}

/// Repeats a dump, which returns `None` if DDL has committed meanwhile.
pub(crate) async fn until_quiet<T, F: Future<Output = Result<Option<T>>>>(dump: impl Fn() -> F) -> Result<T> {
    let wait = Wait::of(QUIET_TIMEOUT);
    loop {
        let started = Instant::now();
        if let Some(result) = dump().await? {
            return Ok(result);
        }
        if !wait.again().await {
            return Err(refusal(format!(
                "the schema keeps changing; suspend the application's DDL until the dump is complete, which takes about {} s",
                started.elapsed().as_secs() + 1
            )));
        }
    }
}

/// The result is valid only if no DDL has committed meanwhile.
async fn attempt(
    node: &Node,
    session: &Session,
    (database, wanted): (&str, Wanted<'_>),
    state_dir: &Path,
) -> Result<SchemaReply> {
    let (schema, context) = (ident(wanted.tag), || "could not read the catalogs");
    let position =
        session.query_one("SELECT pg_logical_emit_message(true, 'pgleap', 'schema')::text AS lsn", &[]).await;
    let lsn = sql::lsn(&position.with_context(context)?, "lsn")?.0;
    // pg_dump omits the comments of row types, which record the original replica identities.
    let sql = format!(
        "SELECT coalesce({schema}.outlines(ARRAY(SELECT c.oid FROM pg_class c \
           JOIN pg_namespace n ON n.oid = relnamespace \
           WHERE CASE WHEN {schema}.logged(ARRAY[c.oid]) <> '{{}}' AND {schema}.is_replicated(nspname) \
             THEN pg_relation_size(c.oid) > 0 END)), '[]')::text, \
         (SELECT coalesce(string_agg(format('COMMENT ON TYPE %s IS %L;', reltype::regtype, \
           obj_description(reltype, 'pg_type')), ''), '') \
           FROM ({}) AS replaced JOIN pg_class c ON c.oid = replaced.oid)",
        identity::REPLACED
    );
    let tables = session.query_one(&sql, &[]).await.with_context(context)?;
    let reply = describe(node, session, (database, wanted), state_dir).await?;
    Ok(SchemaReply {
        statements: reply.statements + tables.get::<_, &str>(1),
        lsn,
        outlines: tables.get(0),
        ..reply
    })
}

async fn describe(
    node: &Node,
    session: &Session,
    (database, wanted): (&str, Wanted<'_>),
    state_dir: &Path,
) -> Result<SchemaReply> {
    let context = || "could not read the catalogs";
    let locale = session.query_one(LOCALE, &[&wanted.major.cast_signed()]).await.with_context(context)?;
    let others: String =
        session.query_one(OTHER_OPTIONS, &[&node.is_remote()]).await.with_context(context)?.get(0);
    let (statements, extensions) = if wanted.is_supplement {
        (String::new(), String::new())
    } else {
        let list = extensions::list(session).await?;
        let script =
            script::dump((node, session), (database, wanted), &extensions::parse(&list)?, state_dir).await?;
        (adapt(session, script, wanted.major).await?, list)
    };
    let supplement = session.query_one(include_str!("supplement.sql"), &[&wanted.is_supplement]).await;
    Ok(SchemaReply {
        statements: statements + supplement.with_context(context)?.get::<_, &str>(0),
        options: format!("{} {others}", locale.get::<_, &str>("options")),
        options_without_locale: others,
        extensions,
        ..SchemaReply::default()
    })
}

/// Adds what a plain dump needs to give the same schema on version `major`.
async fn adapt(session: &Session, mut statements: String, major: u32) -> Result<String> {
    if session.is_remote() {
        statements = super::remote::provider::filter(session, &statements).await?;
    } else {
        statements.insert_str(0, public_schema(session.version().0, major));
    }
    let orders = session.query_one(include_str!("column_orders.sql"), &[]).await;
    if let Some(orders) = orders.with_context(|| "could not read the catalogs")?.get::<_, Option<&str>>(0) {
        let reorder = include_str!("reorder_columns.sql").replace("{orders}", &literal(orders));
        statements = format!("{reorder}{statements}DROP EVENT TRIGGER pgleap_reorder_columns;");
    }
    if !PgVersion(major).has(Feature::DatabaseOwnerRole) {
        let owner =
            session.query_opt(PUBLIC_OWNER, &[]).await.with_context(|| "could not read the catalogs")?;
        if let Some(owner) = owner {
            statements = format!("{REPLACE_PUBLIC_OWNER} {}; {statements}", ident(owner.get(0)));
        }
    }
    if PgVersion(major).has(Feature::MaintainPrivilege) && !session.version().has(Feature::MaintainPrivilege)
    {
        statements += include_str!("revoke_maintain.sql");
    }
    Ok(statements)
}

/// A dump describes schema `public` relative to the defaults of its version, which changed in 15.
fn public_schema(publisher: u32, subscriber: u32) -> &'static str {
    let is_restricted = |major| PgVersion(major).has(Feature::RestrictedPublicSchema);
    match (is_restricted(publisher), is_restricted(subscriber)) {
        (false, true) => {
            "ALTER SCHEMA public OWNER TO CURRENT_USER; GRANT CREATE ON SCHEMA public TO PUBLIC;"
        }
        (true, false) if PgVersion(subscriber).has(Feature::DatabaseOwnerRole) => {
            "ALTER SCHEMA public OWNER TO pg_database_owner; REVOKE CREATE ON SCHEMA public FROM PUBLIC;"
        }
        (true, false) => "REVOKE CREATE ON SCHEMA public FROM PUBLIC;",
        _ => "",
    }
}

/// Restores a schema into an empty database. A local node does that in one transaction.
pub async fn restore(node: &Node, database: &str, statements: &str) -> Result<()> {
    let session = globals::for_changes(sql::connect(node, database).await?).await?;
    let context = || format!("could not restore the schema on node {}", node.name);
    if statements.starts_with(REPLACE_PUBLIC_OWNER) {
        // The schema comparison reads this label.
        let key = "SELECT 'public owner ' || oid FROM pg_database WHERE datname = current_database()";
        labels::put(&session, session.query_one(key, &[]).await.with_context(context)?.get(0), &true).await?;
    }
    if node.is_remote() {
        return super::remote::restore::schema(&session, statements).await.with_context(context);
    }
    restore::schema(&session, statements).await.with_context(context)
}
