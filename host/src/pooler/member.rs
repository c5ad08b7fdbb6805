//! Poolers that belong to a member of the old cluster. A load balancer chooses among them by that member's role, so each
//! leads to a new node with the same role. Only a switchover moves them between the clusters.

use std::net::IpAddr;
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Member, Pooler};
use pgleap_system::config::AgentConfig;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::driver::{Ends, of};
use super::{Key, Poolers, restart};
use crate::state::events;
use crate::state::records::{self, Record};
use crate::task::{Scope, table};
use crate::{installation, patroni};

/// Longer than the time that a load balancer needs to stop sending writers to a former leader.
pub const FALL_TIME: Duration = Duration::from_secs(15);
const REST_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps a step from changing the files during a move.
pub(super) static MOVING: Mutex<()> = Mutex::const_new(());

impl Record for Pooler {
    const DIRECTORY: &'static str = "member-poolers";
}

/// The node for the readers of a member. It is their neighbor if possible, and otherwise the standbys take turns.
pub(super) fn for_reads<'a>(
    member: &'a Member,
    primary: &'a Node,
    serves: impl Fn(&Node) -> bool,
) -> &'a Node {
    let standbys = Vec::from_iter(member.new.iter().filter(|node| node.name != primary.name && serves(node)));
    let neighbor = standbys.iter().find(|node| member.old.as_ref().is_some_and(|old| old.host == node.host));
    neighbor.or_else(|| standbys.iter().cycle().nth(member.position as usize)).copied().unwrap_or(primary)
}

fn is_primary(status: &Value) -> bool {
    status["role"] == "primary" || status["role"] == "master"
}

/// Where the pooler belongs, given Patroni's reply for each new node. `None`: unknown.
fn target<'a>(member: &'a Member, has_writers: bool, new: &[Value]) -> Option<&'a Node> {
    let running = || member.new.iter().zip(new).filter(|(_, status)| status["state"] == "running");
    let (primary, status) = running()
        .filter(|(_, status)| is_primary(status))
        .max_by_key(|(_, status)| status["timeline"].as_u64())?;
    if has_writers {
        return Some(primary);
    }
    let streams = |name: &Value, node: &Node| {
        // Patroni 3.0 does not report the name.
        let is_own = |sender: &Value| {
            if name.is_null() {
                sender["client_addr"] == node.address || node.address.parse::<IpAddr>().is_err()
            } else {
                sender["application_name"] == *name
            }
        };
        let mut senders = status["replication"].as_array().into_iter().flatten();
        senders.any(|sender| is_own(sender) && sender["state"] == "streaming")
    };
    Some(for_reads(member, primary, |node| {
        running().any(|(other, status)| {
            other == node
                && status["tags"]["noloadbalance"] != true
                && streams(&status["patroni"]["name"], node)
        })
    }))
}

async fn status(config: &AgentConfig, node: &Node) -> Value {
    let reply = async {
        let member = node.patroni.as_ref()?;
        let status: Value = patroni::rest(config, member).ok()?.get("/patroni").await.ok()?;
        (status["patroni"]["scope"] == member.scope).then_some(status)
    };
    timeout(REST_TIMEOUT, reply).await.ok().flatten().unwrap_or_default()
}

/// During a finish, a new node responds on the REST port of the member that it replaces.
async fn new_status(config: &AgentConfig, node: &Node, old: &Node) -> Value {
    let moved = || {
        let mut moved = node.clone();
        let rest = &mut moved.patroni.as_mut()?.rest;
        *rest = format!("{}:{}", rest.rsplit_once(':')?.0, old.patroni.as_ref()?.rest.rsplit_once(':')?.1);
        Some(moved)
    };
    let started = Instant::now();
    match (status(config, node).await, moved()) {
        // A host that is down must not delay the round twice.
        (Value::Null, Some(moved)) if started.elapsed() < REST_TIMEOUT => status(config, &moved).await,
        (found, _) => found,
    }
}

/// Follows the failovers of both clusters, also while no coordinator runs.
pub(super) fn start(host: &Scope, poolers: Weak<Poolers>) {
    host.repeat(
        &table::RESTART_PAUSES,
        |scope| async move { restart::end_abandoned_pauses(&scope.config).await },
    );
    host.for_each::<Pooler>(move |scope| {
        let poolers = poolers.clone();
        scope.repeat(&table::MEMBER_POOLER, move |scope| {
            round(poolers.clone(), (scope.operation, scope.name))
        });
    });
}

/// Fails if the pooler could not follow the roles in the last round.
pub fn check(host: &Scope, operation: &str, pooler: &Pooler) -> Result<()> {
    host.failure(&table::MEMBER_POOLER, operation, &pooler.name).map_or(Ok(()), |reason| {
        Err(StepError::new(
            Code::ClientPathBroken,
            format!("pooler {} does not follow failovers: {reason}", pooler.name),
        )
        .with_hint("Fix the cause. The agent keeps trying."))
    })
}

async fn round(poolers: Weak<Poolers>, key: Key) -> Result<()> {
    let Some(poolers) = poolers.upgrade() else { return Ok(()) };
    let config = &poolers.config;
    let load = || records::load::<Pooler>(&config.state_dir, &key.0, &key.1);
    let Some(pooler) = load()? else { return Ok(()) };
    let Some((member, old)) = pooler.member() else { return Ok(()) };
    let mut driver = of(config, &key.0, &pooler)?;
    if !member.new.first().map_or(Ok(false), |new| driver.is_configured_for(&Ends::between(new, old)))? {
        return Ok(());
    }
    let (own, new) = tokio::join!(
        status(config, old),
        join_all(member.new.iter().map(|node| new_status(config, node, old)))
    );
    let (slot, is_replica) = (poolers.slot(&key), own["role"] == "replica");
    // Without an old leader, HAProxy sends the writers to the host of the new one.
    let is_beside_primary =
        member.new.iter().zip(&new).any(|(node, status)| node.host == old.host && is_primary(status));
    if !is_replica || is_beside_primary && !installation::has_old_leader(config).await {
        slot.lock().await.writers_until = Some(Instant::now() + FALL_TIME);
    }
    let has_writers = slot.lock().await.writers_until > Some(Instant::now());
    let node = target(member, has_writers, &new).ok_or_else(|| {
        StepError::new(Code::ServerDown, "no Patroni of the new cluster reports a running primary")
    })?;
    let ends = Ends::between(node, node);
    if !driver.is_configured_for(&ends)? && slot.lock().await.is_loaded {
        return Ok(());
    }
    let (mut slot, _moving) = (slot.lock().await, MOVING.lock().await);
    if slot.lease.is_some() || load()?.is_none() {
        return Ok(());
    }
    poolers.check_exclusive(&key, &pooler)?;
    if !driver.is_configured_for(&ends)? && driver.aliases(&ends).await?.is_empty() {
        slot.is_loaded = true;
        return Ok(());
    }
    slot.is_loaded = false;
    let resumed = driver.resume(&ends, &[]).await;
    slot.restore_at = Some(poolers.settle(key.clone(), pooler.clone()));
    resumed?;
    events::record(&config.state_dir, &key.0, format!("pointed pooler {} to node {}", key.1, node.name));
    Ok(())
}

/// Starts to follow the roles, if the pooler belongs to a member.
pub fn begin(cx: &Context, pooler: &Pooler) -> Result<()> {
    pooler
        .member()
        .map_or(Ok(()), |_| records::save(&cx.config.state_dir, &cx.operation, &pooler.name, pooler))
}

/// Ends that, and waits for a move that is in progress.
pub async fn end(cx: &Context, pooler: &Pooler) -> Result<()> {
    let _moving = MOVING.lock().await;
    pooler
        .member()
        .map_or(Ok(()), |_| records::remove::<Pooler>(&cx.config.state_dir, &cx.operation, &pooler.name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pooler_leads_to_a_node_with_the_role_of_its_member() {
        let node = |name: &str| Node { name: name.into(), host: name.into(), ..Node::default() };
        let member = Member {
            old: Some(node("b")),
            new: ["a", "b", "c"].map(node).into(),
            position: 1,
            ..Member::default()
        };
        let standby = |name: &str| json!({"role": "replica", "state": "running", "patroni": {"name": name}});
        let primary = |timeline: u32, standbys: &str| {
            let senders = Vec::from_iter(
                standbys.chars().map(|name| json!({"application_name": name, "state": "streaming"})),
            );
            json!({"role": "primary", "state": "running", "timeline": timeline, "replication": senders})
        };
        for (has_writers, new, expected) in [
            (true, [primary(1, "bc"), standby("b"), standby("c")], Some("a")),
            (true, [primary(2, "b"), standby("b"), primary(1, "")], Some("a")),
            (true, [Value::Null, standby("b"), standby("c")], None),
            (false, [primary(1, "bc"), standby("b"), standby("c")], Some("b")),
            (false, [primary(1, "c"), standby("b"), standby("c")], Some("c")),
            (false, [standby("a"), primary(1, "ac"), Value::Null], Some("a")),
            (false, [Value::Null, primary(1, ""), Value::Null], Some("b")),
        ] {
            let found = target(&member, has_writers, &new);
            assert_eq!(found.map(|node| node.name.as_str()), expected, "{has_writers}: {new:?}");
        }
    }
}
