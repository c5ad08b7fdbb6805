//! Checks that a new client would get through to the cluster that accepts writes.
//!
//! The agent logs in as the application's users, if `auth_file` has their passwords in plain text. Otherwise it leaves
//! when PgBouncer asks for one. By then, `auth_user` has logged in to the server and run `auth_query` there.

use std::cmp::Reverse;
use std::error::Error as _;
use std::time::Duration;

use futures::future::join_all;
use pgleap_system::error::{Code, Result, StepError};
use tokio::net::UnixStream;
use tokio_postgres::{Config, NoTls};

use super::console::socket;
use super::logins::plain_password;
use super::{Driver, Ends, PgBouncerDriver, status};
use crate::pooler::console::column;

const LOGIN_TIMEOUT: Duration = Duration::from_millis(2500);
/// How many of the busiest pools are tried.
const MAX_POOLS: usize = 8;
/// PgBouncer leaves it on the server connection, which must not pass for one of an agent.
const APPLICATION_NAME: &str = "login check of pgleap";
/// Refusals that concern only this user, database or socket.
const HARMLESS: [&str; 5] =
    ["login rejected", "no authentication method", "no such", "does not exist", "\"trust\" authentication"];

/// A row of `SHOW POOLS`.
struct Pool<'a> {
    database: &'a str,
    user: &'a str,
    clients: u32,
    servers: u32,
}

impl PgBouncerDriver {
    pub(super) async fn check_clients(&mut self, ends: &Ends) -> Result<()> {
        let pooler = format!("pooler {} on host {}", self.name, self.config.host);
        let broken = |message: String| StepError::new(Code::ClientPathBroken, message);
        let misdirected = self.aliases(&ends.back()).await?;
        if !misdirected.is_empty() {
            let Ends { from, .. } = ends;
            return Err(broken(format!(
                "{pooler} leads to the cluster that accepts no writes for {}",
                misdirected.join(", ")
            ))
            .with_hint(format!(
                "Point these entries to {}:{}, and reload it. Suspend configuration management.",
                from.address, from.port
            )));
        }
        let aliases = self.aliases(ends).await?;
        let console = self.control().await?;
        let settings = status::settings(console).await?;
        let (rows, databases) = (console.run("SHOW POOLS").await?, console.run("SHOW DATABASES").await?);
        let is_paused = |name| {
            databases
                .iter()
                .any(|row| column(row, "name") == Some(name) && column(row, "paused") == Some("1"))
        };
        let pools = rows.iter().filter_map(|row| {
            let sum =
                |names: &[&str]| names.iter().filter_map(|name| column(row, name)?.parse::<u32>().ok()).sum();
            let (clients, servers) =
                (sum(&["cl_active", "cl_waiting"]), sum(&["sv_active", "sv_idle", "sv_used", "sv_tested"]));
            Some(Pool { database: column(row, "database")?, user: column(row, "user")?, clients, servers })
        });
        let pools = pools
            .filter(|pool| aliases.iter().any(|alias| alias == pool.database) && !is_paused(pool.database));
        // Without the file, no login is completed.
        let passwords =
            settings.get("auth_file").and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
        let socket = socket(&self.definition);
        let tries = busiest(pools.collect()).into_iter().map(async |pool| {
            let text = refusal(&socket, &pool, plain_password(&passwords, pool.user)).await?;
            Some(format!("new clients of user \"{}\" cannot log in through {pooler}: {text}", pool.user))
        });
        match join_all(tries).await.into_iter().flatten().next() {
            None => Ok(()),
            Some(message) => Err(broken(message).with_hint(
                "See the logs of PgBouncer and the primary, and check that role, or auth_user and auth_query. After a switchover, you can roll back.",
            )),
        }
    }
}

/// The pools with clients, or else any one. PgBouncer also lists those of users that are long gone.
fn busiest(mut pools: Vec<Pool<'_>>) -> Vec<Pool<'_>> {
    pools.sort_by_key(|pool| Reverse((pool.clients, pool.servers)));
    pools.truncate(pools.iter().filter(|pool| pool.clients > 0).count().clamp(1, MAX_POOLS));
    pools
}

/// Why a new client of this pool would not be served.
async fn refusal(socket: &str, pool: &Pool<'_>, password: Option<String>) -> Option<String> {
    let has_password = password.is_some();
    let mut config = Config::new();
    config.user(pool.user).dbname(pool.database).application_name(APPLICATION_NAME);
    password.inspect(|password| _ = config.password(password));
    let stream = match UnixStream::connect(socket).await {
        Ok(stream) => stream,
        Err(error) => return Some(error.to_string()),
    };
    let Ok(result) = tokio::time::timeout(LOGIN_TIMEOUT, query(&config, stream)).await else {
        // A pool whose connections are all in use lets a client wait.
        let is_busy = has_password && pool.servers > 0;
        return (!is_busy).then(|| format!("no response within {} ms", LOGIN_TIMEOUT.as_millis()));
    };
    let error = result.err()?;
    let Some(text) = error.as_db_error().map(|error| error.message()) else {
        // Any other error is the request for a password.
        let is_lost = error.is_closed() || error.source().is_some_and(|cause| cause.is::<std::io::Error>());
        return is_lost.then(|| error.to_string());
    };
    // PgBouncer itself refuses a password without naming the user. Its `auth_type` may not use the file.
    let is_harmless =
        text.ends_with("authentication failed") || HARMLESS.iter().any(|harmless| text.contains(harmless));
    (!is_harmless).then(|| text.to_owned())
}

/// PgBouncer connects to the server only for a query.
async fn query(config: &Config, stream: UnixStream) -> Result<(), tokio_postgres::Error> {
    let (client, connection) = config.connect_raw(stream, NoTls).await?;
    tokio::join!(async move { client.batch_execute("SELECT").await }, connection).0
}
