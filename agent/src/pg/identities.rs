//! Creates, finds and removes the event trigger that keeps published tables writable, in one database.
//! [`pgleap_common::statements::identity`] describes what the trigger does and why.

use std::time::Duration;

use pgleap_common::statements::identity;

use super::sql::Session;
use crate::error::{Code, Result, StepError, WithContext};
use crate::reporting::report::Reporter;
use crate::wait::Wait;

/// How long to try again if a table is in use. Each try waits 100 ms for the lock: an exclusive lock that
/// waits longer would hold up everybody.
const TRIES: Duration = Duration::from_secs(60);
/// How often the report says which transactions are in the way.
const TELL: Duration = Duration::from_secs(5);

/// Whether the event trigger of this publication exists. One transaction creates it with everything that
/// belongs to it.
///
/// # Errors
/// When the server does not answer.
pub async fn is_kept(session: &Session, publication: &str) -> Result<bool> {
    let doing = || format!("looking for event trigger {publication}");
    let sql = "SELECT EXISTS (SELECT FROM pg_event_trigger WHERE evtname::text = $1)";
    Ok(session.query_one(sql, &[&publication]).await.with_context(doing)?.get(0))
}

/// Whether any part of the event trigger exists, for example after an interrupted removal.
///
/// # Errors
/// When the server does not answer.
pub async fn is_there(session: &Session, publication: &str) -> Result<bool> {
    Ok(is_kept(session, publication).await? || has_schema(session, publication).await?)
}

async fn has_schema(session: &Session, publication: &str) -> Result<bool> {
    let schema = identity::schema(publication);
    let sql = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname::text = $1 AND obj_description(oid, 'pg_namespace') = $2)";
    let row = session.query_one(sql, &[&schema, &identity::COMMENT]).await;
    Ok(row.with_context(|| format!("looking for schema {schema}"))?.get(0))
}

/// Creates the event trigger. Waits for transactions that changed tables before the trigger could see them,
/// and gives every table that needs one a usable replica identity. From then on the publication makes no
/// statement fail.
///
/// # Errors
/// When such a transaction does not end in time, or a table cannot have a usable identity.
pub async fn keep(
    session: &Session,
    publication: &str,
    database: &str,
    limit: Duration,
    report: &Reporter,
) -> Result<()> {
    if !is_kept(session, publication).await? {
        let statements = identity::create(publication).join(";\n");
        let made = session.batch_execute(&format!("BEGIN;\n{statements};\nCOMMIT")).await;
        if made.is_err() {
            let _ = session.batch_execute("ROLLBACK").await;
        }
        made.with_context(|| format!("making event trigger {publication} in database \"{database}\""))?;
    }
    wait_for_older_changes(session, database, limit, report).await?;
    let doing = || format!("looking for tables without a usable replica identity in database \"{database}\"");
    let sql =
        format!("SELECT u.oid, u.nspname || '.' || u.relname FROM ({}) AS u ORDER BY 2", identity::UNUSABLE);
    let rows = session.query(&sql, &[]).await.with_context(doing)?;
    let replace = identity::replace(publication);
    for row in &rows {
        let (oid, table): (u32, String) = (row.get(0), row.get(1));
        patiently(session, &replace, oid).await.map_err(|error| {
            StepError::new(Code::NoReplicaIdentity, format!(
                "UPDATE and DELETE would fail in table {table} of database \"{database}\" once it is published, and it cannot get \
                 another replica identity: {}; add a primary key, or wait until nobody holds it, then retry",
                error.message
            ))
        })?;
        report.log(
            "pgleap",
            format!("table {table} of database \"{database}\" has another replica identity while the operation lasts"),
        );
    }
    Ok(())
}

/// Waits for transactions that changed tables before the event trigger existed. Their new tables are not
/// visible yet. The transactions hold exclusive locks until they end, which is how this function finds them.
///
/// # Errors
/// When such a transaction does not end in time.
pub async fn wait_for_older_changes(
    session: &Session,
    database: &str,
    limit: Duration,
    report: &Reporter,
) -> Result<()> {
    let doing = || format!("looking for transactions that change tables of database \"{database}\"");
    let sql = "SELECT DISTINCT coalesce(l.virtualtransaction, ''), CASE WHEN l.pid IS NULL THEN 'a prepared transaction' \
                 ELSE 'process ' || l.pid || ' of ' || coalesce(a.usename, '?') || ' (' || coalesce(a.application_name, '') || ')' END \
               FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid \
               WHERE l.locktype = 'relation' AND l.mode = 'AccessExclusiveLock' AND l.granted \
                 AND l.pid IS DISTINCT FROM pg_backend_pid() \
                 AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    let look = async || -> Result<Vec<(String, String)>> {
        let rows = session.query(sql, &[]).await.with_context(doing)?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    };
    let mut older = look().await?;
    let (wait, mut told) = (Wait::of(limit), Wait::of(TELL));
    while let Some((_, who)) = older.first() {
        if told.is_over() {
            report.log(
                "pgleap",
                format!("waiting for {who}, which has changed tables of database \"{database}\""),
            );
            told.restart();
        }
        if !wait.again().await {
            return Err(StepError::new(
                Code::UncapturedDdl,
                format!(
                    "{who} has changed tables of database \"{database}\" and is still open after {} s: a table that it makes could not be \
                 updated once it is published; end that transaction or wait for it, then retry",
                    limit.as_secs()
                ),
            ));
        }
        let now = look().await?;
        older.retain(|one| now.iter().any(|(transaction, _)| *transaction == one.0));
    }
    Ok(())
}

/// Removes the event trigger and restores the replica identities of the tables. Succeeds if there is no
/// trigger, since older agents created none.
///
/// # Errors
/// When the server refuses, or a table stays in use.
pub async fn let_go(session: &Session, publication: &str, database: &str, report: &Reporter) -> Result<()> {
    let doing = || format!("removing event trigger {publication} from database \"{database}\"");
    session.batch_execute(&identity::drop_trigger(publication)).await.with_context(doing)?;
    if !has_schema(session, publication).await? {
        return Ok(());
    }
    let give_back = identity::give_back(publication);
    for row in session.query(identity::REPLACED, &[]).await.with_context(doing)? {
        let (oid, table): (u32, String) = (row.get(0), row.get(1));
        patiently(session, &give_back, oid).await.map_err(|error| {
            StepError::new(Code::ReplicaIdentityNotRestored, format!(
                "table {table} of database \"{database}\" does not get its replica identity back: {}; retry when it is not in use",
                error.message
            ))
        })?;
        report
            .log("pgleap", format!("table {table} of database \"{database}\" has its replica identity back"));
    }
    session.batch_execute(&identity::drop_schema(publication)).await.with_context(doing)
}

/// Calls a function that needs an exclusive lock on a table. Tries again while others use the table.
async fn patiently(session: &Session, call: &str, table: u32) -> Result<()> {
    let wait = Wait::of(TRIES);
    loop {
        match session.execute(call, &[&table]).await {
            Err(error)
                if error.code() == Some(&tokio_postgres::error::SqlState::LOCK_NOT_AVAILABLE)
                    && wait.again().await => {}
            done => return done.map(drop).with_context(|| "changing it"),
        }
    }
}
