//! Holds the clients of a member's poolers while the new node beside them restarts on the old port.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Pooler, pooler};
use pgleap_system::config::AgentConfig;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::wait::Wait;
use tokio::time::sleep;

use super::driver::{Ends, Pause, SessionPools, of};
use super::member::{MOVING, end};
use super::{Absent, ExcludedEntries, Installed};
use crate::state::records::{self, Record};

/// How long a restart waits for open transactions, and how long clients may then wait for it.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_HOLD: Duration = Duration::from_secs(100);
/// A server that accepts connections on its former port this long after the pause is not being restarted.
const UNSTARTED_TIMEOUT: Duration = Duration::from_secs(45);
/// Patroni has a restarted primary commit alone until a standby has found its new port. Clients wait this long for one.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(15);
const HAS_STANDBY: &str = "EXISTS (SELECT FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum'))";

/// The poolers on the host of a new node that takes its neighbor's place.
pub struct Neighbors<'a> {
    /// The step.
    pub cx: &'a Context,
    /// The poolers of the old member.
    pub poolers: &'a [Pooler],
    /// The new node.
    pub node: &'a Node,
}

impl Neighbors<'_> {
    /// Points them to this node from any new one, and resumes them.
    pub async fn point(&self, to: &Node) -> Result<()> {
        for pooler in self.poolers {
            end(self.cx, pooler).await?;
            resume(&self.cx.config, &self.cx.operation, pooler, &Ends::between(self.node, to)).await?;
        }
        Ok(())
    }

    /// Holds their clients until [`Neighbors::point`]. The restart aborts the transactions that are still open then.
    pub async fn pause(&self, to: &Node) {
        let (cx, ends) = (self.cx, &Ends { drain: Some(ACQUIRE_TIMEOUT), ..Ends::between(self.node, to) });
        // If the query fails, clients wait for a standby.
        let awaits_standby = !holds(self.node, &format!("NOT {HAS_STANDBY}")).await;
        let pause = |pooler| async move {
            let mut driver = of(&cx.config, &cx.operation, pooler)?;
            let paused = Paused {
                aliases: driver.arm(ends, SessionPools::Close).await?.aliases,
                pooler: Pooler::clone(pooler),
                nodes: [ends.from.clone(), ends.to.clone()],
                deadline: jiff::Timestamp::now() + UNSTARTED_TIMEOUT,
                awaits_standby,
            };
            records::save(&cx.config.state_dir, &cx.operation, &pooler.name, &paused)?;
            driver.prepare_pause(ends, &paused.aliases, RESTART_HOLD).await?;
            match driver.pause(ends, &paused.aliases, ACQUIRE_TIMEOUT).await? {
                Pause::Acquired => Ok(()),
                Pause::Busy { reason, .. } => Err(StepError::unspecified(reason)),
            }
        };
        for error in join_all(self.poolers.iter().map(pause)).await.into_iter().filter_map(Result::err) {
            cx.report.log("pgleap", format!("restarting without a pause: {error}"));
        }
    }

    /// Waits until the restarted server has a synchronous standby again, if it had one.
    pub async fn wait_for_standby(&self, to: &Node) -> Result<()> {
        let wait = Wait::of(STANDBY_TIMEOUT);
        for pooler in self.poolers {
            let paused =
                records::load::<Paused>(&self.cx.config.state_dir, &self.cx.operation, &pooler.name)?;
            let Some(paused) = paused else { continue };
            while !paused.may_end_at(to).await && wait.again().await {}
            if paused.awaits_standby && !holds(to, HAS_STANDBY).await {
                let message = format!(
                    "resuming pooler {} although node {} has no synchronous standby",
                    pooler.name, to.name
                );
                self.cx.report.log("pgleap", message);
            }
        }
        Ok(())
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
            if let Some(pooler::Kind::Pgbouncer(definition)) = &pooler.kind {
                Installed::load(&self.cx.config, &definition.config)?.remove_password()?;
            }
            ExcludedEntries::remove(&self.cx.config.state_dir, &self.cx.operation, &pooler.name)?;
        }
        Ok(())
    }
}

async fn resume(config: &Arc<AgentConfig>, operation: &str, pooler: &Pooler, ends: &Ends) -> Result<()> {
    let _moving = MOVING.lock().await;
    let paused = records::load::<Paused>(&config.state_dir, operation, &pooler.name)?;
    let resumed = of(config, operation, pooler)?.resume(ends, &paused.unwrap_or_default().aliases).await?;
    if resumed.absent == Some(Absent::Silent) {
        let message = format!("the admin console of pooler {} does not respond", pooler.name);
        return Err(
            StepError::new(Code::RoutingNotRestored, message).with_hint("Restart the pooler, then retry.")
        );
    }
    records::remove::<Paused>(&config.state_dir, operation, &pooler.name)
}

/// Resumes the poolers once their server accepts connections, even if the step was interrupted and no coordinator repeats it.
pub(super) async fn end_abandoned_pauses(config: &Arc<AgentConfig>) -> Result<()> {
    for (operation, name) in records::list::<Paused>(&config.state_dir) {
        let Some(paused) = records::load(&config.state_dir, &operation, &name)? else { continue };
        let Paused { ref pooler, nodes: [ref from, ref to], deadline, .. } = paused;
        for node in [Some(to), (jiff::Timestamp::now() > deadline).then_some(from)].into_iter().flatten() {
            if paused.may_end_at(node).await {
                resume(config, &operation, pooler, &Ends::between(from, node)).await?;
            }
        }
    }
    Ok(())
}

/// A pause for a restart.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Paused {
    /// PgBouncer does not list all paused databases.
    aliases: Vec<String>,
    pooler: Pooler,
    /// The node before and after the restart.
    nodes: [Node; 2],
    deadline: jiff::Timestamp,
    /// The server had a synchronous standby.
    #[serde(default)]
    awaits_standby: bool,
}

impl Paused {
    async fn may_end_at(&self, node: &Node) -> bool {
        let is_late = format!("now() - pg_postmaster_start_time() > '{} s'", STANDBY_TIMEOUT.as_secs());
        holds(node, &format!("NOT {} OR {HAS_STANDBY} OR {is_late}", self.awaits_standby)).await
    }
}

async fn holds(node: &Node, condition: &str) -> bool {
    let Ok(session) = sql::connect_any(node).await else { return false };
    session.execute(&format!("SELECT WHERE {condition}"), &[]).await.is_ok_and(|rows| rows > 0)
}

impl Record for Paused {
    const DIRECTORY: &'static str = "restart-pauses";
}
