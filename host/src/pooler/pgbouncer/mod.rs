//! Pauses, repoints and resumes one PgBouncer process by its admin console, over the process's own socket.
//!
//! The code relies on these facts (1.18, and the manual of later versions):
//! - PAUSE of a database blocks its console connection until every server is released.
//! - A pause **stays active when that connection closes**. So the agent ends it by RESUME on another
//!   connection, and looks for it in `SHOW DATABASES`.
//! - RELOAD keeps pauses. It marks servers of changed entries, which PgBouncer then closes when they are
//!   released. It also applies a changed `*` to databases that were opened through it.
//! - A database that was opened through `*` leaves `SHOW DATABASES` while it is unused, and stays paused.
//!   So the agent remembers the names of paused databases. With `auth_dbname`, even one that has clients may be
//!   missing there, and only `SHOW POOLS` has it (1.26).
//!
//! Some settings need other values during a pause (`settings.rs`).

mod arm;
mod client_path;
mod console;
mod files;
mod ini;
pub(super) mod installed;
mod logins;
mod repoint;
mod settings;
mod status;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use pgleap_proto::agent::PoolerLogins;
use pgleap_proto::agent::PoolerStatsReply;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::PgBouncer;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};

use self::console::{is_down, is_not_paused, open, quoted};
use self::files::Files;
use self::repoint::Rule;
use self::status::Database;
use super::config_file::BackupNames;
use super::console::Console;
use super::driver::{Absent, Armed, Driver, Ends, Pause, Resumed, SessionPools};
use super::endpoint::Endpoint;

/// One process of PgBouncer.
#[derive(Debug)]
pub struct PgBouncerDriver {
    config: Arc<AgentConfig>,
    operation: String,
    name: String,
    definition: PgBouncer,
    /// The member to which it belongs.
    home: Option<Endpoint>,
    /// Entries that pgleap never moves.
    excluded: BTreeSet<String>,
    /// The connection for everything but PAUSE.
    control: Option<Console>,
    /// Connections opened beforehand, one for each PAUSE.
    waiting: Vec<Console>,
    /// Entries whose clients are disconnected when the pause starts.
    closing: Vec<String>,
    /// Users in session mode, whose clients are disconnected in the other entries too.
    closing_users: Vec<String>,
    /// Entries that still had a server login in progress when the pause was prepared.
    logging_in: Vec<String>,
}

impl PgBouncerDriver {
    /// Creates the driver without connecting.
    pub fn new(
        config: Arc<AgentConfig>,
        operation: &str,
        name: &str,
        definition: PgBouncer,
        excluded: BTreeSet<String>,
    ) -> PgBouncerDriver {
        let (operation, name) = (operation.to_owned(), name.to_owned());
        PgBouncerDriver {
            home: definition
                .member
                .as_ref()
                .and_then(|member| Some(Endpoint::of(&config, member.old.as_ref()?))),
            config,
            operation,
            name,
            definition,
            excluded,
            control: None,
            waiting: Vec::new(),
            closing: Vec::new(),
            closing_users: Vec::new(),
            logging_in: Vec::new(),
        }
    }

    fn place(&self, node: &Node) -> Endpoint {
        Endpoint::of(&self.config, node)
    }

    fn new_nodes(&self) -> impl Iterator<Item = &Node> {
        self.definition.member.iter().flat_map(|member| &member.new)
    }

    /// Where entries point before and after a move. A member's pooler may be at any new node.
    fn places(&self, ends: &Ends) -> (Endpoint, Endpoint) {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let mut others = Vec::from_iter(self.new_nodes().map(|node| self.place(node)));
        if !others.contains(&from) {
            return (from, Endpoint { others, ..to });
        }
        others.retain(|other| *other != to);
        let from = if from == to { others.pop().unwrap_or_default() } else { from };
        (Endpoint { others, ..from }, to)
    }

    fn beside(&self) -> BackupNames<'_> {
        BackupNames { operation: &self.operation, pooler: &self.name }
    }

    fn rule<'a>(&'a self, from: &'a Endpoint, to: &'a Endpoint) -> Rule<'a> {
        Rule {
            from,
            to,
            excluded: &self.excluded,
            own_socket_dir: &self.definition.socket_dir,
            home: self.home.as_ref(),
            remote_auth_user: self.definition.member.as_ref().map_or("", |member| &member.remote_auth_user),
        }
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

    /// The databases that have an entry or a pool.
    async fn databases(&mut self, files: &Files) -> Result<Vec<Database>> {
        let console = self.control().await?;
        let mut all = status::databases(console).await?;
        let Some((_, entry)) = files.entries().filter(|(entry, _)| entry.name == "*").last() else {
            return Ok(all);
        };
        let ((host, port), pairs) = (repoint::reached(entry), ini::pairs(entry).unwrap_or_default());
        let option = |key| pairs.iter().rfind(|pair| pair.key == key).map(|pair| pair.value.clone());
        for name in status::pooled_databases(console).await? {
            if all.iter().all(|database| database.name != name) {
                let database = option("dbname").unwrap_or_else(|| name.clone());
                all.push(Database {
                    name,
                    host: host.clone(),
                    port,
                    database,
                    pool_mode: option("pool_mode"),
                    paused: false,
                });
            }
        }
        Ok(all)
    }

    /// Whether the switchover moves an entry of this name. `explicit` has the names in the configuration;
    /// every other name comes from `*`.
    fn is_ours(&self, name: &str, explicit: &BTreeSet<String>) -> bool {
        let name = if explicit.contains(name) { name } else { "*" };
        !self.excluded.contains(name)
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
    async fn resume_databases(&mut self, aliases: &[String], resumed: &[String]) -> Result<()> {
        if aliases.is_empty() {
            return Ok(());
        }
        let saved = self.save_settings(Duration::ZERO).await?;
        let console = self.control().await?;
        let commands: Vec<String> = aliases
            .iter()
            .filter(|alias| !resumed.contains(alias))
            .map(|alias| format!("RESUME {}", quoted(alias)))
            .collect();
        // Sends the commands in this order without waiting for answers. If PgBouncer refuses one, the others
        // still run.
        let ((), responses, ()) = tokio::join!(
            settings::set(console, saved.at_the_end()),
            join_all(commands.iter().map(|command| console.run(command))),
            settings::set(console, saved.minimum_pool()),
        );
        let refused =
            responses.into_iter().filter_map(std::result::Result::err).find(|error| !is_not_paused(error));
        let shown = status::databases(console).await?;
        let paused: Vec<&str> = shown
            .iter()
            .filter(|database| database.paused && aliases.contains(&database.name))
            .map(|database| database.name.as_str())
            .collect();
        let context = format!("could not resume pooler {} on host {}", self.name, self.config.host);
        let mut error = match refused {
            None if paused.is_empty() => return Ok(()),
            None => StepError::new(Code::PoolerNotStaged, context),
            // A timeout would make the caller treat the process as unresponsive, but it has just responded.
            Some(error) => StepError { timed_out: false, ..error.context(context) },
        };
        if !paused.is_empty() {
            error = error.with_detail(format!("Still paused after RESUME: {}.", paused.join(", ")));
        }
        Err(error)
    }

    /// Makes the running process read the configuration if necessary, and resumes its clients.
    async fn reload_and_resume(
        &mut self,
        ends: &Ends,
        files: &Files,
        changed: bool,
        paused: &[String],
    ) -> Result<Vec<String>> {
        let (from, to) = self.places(ends);
        let explicit: BTreeSet<String> = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let mut reloaded = changed;
        let (mut shown, resumed) = if changed {
            self.reload(paused).await?
        } else {
            (status::databases(self.control().await?).await?, Vec::new())
        };
        if !changed && !self.at(&shown, &from, &explicit).is_empty() {
            // An earlier RELOAD may have failed, so clients wait until this one is verified.
            shown = self.reload(&[]).await?.0;
            reloaded = true;
        }
        let names = |databases: Vec<&Database>| -> Vec<String> {
            databases.into_iter().map(|database| database.name.clone()).collect()
        };
        let behind = names(self.at(&shown, &from, &explicit));
        let too_early = Vec::from_iter(behind.iter().filter(|alias| resumed.contains(alias)).cloned());
        settings::pause_again(self.control().await?, &too_early).await;
        let there = self.at(&shown, &to, &explicit);
        let unpaused = names(there.iter().copied().filter(|database| !database.paused).collect());
        let mut go: BTreeSet<String> =
            names(there.into_iter().filter(|database| database.paused).collect()).into_iter().collect();
        go.extend(paused.iter().filter(|alias| !behind.contains(alias)).cloned());
        let go: Vec<String> = go.into_iter().collect();
        self.resume_databases(&go, &resumed).await?;
        let mut notes = Vec::new();
        if reloaded && !unpaused.is_empty() {
            // RECONNECT would add nothing to RELOAD, which marks these servers, too. It would also end logins
            // to the new server that have just begun. PgBouncer counts such logins as failed and turns
            // clients away (seen on 1.18).
            notes.push(format!(
                "{} moved without a pause: server connections to the other cluster are closed when released",
                unpaused.join(", ")
            ));
        }
        if !behind.is_empty() {
            return Err(StepError::new(
                Code::RoutingNotRestored,
                format!("could not repoint pooler {} on host {}", self.name, self.config.host),
            )
            .with_detail(format!(
                "Still pointing to {}:{} after RELOAD: {}.",
                from.host,
                from.port,
                behind.join(", ")
            ))
            .with_hint("Check PgBouncer's log."));
        }
        notes.push(format!(
            "points to {}:{}; resumed: {}",
            to.host,
            to.port,
            if go.is_empty() { "nothing was paused".to_owned() } else { go.join(", ") }
        ));
        Ok(notes)
    }

    /// Kills the pools that would break every client in a rollback to an older major version
    /// ([`status::loses_clients`]). Even new clients would get the settings that their pool has cached, until
    /// PgBouncer is restarted.
    ///
    /// This is the first action of the move, so that a later attempt repeats it.
    async fn kill_incompatible_pools(&mut self, ends: &Ends, files: &Files, paused: &[String]) -> Result<()> {
        let (from, to) = (ends.from.major, ends.to.major);
        // Clients are waiting, so the version is queried only where it matters.
        if !status::forgets_a_setting(from, to)
            || status::loses_clients(status::version(self.control().await?).await?, from, to).is_none()
        {
            return Ok(());
        }
        let explicit = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let shown = self.databases(files).await?;
        let there = self.at(&shown, &self.places(ends).0, &explicit);
        // An aborted switchover moves nothing.
        let is_moved = !there.is_empty() || self.has_entry_at(files, &self.places(ends).0);
        let names =
            there.into_iter().map(|database| &database.name).chain(paused.iter().filter(|_| is_moved));
        self.close(&Vec::from_iter(BTreeSet::from_iter(names))).await
    }

    fn has_entry_at(&self, files: &Files, place: &Endpoint) -> bool {
        files.entries().any(|(entry, value)| {
            let (host, port) = repoint::reached(value);
            place.is_at(host.as_deref(), port, &self.definition.socket_dir)
                && !self.excluded.contains(&entry.name)
        })
    }

    /// Closes the connections of these entries' clients, who may log in again at once and wait for `RESUME`.
    async fn close(&mut self, aliases: &[&String]) -> Result<()> {
        for alias in aliases {
            self.control().await?.run(&format!("KILL {}", quoted(alias))).await?;
        }
        Ok(())
    }

    /// A client that logs in during the pause waits in the pool of the present `auth_user`, which must work on the
    /// target. Returns whether it had to be changed.
    async fn use_target_auth_user(&mut self, ends: &Ends) -> Result<bool> {
        let (from, to) = self.places(ends);
        let rule = self.rule(&from, &to);
        let is_changed = !rule.remote_auth_user.is_empty()
            && to.socket_dir.is_none()
            && !self.files()?.set_auth_user(&self.config, rule, true)?.is_empty();
        if is_changed {
            self.reload(&[]).await?;
        }
        Ok(is_changed)
    }

    /// Undoes a pause that was not acquired, over new connections.
    async fn undo_pause(&mut self, aliases: &[String]) -> Result<()> {
        self.waiting.clear();
        self.control = None;
        match self.resume_databases(aliases, &[]).await {
            // A process that does not run has no pauses, and starts without any.
            Err(_) if is_down(&self.definition).await => Ok(()),
            other => other,
        }
    }
}

/// Returns the server processes that serve one PgBouncer. Needs no operation.
pub async fn server_pids(definition: &PgBouncer) -> Result<Vec<i32>> {
    status::server_pids(&open(definition).await?).await
}

#[async_trait]
impl Driver for PgBouncerDriver {
    async fn stats(&mut self, ends: &Ends) -> Result<PoolerStatsReply> {
        let aliases = self.aliases(ends).await?;
        super::console::totals(
            &self.control().await?.run("SHOW STATS").await?,
            &aliases,
            ("total_xact_time", 1e-6),
            1e-6,
        )
    }

    async fn check_client_path(&mut self, ends: &Ends) -> Result<()> {
        self.check_clients(ends).await
    }

    async fn waiting(&mut self) -> Result<u32> {
        status::held(self.control().await?).await
    }

    async fn preflight(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Vec<String>> {
        let (files, _) = self.inspect(ends, sessions).await?;
        let (from, to) = self.places(ends);
        // Only writing shows whether the agent may create files there with this owner and mode.
        let written = files.stage(&self.config, self.beside(), self.rule(&from, &to));
        files.unstage(self.beside());
        written?;
        let version = status::version(self.control().await?).await?;
        let majors = [(ends.from.major, ends.to.major), (ends.to.major, ends.from.major)];
        Ok(majors.into_iter().filter_map(|(from, to)| status::loses_clients(version, from, to)).collect())
    }

    async fn logins(&mut self, ends: &Ends) -> Result<PoolerLogins> {
        self.logins_of_pools(ends).await
    }

    async fn arm(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Armed> {
        self.inspect_and_stage(ends, sessions).await
    }

    async fn aliases(&mut self, ends: &Ends) -> Result<Vec<String>> {
        let files = &self.files()?;
        let explicit = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let shown = self.databases(files).await?;
        let at = self.at(&shown, &self.places(ends).0, &explicit);
        Ok(at.into_iter().map(|database| database.name.clone()).collect())
    }

    fn is_configured_for(&self, ends: &Ends) -> Result<bool> {
        Ok(self.has_entry_at(&self.files()?, &self.places(ends).0))
    }

    async fn in_use(&mut self, ends: &Ends) -> Result<Vec<i32>> {
        if ends.drain.is_some() {
            return Ok(Vec::new());
        }
        let mut aliases = self.aliases(ends).await?;
        aliases.retain(|alias| !self.closing.contains(alias));
        status::busy(self.control().await?, &aliases).await
    }

    async fn save_original_settings(&mut self, hold: Duration) -> Result<()> {
        self.save_settings(hold).await.map(drop)
    }

    async fn close_idle(&mut self, ends: &Ends, aliases: &[String]) -> Result<()> {
        // The RELOAD replaces the server connections of `*`. PAUSE must not cut off the logins that refill the pools.
        if self.use_target_auth_user(ends).await? {
            tokio::time::sleep(settings::JANITOR_PERIOD).await;
        }
        self.time_out_idle_servers(aliases).await
    }

    async fn prepare_pause(&mut self, ends: &Ends, aliases: &[String], hold: Duration) -> Result<()> {
        self.use_target_auth_user(ends).await?;
        self.quiesce_logins(aliases, hold).await
    }

    async fn pause(&mut self, ends: &Ends, aliases: &[String], limit: Duration) -> Result<Pause> {
        let time = ends.drain.unwrap_or(limit);
        let end = tokio::time::Instant::now() + time;
        let logging_in = &std::mem::take(&mut self.logging_in);
        let definition = self.definition.clone();
        let mut opened = std::mem::take(&mut self.waiting);
        opened.retain(|console| !console.is_closed());
        let (closing, waiting): (Vec<&String>, Vec<&String>) =
            aliases.iter().partition(|alias| self.closing.contains(alias));
        let requests = waiting.iter().map(|alias| {
            let (console, definition) = (opened.pop(), &definition);
            let request = async move {
                let console = match console {
                    Some(console) => console,
                    None => open(definition).await?,
                };
                // PAUSE would make the login fail. One that hangs must not prevent a rollback, though.
                if logging_in.contains(alias)
                    && !settings::wait_for_logins(&console, std::slice::from_ref(*alias), time / 2)
                        .await?
                        .is_empty()
                {
                    tracing::warn!(database = alias.as_str(), "PAUSE interrupts a server login");
                }
                console.wait_for(&format!("PAUSE {}", quoted(alias))).await.map(|_| console)
            };
            tokio::time::timeout_at(end, request)
        });
        let responses = tokio::select! {
            biased;
            responses = join_all(requests) => responses,
            never = self.close_sessions_of_users(&waiting) => match never {},
        };
        let timed_out = ends.drain.is_none() && responses.iter().any(std::result::Result::is_err);
        let mut refused = Vec::new();
        for response in responses {
            match response {
                Ok(Ok(console)) => self.waiting.push(console),
                Ok(Err(error)) => refused.push(error.to_string()),
                Err(_) => {}
            }
        }
        if !timed_out && refused.is_empty() {
            // Last, so that no client is disconnected for a pause that is not acquired.
            match self.close(&closing).await {
                Ok(()) => return Ok(Pause::Acquired),
                Err(error) => refused.push(error.to_string()),
            }
        }
        // Reads the servers in use before it undoes the pause, which lets other clients in.
        let pids = match self.control().await {
            Ok(console) => status::busy(console, aliases).await.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        self.undo_pause(aliases).await?;
        let reason = match refused.first() {
            Some(error) => format!("pooler {}: {error}", self.name),
            None => format!("pooler {}: servers were still in use after {} ms", self.name, limit.as_millis()),
        };
        Ok(Pause::Busy { pids, reason })
    }

    async fn resume(&mut self, ends: &Ends, paused: &[String]) -> Result<Resumed> {
        let (from, to) = self.places(ends);
        let files = self.files()?;
        let ended = match self.kill_incompatible_pools(ends, &files, paused).await {
            // A process that does not run remembers nothing.
            Err(_) if is_down(&self.definition).await => Ok(()),
            ended => ended,
        };
        let mut changed = files.point(&self.config, self.beside(), self.rule(&from, &to))?;
        if changed.is_empty() && to.socket_dir.is_some() {
            // The switchover was aborted.
            changed = files.set_auth_user(&self.config, self.rule(&to, &to), false)?;
        }
        // Requires that these pools were killed: a retry finds them only until the process has read the file.
        let mut done = match ended {
            Ok(()) => self.reload_and_resume(ends, &files, !changed.is_empty(), paused).await,
            Err(error) => Err(error),
        };
        if done.as_ref().is_err_and(|error| !error.timed_out)
            && self.control.as_ref().is_none_or(Console::is_closed)
        {
            // The process has exited or was restarted in the meantime.
            self.control = None;
            done = self.reload_and_resume(ends, &files, !changed.is_empty(), paused).await;
        }
        files::sync(changed.iter().map(AsRef::<Path>::as_ref))?;
        let absent = match &done {
            Ok(_) => None,
            // Drops the connection: a late response must not be mistaken for that of a later command.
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
        let ended = self.end_stranded_logins().await;
        self.restore_settings().await.and(ended)
    }

    async fn keep(&mut self, ends: &Ends) -> Result<Vec<String>> {
        let (from, to) = self.places(ends);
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
        // If the configuration is gone, the pooler was uninstalled together with its files.
        if !Path::new(&self.definition.config).exists() {
            return Ok(());
        }
        self.files()?.forget(self.beside())
    }
}
