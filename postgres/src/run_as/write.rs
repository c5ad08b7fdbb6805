//! Runs a statement on a user's table for many rows, as the table's owner. The owner cannot regain superuser
//! privileges meanwhile.
//!
//! The sandbox cannot do this: it returns no rows, and refuses triggers that are deferred or use temporary tables.
//!
//! The owner's code must not leave anything in the session that the superuser runs later: see [`BODY`] and
//! [`CLEAN_UP`].

use pgleap_system::error::{Result, WithContext};

use super::definer;
use crate::sql::Session;

/// Each row arrives as the text of an array, which the statement uses as `$1`.
///
/// Deferred triggers run at once, because at the commit they would run as the superuser. Such a trigger can defer
/// another one, which takes a write. So a second round must write nothing: its subtransaction must not get a
/// transaction ID. All names are qualified, because the owner's code can change `search_path`.
const BODY: &str = "DECLARE one pg_catalog.text; held pg_catalog.int8; BEGIN \
    FOREACH one IN ARRAY given LOOP RETURN QUERY EXECUTE query USING one::pg_catalog.text[]; END LOOP; \
    SET CONSTRAINTS ALL IMMEDIATE; \
    held := (XIDS); \
    BEGIN \
        SET CONSTRAINTS ALL IMMEDIATE; \
        IF held OPERATOR(pg_catalog.<>) (XIDS) THEN RAISE 'a deferred trigger keeps deferring other triggers'; END IF; \
    EXCEPTION WHEN raise_exception THEN RAISE; END; END";

/// Counts the transaction IDs of the open transaction and subtransactions.
const XIDS: &str = "SELECT pg_catalog.count(l.transactionid) FROM pg_catalog.pg_lock_status() l \
    WHERE l.pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()";

/// The query of a cursor `WITH HOLD` runs at the commit. Temporary tables and types hide those of the catalog, and
/// a `SET` outlasts the function.
const CLEAN_UP: &str = "CLOSE ALL; DISCARD TEMP; SET search_path = ''";

/// Runs the statement for each row, in the open transaction. Returns the values of its only column, which is text.
/// Closes all cursors of the session and drops its temporary objects.
pub async fn run(
    session: &Session,
    owner: &str,
    statement: &str,
    rows: impl Iterator<Item = Vec<Option<&str>>>,
) -> Result<Vec<String>> {
    let values = try_run(session, owner, statement, rows).await;
    values.with_context(|| format!("could not run a statement as role \"{owner}\""))
}

/// As [`run`], for callers that tell the server's errors apart.
pub async fn try_run(
    session: &Session,
    owner: &str,
    statement: &str,
    rows: impl Iterator<Item = Vec<Option<&str>>>,
) -> std::result::Result<Vec<String>, tokio_postgres::Error> {
    let rows: Vec<String> = rows.map(|values| array(&values)).collect();
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let create = definer::uncommitted("pgleap_write", owner, &BODY.replace("XIDS", XIDS));
    let create = format!("{create}; ALTER FUNCTION pg_temp.pgleap_write(text, text[]) SET search_path = ''");
    session.batch_execute(&create).await?;
    session.forget_prepared();
    let call = "SELECT * FROM pg_temp.pgleap_write($1, $2) AS r(value text)";
    let results = session.query(call, &[&statement, &rows]).await?;
    session
        .batch_execute(&format!("{CLEAN_UP}; SET client_encoding = '{}'", session.client_encoding()))
        .await?;
    Ok(results.iter().map(|row| row.get(0)).collect())
}

/// A one-dimensional array, as the server reads it.
fn array(values: &[Option<&str>]) -> String {
    let value = |value: &Option<&str>| match value {
        None => "NULL".to_owned(),
        Some(text) => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
    };
    format!("{{{}}}", values.iter().map(value).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    #[test]
    fn values_are_quoted_and_null_is_not() {
        let values = [Some("NULL"), None, Some(""), Some(r#"a "b" \ {c},"#)];
        assert_eq!(super::array(&values), r#"{"NULL",NULL,"","a \"b\" \\ {c},"}"#);
    }
}
