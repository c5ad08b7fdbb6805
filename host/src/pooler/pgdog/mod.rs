//! Pauses, repoints and resumes one PgDog process.
//!
//! The code relies on these facts (0.1.17, and the source of 0.1.54):
//! - `MAINTENANCE ON` holds new transactions of the whole process without a limit. It answers at once, outlives
//!   its connection and `RELOAD`, and nothing shows whether it is on.
//! - With replicas or shards, PgDog answers `BEGIN` itself and assigns a server only for the next statement.
//!   Maintenance mode does not hold that statement, and only `SHOW CLIENTS` shows the transaction.
//! - `PAUSE` fails clients after `checkout_timeout`.
//! - `RELOAD` keeps server connections whose address is unchanged, even those that a fence terminated. Clients
//!   would get their errors, unless `RECONNECT` follows.
//! - A login to a pool that has served no client yet fails while its server rejects connections. So `RELOAD`
//!   runs only when the other cluster is open.

pub mod config;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::agent::PoolerLogins;
use pgleap_proto::agent::PoolerStatsReply;
use pgleap_proto::traffic::PgDog;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result};
use tokio::time::{Instant, sleep};
use tokio_postgres::SimpleQueryRow;

use self::config::{Config, Users};
use super::config_file::ConfigFile;
use super::console::{Console, column};
use super::driver::{Armed, Driver, Ends, Pause, Resumed, SessionPools};
use super::endpoint::Endpoint;
use super::one_file::{Format, IdlePoll, OneFile, POLL_INTERVAL};

/// Timeout for PgDog to detect the new primary.
const ROLE_DETECTION_TIMEOUT: Duration = Duration::from_secs(3);

const FORMAT: Format = Format {
    program: "PgDog",
    servers: |text| Config::read(text).map(|config| config.servers()),
    address: |text| Config::read(text).map(|config| config.address()),
};

/// One process of PgDog.
#[derive(Debug)]
pub struct PgDogDriver {
    own: OneFile,
    control: Option<Console>,
}

fn number(row: &SimpleQueryRow, name: &str) -> u32 {
    column(row, name).and_then(|value| value.parse().ok()).unwrap_or_default()
}

fn is_at(row: &SimpleQueryRow, place: &Endpoint) -> bool {
    place.is_at(column(row, "addr"), number(row, "port"), "")
}

/// Returns the server processes that serve one PgDog.
pub async fn server_pids(config: &Arc<AgentConfig>, definition: &PgDog) -> Result<Vec<i32>> {
    let mut driver = PgDogDriver::new(config.clone(), "", "", definition.clone(), BTreeSet::new());
    let rows = driver.run("SHOW SERVERS").await?;
    Ok(rows.iter().filter_map(|row| column(row, "remote_pid")?.parse().ok()).collect())
}

impl PgDogDriver {
    /// Creates the driver without connecting.
    pub fn new(
        config: Arc<AgentConfig>,
        operation: &str,
        name: &str,
        definition: PgDog,
        excluded: BTreeSet<String>,
    ) -> PgDogDriver {
        let (operation, name, path) = (operation.to_owned(), name.to_owned(), definition.config);
        let own = OneFile { config, operation, name, path, excluded, format: FORMAT };
        PgDogDriver { own, control: None }
    }

    async fn open(&self) -> Result<Console> {
        let config = Config::read(&self.own.load()?.text).map_err(|what| self.own.file_error(&what))?;
        let ((host, port), admin) = (config.address(), &config.admin);
        let Some(password) = &admin.password else {
            return Err(self
                .own
                .file_error("[admin] has no password")
                .with_detail("The admin database is inaccessible without one.")
                .with_hint("Set a password and restart PgDog."));
        };
        let mut login = tokio_postgres::Config::new();
        login.host(&host).port(port).user(admin.user()).password(password).dbname(admin.database());
        let hint = format!(
            "Check that PgDog is running, and that it has loaded the port and [admin] in \"{}\".",
            self.own.path
        );
        Console::connect(format!("PgDog at {host}:{port}"), &login, &hint).await
    }

    async fn run(&mut self, command: &str) -> Result<Vec<SimpleQueryRow>> {
        let console = match self.control.take() {
            Some(console) if !console.is_closed() => console,
            _ => self.open().await?,
        };
        self.control.insert(console).run(command).await
    }

    /// Whether a transaction is open. In maintenance every database of the process is held, so all count.
    async fn is_busy(&mut self) -> Result<bool> {
        let rows = self.run("SHOW POOLS").await?;
        if rows.iter().any(|row| number(row, "sv_active") + number(row, "cl_waiting") > 0) {
            return Ok(true);
        }
        // A client that gets a server between the two commands is seen by the next poll.
        let clients = self.run("SHOW CLIENTS state").await?;
        Ok(clients.iter().any(|row| column(row, "state") == Some("idle in transaction")))
    }

    async fn wait_until_free(&mut self, mut poll: IdlePoll) -> Result<bool> {
        loop {
            let is_busy = self.is_busy().await?;
            if let Some(free) = poll.settled(is_busy).await {
                return Ok(free);
            }
        }
    }

    async fn inspect(&mut self, ends: &Ends) -> Result<(ConfigFile, Armed)> {
        let (from, to) = (self.own.place(&ends.from), self.own.place(&ends.to));
        let file = self.own.load()?;
        let aliases = self.own.moved_pools(&file.text, &from)?;
        let pools = self.run("SHOW POOLS").await?;
        let those = |is_so: &dyn Fn(&SimpleQueryRow) -> bool| -> Vec<String> {
            let rows = pools.iter().filter(|row| is_so(row));
            rows.filter_map(|row| column(row, "database").map(str::to_owned)).collect()
        };
        self.own.check_matches_file(&aliases, &those(&|row| is_at(row, &from)), &from)?;
        let sessions = those(&|row| column(row, "pool_mode") == Some("session"));
        if let Some(name) = aliases.iter().find(|name| sessions.contains(name)) {
            return Err(self
                .own
                .refuse(&format!("\"{name}\" has pooler_mode = \"session\""))
                .with_code(Code::SessionPooling)
                .with_detail("Its clients hold their server connections until they disconnect.")
                .with_hint("Use \"transaction\", or exclude the pooler."));
        }
        // Verifies that the new text can be generated.
        self.own.moved(&file, &file.text, &from, &to)?;
        let mut notes = self.own.unchanged_notes(&file.text, &aliases, &from);
        notes.push("clients of all its databases wait during the switchover".to_owned());
        Ok((file, Armed { aliases, notes }))
    }

    /// Reloads the configuration and resumes the clients. Returns the databases that then point to `to`.
    async fn reload_toward(&mut self, from: &Endpoint, to: &Endpoint) -> Result<Vec<String>> {
        let text = self.own.load()?.text;
        let databases = self.own.pools_at(&text, to)?;
        let is_ours = |row: &SimpleQueryRow| {
            column(row, "database").is_some_and(|name| databases.iter().any(|database| database == name))
        };
        let stays = self.run("SHOW POOLS").await?.iter().any(|row| is_ours(row) && is_at(row, to));
        self.run("RELOAD").await?;
        if stays {
            self.run("RECONNECT").await?;
        }
        let finds_roles = Config::read(&text).is_ok_and(|config| config.finds_roles(&databases));
        let end = Instant::now() + if finds_roles { ROLE_DETECTION_TIMEOUT } else { Duration::ZERO };
        loop {
            let pools = self.run("SHOW POOLS").await?;
            let ours: Vec<&SimpleQueryRow> = pools.iter().filter(|row| is_ours(row)).collect();
            if from != to && ours.iter().any(|row| is_at(row, from)) {
                return Err(self
                    .own
                    .refuse(&format!("it still points to {}:{} after RELOAD", from.host, from.port))
                    .with_code(Code::RoutingNotRestored)
                    .with_hint("Check PgDog's log."));
            }
            let leads = ours.iter().any(|row| is_at(row, to) && column(row, "role") == Some("primary"));
            if leads || Instant::now() >= end {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.run("MAINTENANCE OFF").await?;
        Ok(databases)
    }
}

#[async_trait]
impl Driver for PgDogDriver {
    async fn stats(&mut self, ends: &Ends) -> Result<PoolerStatsReply> {
        let aliases = self.aliases(ends).await?;
        super::console::totals(&self.run("SHOW STATS").await?, &aliases, ("total_xact_time", 1e-3), 1e-3)
    }

    async fn check_client_path(&mut self, ends: &Ends) -> Result<()> {
        // Without the file, no login is completed.
        let users = std::fs::read_to_string(Path::new(&self.own.path).with_file_name("users.toml"));
        let users: Users = users.ok().and_then(|text| toml::from_str(&text).ok()).unwrap_or_default();
        let rows = self.run("SHOW POOLS").await?;
        self.own.check_client_path(ends, &rows, |pool| users.password(pool.database, pool.user)).await
    }

    async fn waiting(&mut self) -> Result<u32> {
        // Clients held by maintenance mode are not counted in `cl_waiting` of the pools.
        let clients = self.run("SHOW CLIENTS").await?;
        Ok(clients.iter().map(|row| u32::from(column(row, "state") == Some("waiting"))).sum())
    }

    async fn preflight(&mut self, ends: &Ends, _sessions: SessionPools) -> Result<Vec<String>> {
        let (file, _) = self.inspect(ends).await?;
        self.own.can_move(&file).map(|()| Vec::new())
    }

    async fn logins(&mut self, ends: &Ends) -> Result<PoolerLogins> {
        let file = self.own.load()?;
        let config = Config::read(&file.text).map_err(|what| self.own.file_error(&what))?;
        let pools = self.run("SHOW POOLS").await?;
        let of_pool = |pool: &str| {
            let own = pools.iter().filter(|row| column(row, "database") == Some(pool));
            own.filter_map(|row| Some(config.login(column(row, "user")?, pool))).collect()
        };
        let logins = self.own.logins(&file, ends, of_pool).await?;
        Ok(PoolerLogins { logins, sslmode: config.sslmode(), ..PoolerLogins::default() })
    }

    async fn arm(&mut self, ends: &Ends, _sessions: SessionPools) -> Result<Armed> {
        let (file, armed) = self.inspect(ends).await?;
        let (from, to) = (self.own.place(&ends.from), self.own.place(&ends.to));
        if let Some(next) = self.own.moved(&file, &file.text, &from, &to)? {
            file.stage(self.own.names(), &next)?;
        }
        Ok(armed)
    }

    async fn aliases(&mut self, ends: &Ends) -> Result<Vec<String>> {
        self.own.pools_at(&self.own.load()?.text, &self.own.place(&ends.from))
    }

    async fn in_use(&mut self, ends: &Ends) -> Result<Vec<i32>> {
        let from = self.own.place(&ends.from);
        let rows = self.run("SHOW SERVERS").await?;
        let busy = rows.iter().filter(|row| is_at(row, &from) && column(row, "state") != Some("idle"));
        Ok(busy.filter_map(|row| column(row, "remote_pid")?.parse().ok()).collect())
    }

    async fn pause(&mut self, ends: &Ends, _aliases: &[String], limit: Duration) -> Result<Pause> {
        let end = Instant::now() + limit;
        let free = match self.run("MAINTENANCE ON").await {
            Ok(_) => self.wait_until_free(IdlePoll::until(end)).await,
            Err(error) => Err(error),
        };
        let reason = match free {
            Ok(true) => return Ok(Pause::Acquired),
            Ok(false) => {
                format!("pooler {}: servers were still in use after {} ms", self.own.name, limit.as_millis())
            }
            Err(error) => error.to_string(),
        };
        let pids = self.in_use(ends).await.unwrap_or_default();
        match self.run("MAINTENANCE OFF").await {
            // A process that is not running holds no clients, and starts without maintenance mode.
            Err(_) if self.own.is_down().await => {}
            other => other.map(drop)?,
        }
        Ok(Pause::Busy { pids, reason })
    }

    async fn resume(&mut self, ends: &Ends, _paused: &[String]) -> Result<Resumed> {
        let (from, to) = (self.own.place(&ends.from), self.own.place(&ends.to));
        let mut file = self.own.load()?;
        if let Some(next) = self.own.moved(&file, &file.text, &from, &to)? {
            file.put(self.own.names(), &next)?;
        }
        let mut reloaded_pools = self.reload_toward(&from, &to).await;
        if reloaded_pools.as_ref().is_err_and(|error| !error.timed_out)
            && self.control.as_ref().is_none_or(Console::is_closed)
        {
            // The process has exited or was restarted in the meantime.
            reloaded_pools = self.reload_toward(&from, &to).await;
        }
        file.sync()?;
        let resumed = self.own.resumed(reloaded_pools, &to).await?;
        if resumed.absent.is_some() {
            // A late response must not be mistaken for that of a later command.
            self.control = None;
        }
        file.unstage(self.own.names());
        Ok(resumed)
    }

    async fn keep(&mut self, ends: &Ends) -> Result<Vec<String>> {
        self.own.keep(ends)
    }

    async fn forget(&mut self) -> Result<()> {
        self.own.forget()
    }
}
