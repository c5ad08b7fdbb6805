//! Checks whether this host can reach another node's PostgreSQL in the same way as standbys and subscriptions
//! will: by libpq, with its password file and TLS mode.

use pgleap_postgres::upstream::{Kind, psql};
use pgleap_proto::agent::ReachFacts;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Code, StepError};

/// libpq has no error codes for failed connections. Programs run in the C locale, so its messages are in English.
const UNREACHABLE_MESSAGES: [&str; 6] =
    ["timeout", "timed out", "no route", "unreachable", "could not translate", "not known"];

/// A remote server accepts only logical replication connections.
pub(super) async fn facts(node: &Node, target: &Conninfo, is_remote: bool) -> ReachFacts {
    let sender = if is_remote { Kind::Logical("postgres") } else { Kind::Physical };
    let client = Kind::Client("postgres");
    let (sql, replication) = tokio::join!(
        try_statement(node, target, client, "SELECT 1"),
        try_statement(node, target, sender, "IDENTIFY_SYSTEM")
    );
    let without_password = Conninfo { passfile: "/nonexistent".to_owned(), ..target.clone() };
    let passwordless = !is_remote
        && sql.is_none()
        && try_statement(node, &without_password, client, "SELECT 1").await.is_none();
    let text = |error: &Option<StepError>| error.as_ref().map(ToString::to_string).unwrap_or_default();
    let replication_error = text(&replication);
    let lowercase = replication_error.to_lowercase();
    ReachFacts {
        target: Some(target.clone()),
        sql_error: text(&sql),
        replication_error,
        passwordless,
        sql_diagnostic: sql.map(|error| error.diagnostic),
        replication_diagnostic: replication.map(|error| error.diagnostic),
        unreachable: UNREACHABLE_MESSAGES.iter().any(|message| lowercase.contains(message)),
    }
}

/// Runs the statement, and returns its error.
async fn try_statement(node: &Node, login: &Conninfo, kind: Kind<'_>, statement: &str) -> Option<StepError> {
    let ran = async { psql(node, login, kind, &[statement])?.run().await };
    ran.await.err().map(|error| error.with_code(Code::UpstreamConnectionFailed))
}
