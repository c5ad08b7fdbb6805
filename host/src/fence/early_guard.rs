//! Keeps the fence on the new cluster's primary through failovers, until the step `keep_traffic` hands each node to
//! the monitor's guard. The agent does not know the other cluster yet. The lock in the databases, which standbys
//! receive with the WAL, shows that this cluster is the subscriber.

use std::path::Path;
use std::time::Duration;

use pgleap_postgres::Server;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::KeepTraffic;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::Result;
use serde::{Deserialize, Serialize};

use super::{Databases, hold};
use crate::pg::ctl::{self, ServerState};
use crate::pg::standby;
use crate::state::records::{self, Guarded, Record};

/// Timeout for terminating the clients' sessions.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a node was when the agent last acted on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A fenced primary.
    Primary,
    /// A standby that has never caught up.
    Starting,
    /// A standby of the new cluster.
    Standby,
}

/// A guarded node.
#[derive(Debug, Serialize, Deserialize)]
pub struct NewNode {
    node: Node,
    role: Role,
    /// The roles of subscriptions that its fence admits.
    logins: Vec<String>,
}

impl Record for NewNode {
    const DIRECTORY: &'static str = "new-nodes";
}

/// Starts to guard a node, unless the monitor does. The caller holds the node's lock.
pub fn start(state_dir: &Path, operation: &str, node: &Node, role: Role, logins: &[String]) -> Result<()> {
    // The standbys of a remote node receive its whole fence with the WAL.
    if node.is_remote() || records::load::<KeepTraffic>(state_dir, operation, &node.name)?.is_some() {
        return Ok(());
    }
    records::save(
        state_dir,
        operation,
        &node.name,
        &NewNode { node: node.clone(), role, logins: logins.to_vec() },
    )
}

/// The recorded role; `None` if the node is not guarded here.
pub fn role(state_dir: &Path, operation: &str, node: &Node) -> Result<Option<Role>> {
    Ok(records::load::<NewNode>(state_dir, operation, &node.name)?.map(|record| record.role))
}

/// Stops guarding a node, and leaves its fence as it is.
pub async fn stop(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    let _held = hold(node).await;
    records::remove::<NewNode>(state_dir, operation, &node.name)
}

/// As [`stop`], for a standby of the plan. If it is still fenced, the monitor's guard will open it.
pub async fn hand_over(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    let _held = hold(node).await;
    if role(state_dir, operation, node)? == Some(Role::Primary) {
        records::save(state_dir, operation, &node.name, &Guarded {})?;
    }
    records::remove::<NewNode>(state_dir, operation, &node.name)
}

/// Fences the node if it was promoted, and opens it if it has rejoined as a standby.
pub async fn check(config: &AgentConfig, operation: &str, name: &str) -> Result<()> {
    let load = || records::load::<NewNode>(&config.state_dir, operation, name);
    let Some(NewNode { node, .. }) = load()? else { return Ok(()) };
    let _held = hold(&node).await;
    let Some(NewNode { node, role, logins }) = load()? else { return Ok(()) };
    let data_dir = node.local_host()?.data_dir();
    let has = |file: &str| data_dir.join(file).exists();
    let is_standby = has("standby.signal");
    let was_primary = role == Role::Primary;
    // pg_rewind and base backups copy the primary's fence.
    let is_due = if is_standby { was_primary || has("pg_hba.conf.pgleap-open") } else { !was_primary };
    if !is_due || ctl::state(&node).await? == ServerState::Stopped {
        return Ok(());
    }
    let session = sql::connect_any(&node).await?;
    let state = super::state_by(&session).await?;
    if is_standby {
        // Patroni also starts a crashed primary as a standby, only to promote it again.
        if !standby::receiver(&session).await?.is_streaming() {
            return Ok(());
        }
        if state.operation().is_none_or(|found| found == operation) {
            super::lift(&node, operation).await?;
        }
        if was_primary {
            start(&config.state_dir, operation, &node, Role::Standby, &logins)?;
        }
    } else if state.databases.as_ref().and_then(Databases::closed_for) == Some(operation) {
        // A step may have been faster, and its fence admits the other cluster's subscriptions.
        if !state.is_fenced() {
            tracing::warn!(node = name, operation, "fencing a promoted standby of the new cluster");
            let fence = super::prepare(config, &node, operation, &logins).await?;
            fence.apply(&session, TERMINATE_TIMEOUT).await?;
            fence.persist_guard()?;
        }
        start(&config.state_dir, operation, &node, Role::Primary, &logins)?;
    }
    Ok(())
}
