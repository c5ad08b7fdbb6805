//! Makes the server load its client authentication file, and waits until the new rules certainly apply.

use std::time::Duration;

use futures::future::{try_join, try_join_all};
use pgleap_common::pg_version::Feature;
use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::{hba_file_of, probe};
use crate::pg::hba;

/// A postmaster that does not react within this time is stuck.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const LOADED: &str = "SELECT (extract(epoch FROM pg_conf_load_time()) * 1000000)::bigint";
const RELOAD: &str = "SELECT pg_reload_conf()";
const HBA_ERRORS: &str = "SELECT 'line ' || line_number || ': ' || error FROM pg_hba_file_rules \
    WHERE error IS NOT NULL AND type IS NULL ORDER BY line_number";

/// Prepares the statements of [`reload`].
pub(super) async fn ready(session: &Session) -> Result<()> {
    let errors = session.version().has(Feature::HbaRules).then_some(HBA_ERRORS);
    let all = Vec::from_iter([LOADED, RELOAD].into_iter().chain(errors).map(|sql| session.ready(sql)));
    try_join_all(all).await.map(drop).with_context(|| "could not prepare to reload the configuration")
}

/// When the session's server last read its configuration, in microseconds since 1970. On a reload, one
/// handler of the single-threaded postmaster reads postgresql.conf, signals the children, and then reads the
/// rules for clients. An existing session learns of the reload by the signal, and a new session knows the
/// time from its start.
pub(super) async fn load_time_us(session: &Session) -> Result<i64> {
    Ok(session
        .fetch_one(LOADED, &[])
        .await
        .with_context(|| "could not read the configuration load time")?
        .get(0))
}

/// Makes the server read its files again. Waits until the new rules apply to every connection that the server
/// accepts from now on.
pub(super) async fn reload(node: &Node, session: &Session) -> Result<()> {
    // Another reload may be in progress. It signals the children before it reads the rules. So if it
    // read the rules before the file changed, `before` already includes its time.
    ready(session).await?;
    let (before, ()) = try_join(load_time_us(session), signal_reload(node, session)).await?;
    let wait = Wait::quick(RELOAD_TIMEOUT);
    while load_time_us(session).await? <= before {
        if !wait.again().await {
            let evidence = errors(session).await?;
            let error = StepError::new(
                Code::FenceIneffective,
                format!(
                    "the server did not reload its configuration within {} seconds",
                    RELOAD_TIMEOUT.as_secs()
                ),
            );
            return Err(match evidence.first() {
                Some(first) => error.with_detail(format!("The configuration contains an error: {first}.")),
                None => error.with_hint("Check the server log."),
            }
            .with_evidence(evidence));
        }
    }
    Ok(())
}

/// Signals the postmaster, and does not wait for it. The new rules apply to every connection that a client
/// starts afterwards, since the postmaster checks for signals before each one that it accepts (postmaster.c,
/// `ServerLoop`). A connection that is already queued may still get the old rules. Fails if the file has an
/// error; the server then keeps the old rules.
pub(super) async fn signal_reload(node: &Node, session: &Session) -> Result<()> {
    // Prepared statements go out together, and run in this order.
    ready(session).await?;
    let context = || "could not signal the server to reload its configuration";
    let signal = async { session.fetch(RELOAD, &[]).await.with_context(context) };
    if !session.version().has(Feature::HbaRules) {
        signal.await?;
        return Box::pin(probe::confirm(node, session)).await;
    }
    let (errors, _) = try_join(hba_errors(session), signal).await?;
    match errors.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(
            Code::FenceIneffective,
            format!("the server rejected its client authentication file: {first}"),
        )
        .with_detail("The previous rules remain active.")
        .with_evidence(errors)),
    }
}

/// Errors in the configuration files, including the rules for clients. The fence of a remote node needs no reload.
pub async fn errors(session: &Session) -> Result<Vec<String>> {
    if session.is_remote() {
        return Ok(Vec::new());
    }
    let sql = "SELECT sourcefile || ' line ' || sourceline || ': ' || error FROM pg_file_settings \
               WHERE error IS NOT NULL AND error <> 'setting could not be applied' ORDER BY seqno";
    let rows =
        session.query(sql, &[]).await.with_context(|| "could not check the configuration for errors")?;
    let mut errors: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    errors.extend(hba_errors(session).await?);
    Ok(errors)
}

/// Lines of the present file for which the server would refuse the whole file. A line that merely can never
/// match (`hostssl` without SSL) also has an error. The server does parse such a line, so it has a type.
pub(super) async fn hba_errors(session: &Session) -> Result<Vec<String>> {
    if session.is_remote() {
        return Ok(Vec::new());
    }
    let context = || "could not check the client authentication file for errors";
    if !session.version().has(Feature::HbaRules) {
        let ssl =
            session.fetch_one("SELECT current_setting('ssl')::bool", &[]).await.with_context(context)?;
        // A fence has only parts of the original's lines, and the server will have to load the original again.
        let original = hba_file_of(session).await?.original()?;
        return Ok(hba::errors_before_10(&original, ssl.get(0)));
    }
    let rows = session.fetch(HBA_ERRORS, &[]).await.with_context(context)?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
