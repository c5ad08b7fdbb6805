//! Creates, finds and removes the event trigger that keeps published tables writable, in one database.
//! [`pgleap_common::statements::identity`] describes what the trigger does and why.

use std::time::Duration;

use pgleap_common::statements::ddl::Access;
use pgleap_common::statements::identity;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::report::Reporter;
use pgleap_system::wait::Wait;

use super::sql::Session;

/// How long to retry if a table is in use. Each attempt waits 100 ms for the lock: an exclusive lock that waits
/// longer would block all other sessions.
const LOCK_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two reports of the transactions that block the step.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the event trigger of this publication exists. One transaction creates it with everything that
/// belongs to it.
pub async fn is_kept(session: &Session, publication: &str) -> Result<bool> {
    let context = || format!("could not look up event trigger \"{publication}\"");
    let sql = "SELECT EXISTS (SELECT FROM pg_event_trigger WHERE evtname::text = $1)";
    Ok(session.query_one(sql, &[&publication]).await.with_context(context)?.get(0))
}

/// Whether any part of the event trigger exists, for example after an interrupted removal.
pub async fn is_there(session: &Session, publication: &str) -> Result<bool> {
    Ok(is_kept(session, publication).await? || has_schema(session, publication).await?)
}

async fn has_schema(session: &Session, publication: &str) -> Result<bool> {
    let schema = identity::schema(publication);
    let sql = "SELECT EXISTS (SELECT FROM pg_namespace \
          WHERE nspname::text = $1 AND obj_description(oid, 'pg_namespace') = $2 \
               AND pg_has_role(nspowner, session_user, 'USAGE'))";
    let row = session.query_one(sql, &[&schema, &identity::COMMENT]).await;
    Ok(row.with_context(|| format!("could not look up schema \"{schema}\""))?.get(0))
}

/// Creates the event trigger. Waits for transactions that changed tables before the trigger could see them,
/// and gives every table that needs one a usable replica identity. From then on the publication makes no
/// statement fail.
pub async fn keep(
    session: &Session,
    publication: &str,
    database: &str,
    limit: Duration,
    report: &Reporter,
) -> Result<()> {
    if !is_kept(session, publication).await? {
        let statements = Access::new(session.is_remote(), false)
            .adapt(&identity::create(session.version(), publication).join(";\n"));
        let created = session.batch_execute(&format!("BEGIN;\n{statements};\nCOMMIT")).await;
        if created.is_err() {
            let _ = session.batch_execute("ROLLBACK").await;
        }
        created.with_context(|| {
            format!("could not create event trigger \"{publication}\" in database \"{database}\"")
        })?;
    }
    wait_for_older_changes(session, database, limit, report).await?;
    let context =
        || format!("could not list the tables without a usable replica identity in database \"{database}\"");
    let sql = format!(
        "SELECT u.oid, u.nspname || '.' || u.relname FROM ({}) AS u JOIN pg_class c ON c.oid = u.oid \
         WHERE pg_has_role(relowner, 'USAGE') OR relowner NOT IN (SELECT oid FROM pg_roles WHERE rolsuper) ORDER BY 2",
        session.expand(identity::UNUSABLE)
    );
    let rows = session.query(&sql, &[]).await.with_context(context)?;
    let replace = identity::replace(publication);
    for row in &rows {
        let (oid, table): (u32, String) = (row.get(0), row.get(1));
        call_with_lock_retries(session, &replace, oid).await.map_err(|error| {
            error
                .with_code(Code::NoReplicaIdentity)
                .context(format!(
                    "could not change the replica identity of table {table} in database \"{database}\""
                ))
                .with_detail("UPDATE and DELETE would fail on this table once it is published.")
                .with_hint("Add a primary key, or wait until the table is not locked, then retry.")
        })?;
        report.log(
            "pgleap",
            format!("changed the replica identity of table {table} in database \"{database}\" for the duration of the operation"),
        );
    }
    Ok(())
}

/// Waits for transactions that changed tables before the event trigger existed. Their new tables are not
/// visible yet. The transactions hold exclusive locks until they end, which is how this function finds them.
pub async fn wait_for_older_changes(
    session: &Session,
    database: &str,
    limit: Duration,
    report: &Reporter,
) -> Result<()> {
    let context = || format!("could not list the transactions that change tables in database \"{database}\"");
    let sql = "SELECT DISTINCT coalesce(l.virtualtransaction, ''), CASE \
        WHEN l.pid IS NULL THEN 'a prepared transaction' \
                 ELSE 'process ' || l.pid || ' of ' || coalesce(a.usename, '?') \
                 || ' (' || coalesce(a.application_name, '') || ')' END \
               FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid \
               WHERE l.locktype = 'relation' AND l.mode = 'AccessExclusiveLock' AND l.granted \
                 AND l.pid IS DISTINCT FROM pg_backend_pid() \
                 AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    let transactions = async || -> Result<Vec<(String, String)>> {
        let rows = session.query(sql, &[]).await.with_context(context)?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    };
    let mut older = transactions().await?;
    let (wait, mut next_report) = (Wait::of(limit), Wait::of(REPORT_INTERVAL));
    while let Some((_, who)) = older.first() {
        if next_report.is_over() {
            report.log(
                "pgleap",
                format!("waiting for {who}, which has changed tables in database \"{database}\""),
            );
            next_report.restart();
        }
        if !wait.again().await {
            let message = format!(
                "{who} has changed tables in database \"{database}\" and is still open after {} s",
                limit.as_secs()
            );
            return Err(StepError::new(Code::UncapturedDdl, message)
                .with_detail(
                    "A table that this transaction creates could not be updated once it is published.",
                )
                .with_hint("Terminate the transaction or wait for it to finish, then retry."));
        }
        let now = transactions().await?;
        older.retain(|one| now.iter().any(|(transaction, _)| *transaction == one.0));
    }
    Ok(())
}

/// Removes the event trigger and restores the replica identities of the tables. Succeeds if there is no
/// trigger.
pub async fn let_go(session: &Session, publication: &str, database: &str, report: &Reporter) -> Result<()> {
    let context = || format!("could not drop event trigger \"{publication}\" in database \"{database}\"");
    session.batch_execute(&identity::drop_trigger(publication)).await.with_context(context)?;
    if !has_schema(session, publication).await? {
        return Ok(());
    }
    let give_back = identity::give_back(publication);
    for row in session.query(identity::REPLACED, &[]).await.with_context(context)? {
        let (oid, table): (u32, String) = (row.get(0), row.get(1));
        call_with_lock_retries(session, &give_back, oid).await.map_err(|error| {
            error
                .with_code(Code::ReplicaIdentityNotRestored)
                .context(format!(
                    "could not restore the replica identity of table {table} in database \"{database}\""
                ))
                .with_hint("Retry when the table is not in use.")
        })?;
        report.log(
            "pgleap",
            format!("restored the replica identity of table {table} in database \"{database}\""),
        );
    }
    session.batch_execute(&identity::drop_schema(publication)).await.with_context(context)
}

/// Calls a function that needs an exclusive lock on a table. Retries while other sessions use the table.
async fn call_with_lock_retries(session: &Session, call: &str, table: u32) -> Result<()> {
    let wait = Wait::of(LOCK_RETRY_TIMEOUT);
    loop {
        match session.execute(call, &[&table]).await {
            Err(error)
                if error.code() == Some(&tokio_postgres::error::SqlState::LOCK_NOT_AVAILABLE)
                    && wait.again().await => {}
            done => return done.map(drop).map_err(|error| StepError::from_error(&error)),
        }
    }
}
