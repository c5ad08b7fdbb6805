//! Reads a table as its owner, or plans a statement as its role.
//!
//! To plan any query, PostgreSQL evaluates constant function calls in the expressions of the table's indexes and
//! statistics, as the current user. So queries run in a function of the role, and in a read-only transaction that is
//! rolled back.

use tokio_postgres::types::Type;
use tokio_postgres::{Error, Row, RowStream};

use super::definer::{self, GIVE_TEMPORARY, REVOKE_GRANTS};
use crate::catalog_writes::GIVE_FUNCTION;
use crate::sql::{Session, ident, literal};

/// Keeps users' event triggers from firing, and the commit from waiting for a standby.
const LOCAL_SETTINGS: &str =
    "SET LOCAL session_replication_role = replica; SET LOCAL synchronous_commit = off";

const STANDBY_SUFFIX: &str = "_rows";

/// The table's owner, if it cannot read all rows.
const RESTRICTED_OWNER: &str = "SELECT rolname::text FROM pg_class c JOIN pg_roles r ON r.oid = relowner \
    WHERE c.oid = to_regclass($1) \
    AND NOT (has_table_privilege(r.oid, c.oid, 'SELECT') AND has_schema_privilege(r.oid, relnamespace, 'USAGE') \
      AND (rolsuper OR rolbypassrls OR NOT (relrowsecurity AND relforcerowsecurity)))";

/// Undoes [`crate::sql::NO_VIEWS`]. The functions of a view would not run as superuser here.
const ALLOW_VIEWS: &str = "SELECT set_config(name, 'foreign-table', true) FROM pg_settings \
    WHERE name = 'restrict_nonsystem_relation_kind'";

fn body(arguments: &str) -> String {
    include_str!("read_query.sql").replace("{arguments}", arguments)
}

/// The transaction that creates the temporary function under this name. `owner` is an expression for its owner's OID.
/// It writes only when the owner changes. It commits, because a long read with a transaction ID would block the creation
/// of logical slots.
pub fn create_function(name: &str, owner: &str) -> String {
    let create = definer::temporary(name, &body("given"));
    let owner = definer::acting_for(owner);
    let block = format!(
        "DECLARE name text := 'pg_temp.{name}'; owner oid := {owner}; \
           is_superuser boolean := current_setting('is_superuser'); BEGIN \
         IF owner IS NULL THEN \
           RAISE undefined_table USING MESSAGE = 'the table is not there: it was dropped meanwhile'; \
         END IF; \
         IF NOT is_superuser THEN \
           IF (SELECT proowner = owner AND prosecdef AND proconfig IS NULL FROM pg_proc WHERE oid = to_regproc(name)) \
           THEN RETURN; END IF; \
           DROP FUNCTION IF EXISTS pg_temp.{name}(text, text[]); \
         END IF; \
         IF to_regproc(name) IS NULL THEN {create}; END IF; \
         {REVOKE_GRANTS}; \
         IF is_superuser THEN {GIVE_FUNCTION}; RETURN; END IF; \
         REVOKE ALL ON FUNCTION pg_temp.{name}(text, text[]) FROM PUBLIC; {GIVE_TEMPORARY}; \
         GRANT EXECUTE ON FUNCTION pg_temp.{name}(text, text[]) TO SESSION_USER; END"
    );
    // pgleap's event trigger reads a view.
    format!("BEGIN; {LOCAL_SETTINGS}; {ALLOW_VIEWS}; DO {}; COMMIT", literal(&block))
}

/// The statements that create or drop a function `read_as_OID` in this schema for each owner of a table. Standbys can
/// use these too.
pub fn set_permanent_functions(schema: &str, are_wanted: bool) -> String {
    let create = definer::create(
        "%1$s(shape anyelement, query text, low tid, high tid) RETURNS SETOF anyelement",
        "%2$L",
        &body("low, high"),
    );
    permanent_functions(schema, &create, "", are_wanted.then_some(""))
}

/// The same for [`Reader::begin_on_standby`]: adds the function for the owner of a table, or drops all of them.
pub fn set_standby_functions(schema: &str, table: Option<&str>) -> String {
    let create =
        definer::create("%1$s(query text, given text[]) RETURNS SETOF record", "%2$L", &body("given"));
    permanent_functions(schema, &create, STANDBY_SUFFIX, table)
}

/// `wanted` is a table's quoted name, or empty for all tables.
fn permanent_functions(schema: &str, create: &str, suffix: &str, wanted: Option<&str>) -> String {
    format!(
        "SET LOCAL pgleap.schema = {}; SET LOCAL pgleap.wanted = {}; SET LOCAL pgleap.only_table = {}; \
         SET LOCAL pgleap.suffix = '{suffix}'; SET LOCAL session_replication_role = replica;\n{}",
        literal(&ident(schema)),
        wanted.is_some(),
        literal(wanted.unwrap_or_default()),
        include_str!("read_as.sql").replace("{create}", create).replace("{revoke_grants}", REVOKE_GRANTS)
    )
}

/// The statements that give the open transaction a function `pg_temp.NAME(query text, given text[])` of this role,
/// which returns records, and make it read-only. The caller has to roll back soon.
pub fn for_transaction(name: &'static str, role: &str, body: &'static str) -> String {
    format!("{}; SET TRANSACTION READ ONLY", definer::uncommitted(name, role, body))
}

/// The statements that give a role a function like that of [`for_transaction`], which standbys can use. `name` is quoted
/// and has its schema. The function has to be dropped soon, because it prevents `DROP ROLE`.
pub fn for_standbys(name: &str, role: &str, body: &'static str) -> String {
    let signature = format!("{name}(query text, given text[]) RETURNS SETOF record");
    let block = format!(
        "DECLARE name text := {}; owner regrole := {}; BEGIN EXECUTE replace({}, '{{oid}}', owner::oid::text); \
         {REVOKE_GRANTS}; EXECUTE format('REVOKE ALL ON FUNCTION %1$s(text, text[]) FROM PUBLIC; \
           ALTER FUNCTION %1$s(text, text[]) OWNER TO %2$s', name, owner); END",
        literal(name),
        literal(&ident(role)),
        definer::create(&signature, "{oid}", body)
    );
    format!("DO {}", literal(&block))
}

/// One snapshot of one table. A session whose reader is dropped without [`Reader::end`] must not be used again.
pub struct Reader<'a> {
    session: &'a Session,
    function: String,
    /// What a query names after FROM.
    pub relation: String,
}

impl<'a> Reader<'a> {
    /// Begins a transaction with these `SET LOCAL` statements.
    pub async fn begin(
        session: &'a Session,
        schema: &str,
        table: &str,
        settings: &str,
    ) -> Result<Self, Error> {
        let name = format!("{}.{}", ident(schema), ident(table));
        let create = create_function(
            "pgleap_read",
            &format!("(SELECT relowner FROM pg_class WHERE oid = to_regclass({}))", literal(&name)),
        );
        let begin = format!(
            "{create}; BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL row_security = off; {settings}"
        );
        session.batch_execute(&begin).await?;
        let mut relation = format!("ONLY {name}");
        let mut read_only = "SET TRANSACTION READ ONLY".to_owned();
        if let Some(owner) = session.query_typed(RESTRICTED_OWNER, &[(&name, Type::TEXT)]).await?.first() {
            // A view reads with the privileges of its owner. If a policy applies to a remote node's login, the query fails.
            read_only = format!(
                "{LOCAL_SETTINGS}; {ALLOW_VIEWS}; CREATE TEMPORARY VIEW pgleap_rows AS SELECT *, xmin, ctid \
                 FROM {relation}; \
                 GRANT SELECT ON pg_temp.pgleap_rows TO {}; SET LOCAL session_replication_role = origin; {read_only}",
                ident(owner.get(0))
            );
            relation = "pg_temp.pgleap_rows".to_owned();
        }
        session.batch_execute(&read_only).await?;
        Ok(Reader { session, function: "pg_temp.pgleap_read".to_owned(), relation })
    }

    /// As [`Reader::begin`], with a function of [`set_standby_functions`]. The caller has checked that `own_schema` is
    /// pgleap's. A query fails if the owner cannot read all rows.
    pub async fn begin_on_standby(
        session: &'a Session,
        own_schema: &str,
        quoted_table: &str,
        settings: &str,
    ) -> Result<Self, Error> {
        session
            .batch_execute(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {settings}"))
            .await?;
        let owner = "SELECT relowner FROM pg_class WHERE oid = to_regclass($1)";
        let owner: u32 = session.query_typed_one(owner, &[(&quoted_table, Type::TEXT)]).await?.get(0);
        let function = format!("{}.read_as_{owner}{STANDBY_SUFFIX}", ident(own_schema));
        Ok(Reader { session, function, relation: format!("ONLY {quoted_table}") })
    }

    /// Runs a query whose result has these column definitions. The values are its parameter `$1`, of type `text[]`.
    pub async fn query(&self, query: &str, columns: &str, values: &[&str]) -> Result<Vec<Row>, Error> {
        let call = format!("SELECT * FROM {}($1, $2) AS r({columns})", self.function);
        self.session.query_typed(&call, &[(&query, Type::TEXT), (&values, Type::TEXT_ARRAY)]).await
    }

    /// As [`Reader::query`], for a result of any size.
    pub async fn stream(&self, query: &str, columns: &str) -> Result<RowStream, Error> {
        let call = format!("SELECT * FROM {}($1, NULL) AS r({columns})", self.function);
        self.session.query_typed_raw(&call, [(query.to_owned(), Type::TEXT)]).await
    }

    /// Rolls back, which discards the settings and cursors that the owner's code may have left.
    pub async fn end(self) -> Result<(), Error> {
        self.session.forget_prepared();
        self.session.batch_execute("ROLLBACK").await
    }
}
