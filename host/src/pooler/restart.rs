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
        let pause = |pooler| async move {
            let mut driver = of(&cx.config, &cx.operation, pooler)?;
            let paused = Paused {
                aliases: driver.arm(ends, SessionPools::Close).await?.aliases,
                pooler: Pooler::clone(pooler),
                nodes: [ends.from.clone(), ends.to.clone()],
                deadline: jiff::Timestamp::now() + UNSTARTED_TIMEOUT,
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
        let Some(Paused { pooler, nodes: [from, to], deadline, .. }) =
            records::load(&config.state_dir, &operation, &name)?
        else {
            continue;
        };
        for node in [Some(&to), (jiff::Timestamp::now() > deadline).then_some(&from)].into_iter().flatten() {
            if sql::connect_any(node).await.is_ok() {
                resume(config, &operation, &pooler, &Ends::between(&from, node)).await?;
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
}

impl Record for Paused {
    const DIRECTORY: &'static str = "restart-pauses";
}
