//! Code shared by PgCat and PgDog: one TOML file names their servers and the login to their admin database.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pgleap_proto::agent::Login;
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_postgres::SimpleQueryRow;

use super::client_path::{Pool, check_direction, check_logins};
use super::config_file::{BackupNames, ConfigFile};
use super::driver::{Absent, Ends, Resumed};
use super::endpoint::Endpoint;
use super::named_servers::{NamedServer, moved};

/// Consecutive polls that must find no server in use, since a client may just have been assigned one.
const REQUIRED_IDLE_POLLS: u32 = 3;
/// Interval between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How the text of one kind of pooler is read.
#[derive(Debug, Clone, Copy)]
pub struct Format {
    /// Name of the program.
    pub program: &'static str,
    /// Its servers.
    pub servers: fn(&str) -> std::result::Result<Vec<NamedServer>, String>,
    /// Address and port at which this host reaches it.
    pub address: fn(&str) -> std::result::Result<(String, u16), String>,
}

/// One pooler of an operation, and its file.
#[derive(Debug)]
pub struct OneFile {
    /// The agent's configuration.
    pub config: Arc<AgentConfig>,
    /// The operation.
    pub operation: String,
    /// Name of the pooler.
    pub name: String,
    /// Path of the file.
    pub path: String,
    /// Pools that pgleap never moves.
    pub excluded: BTreeSet<String>,
    /// How to read it.
    pub format: Format,
}

/// Address at which this host reaches a process that listens there.
pub fn own_address(host: &str) -> &str {
    match host {
        "" | "0.0.0.0" => "127.0.0.1",
        "::" => "::1",
        host => host,
    }
}

/// Polls the servers of a pooler until none is in use.
pub struct IdlePoll {
    end: Instant,
    free: u32,
}

impl IdlePoll {
    /// Polls until `end` at the latest.
    pub fn until(end: Instant) -> IdlePoll {
        IdlePoll { end, free: 0 }
    }

    /// Records the result of a poll. Returns whether all servers are free, once that is certain or the time
    /// is up. Until then, sleeps until the next poll.
    pub async fn settled(&mut self, is_busy: bool) -> Option<bool> {
        self.free = if is_busy { 0 } else { self.free + 1 };
        if self.free == REQUIRED_IDLE_POLLS || Instant::now() >= self.end {
            return Some(self.free == REQUIRED_IDLE_POLLS);
        }
        sleep(POLL_INTERVAL).await;
        None
    }
}

impl OneFile {
    /// An error about this pooler.
    pub fn refuse(&self, what: &str) -> StepError {
        StepError::new(
            Code::PoolerNotStaged,
            format!("cannot move pooler {} on host {}: {what}", self.name, self.config.host),
        )
    }

    /// An error about its file.
    pub fn file_error(&self, what: &str) -> StepError {
        self.refuse(&format!("file \"{}\": {what}", self.path))
    }

    /// See [`super::Driver::check_client_path`]. `pools` are the rows of `SHOW POOLS`.
    pub(super) async fn check_client_path(
        &self,
        ends: &Ends,
        pools: &[SimpleQueryRow],
        password: impl Fn(&Pool<'_>) -> Option<String>,
    ) -> Result<()> {
        let (pooler, text) =
            (format!("pooler {} on host {}", self.name, self.config.host), self.load()?.text);
        check_direction(&pooler, &self.pools_at(&text, &self.place(&ends.to))?, &ends.from)?;
        let pools = Pool::all(pools, &self.pools_at(&text, &self.place(&ends.from))?);
        let address = (self.format.address)(&text).map_err(|what| self.file_error(&what))?;
        check_logins(&pooler, pools, password, || TcpStream::connect(address.clone())).await
    }

    /// Names of the copies beside the file.
    pub fn names(&self) -> BackupNames<'_> {
        BackupNames { operation: &self.operation, pooler: &self.name }
    }

    /// A node, as the pooler reaches it.
    pub fn place(&self, node: &Node) -> Endpoint {
        Endpoint::of(&self.config, node)
    }

    /// Reads the file.
    pub fn load(&self) -> Result<ConfigFile> {
        ConfigFile::load(&self.config, &self.path)
    }

    /// The pools that reach a server, by this text.
    pub fn pools_at(&self, text: &str, place: &Endpoint) -> Result<Vec<String>> {
        let mut pools = self.all_at(text, place)?;
        pools.retain(|pool| !self.excluded.contains(pool));
        Ok(pools)
    }

    /// As [`OneFile::pools_at`], with those that pgleap never moves.
    fn all_at(&self, text: &str, place: &Endpoint) -> Result<Vec<String>> {
        let servers = (self.format.servers)(text).map_err(|what| self.file_error(&what))?;
        let at = servers.into_iter().filter(|server| server.is_at(place)).map(|server| server.pool);
        Ok(at.collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// The pools that a switchover moves.
    pub fn moved_pools(&self, text: &str, from: &Endpoint) -> Result<Vec<String>> {
        let pools = self.pools_at(text, from)?;
        if pools.is_empty() {
            return Err(self
                .file_error(&format!("no server matches {}:{}", from.host, from.port))
                .with_detail("Host names are compared as written.")
                .with_hint("Use the address from the fleet file there, run RELOAD, and retry."));
        }
        Ok(pools)
    }

    /// Fails unless all of these pools point to the same server in the running process as in the file.
    pub fn check_matches_file(&self, pools: &[String], running: &[String], from: &Endpoint) -> Result<()> {
        match pools.iter().find(|pool| !running.contains(pool)) {
            None => Ok(()),
            Some(other) => Err(self
                .refuse(&format!(
                    "\"{other}\" points to {}:{} in file \"{}\", but not in the running process",
                    from.host, from.port, self.path
                ))
                .with_hint("Run RELOAD first, or correct the file.")),
        }
    }

    /// Notes for the operator about servers of these pools that stay.
    pub fn unchanged_notes(&self, text: &str, pools: &[String], from: &Endpoint) -> Vec<String> {
        let servers = (self.format.servers)(text).unwrap_or_default().into_iter();
        let behind = servers.filter(|server| pools.contains(&server.pool) && !server.is_at(from));
        let behind: BTreeSet<String> =
            behind.map(|server| format!("{} of {}", server.host.get_ref(), server.pool)).collect();
        behind.into_iter().map(|one| format!("server {one} is not changed: it is not the primary")).collect()
    }

    /// Returns the text in which the pools reach `to` instead of `from`, or `None` if none reaches `from`. In
    /// a rollback that is the original, unless the file was edited in the meantime.
    pub fn moved(
        &self,
        file: &ConfigFile,
        text: &str,
        from: &Endpoint,
        to: &Endpoint,
    ) -> Result<Option<String>> {
        let moved = |text: &str, from, to| {
            moved(text, self.format.servers, &self.excluded, from, to).map_err(|what| self.file_error(&what))
        };
        let Some(next) = moved(text, from, to)? else { return Ok(None) };
        let is_inverse =
            |original: &String| moved(original, to, from).is_ok_and(|there| there.as_deref() == Some(text));
        Ok(Some(file.original(self.names()).filter(is_inverse).unwrap_or(next)))
    }

    /// Checks that the agent may write the file.
    pub fn can_move(&self, file: &ConfigFile) -> Result<()> {
        // Only writing shows whether the agent may create a file there with this owner and mode.
        let written = file.stage(self.names(), &file.text);
        file.unstage(self.names());
        written
    }

    /// The logins of the pools that move. `of_pool` names the users and databases of one.
    pub async fn logins(
        &self,
        file: &ConfigFile,
        ends: &Ends,
        of_pool: impl Fn(&str) -> Vec<(String, String)>,
    ) -> Result<Vec<Login>> {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let next = self.moved(file, &file.text, &from, &to)?.unwrap_or_default();
        let host = |text: &str, pool: &str, place: &Endpoint| {
            let servers = (self.format.servers)(text).ok()?;
            let server = servers.into_iter().find(|server| server.pool == pool && server.is_at(place))?;
            Some(server.host.into_inner())
        };
        let mut logins = Vec::new();
        for pool in self.pools_at(&file.text, &from)? {
            let Some((before, after)) = host(&file.text, &pool, &from).zip(host(&next, &pool, &to)) else {
                continue;
            };
            let [before, after] = ends.routes(&self.config, &before, &after).await;
            let login = Login { before, after, ..Login::default() };
            logins.extend(of_pool(&pool).into_iter().map(|(user, database)| Login {
                user,
                database,
                ..login.clone()
            }));
        }
        Ok(logins)
    }

    /// Whether nothing listens at the process's address.
    pub async fn is_down(&self) -> bool {
        let Ok(Ok(address)) = self.load().map(|file| (self.format.address)(&file.text)) else { return false };
        TcpStream::connect(address).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    }

    /// The outcome of a resume, given the pools that point to `to`. An absent process is not an error.
    pub async fn resumed(&self, reloaded_pools: Result<Vec<String>>, to: &Endpoint) -> Result<Resumed> {
        let place = format!("{}:{}", to.host, to.port);
        let absent = match reloaded_pools {
            Ok(pools) => {
                return Ok(Resumed {
                    notes: vec![format!("pointed to {place}: {}", pools.join(", "))],
                    absent: None,
                });
            }
            Err(error) if error.timed_out => Absent::Silent,
            Err(_) if self.is_down().await => Absent::Down,
            Err(error) => return Err(error),
        };
        Ok(Resumed { notes: vec![absent.note(self.format.program, &place)], absent: Some(absent) })
    }

    /// Backs up the file. Returns the pools that already point to the new primary.
    pub fn keep(&self, ends: &Ends) -> Result<Vec<String>> {
        let file = self.load()?;
        let there = self.all_at(&file.text, &self.place(&ends.to))?;
        file.keep(self.names())?;
        Ok(there)
    }

    /// Removes the copies.
    pub fn forget(&self) -> Result<()> {
        // If the configuration is gone, the pooler was uninstalled together with its files.
        if Path::new(&self.path).exists() { self.load()?.forget(self.names()) } else { Ok(()) }
    }
}
