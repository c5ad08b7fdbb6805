//! Finds out that an attempt is waiting for a primary that its cluster has replaced. The attempt then ends without
//! that node, and the failover is adopted like any other.

use std::time::Duration;

use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;

use super::super::failover_check::{AdoptionReport, observe_all_nodes};
use super::super::task::TaskContext;
use super::Attempt;
use pgleap_core::plan::{NodeReport, OnHost, Side, primary, switchover_positions};
use pgleap_core::state::Stage;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How many polls in a row must agree. They take longer than the agent of a promoted target regards the fenced
/// source as the write owner, and would fence its node again.
const CONFIRMATIONS: u32 = 3;

impl Attempt<'_> {
    /// Waits until one of these clusters has promoted another node, and returns that node.
    pub(super) async fn wait_for_failover(&self, sides: &[Side]) -> OnHost<Node> {
        let (mut before, mut polls, mut report) = (None, 0, AdoptionReport::new(&self.task.context));
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = Box::pin(self.promoted(sides)).await;
            report.record(&self.operation, now.as_ref().err().cloned());
            let now = now.ok().flatten();
            polls = if now == before { polls + 1 } else { 1 };
            match now {
                Some(at) if polls >= CONFIRMATIONS => {
                    tracing::warn!(
                        operation = self.token.operation,
                        node = at.what.name,
                        "a standby was promoted; the attempt no longer waits for the former primary"
                    );
                    return at;
                }
                other => before = other,
            }
        }
    }

    /// After the decision, a node counts only if it has received the switchover.
    async fn promoted(&self, sides: &[Side]) -> Result<Option<OnHost<Node>>, Diagnostic> {
        let TaskContext { raft, agents, by, operation, .. } = &self.task.context;
        let observations = observe_all_nodes(raft, agents, by, operation, &self.topology).await;
        let seen = observations.reports();
        let is_promoted = |node: &&NodeReport<'_>| {
            sides.contains(&node.side)
                && node.at != self.topology.leader(node.side)
                && node.reply.running
                && !node.reply.in_recovery
        };
        let promoted = seen.iter().find(is_promoted);
        let Some((promoted, (_, switchover))) = promoted.zip(self.task.latest()) else { return Ok(None) };
        let find = |side: Side| primary(&self.topology, side, self.operation.timeline(side), &seen);
        // This fails unless it is the only primary of its cluster.
        find(promoted.side)?;
        if switchover.stage == Stage::Decided {
            let (target, source) = (find(switchover.to)?, find(switchover.to.other())?);
            switchover_positions(&switchover.positions, &target, &source, &seen)?;
        }
        Ok(Some(promoted.at.clone()))
    }
}
