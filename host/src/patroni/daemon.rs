//! The Patroni that takes over a new node. The agent validates its configuration file, starts and stops it
//! with the commands in `agent.toml`, and queries its REST API. Patroni adopts a running server. The agent
//! then has it restart that server, so that the server runs with Patroni's settings and within its service.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::patroni::{Cluster, Config, Member, Rest, RestError, Status};
use pgleap_postgres::sql;
use pgleap_proto::agent::{Complaint, PatroniToCome};
use pgleap_proto::node::{Node, Patroni, SeedPatroni};
use pgleap_system::config::{AgentConfig, PatroniConfig, SeedConfig};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::program::Program;
use pgleap_system::wait::Wait;
use serde_json::{Value, json};

use super::member::validate;
use super::{check_scope, complaint, complaint_from, entry, refusal, rest};

/// Timeout of the start and stop commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// Longest time without progress until Patroni has taken the node over. It is longer than any `ttl` that a
/// former leader's key may still have.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
/// Delay before the agent repeats its restart request, since the first one may have been lost.
const RESTART_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The same delay, if Patroni was busy with another restart.
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A file that Patroni writes from its dynamic configuration, and reads if the DCS has no configuration.
/// The data directory contains the one of the old cluster's Patroni (its `Config._load_cache`).
pub(super) const DYNAMIC_CONFIG_CACHE: &str = "patroni.dynamic.json";

/// The Patroni of one node.
pub struct Daemon<'n> {
    pub(super) node: &'n Node,
    pub(super) patroni: Patroni,
    pub(super) own: PatroniConfig,
    rest: Rest,
    /// The section of `agent.toml` with its commands.
    section: &'static str,
}

/// What a node has to be under its Patroni.
#[async_trait]
pub trait Role: Sync {
    /// Whether the node has this role.
    async fn is_assumed(&self, view: &MemberView) -> Result<bool>;
}

/// A member, as its cluster sees it.
pub struct MemberView {
    /// The state of the node's own member.
    pub member: Member,
    /// Whether the dynamic configuration can be read.
    pub config: bool,
}

impl<'n> Daemon<'n> {
    /// The Patroni that `agent.toml` and the fleet file describe. Does not contact it yet.
    pub fn of(config: &AgentConfig, node: &'n Node, patroni: &'n Patroni) -> Result<Daemon<'n>> {
        let own = entry(config, &patroni.scope).cloned().unwrap_or_default();
        let (patroni, rest) = (patroni.clone(), rest(config, patroni)?);
        Ok(Daemon { node, patroni, own, rest, section: "[[patroni]]" })
    }

    /// The Patroni that a step's node names, if the agent may access the node's data directory.
    pub fn of_request(cx: &Context, node: &'n Option<Node>) -> Result<Daemon<'n>> {
        let node = required(node, "node")?;
        cx.confine(&node.data_dir)?;
        Daemon::of(&cx.config, node, required(&node.patroni, "patroni")?)
    }

    /// The Patroni that creates this node, or has created it.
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
    pub(super) async fn start(&self, cx: &Context) -> Result<()> {
        self.command(cx, "start", &self.own.start).await
    }

    /// Refuses a configuration file with which Patroni could not take this node over.
    pub fn check_file(&self) -> Result<()> {
        let (_, complaints) = read(&self.own, self.node, &self.patroni);
        let context = format!("cannot hand node {} over to Patroni", self.node.name);
        refusal(Code::PatroniFileMismatch, &context, &complaints).map_or(Ok(()), Err)
    }

    /// Whether this Patroni runs. Fails if the REST API belongs to another cluster.
    pub async fn is_running(&self) -> Result<bool> {
        if let Err(RestError::Unreachable { .. }) = self.rest.get::<Value>("/patroni").await {
            return Ok(false);
        }
        check_scope(&self.rest, &self.patroni).await.map(|_| true)
    }

    /// The member's state in its cluster; `None` if the cluster does not know the member yet.
    pub(super) async fn observe(&self) -> Result<Option<MemberView>> {
        let status: Status =
            self.rest.get("/patroni").await.with_context(|| "could not get Patroni's status")?;
        let cluster: Cluster =
            self.rest.get("/cluster").await.with_context(|| "could not list Patroni's members")?;
        let name = super::member_name(&self.rest, &status, &cluster).await;
        let own = cluster.members.into_iter().find(|member| member.name == name);
        // A new leader holds the lock a moment before its configuration is in the DCS.
        let config = matches!(self.rest.get::<Value>("/config").await, Ok(Value::Object(_)));
        Ok(own.map(|member| MemberView { member, config }))
    }

    /// Whether Patroni has started the running server: Patroni passes the cluster's name on the command line
    /// (its `ConfigHandler.CMDLINE_OPTIONS`), and pgleap does not.
    async fn has_started_the_server(&self) -> Result<bool> {
        let session = sql::connect_any(self.node).await?;
        let sql = "SELECT source = 'command line' AND setting = $1 FROM pg_catalog.pg_settings \
            WHERE name = 'cluster_name'";
        let row = session.query_one(sql, &[&self.patroni.scope]).await;
        let row =
            row.with_context(|| format!("could not check whether Patroni started node {}", self.node.name))?;
        Ok(row.get(0))
    }

    /// Whether Patroni has taken the node over and has restarted its server.
    pub async fn has_taken_over(&self, role: &dyn Role) -> Result<bool> {
        let Some(view) = self.observe().await? else { return Ok(false) };
        Ok(role.is_assumed(&view).await? && self.has_started_the_server().await?)
    }

    /// Whether Patroni runs the node already. If Patroni does not run, checks its configuration file, before
    /// anything is done.
    pub async fn has_it_already(&self, role: &dyn Role) -> Result<bool> {
        if self.is_running().await? {
            return Ok(self.has_taken_over(role).await.unwrap_or(false));
        }
        self.check_file()?;
        Ok(false)
    }

    /// Starts Patroni unless it is running, and waits until it has taken the node over. Continues where an
    /// earlier attempt was interrupted.
    pub async fn take_over(&self, cx: &Context, role: &dyn Role) -> Result<()> {
        if !self.is_running().await? {
            self.check_file()?;
            remove_config_cache(Path::new(&self.node.data_dir))?;
            self.start(cx).await?;
        }
        let (mut wait, mut last) = (Wait::of(PROGRESS_TIMEOUT), String::new());
        let (mut known, mut restart_delay) = (BTreeSet::new(), None::<Wait>);
        loop {
            let state = match self.observe().await {
                Ok(Some(view)) if role.is_assumed(&view).await.unwrap_or(false) => {
                    if self.has_started_the_server().await.unwrap_or(false) {
                        return Ok(());
                    }
                    if restart_delay.is_none_or(|restart_delay| restart_delay.is_over()) {
                        cx.report.log(
                            "pgleap",
                            format!(
                                "Patroni has adopted node {} and restarts the server with its own settings",
                                self.node.name
                            ),
                        );
                        restart_delay = Some(Wait::of(if self.restart().await? {
                            RESTART_RETRY_DELAY
                        } else {
                            BUSY_RETRY_DELAY
                        }));
                    }
                    "waiting for it to restart the server".to_owned()
                }
                Ok(Some(MemberView { member, config })) => {
                    let config = if config { "" } else { ", with no configuration in the DCS" };
                    format!("{} is {}{config}", member.role, member.state)
                }
                Ok(None) => "not a member of its cluster".to_owned(),
                Err(error) => error.to_string(),
            };
            // Only a new state counts as progress, which excludes a server in a crash loop.
            if known.insert(state.clone()) {
                wait.restart();
            }
            if state != last {
                cx.report.log("pgleap", format!("Patroni of node {}: {state}", self.node.name));
                last = state;
            }
            if !wait.again().await {
                return Err(self.takeover_error(&last));
            }
        }
    }

    fn takeover_error(&self, state: &str) -> StepError {
        StepError::new(
            Code::PatroniTakeoverFailed,
            format!(
                "Patroni on host {} was started but has not taken over node {}: {state}",
                self.node.host, self.node.name
            ),
            )
            .with_hint(format!(
            "Check Patroni's log, fix the cause, and retry. If the log says \"system ID mismatch\", the DCS has \
             keys from an earlier attempt: remove them with \"{}\".",
            self.removal()
            ))
    }

    /// Name of its cluster in the DCS.
    pub fn scope(&self) -> &str {
        &self.patroni.scope
    }

    /// The command that removes the cluster's keys from the DCS.
    pub fn removal(&self) -> String {
        let file = self.own.config.as_deref().unwrap_or(Path::new("FILE"));
        format!("patronictl -c {} remove {}", file.display(), self.patroni.scope)
    }

    /// Has Patroni restart the server. Returns `false` if Patroni is busy with another restart.
    pub async fn restart(&self) -> Result<bool> {
        match self.rest.change(pgleap_common::patroni::POST, "/restart", &json!({})).await {
            // Patroni answers after the restart, which may take longer than the time limit of a request.
            Ok(_) | Err(RestError::Unreachable { .. }) => Ok(true),
            Err(RestError::Refused { .. }) => Ok(false),
            Err(other) => {
                Err(other).with_context(|| format!("could not have Patroni restart node {}", self.node.name))
            }
        }
    }

    /// Stops Patroni. That also stops the server, unless Patroni is paused. Succeeds if Patroni does not run.
    pub async fn stop(&self, cx: &Context) -> Result<()> {
        // Also stops a Patroni that does not respond: it may be hung or still starting.
        self.command(cx, "stop", &self.own.stop).await?;
        let wait = Wait::of(PROGRESS_TIMEOUT);
        while self.is_running().await.unwrap_or(true) {
            if !wait.again().await {
                return Err(StepError::new(
                    Code::PatroniNotStopped,
                    format!(
                        "Patroni of node {} still responds at {} after its stop command ({} in agent.toml)",
                        self.node.name,
                        self.rest.address(),
                        self.section
                    ),
                )
                .with_hint(format!("Stop it on host {}, then retry.", self.node.host)));
            }
        }
        Ok(())
    }

    pub(super) async fn command(&self, cx: &Context, verb: &str, command: &[String]) -> Result<()> {
        let Patroni { scope, .. } = &self.patroni;
        let Some((path, arguments)) = command.split_first() else {
            return Err(StepError::new(
                Code::PatroniCommandMissing,
                format!(
                    "agent.toml on host {} has no {verb} command for Patroni of cluster {scope}",
                    self.node.host
                ),
            )
            .with_hint(format!("Add \"{verb}\" to {}, restart the agent, then retry.", self.section)));
        };
        let program = Program::new(path).args(arguments.iter().cloned());
        let ended = tokio::time::timeout(COMMAND_TIMEOUT, program.run()).await;
        let printed = ended.unwrap_or_else(|_| {
            Err(StepError::unspecified(format!("\"{path}\" timed out after {} s", COMMAND_TIMEOUT.as_secs())))
        });
        let printed = printed.map_err(|error| {
            error.with_code(Code::PatroniCommandMissing).context(format!(
                "the {verb} command for Patroni of cluster {scope} ({} in agent.toml) failed",
                self.section
            ))
        })?;
        for line in printed.stdout.lines().chain(printed.stderr.lines()) {
            cx.report.log(&program.name(), line);
        }
        Ok(())
    }
}

/// Removes the file that the old cluster's Patroni has left in a copied data directory.
fn remove_config_cache(data_dir: &Path) -> Result<()> {
    let cache = data_dir.join(DYNAMIC_CONFIG_CACHE);
    match std::fs::remove_file(&cache) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("could not remove file \"{}\"", cache.display()))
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
            complaints.push(complaint_from(error, "Correct [[patroni]] in agent.toml."));
            String::new()
        }
        Ok(rest) => match rest.get::<Status>("/patroni").await {
            Err(RestError::Unreachable { .. }) => String::new(),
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
    let unusable = |problem: String, hint: String| (None, vec![complaint(problem, hint)]);
    let Some(path) = own.config.as_ref().filter(|_| !own.start.is_empty() && !own.stop.is_empty()) else {
        return unusable(
            format!("agent.toml does not define how to start Patroni of cluster {}", patroni.scope),
            format!(
                "Add config, start and stop to [[patroni]] in agent.toml on host {}, and restart the agent.",
                node.host
            ),
        );
    };
    let path = path.display().to_string();
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => {
            return unusable(
                format!("could not read file \"{path}\" (config of [[patroni]] in agent.toml): {error}"),
                "Put the member's configuration there, readable by the agent's user.".to_owned(),
            );
        }
    };
    match Config::parse(&text, &path) {
        Ok(file) => {
            let complaints = validate(&file, &path, node, patroni);
            (Some(file), complaints)
        }
        Err(error) => unusable(error.to_string(), "Correct the file.".to_owned()),
    }
}
