//! Writes some rows of the old cluster into the scratch cluster, in which the schema was restored. That finds
//! functions of indexes, constraints and generated columns that fail where replication and `ANALYZE` call
//! them: with the new major, and with an empty `search_path`.
//!
//! The rows are written as the table's owner, in a transaction that is rolled back.

use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::{run_as, upstream};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::error::DbError;

use super::scratch::Scratch;

/// Rows of each table.
const MAX_ROWS: usize = 20;
/// The most text to read of each table.
const MAX_BYTES: u64 = 200_000;
/// Tables of each database.
const MAX_TABLES: i64 = 1000;

/// Tables in which functions that are not PostgreSQL's run whenever a row is written, with what calls them.
const TABLES_WITH_FUNCTIONS: &str = "\
WITH calls AS (
  SELECT d.refobjid AS function, c.conrelid AS relation, format('constraint %I', c.conname) AS what
  FROM pg_depend d JOIN pg_constraint c ON c.oid = d.objid AND c.contype = 'c' AND c.conrelid <> 0
  WHERE d.classid = 'pg_constraint'::regclass AND d.refclassid = 'pg_proc'::regclass
  UNION SELECT d.refobjid, i.indrelid, format('index %I', x.relname)
  FROM pg_depend d JOIN pg_index i ON i.indexrelid = d.objid JOIN pg_class x ON x.oid = i.indexrelid
  WHERE d.classid = 'pg_class'::regclass AND d.refclassid = 'pg_proc'::regclass
  UNION SELECT d.refobjid, a.attrelid, format('generated column %I', a.attname)
  FROM pg_depend d JOIN pg_attrdef f ON f.oid = d.objid
  JOIN pg_attribute a ON a.attrelid = f.adrelid AND a.attnum = f.adnum AND a.attgenerated <> ''
  WHERE d.classid = 'pg_attrdef'::regclass AND d.refclassid = 'pg_proc'::regclass)
SELECT format('%I.%I', n.nspname, c.relname), pg_get_userbyid(c.relowner)::text, string_agg(DISTINCT u.what, ', '),
       ARRAY(SELECT a.attname::text FROM pg_attribute a
             WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' \
             ORDER BY a.attnum),
       ARRAY(SELECT format_type(a.atttypid, a.atttypmod) FROM pg_attribute a
             WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' ORDER BY a.attnum)
FROM calls u JOIN pg_class c ON c.oid = u.relation AND c.relkind = 'r' AND c.relpersistence = 'p'
JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE u.function >= 16384 GROUP BY c.oid, n.nspname, c.relname, c.relowner ORDER BY 1 LIMIT $1";

struct Table {
    name: String,
    owner: String,
    /// The indexes, constraints and columns that call functions.
    callers: String,
    columns: Vec<String>,
    types: Vec<String>,
}

impl Table {
    fn column_list(&self) -> String {
        self.columns.iter().map(|column| ident(column)).collect::<Vec<_>>().join(", ")
    }
}

type Rows = Vec<Vec<Option<String>>>;

/// Tries the tables of one database. Returns a sentence for each one whose rows cannot be written.
pub async fn failures(
    cx: &Context,
    (node, upstream): (&Node, &Conninfo),
    scratch: &Scratch,
    database: &str,
) -> Result<Vec<String>> {
    let session = sql::connect(&scratch.node, database).await?;
    let context = || format!("could not look up functions in database \"{database}\"");
    let rows = session.query(TABLES_WITH_FUNCTIONS, &[&MAX_TABLES]).await.with_context(context)?;
    let table = |row: &tokio_postgres::Row| Table {
        name: row.get(0),
        owner: row.get(1),
        callers: row.get(2),
        columns: row.get(3),
        types: row.get(4),
    };
    let tables: Vec<Table> = rows.iter().map(table).filter(|table| !table.columns.is_empty()).collect();
    let mut failures = Vec::new();
    for table in &tables {
        let source = format!("{} ({})", table.name, table.column_list());
        match upstream::first_rows((node, upstream, database), &source, MAX_BYTES).await {
            Ok(rows) => failures.extend(write(&session, table, &rows).await.with_context(context)?),
            Err(error) => {
                cx.report.log("pgleap", format!("skipping the sample rows of table {}: {error}", table.name))
            }
        }
    }
    Ok(failures)
}

/// Why rows of the table cannot be written. `None` if they can, or if the sample itself may be the cause.
async fn write(
    session: &Session,
    table: &Table,
    rows: &Rows,
) -> std::result::Result<Option<String>, tokio_postgres::Error> {
    let value = |(at, kind): (usize, &String)| format!("$1[{}]::{kind}", at + 1);
    let values: Vec<String> = table.types.iter().enumerate().map(value).collect();
    let insert = format!(
        "INSERT INTO {} ({}) OVERRIDING SYSTEM VALUE VALUES ({}) RETURNING ''::text",
        table.name,
        table.column_list(),
        values.join(", ")
    );
    // Foreign keys and triggers see the other tables, which are empty here.
    session.batch_execute("BEGIN; SET LOCAL session_replication_role = replica").await?;
    let rows = rows.iter().take(MAX_ROWS).map(|row| row.iter().map(Option::as_deref).collect());
    let written = run_as::write::try_run(session, &table.owner, &insert, rows).await;
    session.batch_execute("ROLLBACK").await?;
    let Err(error) = written else { return Ok(None) };
    Ok(error.as_db_error().filter(|error| is_lookup(error.code().code())).map(|error| describe(table, error)))
}

/// Whether the server did not find something by its name: a function, table, column, type, schema or
/// dictionary, or a file. Other errors may come from the sample, as of a check that reads another table.
fn is_lookup(code: &str) -> bool {
    ["42883", "42P01", "42704", "42703", "3F000", "58P01", "F0000"].contains(&code)
}

fn describe(table: &Table, error: &DbError) -> String {
    let place = error.where_().and_then(|place| place.lines().next()).unwrap_or_default();
    let place = if place.is_empty() { String::new() } else { format!(" in {place}") };
    format!("{}{place}, for {} of {}", error.message(), table.callers, table.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_caused_by_the_sample_are_not_failures() {
        assert!(is_lookup("42883") && is_lookup("3F000"));
        assert!(["23514", "P0001", "22008", "42501", "23505"].iter().all(|code| !is_lookup(code)));
    }
}
