//! Poolers that belong to a member of the old cluster. A load balancer chooses among them by that member's role, so each
//! leads to a new node with the same role. Only a switchover moves them between the clusters.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Member, Pooler};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::driver::{Ends, Pause, SessionPools, of};
use super::{Absent, ExcludedEntries, Key, Poolers};
use crate::config::AgentConfig;
use crate::context::Context;
use crate::error::{Code, Result, StepError};
use crate::patroni;
use crate::state::records::{self, Record};

/// Shorter than the time that a load balancer needs to mark a server up.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than the time that it needs to stop sending writers to a former leader.
pub const FALL_TIME: Duration = Duration::from_secs(15);
const REST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a restart waits for open transactions, and how long clients may then wait for it.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_HOLD: Duration = Duration::from_secs(100);

/// Keeps a step from changing the files during a move.
static MOVING: Mutex<()> = Mutex::const_new(());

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

/// Where the pooler belongs, given Patroni's reply for each new node. `None`: unknown.
fn target<'a>(member: &'a Member, has_writers: bool, new: &[Value]) -> Option<&'a Node> {
    let is_primary = |status: &Value| status["role"] == "primary" || status["role"] == "master";
    let running = || member.new.iter().zip(new).filter(|(_, status)| status["state"] == "running");
    let (primary, status) = running()
        .filter(|(_, status)| is_primary(status))
        .max_by_key(|(_, status)| status["timeline"].as_u64())?;
    if has_writers {
        return Some(primary);
    }
    let streams = |name: &Value| {
        let mut senders = status["replication"].as_array().into_iter().flatten();
        senders.any(|sender| sender["application_name"] == *name && sender["state"] == "streaming")
    };
    Some(for_reads(member, primary, |node| {
        running().any(|(other, status)| {
            other == node && status["tags"]["noloadbalance"] != true && streams(&status["patroni"]["name"])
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

/// Follows the failovers of both clusters, also while no coordinator runs.
pub(super) async fn follow(poolers: Weak<Poolers>) {
    let mut last_logged = Vec::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(poolers) = poolers.upgrade() else { return };
        let rounds =
            records::list::<Pooler>(&poolers.config.state_dir).into_iter().map(|key| round(&poolers, key));
        let problems =
            Vec::from_iter(join_all(rounds).await.into_iter().filter_map(|it| Some(it.err()?.to_string())));
        for reason in problems.iter().filter(|problem| !last_logged.contains(*problem)) {
            tracing::warn!(reason, "could not point a member's pooler to the node with its role");
        }
        last_logged = problems;
    }
}

async fn round(poolers: &Arc<Poolers>, key: Key) -> Result<()> {
    let config = &poolers.config;
    let load = || records::load::<Pooler>(&config.state_dir, &key.0, &key.1);
    let Some(pooler) = load()? else { return Ok(()) };
    let Some((member, old)) = pooler.member() else { return Ok(()) };
    let mut driver = of(config, &key.0, &pooler)?;
    if !member.new.first().map_or(Ok(false), |new| driver.is_configured_for(&Ends::between(new, old)))? {
        return Ok(());
    }
    let (own, new) =
        tokio::join!(status(config, old), join_all(member.new.iter().map(|node| status(config, node))));
    let (slot, is_replica) = (poolers.slot(&key), own["role"] == "replica");
    if !is_replica {
        slot.lock().await.writers_until = Some(Instant::now() + FALL_TIME);
    }
    let has_writers = slot.lock().await.writers_until > Some(Instant::now());
    let Some(node) = target(member, has_writers, &new) else { return Ok(()) };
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
    tracing::info!(operation = key.0, pooler = key.1, node = node.name, "followed a change of roles");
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

/// The poolers on the host of a new node that takes its neighbor's place.
pub struct Neighbors<'a> {
    pub cx: &'a Context,
    pub poolers: &'a [Pooler],
    pub node: &'a Node,
}

impl Neighbors<'_> {
    /// Points them to this node from any new one, and resumes them.
    pub async fn point(&self, to: &Node) -> Result<()> {
        let Neighbors { cx, .. } = self;
        for pooler in self.poolers {
            end(cx, pooler).await?;
            let paused = records::load::<Paused>(&cx.config.state_dir, &cx.operation, &pooler.name)?
                .unwrap_or_default();
            let resumed = of(&cx.config, &cx.operation, pooler)?
                .resume(&Ends::between(self.node, to), &paused.0)
                .await?;
            if resumed.absent == Some(Absent::Silent) {
                let message = format!("the admin console of pooler {} does not respond", pooler.name);
                return Err(StepError::new(Code::RoutingNotRestored, message)
                    .with_hint("Restart the pooler, then retry."));
            }
            records::remove::<Paused>(&cx.config.state_dir, &cx.operation, &pooler.name)?;
        }
        Ok(())
    }

    /// Holds their clients until [`Neighbors::point`]. The restart aborts the transactions that are still open then.
    pub async fn pause(&self, to: &Node) {
        let (cx, ends) = (self.cx, &Ends { drain: Some(ACQUIRE_TIMEOUT), ..Ends::between(self.node, to) });
        let pause = |pooler| async move {
            let mut driver = of(&cx.config, &cx.operation, pooler)?;
            let paused = Paused(driver.arm(ends, SessionPools::Close).await?.aliases);
            records::save(&cx.config.state_dir, &cx.operation, &pooler.name, &paused)?;
            driver.prepare_pause(&paused.0, RESTART_HOLD).await?;
            match driver.pause(ends, &paused.0, ACQUIRE_TIMEOUT).await? {
                Pause::Acquired => Ok(()),
                Pause::Busy { reason, .. } => Err(StepError::unspecified(reason)),
            }
        };
        for error in join_all(self.poolers.iter().map(pause)).await.into_iter().filter_map(Result::err) {
            cx.report.log("pgleap", format!("restarting without a pause: {error}"));
        }
    }

    /// Whether [`Neighbors::release`] is done.
    pub fn are_released(&self) -> bool {
        let record = |pooler: &Pooler| {
            ExcludedEntries::load(&self.cx.config.state_dir, &self.cx.operation, &pooler.name)
        };
        self.poolers.iter().all(|pooler| matches!(record(pooler), Ok(None)))
    }

    /// Restores their settings once clients have their servers again, and removes the copies of their files.
    pub async fn release(&self) -> Result<()> {
        for pooler in self.poolers {
            sleep(super::RESTORE_DELAY).await;
            of(&self.cx.config, &self.cx.operation, pooler)?.forget().await?;
            ExcludedEntries::remove(&self.cx.config.state_dir, &self.cx.operation, &pooler.name)?;
        }
        Ok(())
    }
}

/// The databases that are paused for a restart. PgBouncer does not list all of them.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Paused(Vec<String>);

impl Record for Paused {
    const DIRECTORY: &'static str = "restart-pauses";
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pooler_leads_to_a_node_with_the_role_of_its_member() {
        let node = |name: &str| Node { name: name.into(), host: name.into(), ..Node::default() };
        let member = Member { old: Some(node("b")), new: ["a", "b", "c"].map(node).into(), position: 1 };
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
