//! Talks to the Patroni that runs a node, by its REST API. Patroni remains in charge of its cluster all the
//! time.
//!
//! - [`dynamic`] (PURE) computes what Patroni's dynamic configuration needs while an operation lasts.
//! - [`Daemon`] is the Patroni that takes over a new node. [`member`] (PURE) judges its file first.
//! - [`Seed`] is the Patroni that makes a new node. pgleap writes its file from the operator's template
//!   ([`template`], PURE).

mod daemon;
pub mod dynamic;
mod hba;
mod judge;
pub mod member;
mod seed;
mod streams;
mod template;

use std::path::Path;
use std::time::Duration;

use pgleap_common::patroni::{Access, Address, Cluster, Config, Rest, Status};
use pgleap_proto::node::{Node, Patroni};

use crate::config::{AgentConfig, PatroniConfig};
use crate::error::{Code, Result, StepError, WithContext};
use crate::wait::Wait;

pub use daemon::{Daemon, Role, Seen, to_come};
pub use hba::{Source, disowned, is_written_by_patroni, lies, source};
pub use seed::{Seed, seed_facts, seed_rules};
pub use streams::Streams;

/// The REST API of a node's Patroni.
///
/// # Errors
/// When its address or one of the files for it cannot be used.
pub fn rest(config: &AgentConfig, patroni: &Patroni) -> Result<Rest> {
    open(config, &patroni.scope, &patroni.rest)
}

fn open(config: &AgentConfig, scope: &str, address: &str) -> Result<Rest> {
    let address: Address = address.parse().with_context(|| format!("Patroni of cluster {scope}"))?;
    let access = access(config, scope)?;
    Rest::new(address, &access)
        .with_context(|| format!("Patroni of cluster {scope} ([[patroni]] in agent.toml)"))
}

/// The entry in `agent.toml` for the Patroni of a cluster.
fn entry<'c>(config: &'c AgentConfig, scope: &str) -> Option<&'c PatroniConfig> {
    let own = config.patroni.iter().find(|one| one.scope.as_deref() == Some(scope));
    own.or_else(|| config.patroni.iter().find(|one| one.scope.is_none()))
}

/// The file of the Patroni that will take a new node over; `None` if `agent.toml` has none for the node's
/// data directory.
pub(crate) fn member_of(config: &AgentConfig, node: &Node) -> Option<Config> {
    let files = config.patroni.iter().filter_map(|entry| entry.config.as_ref());
    let mut members = files.filter_map(|path| {
        let text = std::fs::read_to_string(path).ok()?;
        Config::parse(&text, &path.display().to_string()).ok()
    });
    members.find(|file| Path::new(&file.data_dir) == Path::new(&node.data_dir))
}

fn access(config: &AgentConfig, scope: &str) -> Result<Access> {
    let Some(PatroniConfig { ca, cert, key, user, password_file, .. }) = entry(config, scope) else {
        return Ok(Access::default());
    };
    let login = match (user, password_file) {
        (Some(user), Some(file)) => {
            let password = std::fs::read_to_string(file).with_context(|| format!("{}", file.display()))?;
            Some((user.clone(), password.trim_end_matches(['\r', '\n']).to_owned()))
        }
        _ => None,
    };
    Ok(Access { ca: ca.clone(), identity: cert.clone().zip(key.clone()), login })
}

/// Refuses the REST API of another cluster.
///
/// # Errors
/// When the REST API does not answer, or belongs to another scope.
pub async fn check_scope(rest: &Rest, patroni: &Patroni) -> Result<Status> {
    let status: Status = rest.get("/patroni").await.with_context(|| "asking Patroni who it is")?;
    if status.patroni.scope != patroni.scope {
        return Err(StepError::new(
            Code::WrongPatroni,
            format!(
                "the REST API at {} is of cluster \"{}\", not of \"{}\"; cancel, correct rest or scope in the fleet file and apply it, start again",
                rest.address(),
                status.patroni.scope,
                patroni.scope
            ),
        ));
    }
    Ok(status)
}

/// Waits until every member that answers has begun and ended a complete cycle of its work. After that, no
/// member acts by the earlier configuration. `entry` is the scope whose `[[patroni]]` says how to reach the
/// members. Returns the names of members that do not answer.
///
/// # Errors
/// When a member answers, but does not complete a cycle in time.
pub async fn cycles(config: &AgentConfig, entry: &str, rest: &Rest, limit: Duration) -> Result<Vec<String>> {
    let cluster: Cluster = rest.get("/cluster").await.with_context(|| "asking Patroni for its members")?;
    let one = |name: String, api_url: String| async move {
        let asked = async {
            let rest = open(config, entry, &api_url)?;
            let seen = async || rest.get::<Status>("/patroni").await.map(|status| status.dcs_last_seen);
            let mut last = seen().await.with_context(|| format!("member {name}"))?;
            let (mut changes, wait) = (0, Wait::of(limit));
            // The first cycle may have begun before this call, so a second one has to end, too.
            while changes < 2 {
                if !wait.again().await {
                    return Ok(false);
                }
                let now = seen().await.with_context(|| format!("member {name}"))?;
                changes += i32::from(now > last);
                last = now;
            }
            Ok::<bool, StepError>(true)
        };
        (name.clone(), asked.await)
    };
    let members = cluster.members.into_iter().map(|member| one(member.name, member.api_url));
    let mut silent = Vec::new();
    for (name, went_on) in futures::future::join_all(members).await {
        match went_on {
            Ok(true) => {}
            Ok(false) => {
                return Err(StepError::new(
                    Code::PatroniConfigurationNotApplied,
                    format!(
                        "Patroni of member {name} answers, but has not looked into its store for {} seconds; see its log, then retry",
                        limit.as_secs()
                    ),
                ));
            }
            Err(_) => silent.push(name),
        }
    }
    Ok(silent)
}
