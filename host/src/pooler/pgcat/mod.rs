//! Pauses, repoints and resumes one PgCat process.
//!
//! The code relies on these facts (1.3.0):
//! - `PAUSE` is unusable for a move: `RELOAD` recreates a changed pool, and clients of the paused one hang
//!   permanently. So the driver points the pools to a gate (`gate.rs`) that accepts logins and does not
//!   respond. New transactions wait there, and running ones finish on their server.
//! - `RELOAD` leaves unchanged pools alone. It closes the connection without an error if PgCat rejects the
//!   configuration.
//! - Clients wait for a server for `connect_timeout`, and then fail.
//! - A restarted process reads the file. So the file names the real server again as soon as the process has
//!   read the other text, unless PgCat reloads its file automatically (`autoreload`).

pub mod config;
mod gate;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::agent::PoolerLogins;
use pgleap_proto::agent::PoolerStatsReply;
use pgleap_proto::traffic::PgCat;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::sockets;
use tokio::time::Instant;

use self::config::{Config, at_gate};
use self::gate::Gate;
use super::config_file::ConfigFile;
use super::console::{Console, column};
use super::driver::{Armed, Driver, Ends, Pause, Resumed, SessionPools};
use super::endpoint::Endpoint;
use super::one_file::{Format, IdlePoll, OneFile};
use super::state::HeldConfig;

/// Clients may wait this much longer than the hold: until the other cluster is open, and for a server
/// connection.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(60);

const FORMAT: Format = Format {
    program: "PgCat",
    servers: |text| Config::read(text).map(|config| config.servers()),
    address: |text| Config::read(text).map(|config| config.address()),
};

/// One process of PgCat.
#[derive(Debug)]
pub struct PgCatDriver {
    own: OneFile,
    control: Option<Console>,
    /// Where clients will wait, and the server that they leave.
    armed: Option<(Gate, Endpoint)>,
    /// The text that leads there.
    held: String,
}

/// A gate, as PgCat reaches it.
fn gate_at(port: u16) -> Endpoint {
    Endpoint { host: "127.0.0.1".into(), port: port.into(), ..Endpoint::default() }
}

impl PgCatDriver {
    /// Creates the driver without connecting.
    pub fn new(
        config: Arc<AgentConfig>,
        operation: &str,
        name: &str,
        definition: PgCat,
        excluded: BTreeSet<String>,
    ) -> PgCatDriver {
        let (operation, name, path) = (operation.to_owned(), name.to_owned(), definition.config);
        let own = OneFile { config, operation, name, path, excluded, format: FORMAT };
        PgCatDriver { own, control: None, armed: None, held: String::new() }
    }

    /// The ends on this host of its connections to the servers in its file.
    pub fn connections(&self) -> Result<Vec<String>> {
        let config = self.read(&self.own.load()?.text)?;
        let ports =
            Vec::from_iter(config.servers().into_iter().filter_map(|server| Some(server.port?.into_inner())));
        let found = sockets::opened_by_listener(&sockets::tcp(), config.address().1, &ports);
        Ok(found.iter().map(ToString::to_string).collect())
    }

    fn read(&self, text: &str) -> Result<Config> {
        Config::read(text).map_err(|what| self.own.file_error(&what))
    }

    /// Returns the control connection, and opens a new one if it was closed.
    async fn control(&mut self) -> Result<&Console> {
        let console = match self.control.take() {
            Some(console) if !console.is_closed() => console,
            _ => self.open().await?,
        };
        Ok(self.control.insert(console))
    }

    async fn open(&self) -> Result<Console> {
        let config = self.read(&self.own.load()?.text)?;
        let ((address, port), general) = (config.address(), &config.general);
        let mut login = tokio_postgres::Config::new();
        login.host(&address).port(port).user(&general.admin_username).password(&general.admin_password);
        login.dbname("pgcat").application_name("pgleap");
        let hint = format!(
            "Check that PgCat is running, and that it has loaded the host, port, admin_username and \
             admin_password in \"{}\".",
            self.own.path
        );
        Console::connect(format!("PgCat at {address}:{port}"), &login, &hint).await
    }

    async fn reload(&mut self) -> Result<()> {
        let response = self.control().await?.run("RELOAD").await;
        if self.control.as_ref().is_none_or(Console::is_closed) {
            self.control = None;
            return Err(self
                .own
                .refuse("PgCat closed the connection during RELOAD")
                .with_hint(format!("Check its log for errors in \"{}\".", self.own.path)));
        }
        response.map(drop)
    }

    /// The pools that point to this endpoint in the running process.
    async fn running_at(&mut self, place: &Endpoint, pools: &[String]) -> Result<Vec<String>> {
        let rows = self.control().await?.run("SHOW DATABASES").await?;
        let is_there = |pool: &&String| {
            rows.iter().any(|row| {
                let named =
                    column(row, "name").is_some_and(|name| name.starts_with(&format!("{pool}_shard_")));
                let port = column(row, "port").and_then(|port| port.parse().ok()).unwrap_or_default();
                named && place.is_at(column(row, "host"), port, "")
            })
        };
        Ok(pools.iter().filter(is_there).cloned().collect())
    }

    /// Whether a client of these pools uses a server. Those at the gate are still logging in.
    async fn is_busy(&mut self, pools: &[String]) -> Result<bool> {
        let rows = self.control().await?.run("SHOW SERVERS").await?;
        Ok(rows.iter().any(|row| {
            let ours = column(row, "database_name").is_some_and(|name| pools.iter().any(|pool| pool == name));
            ours && matches!(column(row, "state"), Some("active" | "tested"))
        }))
    }

    async fn wait_until_free(&mut self, pools: &[String], mut poll: IdlePoll) -> Result<bool> {
        loop {
            let is_busy = self.is_busy(pools).await?;
            if let Some(free) = poll.settled(is_busy).await {
                return Ok(free);
            }
        }
    }

    async fn inspect(&mut self, ends: &Ends) -> Result<(ConfigFile, Armed)> {
        let (from, to) = (self.own.place(&ends.from), self.own.place(&ends.to));
        let file = self.own.load()?;
        let aliases = self.own.moved_pools(&file.text, &from)?;
        if let Some(obstacle) = self.read(&file.text)?.obstacle(&aliases) {
            let context = format!("cannot move pooler {} on host {}", self.own.name, self.own.config.host);
            return Err(obstacle.context(context));
        }
        let running = self.running_at(&from, &aliases).await?;
        self.own.check_matches_file(&aliases, &running, &from)?;
        // Verifies that the new text can be generated.
        self.own.moved(&file, &file.text, &from, &to)?;
        let notes = self.own.unchanged_notes(&file.text, &aliases, &from);
        Ok((file, Armed { aliases, notes }))
    }

    /// Undoes a pause that was not acquired: all clients continue on their previous server.
    async fn undo_pause(&mut self, file: &mut ConfigFile, text: &str) -> Result<()> {
        if let Some((gate, from)) = self.armed.take() {
            gate.open(from.host, u16::try_from(from.port).unwrap_or_default());
        }
        file.put(self.own.names(), text)?;
        match self.reload().await {
            Err(_) if self.own.is_down().await => {}
            other => other?,
        }
        self.forget_gate()
    }

    fn forget_gate(&self) -> Result<()> {
        HeldConfig::remove(&self.own.config.state_dir, &self.own.operation, &self.own.name)
    }

    /// Has the running process read the file. Returns the pools that reach `to` then.
    async fn reload_toward(
        &mut self,
        from: &Endpoint,
        to: &Endpoint,
        gate: Option<u16>,
    ) -> Result<Vec<String>> {
        self.reload().await?;
        let pools = self.own.pools_at(&self.own.load()?.text, to)?;
        for behind in [Some(from.clone()), gate.map(gate_at)].into_iter().flatten() {
            let left = if behind == *to { Vec::new() } else { self.running_at(&behind, &pools).await? };
            if !left.is_empty() {
                return Err(StepError::new(
                    Code::RoutingNotRestored,
                    format!("could not repoint pooler {} on host {}", self.own.name, self.own.config.host),
                )
                .with_detail(format!(
                    "Still pointing to {}:{} after RELOAD: {}.",
                    behind.host,
                    behind.port,
                    left.join(", ")
                ))
                .with_hint("Check PgCat's log."));
            }
        }
        Ok(pools)
    }

    /// The gate at which clients wait: this driver's own, or the one from before the agent restarted.
    async fn gate(&mut self, port: Option<u16>) -> Option<Gate> {
        match (self.armed.take(), port?) {
            (Some((gate, _)), _) => Some(gate),
            (None, port) => match Gate::shut(port).await {
                Ok(gate) => Some(gate),
                Err(error) => {
                    let pooler = &self.own.name;
                    tracing::warn!(%error, pooler, "clients that were waiting before the agent restarted may fail");
                    None
                }
            },
        }
    }
}

#[async_trait]
impl Driver for PgCatDriver {
    async fn stats(&mut self, ends: &Ends) -> Result<PoolerStatsReply> {
        let aliases = self.aliases(ends).await?;
        // PgCat does not measure the time of transactions.
        super::console::totals(
            &self.control().await?.run("SHOW STATS").await?,
            &aliases,
            ("total_query_time", 1e-3),
            1e-6,
        )
    }

    async fn check_client_path(&mut self, ends: &Ends) -> Result<()> {
        let config = self.read(&self.own.load()?.text)?;
        let rows = self.control().await?.run("SHOW POOLS").await?;
        self.own.check_client_path(ends, &rows, |pool| config.password(pool.database, pool.user)).await
    }

    async fn waiting(&mut self) -> Result<u32> {
        let pools = self.control().await?.run("SHOW POOLS").await?;
        Ok(pools.iter().filter_map(|row| column(row, "cl_waiting")?.parse::<u32>().ok()).sum())
    }

    async fn preflight(&mut self, ends: &Ends, _sessions: SessionPools) -> Result<Vec<String>> {
        let (file, _) = self.inspect(ends).await?;
        self.own.can_move(&file).map(|()| Vec::new())
    }

    async fn logins(&mut self, ends: &Ends) -> Result<PoolerLogins> {
        let file = self.own.load()?;
        let config = self.read(&file.text)?;
        let logins = self.own.logins(&file, ends, |pool| config.logins(pool)).await?;
        Ok(PoolerLogins { logins, sslmode: config.sslmode().to_owned(), ..PoolerLogins::default() })
    }

    async fn arm(&mut self, ends: &Ends, _sessions: SessionPools) -> Result<Armed> {
        let (_, armed) = self.inspect(ends).await?;
        self.armed = Some((Gate::shut(0).await?, self.own.place(&ends.from)));
        Ok(armed)
    }

    async fn aliases(&mut self, ends: &Ends) -> Result<Vec<String>> {
        self.own.pools_at(&self.own.load()?.text, &self.own.place(&ends.from))
    }

    async fn prepare_pause(&mut self, _: &Ends, aliases: &[String], hold: Duration) -> Result<()> {
        let file = self.own.load()?;
        let (gate, from) = self.armed.as_ref().ok_or_else(|| self.own.refuse("it is not prepared"))?;
        let text = at_gate(&file.text, from, aliases, gate.port(), hold + TIMEOUT_MARGIN);
        let text = text.map_err(|what| self.own.file_error(&what))?;
        let record = HeldConfig { gate: gate.port().into(), text: file.text.clone() };
        // An agent that takes over opens the same gate.
        record.save(&self.own.config.state_dir, &self.own.operation, &self.own.name)?;
        file.stage(self.own.names(), &text)?;
        self.held = text;
        self.control().await.map(drop)
    }

    async fn pause(&mut self, _ends: &Ends, aliases: &[String], limit: Duration) -> Result<Pause> {
        let end = Instant::now() + limit;
        let mut file = self.own.load()?;
        let text = file.text.clone();
        let autoreloads = self.read(&text)?.general.autoreload.is_some();
        let held = std::mem::take(&mut self.held);
        file.put(self.own.names(), &held)?;
        let reloaded = self.reload().await;
        if !autoreloads {
            file.put(self.own.names(), &text)?;
        }
        let free = match reloaded {
            Ok(()) => self.wait_until_free(aliases, IdlePoll::until(end)).await,
            Err(error) => Err(error),
        };
        let reason = match free {
            Ok(true) => return Ok(Pause::Acquired),
            Ok(false) => {
                format!("pooler {}: servers were still in use after {} ms", self.own.name, limit.as_millis())
            }
            Err(error) => error.to_string(),
        };
        self.undo_pause(&mut file, &text).await?;
        Ok(Pause::Busy { pids: Vec::new(), reason })
    }

    async fn resume(&mut self, ends: &Ends, _paused: &[String]) -> Result<Resumed> {
        let (from, to) = (self.own.place(&ends.from), self.own.place(&ends.to));
        let mut file = self.own.load()?;
        let held = HeldConfig::load(&self.own.config.state_dir, &self.own.operation, &self.own.name)?;
        let port = held.as_ref().and_then(|held| u16::try_from(held.gate).ok());
        // The file points to the gate if an agent exited before it could restore the other text.
        let at_gate = port.map(|port| self.own.pools_at(&file.text, &gate_at(port))).transpose()?;
        let text = match held {
            Some(held) if at_gate.is_some_and(|pools| !pools.is_empty()) => held.text,
            _ => file.text.clone(),
        };
        let next = self.own.moved(&file, &text, &from, &to)?.unwrap_or(text);
        let gate = self.gate(port).await;
        file.put(self.own.names(), &next)?;
        if let Some(gate) = gate {
            gate.open(to.host.clone(), u16::try_from(to.port).unwrap_or_default());
        }
        let mut reloaded_pools = self.reload_toward(&from, &to, port).await;
        if reloaded_pools.as_ref().is_err_and(|error| !error.timed_out)
            && self.control.as_ref().is_none_or(Console::is_closed)
        {
            // The process has exited or was restarted in the meantime.
            reloaded_pools = self.reload_toward(&from, &to, port).await;
        }
        file.sync()?;
        let resumed = self.own.resumed(reloaded_pools, &to).await?;
        if resumed.absent.is_none() {
            self.forget_gate()?;
        } else {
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
        self.forget_gate()?;
        self.own.forget()
    }
}
