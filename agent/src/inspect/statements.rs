//! The most expensive statements of `pg_stat_statements`, with this server's plan for each. They are planned and
//! not run.
//!
//! Planning calls functions of users. So it happens as the role that ran the statement, in a function from which
//! superuser privileges cannot be regained, and in a read-only transaction that is rolled back.

use std::collections::HashMap;
use std::time::Instant;

use pgleap_postgres::run_as::read;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::agent::{PlannedStatement, Statement, StatementsReply, StatementsRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio_postgres::Row;

/// Where the extension `pg_stat_statements` is: one place shows the statements of all databases.
struct Statistics {
    session: Session,
    schema: String,
}

/// Statements that have plans. The text of others cannot be prepared.
const PLANNED: &str = r"^\s*(select|insert|update|delete|merge|with|values|table)\M";

/// Plans a statement for any parameters, and returns the plan as JSON. `pg_stat_statements` has `date $1` where the
/// statement had a constant: no grammar reads that. `given` has a name for the statement, and its arguments.
const PLAN: &str = r"DECLARE plan json; BEGIN
    EXECUTE 'PREPARE ' || given[1] || ' AS ' || regexp_replace(query,
        '\m(timestamp with(?:out)? time zone|date|interval|timestamptz|timestamp|timetz|time)\s+(\$\d+)',
        'CAST(\2 AS \1)', 'gi');
    EXECUTE 'EXPLAIN (FORMAT JSON, VERBOSE) EXECUTE ' || given[1] || given[2] INTO plan;
    RETURN QUERY SELECT plan::pg_catalog.text; END";

/// The `search_path` with which a role works in this database: its own one there, its own one, the database's, the
/// server's.
const SEARCH_PATH: &str = "\
SELECT coalesce((SELECT substr(setting, length('search_path=') + 1) \
  FROM pg_db_role_setting, unnest(setconfig) AS setting
                 WHERE setting LIKE 'search_path=%' AND setdatabase IN (0, d.oid) AND setrole IN (0, r.oid)
                 ORDER BY setrole <> 0 DESC, setdatabase <> 0 DESC LIMIT 1),
                (SELECT reset_val FROM pg_settings WHERE name = 'search_path'))
FROM pg_database d, pg_roles r WHERE d.datname = current_database() AND r.rolname::text = $1";

/// Returns the plans of the request's statements, or of the `top` most expensive ones if there are none.
pub async fn read(request: &StatementsRequest) -> Result<StatementsReply> {
    let node = pgleap_system::error::required(&request.node, "node")?;
    let seconds = if request.sql.is_empty() { 0.0 } else { run(node, request).await? };
    let extension = statistics(node).await?;
    let statements = match (&extension, request.statements.is_empty()) {
        (Some(extension), true) => top(extension, request.top).await?,
        (None, true) => {
            return Err(StepError::unspecified(format!(
                "extension pg_stat_statements is not installed in any database of node {}",
                node.name
            ))
            .with_detail("It is needed to find the most expensive statements.")
            .with_hint(
                "Add it to shared_preload_libraries, run CREATE EXTENSION pg_stat_statements, and let the \
                 applications run for a while.",
            ));
        }
        (extension, false) => {
            let times = match extension {
                Some(extension) => times(extension).await?,
                None => HashMap::new(),
            };
            let known = |statement: &Statement| {
                let (calls, mean_ms) = times.get(&key(statement)).copied().unwrap_or_default();
                PlannedStatement { statement: Some(statement.clone()), calls, mean_ms, ..Default::default() }
            };
            request.statements.iter().map(known).collect()
        }
    };
    let mut sessions: HashMap<String, Session> = HashMap::new();
    let mut planned = Vec::new();
    for (number, mut one) in statements.into_iter().enumerate() {
        let statement = one.statement.clone().unwrap_or_default();
        if !sessions.contains_key(&statement.database) {
            let session = sql::connect(node, &statement.database).await?;
            sessions.insert(statement.database.clone(), session);
        }
        if let Some(session) = sessions.get(&statement.database) {
            match plan(session, &statement, number).await {
                Ok(plan) => one.plan = plan,
                Err(error) => {
                    let message = error.as_db_error().map(|report| report.message().to_owned());
                    one.problem = message.unwrap_or_else(|| error.to_string());
                }
            }
        }
        planned.push(one);
    }
    Ok(StatementsReply { statements: planned, seconds })
}

/// Runs the request's SQL in one transaction that may not write. Returns how long it took.
async fn run(node: &Node, request: &StatementsRequest) -> Result<f64> {
    let session = sql::connect(node, &request.database).await?;
    let context =
        || format!("could not run the given SQL in database \"{}\" of node {}", request.database, node.name);
    let role = if request.role.is_empty() { &node.superuser } else { &request.role };
    // The text may end this transaction and begin others.
    session
        .batch_execute("SET default_transaction_read_only = on; BEGIN READ ONLY")
        .await
        .with_context(context)?;
    work_as(&session, role).await.with_context(context)?;
    let what = if node.is_remote() { "ROLE" } else { "SESSION AUTHORIZATION" };
    let authorization = format!("SET LOCAL {what} {}", ident(role));
    session.batch_execute(&authorization).await.with_context(context)?;
    let started = Instant::now();
    session.batch_execute(&request.sql).await.with_context(context)?;
    let seconds = started.elapsed().as_secs_f64();
    session.batch_execute("ROLLBACK").await.with_context(context)?;
    Ok(seconds)
}

/// Takes the `search_path` of a role until the transaction ends. It is a user's text, and no part of a statement.
async fn work_as(session: &Session, role: &str) -> std::result::Result<(), tokio_postgres::Error> {
    let row = session.query_opt(SEARCH_PATH, &[&role]).await?;
    let path = row.and_then(|row| row.get::<_, Option<String>>(0)).unwrap_or_default();
    session.execute("SELECT set_config('search_path', $1, true)", &[&path]).await.map(|_| ())
}

async fn statistics(node: &Node) -> Result<Option<Statistics>> {
    let any = sql::connect_any(node).await?;
    let databases = concat!(
        "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT ",
        pgleap_postgres::is_providers_database!(),
        " ORDER BY datname <> 'postgres', datname"
    );
    let databases = any.query(databases, &[]).await.with_context(|| "could not list databases")?;
    for database in databases.iter().map(|row| row.get::<_, String>(0)) {
        let session = sql::connect(node, &database).await?;
        let place = "SELECT n.nspname::text FROM pg_extension e JOIN pg_namespace n ON n.oid = e.extnamespace \
                     WHERE e.extname = 'pg_stat_statements'";
        let place =
            session.query_opt(place, &[]).await.with_context(|| "could not look up pg_stat_statements")?;
        if let Some(row) = place {
            return Ok(Some(Statistics { schema: row.get(0), session }));
        }
    }
    Ok(None)
}

/// The statements of all clients, with what is added to the end of the query.
async fn query(statistics: &Statistics, end: &str) -> Result<Vec<PlannedStatement>> {
    let sql = format!(
        "SELECT d.datname::text, r.rolname::text, s.query, s.calls::float8, mean_ms \
         FROM {}.pg_stat_statements s JOIN pg_database d ON d.oid = s.dbid JOIN pg_roles r ON r.oid = s.userid, \
           float8(coalesce(to_jsonb(s) ->> 'mean_exec_time', to_jsonb(s) ->> 'mean_time')) AS mean_ms \
         WHERE s.query ~* {} AND d.datallowconn AND NOT {} {end}",
        ident(&statistics.schema),
        literal(PLANNED),
        pgleap_postgres::is_providers_database!()
    );
    let rows = statistics.session.query(&sql, &[]).await;
    let rows = rows.with_context(|| "could not read pg_stat_statements")?;
    let one = |row: &Row| PlannedStatement {
        statement: Some(Statement { database: row.get(0), role: row.get(1), text: row.get(2) }),
        calls: row.get(3),
        mean_ms: row.get(4),
        ..Default::default()
    };
    Ok(rows.iter().map(one).collect())
}

async fn top(statistics: &Statistics, most: u32) -> Result<Vec<PlannedStatement>> {
    // Statements about the catalogs come from tools.
    let end = format!("AND s.query !~* 'pg_catalog|pg_stat' ORDER BY s.calls * mean_ms DESC LIMIT {most}");
    query(statistics, &end).await
}

type Key = (String, String, String);

fn key(statement: &Statement) -> Key {
    (statement.database.clone(), statement.role.clone(), statement.text.clone())
}

/// Calls and mean time of every statement.
async fn times(statistics: &Statistics) -> Result<HashMap<Key, (f64, f64)>> {
    let all = query(statistics, "").await?.into_iter();
    Ok(all.filter_map(|one| Some((key(one.statement.as_ref()?), (one.calls, one.mean_ms)))).collect())
}

async fn plan(
    session: &Session,
    statement: &Statement,
    number: usize,
) -> std::result::Result<String, tokio_postgres::Error> {
    let create = format!(
        "BEGIN; SET LOCAL lock_timeout = '1s'; SET LOCAL statement_timeout = '10s'; {}; {}",
        session.expand("@generic_plans(SET LOCAL)"),
        read::for_transaction("pgleap_plan", &statement.role, PLAN)
    );
    // A prepared statement outlives its transaction.
    let name = format!("pgleap_statement_{number}");
    let planned = async {
        session.batch_execute(&create).await?;
        work_as(session, &statement.role).await?;
        let call = "SELECT * FROM pg_temp.pgleap_plan($1, $2) AS r(plan pg_catalog.text)";
        let given = vec![name, nulls(parameters(&statement.text))];
        session.query_one(call, &[&statement.text, &given]).await
    };
    let planned = planned.await.map(|row| row.get(0));
    session.batch_execute("ROLLBACK").await?;
    planned
}

/// The highest number of a parameter (`$1`) in the text of a statement.
fn parameters(text: &str) -> usize {
    let numbers = text.split('$').skip(1).map(|rest| {
        let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        rest[..end].parse().unwrap_or(0)
    });
    numbers.max().unwrap_or(0)
}

fn nulls(count: usize) -> String {
    if count == 0 { String::new() } else { format!("({})", vec!["NULL"; count].join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_parameter_gets_a_value() {
        assert_eq!(parameters("SELECT 1"), 0);
        assert_eq!(parameters("SELECT $2, $10::text || '$' WHERE a=$1"), 10);
        assert_eq!(nulls(0), "");
        assert_eq!(nulls(3), "(NULL, NULL, NULL)");
    }
}
