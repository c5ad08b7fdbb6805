//! Rejects every client of one node by its client authentication file. No session can override that file, no
//! standby inherits it, and it survives a restart of PostgreSQL.
//!
//! The fence admits the agent, physical standbys, the roles of the other cluster's subscriptions, and the
//! node's own Patroni ([`own_patroni`]). It also admits a superuser on the local socket, but only to read: a
//! second lock in the databases prevents writes ([`read_only`]). The agent reads both locks whenever it needs
//! to know whether a node is fenced, and never relies on memory. If a scheduler launches jobs in the node,
//! the node is not safely fenced, whatever the state of the locks.
//!
//! [`prepare`] decides beforehand what the file will contain. [`Fence::apply`] activates the file and
//! terminates every older session. [`lift`] restores the original, byte for byte. [`rewritten`] handles a
//! Patroni that overwrites a fence, and [`rewind`] one that has to rewind another member.
//!
//! A [`remote`] node has no such file. The same functions fence it by SQL.

mod apply;
pub(crate) mod children;
pub mod early_guard;
mod file;
mod idle;
pub mod memberships;
mod node_lock;
mod own_patroni;
mod own_writes;
pub mod pause_window;
mod prepared;
mod probe;
mod read_only;
pub mod remote;
pub mod rewind;
mod rewritten;
pub mod schedulers;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{try_join, try_join3, try_join4};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::Server;
use pgleap_proto::node::Node;

pub use apply::errors as configuration_errors;
pub use children::{Activity, activity};
pub use file::{Content, HbaFile};
pub use node_lock::{hold, hold_idle_slot, hold_skip_check, hold_subscriptions};
pub use own_writes::{MayWrite, may_write};
pub use prepared::{Fence, prepare};
pub use read_only::Databases;
pub use rewritten::{GuardRecord, resume};
pub use schedulers::Scheduler;

use crate::pg::ctl::{self, ServerState};
use crate::pg::hba::{self, AllowedClients, Rewind};
use crate::pg::settings::configured;
use crate::pg::startup;
use crate::state::records;
use pgleap_postgres::sql::{self, Session};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use pgleap_system::processes::{self, Bystanders};

/// Whether a node is fenced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// What the client authentication file contains.
    pub content: Content,
    /// Whether the running server uses this file; `None` if no server runs.
    pub loaded: Option<bool>,
    /// A scheduler inside the running server that launches jobs.
    pub scheduler: Option<Scheduler>,
    /// The second lock; `None` if no server runs, since only the server knows it.
    pub databases: Option<Databases>,
    /// How clients get into a remote node.
    pub breach: Option<String>,
}

impl State {
    /// Whether exactly pgleap's fence is active, with both locks. For a stopped server: whether it will be
    /// after the start.
    pub fn is_fenced(&self) -> bool {
        matches!(self.content, Content::Fenced { intact: true, .. })
            && self.loaded != Some(false)
            && self.scheduler.is_none()
            && self.writable().is_none()
    }

    /// A database in which superusers on the local socket may write.
    pub fn writable(&self) -> Option<&str> {
        self.databases.as_ref().and_then(Databases::writable)
    }

    /// Whether clients cannot connect or cannot write: either lock is enough.
    pub fn keeps_writes_out(&self) -> bool {
        self.operation().is_some() || self.databases.as_ref().is_some_and(|all| all.closed_for().is_some())
    }

    /// The operation of the fence, whether the fence is intact or not.
    pub fn operation(&self) -> Option<&str> {
        match &self.content {
            Content::Fenced { operation, .. } => Some(operation),
            Content::Open => None,
        }
    }

    /// The state in words, for messages.
    pub fn describe(&self) -> String {
        if let Some(breach) = &self.breach {
            let state = if self.content == Content::Open { "open" } else { "not safely fenced" };
            return format!("{state}: {breach}");
        }
        let description = match (&self.content, self.loaded) {
            (Content::Open, _) => "open: its client authentication file is not pgleap's fence",
            (Content::Fenced { intact: false, .. }, _) => {
                "not safely fenced: the fence in its client authentication file was edited"
            }
            (Content::Fenced { .. }, Some(false)) => {
                "not fenced yet: the fence is in place, but the server has not loaded it"
            }
            (Content::Fenced { .. }, _) => match (self.scheduler, self.writable()) {
                (Some(scheduler), _) => return format!("not safely fenced: {scheduler}"),
                (None, Some(database)) => {
                    return format!(
                        "not safely fenced: superusers on its local socket may write to database \"{database}\""
                    );
                }
                (None, None) => "fenced",
            },
        };
        description.to_owned()
    }
}

/// Finds the node's client authentication file. Asks the running server, or reads the configuration if that
/// fails.
pub async fn hba_file(node: &Node) -> Result<HbaFile> {
    if ctl::state(node).await? != ServerState::Stopped
        && let Ok(session) = sql::connect_any(node).await
    {
        return hba_file_of(&session).await;
    }
    HbaFile::at(&configured(node, "hba_file").await?)
}

/// As [`hba_file`], for the running server of a session.
pub async fn hba_file_of(session: &Session) -> Result<HbaFile> {
    let row = session.fetch_one("SELECT current_setting('hba_file')", &[]).await;
    HbaFile::at(row.with_context(|| "could not read the setting hba_file")?.get(0))
}

/// Whether a fence is in place. Unlike [`state`], this needs no connection to a local node.
pub async fn content(node: &Node) -> Result<Content> {
    if node.is_remote() { remote::content(node).await } else { hba_file(node).await?.content() }
}

/// Reads the state of a node, running or not.
pub async fn state(node: &Node) -> Result<State> {
    if ctl::state(node).await? == ServerState::Stopped {
        let content = HbaFile::at(&configured(node, "hba_file").await?)?.content()?;
        return Ok(State { content, loaded: None, scheduler: None, databases: None, breach: None });
    }
    state_by(&sql::connect_any(node).await?).await
}

/// As [`state`], for the running server of a session.
pub async fn state_by(session: &Session) -> Result<State> {
    Ok(state_with(session, "SELECT").await?.0)
}

/// Also returns the named columns of a query with one row. It is one statement, because several tasks poll this.
pub async fn state_with(session: &Session, query: &str) -> Result<(State, tokio_postgres::Row)> {
    if session.is_remote() {
        return remote::state_with(session, query).await;
    }
    let sql = format!(
        "SELECT * FROM ({}) AS d, (SELECT current_setting('hba_file') AS file, ({}) AS loaded, * \
           FROM ({}) AS s, ({query}) AS more) AS server",
        read_only::SETTINGS,
        apply::LOADED,
        schedulers::SCHEDULER_SETTINGS
    );
    let context = || "could not read the state of the fence";
    let rows = session.fetch(&sql, &[]).await.with_context(context)?;
    let server = rows.first().ok_or_else(|| StepError::unspecified(context()))?;
    let file = HbaFile::at(server.get("file"))?;
    let content = file.content()?;
    // The file's time of change comes from a clock that ticks every few milliseconds. So the result is wrong
    // if the server loaded its configuration that shortly before the file was put there. The code that puts
    // the file there is not affected: it reloads the configuration itself and waits for that.
    let loaded = i128::from(server.get::<_, i64>("loaded")) * 1000 + 999 >= file.put_at_ns()?;
    let (scheduler, databases) = (schedulers::of_row(server), read_only::of_rows(&rows));
    Ok((
        State { content, loaded: Some(loaded), scheduler, databases: Some(databases), breach: None },
        server.clone(),
    ))
}

/// Runs once the queries that the agent needs when it applies, checks or lifts a fence.
pub async fn warm_up(session: &Session) -> Result<()> {
    try_join3(state_by(session), activity(session), apply::hba_errors(session)).await.map(drop)
}

/// Whether exactly pgleap's fence is active on a node. See [`State::is_fenced`].
pub async fn is_fenced(node: &Node) -> Result<bool> {
    Ok(state(node).await?.is_fenced())
}

/// The [`Fence`] of a node on this host.
#[derive(Debug, Clone)]
struct LocalFence {
    node: Node,
    operation: String,
    file: HbaFile,
    text: String,
    made_from: String,
    kept: AllowedClients,
    config: Arc<AgentConfig>,
    bystanders: Bystanders,
}

/// The result of applying a fence.
#[derive(Debug, Default)]
pub struct Applied {
    /// Number of client processes that were terminated.
    pub terminated: u32,
    /// Notes for the operator.
    pub notes: Vec<String>,
}

/// Without `rewind`, the new fence admits the same rewind as the fence that is in place.
async fn prepare_with(
    config: &AgentConfig,
    node: &Node,
    operation: &str,
    logins: &[String],
    rewind: Option<Rewind>,
) -> Result<LocalFence> {
    let session = match ctl::state(node).await? {
        ServerState::Stopped => None,
        ServerState::Running { .. } | ServerState::Remote => Some(sql::connect_any(node).await?),
    };
    let file = match &session {
        Some(session) => hba_file_of(session).await?,
        None => HbaFile::at(&configured(node, "hba_file").await?)?,
    };
    confine(config, file.path())?;
    if operation.is_empty() || operation.contains(|c: char| c.is_whitespace() || c.is_control() || c == ':') {
        return Err(StepError::unspecified(format!("invalid operation name \"{operation}\"")));
    }
    let made_from = file.original()?;
    let cannot = || format!("cannot fence node {} with file \"{}\"", node.name, file.path().display());
    let rules = own_patroni::rules(config, node, &made_from);
    let rules = hba::expanded(&rules, hba::beside(file.path()), node.major);
    let rules = rules.with_context(cannot).with_code(Code::CannotFence)?.text;
    let mut logins = logins.to_vec();
    logins.retain(|login| !login.is_empty());
    logins.sort_unstable();
    logins.dedup();
    let mut patroni = own_patroni::find(config, node, session.as_ref()).await?;
    // Exporters come from the same addresses, and are tolerated in the same way as long as they write nothing.
    if !patroni.users.is_empty() {
        patroni.users.extend(config.installation.monitor_roles.iter().cloned());
    }
    let rewind = match rewind {
        Some(rewind) => rewind,
        None if patroni.users.is_empty() || file.content()? == Content::Open => Rewind::default(),
        None => records::load::<GuardRecord>(&config.state_dir, operation, &node.name)?
            .map(|record| record.rewind)
            .unwrap_or_default(),
    };
    let kept =
        AllowedClients { superuser: node.superuser.clone(), logins, patroni, rewind, major: node.major };
    let answers = match &session {
        Some(session) => memberships::of_running(session, &rules, &kept).await?,
        None => memberships::of_stopped(&config.state_dir, operation, node, &rules)?,
    };
    let lines = hba::narrowed(&rules, &kept, &answers)
        .map_err(|refused| refused.diagnostic())
        .with_context(cannot)
        .with_code(Code::CannotFence)?;
    let lines = if PgVersion(node.major).has(Feature::HbaRules) { lines } else { probe::identified(&lines) };
    let text = file::marked(operation, &lines);
    Ok(LocalFence {
        node: node.clone(),
        operation: operation.to_owned(),
        file,
        text,
        made_from,
        kept,
        config: Arc::new(config.clone()),
        bystanders: Bystanders::default(),
    })
}

fn confine(config: &AgentConfig, path: &Path) -> Result<()> {
    if config.allows(path) {
        return Ok(());
    }
    Err(StepError::new(
        Code::DirectoryNotPermitted,
        format!(
            "client authentication file \"{}\" on host {} is outside the directories that the agent may \
             access",
            path.display(),
            config.host
        ),
    )
    .with_hint("Add its directory to \"roots\" in agent.toml and restart the agent."))
}

impl LocalFence {
    /// Prepares the statements of [`Fence::apply`] and lists the host's processes, so that no client waits
    /// for that.
    async fn ready(&mut self, session: &Session) -> Result<()> {
        if let ServerState::Running { pid } = ctl::state(&self.node).await? {
            let staying = children::staying(session, processes::children(pid)?, &self.kept).await?;
            self.bystanders = Bystanders::of(pid, &staying)?;
        }
        let (reload, evict) = (apply::ready(session), children::ready(session));
        try_join4(reload, evict, schedulers::ready(session), read_only::ready(session)).await.map(drop)
    }

    /// Puts the file in place. A running server does not use it yet.
    fn put(&self) -> Result<Vec<String>> {
        let notes = self.file.put(&self.text, &self.made_from)?;
        rewritten::start_guard(self);
        Ok(notes)
    }

    async fn apply(&self, session: &Session, limit: Duration, spared: &[i32]) -> Result<Applied> {
        let ServerState::Running { pid } = ctl::state(&self.node).await? else {
            return Err(StepError::new(Code::ServerDown, format!("node {} is not running", self.node.name)));
        };
        let notes = self.put()?;
        // Both locks come before any session is terminated, so that they bind every later session.
        let close = read_only::close(session, &self.operation, &self.kept.rewind);
        try_join(apply::reload(&self.node, session), close).await?;
        let mut all = self.bystanders.children(pid)?;
        all.retain(|child| !spared.contains(&child.pid));
        let terminated = children::evict(session, all, &self.kept, limit).await?;
        Ok(Applied { terminated, notes })
    }

    /// Whether the file is exactly the text of this fence, including the clients that it admits.
    fn is_put(&self) -> Result<bool> {
        self.file.holds(&self.text)
    }

    /// Whether an intact fence of this operation is in place.
    fn is_there(&self) -> Result<bool> {
        let content = self.file.content()?;
        Ok(content == Content::Fenced { operation: self.operation.clone(), intact: true })
    }

    async fn lift(&self, session: &Session) -> Result<Vec<String>> {
        check_operation(&self.file.content()?, &self.node, &self.operation)?;
        // Opens the databases first, because clients may write as soon as they connect.
        read_only::open(session, &self.operation).await?;
        let notes = self.file.restore()?;
        apply::signal_reload(&self.node, session).await?;
        Ok(notes)
    }
}

/// Accepts clients and their writes again: restores the databases' own settings and the original file, byte
/// for byte. A running server loads the file immediately. Does nothing if the node is open. Returns notes for
/// the operator, above all about edits that were made meanwhile.
///
/// The databases of a stopped server stay closed; see [`open_databases`].
pub async fn lift(node: &Node, operation: &str) -> Result<Vec<String>> {
    if node.is_remote() {
        return remote::lift(&sql::connect_any(node).await?, node, operation).await.map(|()| Vec::new());
    }
    let file = hba_file(node).await?;
    check_operation(&file.content()?, node, operation)?;
    if ctl::state(node).await? == ServerState::Stopped {
        return file.restore();
    }
    let session = startup::connect(node).await?;
    read_only::open(&session, operation).await?;
    let notes = file.restore()?;
    apply::reload(node, &session).await?;
    Ok(notes)
}

/// As [`state`], but first closes the databases if only the file of this operation's fence is in place.
pub async fn with_both_locks(node: &Node, operation: &str) -> Result<State> {
    let found = state(node).await?;
    if found.writable().is_none() || found.operation() != Some(operation) {
        return Ok(found);
    }
    close_databases(node, operation).await?;
    state(node).await
}

/// Closes the databases of a running server whose file is fenced already, after its first start. A remote node need not
/// be fenced yet.
pub async fn close_databases(node: &Node, operation: &str) -> Result<()> {
    if node.is_remote() {
        return remote::close(node, operation).await;
    }
    read_only::close(&startup::connect(node).await?, operation, &Rewind::default()).await
}

/// Opens the databases of a running node whose file lets clients in. They are still closed if the server was
/// stopped when its fence was lifted, or if a standby was promoted before it had replayed the opening.
pub async fn open_databases(node: &Node, operation: &str) -> Result<()> {
    if node.is_remote() {
        return Ok(());
    }
    let session = startup::connect(node).await?;
    if hba_file_of(&session).await?.content()? == Content::Open {
        read_only::open(&session, operation).await?;
    }
    Ok(())
}

/// Opens a stopped replica that was cloned from a fenced primary. A base backup copies the fence and the
/// original beside it. This concerns only a file within the replica's own data directory; any other file may
/// be the primary's.
pub async fn open_clone(node: &Node) -> Result<Vec<String>> {
    let file = HbaFile::at(&configured(node, "hba_file").await?)?;
    let own = std::fs::canonicalize(node.local_host()?.data_dir())
        .with_context(|| format!("could not find directory \"{}\"", node.data_dir))?;
    if !file.path().starts_with(own) || file.content()? == Content::Open {
        return Ok(Vec::new());
    }
    let mut notes = file.restore()?;
    notes.push(format!(
        "lifted the fence in \"{}\", which was copied from the primary",
        file.path().display()
    ));
    Ok(notes)
}

/// Replaces a fence in the copy that Patroni makes at each start. A new member would take it for its own rules.
pub async fn repair_backup(node: &Node) -> Result<()> {
    if node.is_remote() {
        return Ok(());
    }
    let backup = node.local_host()?.data_dir().join("pg_hba.conf.backup");
    if !std::fs::read(&backup).is_ok_and(|text| file::is_fence(&text)) {
        return Ok(());
    }
    let rules = hba_file(node).await?.original()?;
    pgleap_system::durable::rewrite(&backup, rules.as_bytes()).with_context(file::could_not("write", &backup))
}

fn check_operation(content: &Content, node: &Node, operation: &str) -> Result<()> {
    match content {
        Content::Fenced { operation: found, .. } if found != operation => Err(StepError::new(
            Code::OtherOperationsFence,
            format!("node {} is fenced for operation {found}, not for {operation}", node.name),
        )
        .with_detail(format!("Only operation {found} can lift the fence."))),
        _ => Ok(()),
    }
}
