//! Talks to the Patroni that runs a node, by its REST API. Patroni remains in charge of its cluster all the
//! time.
//!
//! - [`dynamic`] computes what Patroni's dynamic configuration needs during an operation.
//! - [`Daemon`] is the Patroni that takes over a new node. [`member`] validates its file first.
//! - [`Seed`] is the Patroni that creates a new node. pgleap writes its file from the operator's
//!   [`template`].

mod daemon;
pub mod dynamic;
mod hba;
pub mod keys;
pub mod links;
pub mod member;
mod membership;
mod port;
mod seed;
mod streams;
mod takeover;
pub mod takeover_files;
pub mod takeover_guard;
pub mod takeover_pin;
mod template;
mod validator;

use std::time::Duration;

use pgleap_common::patroni::{Access, Address, Cluster, Config, PATCH, Rest, Status};
use pgleap_proto::agent::Complaint;
use pgleap_proto::node::{Node, Patroni};
use pgleap_system::config::{AgentConfig, PatroniConfig};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use serde_json::{Value, json};

use self::links::is_same;

pub use daemon::{Daemon, MemberView, Role, to_come};
pub use hba::{Source, disowned, is_written_by_patroni, lies, source};
pub(crate) use membership::is_primary;
pub use membership::{check_config_dir, check_has_leader, disabled, permanent_slot, required_standbys};
pub use seed::{Seed, seed_facts, seed_rules};
pub use streams::Streams;
pub use takeover::Takeover;

/// A problem of a file or of `agent.toml` that has the code of the check that reports it.
fn complaint(problem: impl Into<String>, hint: impl Into<String>) -> Complaint {
    Complaint { what: problem.into(), cure: hint.into(), diagnostic: None }
}

/// A problem that is an error, possibly with a code of its own.
fn complaint_from(error: StepError, hint: &str) -> Complaint {
    let complaint = complaint(error.to_string(), hint);
    Complaint { diagnostic: Some(error.diagnostic.with_hint(hint)), ..complaint }
}

/// The error for the first problem of a file, with all problems as evidence. `None` if there is no problem.
fn refusal(code: Code, context: &str, complaints: &[Complaint]) -> Option<StepError> {
    let first = complaints.first()?;
    let error = StepError::new(code, &first.what).context(context);
    let lines = complaints.iter().map(|one| format!("{}. {}", one.what.trim_end_matches('.'), one.cure));
    Some(error.with_hint(&first.cure).with_hint("Then retry.").with_evidence(lines))
}

/// The REST API of a node's Patroni.
pub fn rest(config: &AgentConfig, patroni: &Patroni) -> Result<Rest> {
    open(config, &patroni.scope, &patroni.rest)
}

fn open(config: &AgentConfig, scope: &str, address: &str) -> Result<Rest> {
    let address: Address = address
        .parse()
        .with_context(|| format!("invalid REST API address for Patroni of cluster {scope}"))?;
    let access = access(config, scope)?;
    Rest::new(address, &access)
        .with_context(|| format!("cannot use [[patroni]] in agent.toml for cluster {scope}"))
}

/// The entry in `agent.toml` for the Patroni of a cluster.
fn entry<'c>(config: &'c AgentConfig, scope: &str) -> Option<&'c PatroniConfig> {
    let own = config.patroni.iter().find(|one| one.scope.as_deref() == Some(scope));
    own.or_else(|| config.patroni.iter().find(|one| one.scope.is_none()))
}

/// The file of the Patroni that will take a new node over; `None` if `agent.toml` has none for the node's
/// data directory.
pub fn member_of(config: &AgentConfig, node: &Node) -> Option<Config> {
    let files = config.patroni.iter().filter_map(|entry| entry.config.as_ref());
    let mut members = files.filter_map(|path| {
        let text = std::fs::read_to_string(path).ok()?;
        Config::parse(&text, &path.display().to_string()).ok()
    });
    members.find(|file| is_same(&file.data_dir, &node.data_dir))
}

fn access(config: &AgentConfig, scope: &str) -> Result<Access> {
    let Some(PatroniConfig { ca, cert, key, user, password_file, .. }) = entry(config, scope) else {
        return Ok(Access::default());
    };
    let login = match (user, password_file) {
        (Some(user), Some(file)) => {
            let password = std::fs::read_to_string(file)
                .with_context(|| format!("could not read password file \"{}\"", file.display()))?;
            Some((user.clone(), password.trim_end_matches(['\r', '\n']).to_owned()))
        }
        _ => None,
    };
    Ok(Access { ca: ca.clone(), identity: cert.clone().zip(key.clone()), login })
}

/// Refuses the REST API of another cluster.
pub async fn check_scope(rest: &Rest, patroni: &Patroni) -> Result<Status> {
    let status: Status = rest.get("/patroni").await.with_context(|| "could not get Patroni's status")?;
    if status.patroni.scope != patroni.scope {
        return Err(StepError::new(
            Code::WrongPatroni,
            format!(
                "the REST API at {} belongs to cluster \"{}\", not \"{}\"",
                rest.address(),
                status.patroni.scope,
                patroni.scope
            ),
        )
        .with_hint(
            "Cancel the operation, correct rest or scope in the fleet file, apply it, and start again.",
        ));
    }
    Ok(status)
}

/// The name of the member that has sent this status. Patroni 3.0 omits it, but lists each member with its address.
pub async fn member_name(rest: &Rest, status: &Status, cluster: &Cluster) -> String {
    let resolved = async |address: &Address| {
        Vec::from_iter(tokio::net::lookup_host(address.host_port()).await.into_iter().flatten())
    };
    for member in cluster.members.iter().filter(|_| status.patroni.name.is_empty()) {
        let Ok(listed) = member.api_url.parse() else { continue };
        let (own, listed) = (resolved(rest.address()).await, resolved(&listed).await);
        if own.iter().any(|address| listed.contains(address)) {
            return member.name.clone();
        }
    }
    status.patroni.name.clone()
}

const DEFAULT_LOOP_WAIT_SECONDS: u64 = 10;

/// A patch that only starts a cycle of the HA loop.
pub(crate) fn no_change() -> Value {
    json!({"pgleap_none": null})
}

/// Waits until every reachable member has run a complete cycle of its HA loop. After that, no member uses the
/// earlier configuration. `entry` is the scope whose `[[patroni]]` says how to reach the members. Returns
/// the names of unreachable members.
pub async fn cycles(config: &AgentConfig, entry: &str, rest: &Rest, limit: Duration) -> Result<Vec<String>> {
    let cluster: Cluster = rest.get("/cluster").await.with_context(|| "could not list Patroni's members")?;
    let dynamic: Value =
        rest.get("/config").await.with_context(|| "could not read Patroni's dynamic configuration")?;
    let loop_wait = Duration::from_secs(dynamic["loop_wait"].as_u64().unwrap_or(DEFAULT_LOOP_WAIT_SECONDS));
    let one = |name: String, api_url: String| async move {
        let polling = async {
            let rest = open(config, entry, &api_url)?;
            let dcs_last_seen_at =
                async || rest.get::<Status>("/patroni").await.map(|status| status.dcs_last_seen);
            let mut last =
                dcs_last_seen_at().await.with_context(|| format!("could not query member {name}"))?;
            let (mut changes, wait) = (0, Wait::of(limit + loop_wait));
            // Any client's `GET /cluster` changes that time too. So the loop has to be woken, or be due.
            if rest.change(PATCH, "/config", &no_change()).await.is_err() {
                tokio::time::sleep(loop_wait).await;
            }
            // The first cycle may have begun before this call, so a second one has to end, too.
            while changes < 2 {
                if !wait.again().await {
                    return Ok(false);
                }
                let now =
                    dcs_last_seen_at().await.with_context(|| format!("could not query member {name}"))?;
                changes += i32::from(now > last);
                last = now;
            }
            Ok::<bool, StepError>(true)
        };
        (name.clone(), polling.await)
    };
    let members = cluster.members.into_iter().map(|member| one(member.name, member.api_url));
    let mut unreachable = Vec::new();
    for (name, completed) in futures::future::join_all(members).await {
        match completed {
            Ok(true) => {}
            Ok(false) => {
                return Err(StepError::new(
                    Code::PatroniConfigurationNotApplied,
                    format!(
                        "Patroni of member {name} responds, but has not read the DCS for {} s",
                        limit.as_secs()
                    ),
                )
                .with_hint("Check its log, then retry."));
            }
            Err(_) => unreachable.push(name),
        }
    }
    Ok(unreachable)
}
