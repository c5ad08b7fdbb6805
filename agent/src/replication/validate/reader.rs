//! Reads a table as its owner.
//!
//! To plan any query, PostgreSQL evaluates constant function calls in the expressions of the table's indexes and
//! statistics, as the current user. So queries run in a SECURITY DEFINER function, where the role cannot be changed,
//! and in a read-only transaction that is rolled back. Unlike [`pgleap_postgres::as_owner`], this writes only when a session
//! turns to another owner's table.

use pgleap_postgres::sql::{Session, ident, literal};
use tokio_postgres::types::Type;
use tokio_postgres::{Error, Row};

/// The function's owner is set in the catalog, because a recorded dependency would make DROP ROLE fail; see
/// `drop_unused_readers` in `owners.sql`. REVOKE removes the dependencies of privileges.
/// Members of `pg_read_all_data` can use this session's temporary schema. So only the bootstrap superuser (10) gets
/// EXECUTE, and what a previous owner may have altered is reset.
const PREPARE: &str = "DECLARE owner oid := OWNER; grantee regrole; \
    acl aclitem[] := ARRAY[makeaclitem(10::oid, 10::oid, 'EXECUTE', false)]; BEGIN \
    IF owner IS NULL THEN RAISE undefined_table USING MESSAGE = 'the table is not there: it was dropped meanwhile'; \
    END IF; \
    IF to_regproc('pg_temp.pgleap_read') IS NULL THEN \
      CREATE FUNCTION pg_temp.pgleap_read(query text, \
        given text[]) RETURNS SETOF record LANGUAGE plpgsql SECURITY DEFINER \
      AS BODY; \
    END IF; \
    FOR grantee IN SELECT DISTINCT a.grantee FROM pg_proc, aclexplode(nullif(proacl, '{}')) AS a \
      WHERE oid = to_regproc('pg_temp.pgleap_read') AND a.grantee NOT IN (0, 10) \
    LOOP EXECUTE format('REVOKE ALL ON FUNCTION pg_temp.pgleap_read FROM %s CASCADE', grantee); END LOOP; \
    UPDATE pg_proc SET proowner = owner, proacl = acl, prosecdef = true, proconfig = NULL \
    WHERE oid = to_regproc('pg_temp.pgleap_read') \
      AND (proowner = owner AND proacl = acl AND prosecdef AND proconfig IS NULL) IS NOT TRUE; END";

/// The owner may alter the function from another session at any time. So it runs only in a superuser's session, and only
/// as its owner, which together prove that it still is SECURITY DEFINER. The owner may also have set `search_path`.
const BODY: &str = "BEGIN \
    IF pg_catalog.current_setting('is_superuser') OPERATOR(pg_catalog.<>) 'on' OR NOT EXISTS (SELECT \
      FROM pg_catalog.pg_proc \
      WHERE proname OPERATOR(pg_catalog.=) 'pgleap_read' \
        AND pronamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() \
        AND pg_catalog.pg_get_userbyid(proowner) OPERATOR(pg_catalog.=) CURRENT_USER) \
    THEN RAISE insufficient_privilege USING MESSAGE = 'function pgleap_read was altered, \
    or called from another session'; END IF; \
    RETURN QUERY EXECUTE query USING given; END";

/// Keeps users' event triggers from firing, and the commit from waiting for a standby.
const LOCAL_SETTINGS: &str =
    "SET LOCAL session_replication_role = replica; SET LOCAL synchronous_commit = off";

/// The table's owner, if it cannot read all rows.
const RESTRICTED_OWNER: &str = "SELECT rolname::text FROM pg_class c JOIN pg_roles r ON r.oid = relowner \
    WHERE c.oid = to_regclass($1) \
    AND NOT (has_table_privilege(r.oid, c.oid, 'SELECT') AND has_schema_privilege(r.oid, relnamespace, 'USAGE') \
      AND (rolsuper OR rolbypassrls OR NOT (relrowsecurity AND relforcerowsecurity)))";

/// Undoes [`pgleap_postgres::sql::NO_VIEWS`]. The functions of a view would not run as superuser here.
const ALLOW_VIEWS: &str = "SELECT set_config(name, 'foreign-table', true) FROM pg_settings \
    WHERE name = 'restrict_nonsystem_relation_kind'";

/// The transaction that creates the temporary function under this name. `owner` is an expression for its owner's OID.
pub(crate) fn create_function(name: &str, owner: &str) -> String {
    let block =
        PREPARE.replace("BODY", &literal(BODY)).replace("pgleap_read", name).replacen("OWNER", owner, 1);
    format!("BEGIN; {LOCAL_SETTINGS}; DO {}; COMMIT", literal(&block))
}

/// One snapshot of one table. A session whose reader is dropped without [`Reader::end`] must not be used again.
pub struct Reader<'a> {
    session: &'a Session,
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
        let begin = format!("{create}; BEGIN ISOLATION LEVEL REPEATABLE READ; {settings}");
        session.batch_execute(&begin).await?;
        let mut relation = format!("ONLY {name}");
        let mut read_only = "SET TRANSACTION READ ONLY".to_owned();
        if let Some(owner) = session.query_typed(RESTRICTED_OWNER, &[(&name, Type::TEXT)]).await?.first() {
            // A view reads with the privileges of its owner, the superuser.
            read_only = format!(
                "{LOCAL_SETTINGS}; {ALLOW_VIEWS}; CREATE TEMPORARY VIEW pgleap_rows AS SELECT *, xmin, ctid \
                 FROM {relation}; \
                 GRANT SELECT ON pg_temp.pgleap_rows TO {}; SET LOCAL session_replication_role = origin; {read_only}",
                ident(owner.get(0))
            );
            relation = "pg_temp.pgleap_rows".to_owned();
        }
        session.batch_execute(&read_only).await?;
        Ok(Reader { session, relation })
    }

    /// Runs a query whose result has these column definitions. The values are its parameter `$1`, of type `text[]`.
    pub async fn query(&self, query: &str, columns: &str, values: &[&str]) -> Result<Vec<Row>, Error> {
        let call = format!("SELECT * FROM pg_temp.pgleap_read($1, $2) AS r({columns})");
        self.session.query_typed(&call, &[(&query, Type::TEXT), (&values, Type::TEXT_ARRAY)]).await
    }

    /// Rolls back, which discards the settings and cursors that the owner's code may have left.
    pub async fn end(self) -> Result<(), Error> {
        self.session.forget_prepared();
        self.session.batch_execute("ROLLBACK").await
    }
}
