//! The Patroni that takes over a new node. The agent judges its configuration file, starts and stops it by
//! the commands in `agent.toml`, and asks its REST API. Patroni adopts a running server. The agent then tells
//! it to restart that server, so that the server runs with Patroni's settings and within its service.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::patroni::{Cluster, Config, Member, Rest, RestError, Status};
use pgleap_proto::agent::{Complaint, PatroniToCome};
use pgleap_proto::node::{Node, Patroni, SeedPatroni};
use serde_json::{Value, json};

use super::member::judge;
use super::{check_scope, entry, rest};
use crate::config::{AgentConfig, PatroniConfig, SeedConfig};
use crate::context::Context;
use crate::error::required;
use crate::error::{Code, Result, StepError, WithContext};
use crate::host::program::Program;
use crate::pg::sql;
use crate::wait::Wait;

/// Longest time for one of the commands.
const COMMAND: Duration = Duration::from_secs(300);
/// Longest time without progress until Patroni has taken the node over. It is longer than any `ttl` that a
/// former leader's key may still have.
const PATIENCE: Duration = Duration::from_secs(180);
/// Time until the agent repeats its order to restart the server, since the first order may have been lost.
const AGAIN: Duration = Duration::from_secs(30);
/// The same time, if Patroni was busy with another restart.
const BUSY: Duration = Duration::from_secs(1);
/// A file that Patroni writes from its dynamic configuration, and reads if the store has no configuration.
/// The data directory contains the one of the old cluster's Patroni (its `Config._load_cache`).
const CACHE: &str = "patroni.dynamic.json";

/// The Patroni of one node.
pub struct Daemon<'n> {
    node: &'n Node,
    patroni: Patroni,
    own: PatroniConfig,
    rest: Rest,
    /// The section of `agent.toml` with its commands.
    section: &'static str,
}

/// What a node has to be under its Patroni.
#[async_trait]
pub trait Role: Sync {
    /// Whether the node has this role.
    ///
    /// # Errors
    /// When that cannot be determined.
    async fn is_played(&self, seen: &Seen) -> Result<bool>;
}

/// A member, as its cluster sees it.
pub struct Seen {
    /// The state of the node's own member.
    pub member: Member,
    /// Whether the dynamic configuration can be read.
    pub config: bool,
}

impl<'n> Daemon<'n> {
    /// The Patroni that `agent.toml` and the fleet file describe. Does not contact it yet.
    ///
    /// # Errors
    /// When the REST API's address or one of the files for it cannot be used.
    pub fn of(config: &AgentConfig, node: &'n Node, patroni: &'n Patroni) -> Result<Daemon<'n>> {
        let own = entry(config, &patroni.scope).cloned().unwrap_or_default();
        let (patroni, rest) = (patroni.clone(), rest(config, patroni)?);
        Ok(Daemon { node, patroni, own, rest, section: "[[patroni]]" })
    }

    /// The Patroni that a step's node names, if the agent may touch the node's data directory.
    ///
    /// # Errors
    /// When the request names none, and as [`Daemon::of`].
    pub fn of_request(cx: &Context, node: &'n Option<Node>) -> Result<Daemon<'n>> {
        let node = required(node, "node")?;
        cx.confine(&node.data_dir)?;
        Daemon::of(&cx.config, node, required(&node.patroni, "patroni")?)
    }

    /// The Patroni that makes this node, or has made it.
    ///
    /// # Errors
    /// As [`Daemon::of`].
    pub(super) fn of_seed(
        config: &AgentConfig,
        node: &'n Node,
        seed: &SeedPatroni,
        own: &SeedConfig,
    ) -> Result<Daemon<'n>> {
        let own = PatroniConfig {
            config: own.template.clone(),
            start: own.start.clone(),
            stop: own.stop.clone(),
            ..PatroniConfig::default()
        };
        let patroni = Patroni { scope: seed.scope.clone(), rest: seed.rest.clone() };
        let rest = super::open(config, &seed.entry, &seed.rest)?;
        Ok(Daemon { node, patroni, own, rest, section: "[patroni.seed]" })
    }

    /// Its REST API.
    pub(super) fn rest(&self) -> &Rest {
        &self.rest
    }

    /// Starts Patroni.
    ///
    /// # Errors
    /// When the command fails.
    pub(super) async fn start(&self, cx: &Context) -> Result<()> {
        self.command(cx, "start", &self.own.start).await
    }

    /// Refuses a configuration file with which Patroni could not take this node over.
    ///
    /// # Errors
    /// With everything that is wrong as evidence.
    pub fn check_file(&self) -> Result<()> {
        let (_, complaints) = read(&self.own, self.node, &self.patroni);
        let Some(first) = complaints.first() else { return Ok(()) };
        let lines = complaints.iter().map(|one| format!("{}; {}", one.what, one.cure));
        Err(StepError::new(
            Code::PatroniFileMismatch,
            format!(
                "node {} cannot be handed over to Patroni: {}; {}, then retry",
                self.node.name, first.what, first.cure
            ),
        )
        .with_evidence(lines))
    }

    /// Whether this Patroni runs. Fails if the REST API belongs to another cluster.
    ///
    /// # Errors
    /// As said, and when the answer is not certain.
    pub async fn is_running(&self) -> Result<bool> {
        if let Err(RestError::Away { .. }) = self.rest.get::<Value>("/patroni").await {
            return Ok(false);
        }
        check_scope(&self.rest, &self.patroni).await.map(|_| true)
    }

    /// The member's state in its cluster; `None` if the cluster does not know the member yet.
    ///
    /// # Errors
    /// When the REST API does not answer.
    pub(super) async fn look(&self) -> Result<Option<Seen>> {
        let status: Status = self.rest.get("/patroni").await.with_context(|| "asking Patroni who it is")?;
        let cluster: Cluster =
            self.rest.get("/cluster").await.with_context(|| "asking Patroni for its members")?;
        let own = cluster.members.into_iter().find(|member| member.name == status.patroni.name);
        // A new leader leads a moment before its configuration is in the store. Until then it answers without
        // one.
        let config = matches!(self.rest.get::<Value>("/config").await, Ok(Value::Object(_)));
        Ok(own.map(|member| Seen { member, config }))
    }

    /// Whether Patroni has started the running server: Patroni passes the cluster's name on the command line
    /// (its `ConfigHandler.CMDLINE_OPTIONS`), and pgleap does not.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn has_started_the_server(&self) -> Result<bool> {
        let session = sql::connect_any(self.node).await?;
        let sql = "SELECT source = 'command line' AND setting = $1 FROM pg_catalog.pg_settings WHERE name = 'cluster_name'";
        let row = session.query_one(sql, &[&self.patroni.scope]).await;
        Ok(row.with_context(|| format!("asking node {} who started it", self.node.name))?.get(0))
    }

    /// Whether Patroni has taken the node over and has restarted its server.
    ///
    /// # Errors
    /// When Patroni or the server does not answer.
    pub async fn has_taken_over(&self, role: &dyn Role) -> Result<bool> {
        let Some(seen) = self.look().await? else { return Ok(false) };
        Ok(role.is_played(&seen).await? && self.has_started_the_server().await?)
    }

    /// Whether Patroni runs the node already. If Patroni does not run, checks its configuration file, before
    /// anything is done.
    ///
    /// # Errors
    /// When Patroni does not answer, or its file is wrong.
    pub async fn has_it_already(&self, role: &dyn Role) -> Result<bool> {
        if self.is_running().await? {
            return Ok(self.has_taken_over(role).await.unwrap_or(false));
        }
        self.check_file()?;
        Ok(false)
    }

    /// Starts Patroni unless it runs, and waits until it has taken the node over. Continues wherever an
    /// earlier try was cut off.
    ///
    /// # Errors
    /// When the command fails, or when there is no more progress.
    pub async fn take_over(&self, cx: &Context, role: &dyn Role) -> Result<()> {
        if !self.is_running().await? {
            self.check_file()?;
            forget(Path::new(&self.node.data_dir))?;
            self.start(cx).await?;
        }
        let (mut wait, mut last) = (Wait::of(PATIENCE), String::new());
        let (mut known, mut asked) = (BTreeSet::new(), None::<Wait>);
        loop {
            let state = match self.look().await {
                Ok(Some(seen)) if role.is_played(&seen).await.unwrap_or(false) => {
                    if self.has_started_the_server().await.unwrap_or(false) {
                        return Ok(());
                    }
                    if asked.is_none_or(|asked| asked.is_over()) {
                        cx.report.log(
                            "pgleap",
                            format!(
                                "Patroni has node {}: it restarts the server in its own way",
                                self.node.name
                            ),
                        );
                        asked = Some(Wait::of(if self.restart().await? { AGAIN } else { BUSY }));
                    }
                    "it is to restart its server".to_owned()
                }
                Ok(Some(Seen { member, config })) => {
                    let config = if config { "" } else { ", without a configuration in its store" };
                    format!("{} is {}{config}", member.role, member.state)
                }
                Ok(None) => "it is no member of its cluster".to_owned(),
                Err(error) => error.message,
            };
            // Only a new state counts as progress: a server that ends again and again makes none.
            if known.insert(state.clone()) {
                wait.restart();
            }
            if state != last {
                cx.report.log("pgleap", format!("Patroni of node {}: {state}", self.node.name));
                last = state;
            }
            if !wait.again().await {
                return Err(self.stuck(&last));
            }
        }
    }

    fn stuck(&self, state: &str) -> StepError {
        StepError::new(
            Code::PatroniTakeoverFailed,
            format!(
                "Patroni of node {} on host {} was started and has not taken the node over: {state}; its log says why, repair that and retry. \
             \"system ID mismatch\" there: the store has keys of an earlier try, remove them ({})",
                self.node.name,
                self.node.host,
                self.removal()
            ),
        )
    }

    /// Name of its cluster in the store.
    pub fn scope(&self) -> &str {
        &self.patroni.scope
    }

    /// The command by which an operator removes the cluster's keys from the store.
    pub fn removal(&self) -> String {
        let file = self.own.config.as_deref().unwrap_or(Path::new("FILE"));
        format!("patronictl -c {} remove {}", file.display(), self.patroni.scope)
    }

    /// Has Patroni restart the server. Returns `false` if Patroni is busy with another restart.
    async fn restart(&self) -> Result<bool> {
        match self.rest.change(pgleap_common::patroni::POST, "/restart", &json!({})).await {
            // Patroni answers after the restart, which may take longer than the time limit of a request.
            Ok(_) | Err(RestError::Away { .. }) => Ok(true),
            Err(RestError::Refused { .. }) => Ok(false),
            Err(other) => {
                Err(other).with_context(|| format!("having Patroni restart node {}", self.node.name))
            }
        }
    }

    /// Stops Patroni. That also stops the server, unless Patroni is paused. Succeeds if Patroni does not run.
    ///
    /// # Errors
    /// When the command fails, or the REST API still answers afterwards.
    pub async fn stop(&self, cx: &Context) -> Result<()> {
        // Also stops a Patroni that does not answer: it may hang, or may be starting.
        self.command(cx, "stop", &self.own.stop).await?;
        let wait = Wait::of(PATIENCE);
        while self.is_running().await.unwrap_or(true) {
            if !wait.again().await {
                return Err(StepError::new(
                    Code::PatroniNotStopped,
                    format!(
                        "Patroni of node {} still answers on {} after its stop command ({} in agent.toml) has ended; stop it on host {}, \
                     then retry",
                        self.node.name,
                        self.rest.address(),
                        self.section,
                        self.node.host
                    ),
                ));
            }
        }
        Ok(())
    }

    async fn command(&self, cx: &Context, verb: &str, command: &[String]) -> Result<()> {
        let Patroni { scope, .. } = &self.patroni;
        let Some((path, arguments)) = command.split_first() else {
            return Err(StepError::new(
                Code::PatroniCommandMissing,
                format!(
                    "agent.toml of host {} has no {verb} command for Patroni of cluster {scope}; add what {} wants there, \
                 restart the agent, then retry",
                    self.node.host, self.section
                ),
            ));
        };
        let program = Program::new(path).args(arguments.iter().cloned());
        let ended = tokio::time::timeout(COMMAND, program.run()).await;
        let printed = ended.unwrap_or_else(|_| {
            Err(StepError::unspecified(format!("{path} did not end within {} seconds", COMMAND.as_secs())))
        });
        let printed = printed.map_err(|error| StepError {
            message: format!(
                "the {verb} command for Patroni of cluster {scope} ({} in agent.toml): {}",
                self.section, error.message
            ),
            ..error
        })?;
        for line in printed.stdout.lines().chain(printed.stderr.lines()) {
            cx.report.log(&program.name(), line);
        }
        Ok(())
    }
}

/// Removes the file that the old cluster's Patroni has left in a copied data directory.
fn forget(data_dir: &Path) -> Result<()> {
    let cache = data_dir.join(CACHE);
    match std::fs::remove_file(&cache) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| cache.display().to_string())
        }
        _ => Ok(()),
    }
}

/// The facts that `check` needs before anything is changed. If a fact is unknown, the reason is part of the
/// result.
pub async fn to_come(config: &AgentConfig, node: &Node, patroni: &Patroni) -> PatroniToCome {
    let own = entry(config, &patroni.scope).cloned().unwrap_or_default();
    let (file, mut complaints) = read(&own, node, patroni);
    let running = match rest(config, patroni) {
        Err(error) => {
            complaints.push(Complaint {
                what: error.message,
                cure: "correct [[patroni]] in agent.toml".to_owned(),
            });
            String::new()
        }
        Ok(rest) => match rest.get::<Status>("/patroni").await {
            Err(RestError::Away { .. }) => String::new(),
            Ok(status) => format!("member {} of cluster {}", status.patroni.name, status.patroni.scope),
            Err(other) => other.to_string(),
        },
    };
    let file = file.unwrap_or_default();
    PatroniToCome {
        config: own.config.map(|path| path.display().to_string()).unwrap_or_default(),
        member: file.name,
        complaints,
        running,
        parameters: file.first.parameters.into_iter().collect(),
        own_parameters: file.parameters.into_iter().collect(),
    }
}

/// Patroni's configuration file, if it can be read, and everything that is wrong with it or with its entry in
/// `agent.toml`.
fn read(own: &PatroniConfig, node: &Node, patroni: &Patroni) -> (Option<Config>, Vec<Complaint>) {
    let complaint = |what: String, cure: String| (None, vec![Complaint { what, cure }]);
    let Some(path) = own.config.as_ref().filter(|_| !own.start.is_empty() && !own.stop.is_empty()) else {
        return complaint(
            format!("agent.toml does not say how Patroni of cluster {} is started here", patroni.scope),
            format!(
                "add config, start and stop to [[patroni]] in agent.toml of host {} and restart the agent",
                node.host
            ),
        );
    };
    let path = path.display().to_string();
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => {
            return complaint(
                format!("{path} (config of [[patroni]] in agent.toml): {error}"),
                "write the member's configuration there, readable for the agent's user".to_owned(),
            );
        }
    };
    match Config::parse(&text, &path) {
        Ok(file) => {
            let complaints = judge(&file, &path, node, patroni);
            (Some(file), complaints)
        }
        Err(error) => complaint(error.to_string(), "correct the file".to_owned()),
    }
}
