//! Checks that a new client would get through a pooler to the cluster that accepts writes.
//!
//! The agent logs in as the application's users, if the pooler's files have their passwords in plain text. Otherwise it
//! leaves when the pooler asks for one. By then, any `auth_query` has run on the server.

use std::cmp::Reverse;
use std::error::Error as _;
use std::io;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::{Config, NoTls, SimpleQueryRow};

use super::console::column;

const LOGIN_TIMEOUT: Duration = Duration::from_millis(2500);
/// How many of the busiest pools are tried.
const MAX_POOLS: usize = 8;
/// A pooler leaves it on the server connection, which must not pass for one of an agent.
const APPLICATION_NAME: &str = "login check of pgleap";
/// A pooler's refusals of the agent's way in: its socket, or a name that only the server knows. They
/// all have the same SQLSTATE as a server's refusal that the pooler passes on.
const OF_THE_AGENT: [&str; 4] =
    ["login rejected", "no authentication method", "no such", "\"trust\" authentication"];

/// A row of `SHOW POOLS`.
pub(super) struct Pool<'a> {
    pub database: &'a str,
    pub user: &'a str,
    clients: u32,
    servers: u32,
}

impl Pool<'_> {
    /// The pools of these entries.
    pub fn all<'a>(rows: &'a [SimpleQueryRow], aliases: &[String]) -> Vec<Pool<'a>> {
        let pools = rows.iter().filter_map(|row| {
            let sum =
                |names: &[&str]| names.iter().filter_map(|name| column(row, name)?.parse::<u32>().ok()).sum();
            Some(Pool {
                database: column(row, "database")?,
                user: column(row, "user")?,
                clients: sum(&["cl_active", "cl_waiting", "cl_idle"]),
                servers: sum(&["sv_active", "sv_idle", "sv_used", "sv_tested"]),
            })
        });
        pools.filter(|pool| aliases.iter().any(|alias| alias == pool.database)).collect()
    }
}

/// Refuses if the pooler has entries that lead to the subscriber.
pub(super) fn check_direction(pooler: &str, misdirected: &[String], writer: &Node) -> Result<()> {
    if misdirected.is_empty() {
        return Ok(());
    }
    let message =
        format!("{pooler} leads to the cluster that accepts no writes for {}", misdirected.join(", "));
    Err(StepError::new(Code::ClientPathBroken, message).with_hint(format!(
        "Point these entries to {}:{}, and reload it. Suspend configuration management.",
        writer.address, writer.port
    )))
}

/// Logs in to the busiest pools, each time through a new stream.
pub(super) async fn check_logins<S, F>(
    pooler: &str,
    pools: Vec<Pool<'_>>,
    password: impl Fn(&Pool<'_>) -> Option<String>,
    connect: impl Fn() -> F,
) -> Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
    F: Future<Output = io::Result<S>>,
{
    let pools = busiest(pools);
    let tries = Vec::from_iter(pools.iter().map(|pool| refusal(pool, password(pool), connect())));
    let refusals = join_all(tries).await;
    let Some((pool, text)) = pools.iter().zip(refusals).find_map(|(pool, text)| Some((pool, text?))) else {
        return Ok(());
    };
    let message = format!("new clients of user \"{}\" cannot log in through {pooler}: {text}", pool.user);
    Err(StepError::new(Code::ClientPathBroken, message).with_hint(
        "See the logs of the pooler and the primary, and check that role, or auth_user and auth_query. After a switchover, you can roll back.",
    ))
}

/// The pools with clients, or else any one. PgBouncer also lists those of users that are long gone.
fn busiest(mut pools: Vec<Pool<'_>>) -> Vec<Pool<'_>> {
    pools.sort_by_key(|pool| Reverse((pool.clients, pool.servers)));
    pools.truncate(pools.iter().filter(|pool| pool.clients > 0).count().clamp(1, MAX_POOLS));
    pools
}

/// Why a new client of this pool would not be served.
async fn refusal<S: AsyncRead + AsyncWrite + Unpin>(
    pool: &Pool<'_>,
    password: Option<String>,
    stream: impl Future<Output = io::Result<S>>,
) -> Option<String> {
    let has_password = password.is_some();
    let mut config = Config::new();
    config.user(pool.user).dbname(pool.database).application_name(APPLICATION_NAME);
    password.inspect(|password| _ = config.password(password));
    let stream = match stream.await {
        Ok(stream) => stream,
        Err(error) => return Some(error.to_string()),
    };
    let Ok(result) = tokio::time::timeout(LOGIN_TIMEOUT, query(&config, stream)).await else {
        // Its connections prove that the server admits the user. If all are in use, a client has to wait.
        let is_busy = has_password && pool.servers > 0;
        return (!is_busy).then(|| format!("no response within {} ms", LOGIN_TIMEOUT.as_millis()));
    };
    let error = result.err()?;
    let Some(text) = error.as_db_error().map(|error| error.message()) else {
        // Any other error is the request for a password.
        let is_lost = error.is_closed() || error.source().is_some_and(|cause| cause.is::<io::Error>());
        return is_lost.then(|| error.to_string());
    };
    concerns_clients(text, pool).then(|| text.to_owned())
}

fn concerns_clients(refusal: &str, pool: &Pool<'_>) -> bool {
    // PgBouncer itself refuses a password without naming the user. Its `auth_type` may not use the file.
    let is_of_the_agent =
        refusal.ends_with("authentication failed") || OF_THE_AGENT.iter().any(|text| refusal.contains(text));
    let is_left_over = pool.clients == 0 && refusal.contains("does not exist");
    !is_of_the_agent && !is_left_over
}

/// A pooler connects to the server only for a query.
async fn query<S: AsyncRead + AsyncWrite + Unpin>(
    config: &Config,
    stream: S,
) -> Result<(), tokio_postgres::Error> {
    let (client, connection) = config.connect_raw(stream, NoTls).await?;
    tokio::join!(async move { client.batch_execute("SELECT").await }, connection).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_role_concerns_a_pool_with_clients() {
        let concerns = |text, clients| {
            concerns_clients(text, &Pool { database: "shop", user: "app", clients, servers: 0 })
        };
        assert_eq!([0, 1].map(|clients| concerns("role \"app\" does not exist", clients)), [false, true]);
        assert!(concerns("password authentication failed for user \"app\"", 0));
        assert!(!concerns("SASL authentication failed", 1));
    }
}
