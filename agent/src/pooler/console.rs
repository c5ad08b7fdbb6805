//! Talks to the admin console of a pooler's process. Consoles know only the simple protocol. Columns are read
//! by name, because they differ between versions.

use std::error::Error;
use std::io::ErrorKind;
use std::time::Duration;

use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{Code, Result, StepError, WithContext};

/// Longest wait for a connection to a local process.
const CONNECT: Duration = Duration::from_secs(3);
/// Longest wait for the answer to a command that does not wait for clients.
const ANSWER: Duration = Duration::from_secs(3);

/// One connection. Dropping it closes it, even if a command still waits for its answer.
pub struct Console {
    client: Client,
    process: String,
    _closed: DropGuard,
}

impl std::fmt::Debug for Console {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Console({})", self.process)
    }
}

/// Whether the queue of connections that wait to be accepted is full, because the process accepts none.
fn is_crowded(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>());
    cause.is_some_and(|cause| cause.kind() == ErrorKind::WouldBlock)
}

impl Console {
    /// Connects to a process. `process` is its name and place, and `cure` what an operator looks at if it refuses.
    ///
    /// # Errors
    /// Names process, user, reason and cure. Late when the process takes the connection and does not answer.
    pub async fn connect(process: String, config: &Config, cure: &str) -> Result<Console> {
        let user = config.get_user().unwrap_or_default();
        let doing = || format!("connecting to the admin console of {process} as user \"{user}\" ({cure})");
        let connected = tokio::time::timeout(CONNECT, config.connect(NoTls)).await;
        let silent = |_| {
            StepError::timeout(
                Code::PoolerNotStaged,
                format!("{}: it did not answer within {} seconds", doing(), CONNECT.as_secs()),
            )
        };
        let (client, connection) = match connected.map_err(silent)? {
            Err(error) if is_crowded(&error) => {
                return Err(StepError::timeout(
                    Code::PauseLimitExceeded,
                    format!("{}: it did not answer those who came before", doing()),
                ));
            }
            connected => connected.with_context(doing)?,
        };
        let closed = CancellationToken::new();
        let cut = closed.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = connection => {}
                () = cut.cancelled() => {}
            }
        });
        Ok(Console { client, process, _closed: closed.drop_guard() })
    }

    /// Whether the process has ended or has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs a command that may wait for clients. The caller limits the time.
    ///
    /// # Errors
    /// With the process's words.
    pub async fn wait_for(&self, command: &str) -> Result<Vec<SimpleQueryRow>> {
        let answer = self.client.simple_query(command).await;
        let messages = answer.with_context(|| format!("{command} on {}", self.process))?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Runs a command that the process answers at once.
    ///
    /// # Errors
    /// With the process's words; late when it does not answer.
    pub async fn ask(&self, command: &str) -> Result<Vec<SimpleQueryRow>> {
        let answer = tokio::time::timeout(ANSWER, self.wait_for(command)).await;
        answer.map_err(|_| {
            StepError::timeout(
                Code::PoolerNotStaged,
                format!("{} did not answer {command} within {} seconds", self.process, ANSWER.as_secs()),
            )
        })?
    }
}

/// A column's text. `None` if this version has no such column, or if the value is NULL.
pub fn column<'r>(row: &'r SimpleQueryRow, name: &str) -> Option<&'r str> {
    row.try_get(name).ok().flatten()
}
