//! Pauses, repoints and resumes one PgBouncer process by its admin console, over the process's own socket.
//!
//! The code relies on these facts (1.18, and the manual of later versions):
//! - PAUSE of a database blocks its console connection until every server is released.
//! - A pause **stays in force when that connection ends**. So the agent ends it by RESUME on another
//!   connection, and looks for it in `SHOW DATABASES`.
//! - RELOAD keeps pauses. It marks servers of changed entries, which PgBouncer then closes when they are
//!   released. It also applies a changed `*` to databases that were opened through it.
//! - A database that was opened through `*` leaves `SHOW DATABASES` while nobody uses it, and stays paused.
//!   So the agent remembers the names of paused databases.
//!
//! Some settings need other values during a pause (`settings.rs`).

mod arm;
mod console;
mod files;
mod ini;
mod logins;
mod look;
mod repoint;
mod settings;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use pgleap_proto::agent::PoolerLogins;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::PgBouncer;

use self::console::{is_down, open, quoted};
use self::files::Files;
use self::look::Database;
use self::repoint::Rule;
use super::config_file::BackupNames;
use super::console::Console;
use super::driver::{Absent, Armed, Driver, Ends, Pause, Resumed, SessionPools};
use super::endpoint::Endpoint;
use crate::config::AgentConfig;
use crate::error::{Code, Result, StepError};

/// One process of PgBouncer.
#[derive(Debug)]
pub struct PgBouncerDriver {
    config: Arc<AgentConfig>,
    operation: String,
    name: String,
    definition: PgBouncer,
    /// Entries that pgleap never moves.
    spared: BTreeSet<String>,
    /// The connection for everything but PAUSE.
    control: Option<Console>,
    /// Connections opened beforehand, one for each PAUSE.
    waiting: Vec<Console>,
    /// Entries whose clients are sent away when the pause begins.
    closing: Vec<String>,
}

impl PgBouncerDriver {
    /// Creates the driver without connecting.
    pub fn new(
        config: Arc<AgentConfig>,
        operation: &str,
        name: &str,
        definition: PgBouncer,
        spared: BTreeSet<String>,
    ) -> PgBouncerDriver {
        let (operation, name) = (operation.to_owned(), name.to_owned());
        PgBouncerDriver {
            config,
            operation,
            name,
            definition,
            spared,
            control: None,
            waiting: Vec::new(),
            closing: Vec::new(),
        }
    }

    fn place(&self, node: &Node) -> Endpoint {
        Endpoint::of(&self.config, node)
    }

    fn beside(&self) -> BackupNames<'_> {
        BackupNames { operation: &self.operation, pooler: &self.name }
    }

    fn rule<'a>(&'a self, from: &'a Endpoint, to: &'a Endpoint) -> Rule<'a> {
        Rule { from, to, spare: &self.spared, own_socket_dir: &self.definition.socket_dir }
    }

    fn files(&self) -> Result<Files> {
        Files::load(&self.config, &self.definition.config)
    }

    /// Returns the control connection, and opens a new one if it was closed.
    async fn control(&mut self) -> Result<&Console> {
        let console = match self.control.take() {
            Some(console) if !console.is_closed() => console,
            _ => open(&self.definition).await?,
        };
        Ok(self.control.insert(console))
    }

    /// Whether the switchover moves an entry of this name. `explicit` has the names in the configuration;
    /// every other name comes from `*`.
    fn is_ours(&self, name: &str, explicit: &BTreeSet<String>) -> bool {
        let name = if explicit.contains(name) { name } else { "*" };
        !self.spared.contains(name)
    }

    /// The databases that reach this endpoint and that pgleap may move.
    fn at<'d>(
        &self,
        databases: &'d [Database],
        place: &Endpoint,
        explicit: &BTreeSet<String>,
    ) -> Vec<&'d Database> {
        let own = &self.definition.socket_dir;
        databases
            .iter()
            .filter(|database| database.is_at(place, own) && self.is_ours(&database.name, explicit))
            .collect()
    }

    /// Resumes these databases, and checks that none of them is paused.
    async fn let_go(&mut self, aliases: &[String]) -> Result<()> {
        if aliases.is_empty() {
            return Ok(());
        }
        let lent = self.lend(Duration::ZERO).await?;
        let console = self.control().await?;
        let commands: Vec<String> = aliases.iter().map(|alias| format!("RESUME {}", quoted(alias))).collect();
        // Sends the commands in this order without waiting for answers. If PgBouncer refuses one, the others
        // still run.
        let ((), answers, ()) = tokio::join!(
            settings::set(console, lent.at_the_end()),
            join_all(commands.iter().map(|command| console.ask(command))),
            settings::set(console, lent.minimum_pool()),
        );
        // These errors mean that the database is not paused: nothing to resume.
        let harmless = |error: &StepError| {
            error.message.contains("is not paused") || error.message.contains("no such database")
        };
        let refused = answers.into_iter().filter_map(std::result::Result::err).find(|error| !harmless(error));
        let shown = look::databases(console).await?;
        let paused: Vec<&str> = shown
            .iter()
            .filter(|database| database.paused && aliases.contains(&database.name))
            .map(|database| database.name.as_str())
            .collect();
        match refused {
            None if paused.is_empty() => Ok(()),
            refused => Err(StepError::new(
                Code::PoolerNotStaged,
                format!(
                    "pooler {} on host {}: after RESUME still paused: {}{}",
                    self.name,
                    self.config.host,
                    if paused.is_empty() { "unknown".to_owned() } else { paused.join(", ") },
                    refused.map(|error| format!(" ({error})")).unwrap_or_default()
                ),
            )),
        }
    }

    /// Makes the running process read the configuration if necessary, and resumes its clients.
    async fn bring_into_line(
        &mut self,
        ends: &Ends,
        files: &Files,
        changed: bool,
        paused: &[String],
    ) -> Result<Vec<String>> {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let explicit: BTreeSet<String> = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let mut reloaded = changed;
        let mut shown =
            if changed { self.reload().await? } else { look::databases(self.control().await?).await? };
        if !changed && !self.at(&shown, &from, &explicit).is_empty() {
            shown = self.reload().await?;
            reloaded = true;
        }
        let names = |databases: Vec<&Database>| -> Vec<String> {
            databases.into_iter().map(|database| database.name.clone()).collect()
        };
        let behind = names(self.at(&shown, &from, &explicit));
        let there = self.at(&shown, &to, &explicit);
        let unpaused = names(there.iter().copied().filter(|database| !database.paused).collect());
        let mut go: BTreeSet<String> =
            names(there.into_iter().filter(|database| database.paused).collect()).into_iter().collect();
        go.extend(paused.iter().filter(|alias| !behind.contains(alias)).cloned());
        let go: Vec<String> = go.into_iter().collect();
        self.let_go(&go).await?;
        let mut notes = Vec::new();
        if reloaded && !unpaused.is_empty() {
            // RECONNECT would add nothing to RELOAD, which marks these servers, too. It would also end logins
            // to the new server that have just begun. PgBouncer counts such logins as failed and turns
            // clients away (seen on 1.18).
            notes.push(format!(
                "{} moved without a pause: server connections to the other side end when they are released",
                unpaused.join(", ")
            ));
        }
        if !behind.is_empty() {
            return Err(StepError::new(
                Code::PoolerNotStaged,
                format!(
                    "pooler {} on host {}: after RELOAD {} still point to {}:{}; PgBouncer's log says why",
                    self.name,
                    self.config.host,
                    behind.join(", "),
                    from.host,
                    from.port
                ),
            ));
        }
        notes.push(format!(
            "points to {}:{}; resumed: {}",
            to.host,
            to.port,
            if go.is_empty() { "nothing was paused".to_owned() } else { go.join(", ") }
        ));
        Ok(notes)
    }

    /// Ends the pools that would break every client on the way back to an older major ([`look::loses_clients`]). Even
    /// new clients would get the settings that their pool remembers, until PgBouncer is restarted.
    ///
    /// This comes before anything else of the move, so that a later try repeats it.
    async fn end_pools_that_remember(&mut self, ends: &Ends, files: &Files) -> Result<()> {
        let (from, to) = (ends.from.major, ends.to.major);
        // Clients wait meanwhile, so the version is asked for only where it matters.
        if !look::forgets_a_setting(from, to)
            || look::loses_clients(look::version(self.control().await?).await?, from, to).is_none()
        {
            return Ok(());
        }
        let explicit = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let shown = look::databases(self.control().await?).await?;
        let there = self.at(&shown, &self.place(&ends.from), &explicit);
        let names: Vec<&String> = there.into_iter().map(|database| &database.name).collect();
        self.close(&names).await
    }

    /// Closes the connections of these entries' clients, who may log in again at once and wait for `RESUME`.
    async fn close(&mut self, aliases: &[&String]) -> Result<()> {
        for alias in aliases {
            self.control().await?.ask(&format!("KILL {}", quoted(alias))).await?;
        }
        Ok(())
    }

    /// Undoes a pause that was not acquired, over new connections.
    async fn take_back(&mut self, aliases: &[String]) -> Result<()> {
        self.waiting.clear();
        self.control = None;
        match self.let_go(aliases).await {
            // A process that does not run has no pauses, and starts without any.
            Err(_) if is_down(&self.definition).await => Ok(()),
            other => other,
        }
    }
}

/// Returns the server processes that serve one PgBouncer. Needs no operation.
///
/// # Errors
/// When the console does not answer.
pub async fn server_pids(definition: &PgBouncer) -> Result<Vec<i32>> {
    look::server_pids(&open(definition).await?).await
}

#[async_trait]
impl Driver for PgBouncerDriver {
    async fn waiting(&mut self) -> Result<u32> {
        look::held(self.control().await?).await
    }

    async fn look(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Vec<String>> {
        let (files, _) = self.looked(ends, sessions).await?;
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        // Only a try shows whether the agent may write there with the files' owner and mode.
        let written = files.stage(&self.config, self.beside(), self.rule(&from, &to));
        files.unstage(self.beside());
        written?;
        let version = look::version(self.control().await?).await?;
        let majors = [(ends.from.major, ends.to.major), (ends.to.major, ends.from.major)];
        Ok(majors.into_iter().filter_map(|(from, to)| look::loses_clients(version, from, to)).collect())
    }

    async fn logins(&mut self, ends: &Ends) -> Result<PoolerLogins> {
        self.logins_of_pools(ends).await
    }

    async fn arm(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Armed> {
        self.look_and_stage(ends, sessions).await
    }

    async fn aliases(&mut self, ends: &Ends) -> Result<Vec<String>> {
        let explicit = self.files()?.entries().map(|(entry, _)| entry.name.clone()).collect();
        let shown = look::databases(self.control().await?).await?;
        let at = self.at(&shown, &self.place(&ends.from), &explicit);
        Ok(at.into_iter().map(|database| database.name.clone()).collect())
    }

    async fn in_use(&mut self, ends: &Ends) -> Result<Vec<i32>> {
        let mut aliases = self.aliases(ends).await?;
        aliases.retain(|alias| !self.closing.contains(alias));
        look::busy(self.control().await?, &aliases).await
    }

    async fn borrow_settings(&mut self, hold: Duration) -> Result<()> {
        self.lend(hold).await.map(drop)
    }

    async fn close_idle(&mut self, aliases: &[String]) -> Result<()> {
        self.time_out_idle_servers(aliases).await
    }

    async fn prepare_pause(&mut self, aliases: &[String], hold: Duration) -> Result<()> {
        self.calm(aliases, hold).await
    }

    async fn pause(&mut self, _ends: &Ends, aliases: &[String], limit: Duration) -> Result<Pause> {
        let end = tokio::time::Instant::now() + limit;
        let definition = self.definition.clone();
        let mut opened = std::mem::take(&mut self.waiting);
        opened.retain(|console| !console.is_closed());
        let (closing, waiting): (Vec<&String>, Vec<&String>) =
            aliases.iter().partition(|alias| self.closing.contains(alias));
        let asked = waiting.iter().map(|alias| {
            let (console, definition) = (opened.pop(), &definition);
            let asking = async move {
                let console = match console {
                    Some(console) => console,
                    None => open(definition).await?,
                };
                console.wait_for(&format!("PAUSE {}", quoted(alias))).await.map(|_| console)
            };
            tokio::time::timeout_at(end, asking)
        });
        let answers = join_all(asked).await;
        let late = answers.iter().any(std::result::Result::is_err);
        let mut refused = Vec::new();
        for answer in answers {
            match answer {
                Ok(Ok(console)) => self.waiting.push(console),
                Ok(Err(error)) => refused.push(error.message),
                Err(_) => {}
            }
        }
        if !late && refused.is_empty() {
            // Last, so that nobody is sent away for a pause that is not acquired.
            match self.close(&closing).await {
                Ok(()) => return Ok(Pause::Acquired),
                Err(error) => refused.push(error.message),
            }
        }
        // Reads the servers in use before it undoes the pause, which lets other clients in.
        let pids = match self.control().await {
            Ok(console) => look::busy(console, aliases).await.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        self.take_back(aliases).await?;
        let reason = match refused.first() {
            Some(said) => format!("pooler {}: {said}", self.name),
            None => format!("pooler {}: servers were still in use after {} ms", self.name, limit.as_millis()),
        };
        Ok(Pause::Busy { pids, reason })
    }

    async fn resume(&mut self, ends: &Ends, paused: &[String]) -> Result<Resumed> {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let files = self.files()?;
        let ended = match self.end_pools_that_remember(ends, &files).await {
            // A process that does not run remembers nothing.
            Err(_) if is_down(&self.definition).await => Ok(()),
            ended => ended,
        };
        let changed = files.point(&self.config, self.beside(), self.rule(&from, &to))?;
        // Not without the end of these pools: the next try finds them only as long as the process has not read the file.
        let mut done = match ended {
            Ok(()) => self.bring_into_line(ends, &files, !changed.is_empty(), paused).await,
            Err(error) => Err(error),
        };
        if done.as_ref().is_err_and(|error| !error.timed_out)
            && self.control.as_ref().is_none_or(Console::is_closed)
        {
            // The process has ended meanwhile, or a new one runs in its place.
            self.control = None;
            done = self.bring_into_line(ends, &files, !changed.is_empty(), paused).await;
        }
        files::sync(changed.iter().map(AsRef::<Path>::as_ref))?;
        let absent = match &done {
            Ok(_) => None,
            // Drops the connection: an answer that still arrives on it must not be taken for the answer to a
            // later question.
            Err(error) if error.timed_out => {
                self.control = None;
                Some(Absent::Silent)
            }
            Err(_) if is_down(&self.definition).await => Some(Absent::Down),
            Err(_) => None,
        };
        let resumed = match absent {
            None => Resumed { notes: done?, absent },
            Some(absent) => {
                let note = absent.note("PgBouncer", &format!("{}:{}", to.host, to.port));
                Resumed { notes: vec![note], absent: Some(absent) }
            }
        };
        files.unstage(self.beside());
        Ok(resumed)
    }

    async fn settle(&mut self) -> Result<()> {
        self.restore_settings().await
    }

    async fn keep(&mut self, ends: &Ends) -> Result<Vec<String>> {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let files = self.files()?;
        files.keep(&self.config, self.beside(), self.rule(&from, &to))?;
        let own = &self.definition.socket_dir;
        let there = files.entries().filter(|(_, value)| {
            let (host, port) = repoint::reached(value);
            to.is_at(host.as_deref(), port, own)
        });
        Ok(there.map(|(entry, _)| entry.name.clone()).collect())
    }

    async fn forget(&mut self) -> Result<()> {
        self.restore_settings().await?;
        // If the configuration is gone, somebody removed the pooler, and its files are gone, too.
        if !Path::new(&self.definition.config).exists() {
            return Ok(());
        }
        self.files()?.forget(self.beside())
    }
}
