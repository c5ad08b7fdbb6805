//! The interface between a switchover and one kind of pooler.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::agent::PoolerStatsReply;
use pgleap_proto::agent::{PoolerLogins, Route};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Pooler, Side, pooler};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};

use super::endpoint::{route, unreachable};
use super::hook::HookDriver;
use super::member::for_reads;
use super::pgbouncer::PgBouncerDriver;
use super::pgcat::PgCatDriver;
use super::pgdog::PgDogDriver;
use super::state::ExcludedEntries;

/// The server that a pooler points to, and the one that it is to point to. Each has the address and port that
/// the pooler uses, which may be those of a proxy.
#[derive(Debug, Clone, PartialEq)]
pub struct Ends {
    /// The server that clients leave.
    pub from: Node,
    /// The server that clients reach afterwards.
    pub to: Node,
    /// The server that clients leave, with its own address.
    pub leader: Node,
    /// Whether `from` and `to` are endpoints of the fleet file.
    pub endpoints: [bool; 2],
    /// After this time, a pause counts as acquired although transactions are still open.
    pub drain: Option<Duration>,
}

/// Queries on a standby can end after the switchover, so writers do not wait for them.
const READERS_DRAIN: Duration = Duration::from_millis(20);

impl Ends {
    /// The servers of a switchover to the cluster `to`.
    pub fn toward(to: Side, pooler: &Pooler, old: &Node, new: &Node) -> Ends {
        let endpoints = pooler.endpoints();
        let (at_old, at_new, drain) = match pooler.member() {
            Some((member, own)) if own.name != old.name => (
                own.clone(),
                for_reads(member, new, |node| !member.later.contains(&node.name)).clone(),
                Some(READERS_DRAIN),
            ),
            _ => (reached(old, endpoints[0]), reached(new, endpoints[1]), None),
        };
        let endpoints = endpoints.map(|endpoint| !endpoint.is_empty());
        let forward = Ends { from: at_old, to: at_new, leader: old.clone(), endpoints, drain };
        if to == Side::Old { Ends { leader: new.clone(), ..forward.back() } } else { forward }
    }

    /// Two nodes with their own addresses. For a member's pooler, a new node as `from` stands for all except `to`.
    pub fn between(from: &Node, to: &Node) -> Ends {
        Ends { from: from.clone(), to: to.clone(), leader: from.clone(), endpoints: [false; 2], drain: None }
    }

    /// The opposite direction.
    pub fn back(&self) -> Ends {
        let [from, to] = self.endpoints;
        Ends { endpoints: [to, from], drain: self.drain, ..Ends::between(&self.to, &self.from) }
    }

    /// Why the target, which need not be running yet, is unreachable from this host.
    pub async fn unreached(&self) -> Option<String> {
        unreachable(&self.to).await
    }

    /// The routes from this host to both servers, given their host names in the configuration.
    pub async fn routes(&self, config: &AgentConfig, before: &str, after: &str) -> [Option<Route>; 2] {
        let [from, to] = self.endpoints;
        [Some(route(config, &self.from, before, from).await), Some(route(config, &self.to, after, to).await)]
    }
}

/// The node with the address and port of an endpoint, if there is one.
fn reached(node: &Node, endpoint: &str) -> Node {
    match endpoint.rsplit_once(':') {
        Some((host, port)) => Node {
            address: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().unwrap_or(node.port),
            ..node.clone()
        },
        None => node.clone(),
    }
}

/// What happens to clients in session mode, who keep their server until they disconnect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionPools {
    /// The pooler is not moved.
    Refuse,
    /// A pause waits until they have left.
    Wait,
    /// Their connections are closed when the pause starts. They reconnect and wait until it ends.
    Close,
}

impl SessionPools {
    /// Converts the flags of a request.
    pub fn of(refuse: bool, close: bool) -> SessionPools {
        match (refuse, close) {
            (true, _) => SessionPools::Refuse,
            (false, true) => SessionPools::Close,
            (false, false) => SessionPools::Wait,
        }
    }
}

/// What the driver found and prepared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Armed {
    /// Entries that will be moved, as the pooler names them.
    pub aliases: Vec<String>,
    /// For the operator.
    pub notes: Vec<String>,
}

/// How a pause ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pause {
    /// All entries are paused: none of them uses a server until it is resumed.
    Acquired,
    /// The pause was not acquired in time, and nothing is paused.
    Busy {
        /// Server processes that were still in use.
        pids: Vec<i32>,
        /// The reason, in words.
        reason: String,
    },
}

/// How a resume ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resumed {
    /// What the driver found and did.
    pub notes: Vec<String>,
    /// Set if the process is not running or does not respond. The agent must then retry.
    pub absent: Option<Absent>,
}

/// Why a process could not be resumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absent {
    /// The process is not running. It reads the configuration on disk when it starts.
    Down,
    /// The process exists but does not respond, for example because a signal stopped it. When it continues,
    /// it uses the configuration that it read earlier.
    Silent,
}

impl Absent {
    /// A note for the operator.
    pub fn note(self, process: &str, place: &str) -> String {
        let why = match self {
            Absent::Down => "is not running",
            Absent::Silent => "is not responding",
        };
        format!(
            "{process} {why}: its configuration points to {place}, and the agent retries until it is resumed"
        )
    }
}

/// One pooler. The agent makes one call at a time, and never cancels a call.
#[async_trait]
pub trait Driver: Send + std::fmt::Debug {
    /// How many clients wait for a server. Changes nothing.
    async fn waiting(&mut self) -> Result<u32> {
        Err(StepError::unspecified("this kind of pooler does not report waiting clients"))
    }

    /// Fails if a new client would not reach `ends.from`. Changes nothing.
    async fn check_client_path(&mut self, _ends: &Ends) -> Result<()> {
        Err(StepError::unspecified("this kind of pooler cannot be checked"))
    }

    /// The counters of the entries that point to `ends.from`. Changes nothing.
    async fn stats(&mut self, _ends: &Ends) -> Result<PoolerStatsReply> {
        Err(StepError::unspecified("this kind of pooler does not report statistics"))
    }

    /// Checks whether the pooler could be moved, and leaves nothing behind. Returns warnings about what its
    /// clients would notice in a switchover or a rollback.
    async fn preflight(&mut self, _ends: &Ends, _sessions: SessionPools) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// How the pooler logs in to the server that its clients leave, and will to the other one. Changes
    /// nothing.
    async fn logins(&mut self, _ends: &Ends) -> Result<PoolerLogins> {
        Ok(PoolerLogins::default())
    }

    /// Checks whether the pooler can be moved, and does beforehand everything that takes time. Clients notice
    /// nothing.
    async fn arm(&mut self, ends: &Ends, sessions: SessionPools) -> Result<Armed>;

    /// Whether its files have an entry that points to `ends.from`. Only a member's pooler has to know.
    fn is_configured_for(&self, _ends: &Ends) -> Result<bool> {
        Ok(false)
    }

    /// Returns the entries that have to be paused now.
    async fn aliases(&mut self, ends: &Ends) -> Result<Vec<String>>;

    /// Lists server processes of the source that are in use, for which a pause would wait. No client waits
    /// during this call. A driver that cannot tell returns an empty list.
    async fn in_use(&mut self, _ends: &Ends) -> Result<Vec<i32>> {
        Ok(Vec::new())
    }

    /// Saves the settings that may change for a pause of at most `hold`.
    async fn save_original_settings(&mut self, _hold: Duration) -> Result<()> {
        Ok(())
    }

    /// Closes the server connections that no client needs at present, if a pause of these entries would close
    /// many.
    async fn close_idle(&mut self, _: &Ends, _aliases: &[String]) -> Result<()> {
        Ok(())
    }

    /// Makes the last preparations for a pause of these entries, which may last for `hold`. Clients notice
    /// nothing.
    async fn prepare_pause(&mut self, _: &Ends, _aliases: &[String], _hold: Duration) -> Result<()> {
        Ok(())
    }

    /// Pauses all of these entries or none, within `limit`. After an error, an entry may still be paused.
    async fn pause(&mut self, ends: &Ends, aliases: &[String], limit: Duration) -> Result<Pause>;

    /// Points the pooler to `ends.to` and resumes it. Works in every state: without [`Driver::arm`], after a
    /// restart, or if nothing is paused. `paused` lists entries that are known to have been paused.
    async fn resume(&mut self, ends: &Ends, paused: &[String]) -> Result<Resumed>;

    /// Restores the settings that were changed only for a pause. The agent calls this some time after the
    /// pause, when clients have their servers again.
    async fn settle(&mut self) -> Result<()> {
        Ok(())
    }

    /// Saves the configuration before anything is changed. Returns entries that reach the new primary
    /// already; the switchover leaves them alone.
    async fn keep(&mut self, ends: &Ends) -> Result<Vec<String>>;

    /// Removes what [`Driver::keep`] has saved.
    async fn forget(&mut self) -> Result<()>;
}

/// Returns the driver for a pooler's definition.
pub fn of(config: &Arc<AgentConfig>, operation: &str, pooler: &Pooler) -> Result<Box<dyn Driver>> {
    let excluded = ExcludedEntries::load(&config.state_dir, operation, &pooler.name)?.unwrap_or_default();
    let excluded = excluded.aliases.into_iter().collect();
    Ok(match required(&pooler.kind, "kind")? {
        pooler::Kind::Pgbouncer(definition) => {
            config.confine(&definition.config)?;
            let (config, definition) = (config.clone(), definition.clone());
            Box::new(PgBouncerDriver::new(config, operation, &pooler.name, definition, excluded))
        }
        pooler::Kind::Pgcat(definition) => {
            config.confine(&definition.config)?;
            let (config, definition) = (config.clone(), definition.clone());
            Box::new(PgCatDriver::new(config, operation, &pooler.name, definition, excluded))
        }
        pooler::Kind::Pgdog(definition) => {
            config.confine(&definition.config)?;
            let (config, definition) = (config.clone(), definition.clone());
            Box::new(PgDogDriver::new(config, operation, &pooler.name, definition, excluded))
        }
        pooler::Kind::Hook(definition) => {
            let hook = config.hook.iter().find(|hook| hook.name == definition.name).ok_or_else(|| {
                StepError::new(
                    Code::HookFailed,
                    format!("host {} has no hook \"{}\"", config.host, definition.name),
                )
                .with_hint(
                    "Add it as [[hook]] to agent.toml, restart the agent, and retry. If the name is wrong, \
                     cancel the operation, correct and apply the fleet file, and start again.",
                )
            })?;
            let end = Duration::from_millis(definition.drain_ms);
            Box::new(HookDriver::new(hook.clone(), operation, end))
        }
    })
}
