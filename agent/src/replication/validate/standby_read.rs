//! What a primary and its standby do so that the standby can serve a read of [`super::standbys`].

use std::time::Duration;

use pgleap_postgres::ddl;
use pgleap_postgres::lease::lease;
use pgleap_postgres::run_as::read::set_standby_functions;
use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{HashRowsRequest, StandbyRead};
use pgleap_system::error::{Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use tokio::sync::Mutex;

/// A standby that lags more is not used.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);

/// Concurrent reads would create the same role.
static CHANGING: Mutex<()> = Mutex::const_new(());

/// On the primary: adds the function for a table, or drops all functions of the database.
pub async fn set_functions(request: &HashRowsRequest, read: &StandbyRead, table: Option<&str>) -> Result<()> {
    let _changing = CHANGING.lock().await;
    let session = lease(required(&request.node, "node")?, &request.database).await?;
    check_schema(&session, read).await?;
    let sql = format!(
        "BEGIN; SET LOCAL lock_timeout = '5s'; SET LOCAL synchronous_commit = local; {}; COMMIT",
        set_standby_functions(&read.schema, table)
    );
    session
        .batch_execute(&sql)
        .await
        .with_context(|| "could not change the functions for reads on standbys")?;
    session.release();
    Ok(())
}

/// On the standby: waits until it has everything that a read on the primary would have seen.
pub async fn wait_for_replay(session: &Session, read: &StandbyRead) -> Result<()> {
    let sql =
        format!("SELECT WHERE pg_is_in_recovery() AND pg_last_wal_replay_lsn() >= '{}'", Lsn(read.min_lsn));
    let wait = Wait::quick(REPLAY_TIMEOUT);
    while session.query_typed(&sql, &[]).await.with_context(|| "could not read the WAL position")?.is_empty()
    {
        if !wait.again().await {
            return Err(StepError::unspecified("the node lags, or is not a standby"));
        }
    }
    check_schema(session, read).await
}

/// The caller names the schema, and a superuser calls its functions.
async fn check_schema(session: &Session, read: &StandbyRead) -> Result<()> {
    // Without this function, an interrupted validation would leave roles behind.
    let cleanup = format!("{}.drop_reader_roles", ident(&read.schema));
    let cleanup = session.execute("SELECT WHERE to_regproc($1) IS NOT NULL", &[&cleanup]).await;
    if cleanup.with_context(|| "could not look up a function")? > 0
        && ddl::is_trusted(session, &read.schema).await?
    {
        return Ok(());
    }
    Err(StepError::unspecified(format!(
        "pgleap's current functions are not installed in schema \"{}\"",
        read.schema
    )))
}
