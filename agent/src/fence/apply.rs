//! Makes the server load its client authentication file, and waits until the new rules certainly apply.

use std::time::Duration;

use futures::future::{try_join, try_join_all};

use crate::error::{Code, Result, StepError, WithContext};
use crate::pg::sql::Session;
use crate::wait::Wait;

/// A postmaster that does not react within this time is stuck.
const LIMIT: Duration = Duration::from_secs(10);

const LOADED: &str = "SELECT (extract(epoch FROM pg_conf_load_time()) * 1000000)::bigint";
const RELOAD: &str = "SELECT pg_reload_conf()";
const HBA_ERRORS: &str = "SELECT 'line ' || line_number || ': ' || error FROM pg_hba_file_rules \
    WHERE error IS NOT NULL AND type IS NULL ORDER BY line_number";

/// Prepares the statements of [`reload`].
pub(super) async fn ready(session: &Session) -> Result<()> {
    let all = [LOADED, RELOAD, HBA_ERRORS].map(|sql| session.ready(sql));
    try_join_all(all).await.map(drop).with_context(|| "preparing to reload the configuration")
}

/// When the session's server last read its configuration, in microseconds since 1970. On a reload, one
/// handler of the single-threaded postmaster reads postgresql.conf, signals the children, and then reads the
/// rules for clients. An existing session learns of the reload by the signal, and a new session knows the
/// time from its start.
pub(super) async fn load_time_us(session: &Session) -> Result<i64> {
    Ok(session
        .fetch_one(LOADED, &[])
        .await
        .with_context(|| "reading when the configuration was loaded")?
        .get(0))
}

/// Makes the server read its files again. Waits until the new rules apply to every connection that the server
/// accepts from now on.
///
/// # Errors
/// When the server does not react, or as [`ask_to_reload`].
pub(super) async fn reload(session: &Session) -> Result<()> {
    // Somebody else's reload may be under way. It signals the children before it reads the rules. So if it
    // read the rules before the file changed, `before` already includes its time.
    ready(session).await?;
    let (before, ()) = try_join(load_time_us(session), ask_to_reload(session)).await?;
    let wait = Wait::quick(LIMIT);
    while load_time_us(session).await? <= before {
        if !wait.again().await {
            let evidence = errors(session).await?;
            return Err(StepError::new(
                Code::FenceIneffective,
                format!(
                    "the server did not reload its configuration within {} seconds; {}",
                    LIMIT.as_secs(),
                    evidence.first().map_or("its log says why", String::as_str)
                ),
            )
            .with_evidence(evidence));
        }
    }
    Ok(())
}

/// Signals the postmaster, and does not wait for it. The new rules apply to every connection that a client begins from now
/// on, since the postmaster looks for signals before each one that it accepts (postmaster.c, `ServerLoop`). One that is
/// in the queue already may still meet the old rules.
///
/// # Errors
/// When the file has an error. The server then keeps the old rules, and the message names the error.
pub(super) async fn ask_to_reload(session: &Session) -> Result<()> {
    // Prepared statements go out together, and run in this order.
    ready(session).await?;
    let doing = || "asking the server to reload its configuration";
    let asked = async { session.fetch(RELOAD, &[]).await.with_context(doing) };
    let (wrong, _) = try_join(hba_errors(session), asked).await?;
    match wrong.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(Code::FenceIneffective, format!(
            "the server does not take its client authentication file and goes on by the rules it had before: {first}"
        ))
        .with_evidence(wrong)),
    }
}

/// Errors in the configuration files, including the rules for clients.
///
/// # Errors
/// When the server does not answer.
pub(crate) async fn errors(session: &Session) -> Result<Vec<String>> {
    let sql = "SELECT sourcefile || ' line ' || sourceline || ': ' || error FROM pg_file_settings \
               WHERE error IS NOT NULL AND error <> 'setting could not be applied' ORDER BY seqno";
    let rows = session.query(sql, &[]).await.with_context(|| "looking for errors in the configuration")?;
    let mut errors: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    errors.extend(hba_errors(session).await?);
    Ok(errors)
}

/// Lines of the present file for which the server would refuse the whole file. A line that merely can never
/// match (`hostssl` without SSL) also has an error. The server does parse such a line, so it has a type.
pub(super) async fn hba_errors(session: &Session) -> Result<Vec<String>> {
    let rows = session
        .fetch(HBA_ERRORS, &[])
        .await
        .with_context(|| "looking for errors in the client authentication file")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
