//! The admin console of a pooler. Consoles support only the simple query protocol. Columns are read by name,
//! because they differ between versions.

use std::error::Error;
use std::io::ErrorKind;
use std::time::Duration;

use pgleap_proto::agent::PoolerStatsReply;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Timeout for connecting to a local process.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a command that does not wait for clients.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// One connection. Dropping it closes it, even while a command is in progress.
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

/// Whether the listen backlog is full because the process is not accepting connections.
fn is_backlog_full(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>());
    cause.is_some_and(|cause| cause.kind() == ErrorKind::WouldBlock)
}

impl Console {
    /// Connects to a process. `process` is its name and address, and `hint` what to check if that fails. The
    /// error is a timeout if the process listens but does not respond.
    pub async fn connect(process: String, config: &Config, hint: &str) -> Result<Console> {
        let user = config.get_user().unwrap_or_default();
        let timed_out = |message: String| StepError::timeout(Code::PoolerNotStaged, message);
        let connected = match tokio::time::timeout(CONNECT_TIMEOUT, config.connect(NoTls)).await {
            Ok(Ok(connected)) => Ok(connected),
            Ok(Err(error)) if is_backlog_full(&error) => {
                Err(timed_out("its listen backlog is full".to_owned()))
            }
            Ok(Err(error)) => Err(StepError::from_error(&error).with_code(Code::PoolerNotStaged)),
            Err(_) => Err(timed_out(format!("no response within {} s", CONNECT_TIMEOUT.as_secs()))),
        };
        let (client, connection) = connected.map_err(|error| {
            error
                .context(format!("could not connect to the admin console of {process} as user \"{user}\""))
                .with_hint(hint)
        })?;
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

    /// Whether the process has exited or has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs a command that may wait for clients. The caller limits the time.
    pub async fn wait_for(&self, command: &str) -> Result<Vec<SimpleQueryRow>> {
        let response = self.client.simple_query(command).await;
        let messages = response
            .with_context(|| format!("could not run {command} on {}", self.process))
            .with_code(Code::PoolerNotStaged)?;
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        Ok(rows.collect())
    }

    /// Runs a command that completes immediately. The error is a timeout if the process does not respond.
    pub async fn run(&self, command: &str) -> Result<Vec<SimpleQueryRow>> {
        let response = tokio::time::timeout(COMMAND_TIMEOUT, self.wait_for(command)).await;
        response.map_err(|_| {
            StepError::timeout(
                Code::PoolerNotStaged,
                format!(
                    "{} did not respond to {command} within {} s",
                    self.process,
                    COMMAND_TIMEOUT.as_secs()
                ),
            )
        })?
    }
}

/// A column's text. `None` if this version has no such column, or if the value is NULL.
pub fn column<'r>(row: &'r SimpleQueryRow, name: &str) -> Option<&'r str> {
    row.try_get(name).ok().flatten()
}

/// Adds the rows of `SHOW STATS` for these entries. The column `time` counts in `unit` seconds, and
/// `total_wait_time` in `wait_unit` seconds.
pub fn totals(
    rows: &[SimpleQueryRow],
    aliases: &[String],
    (time, unit): (&str, f64),
    wait_unit: f64,
) -> Result<PoolerStatsReply> {
    let sum = |name: &str| {
        let ours =
            rows.iter().filter(|row| aliases.iter().any(|alias| column(row, "database") == Some(alias)));
        let sum: Option<f64> = ours.map(|row| column(row, name)?.parse::<f64>().ok()).sum();
        sum.ok_or_else(|| StepError::unspecified(format!("SHOW STATS has no numeric column \"{name}\"")))
    };
    Ok(PoolerStatsReply {
        transactions: sum("total_xact_count")?,
        transaction_seconds: sum(time)? * unit,
        wait_seconds: sum("total_wait_time").ok().map(|time| time * wait_unit),
    })
}
