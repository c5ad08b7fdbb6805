//! What the poolers report: how many clients wait during a switchover, and their statistics.

use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{PoolerStatsReply, PoolerStatsRequest};
use pgleap_proto::fleet::{HeldClients, OperationStatus};
use pgleap_proto::traffic::{Pooler, pooler};

use super::Api;
use crate::explain::explain_status;
use pgleap_core::plan::{OnHost, TrafficTopology};
use pgleap_core::state::Operation;

/// Longest wait for an agent's reply: its host may be what the switchover waits for.
const RPC_TIMEOUT: Duration = Duration::from_millis(500);
const STATS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the replies are cached.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(2);

impl Api {
    pub(super) async fn add_held_clients(&self, status: &mut OperationStatus, operation: &Operation) {
        let Some(switchover) = status.traffic.as_mut().and_then(|traffic| traffic.switchover.as_mut()) else {
            return;
        };
        if let Some(held) = self.held.get(&operation.id) {
            switchover.clients = held;
        } else if let Some(topology) = operation.plan.traffic_topology() {
            let calls = topology
                .poolers
                .into_iter()
                .map(|at| tokio::time::timeout(RPC_TIMEOUT, self.waiting_clients(at)));
            switchover.clients = join_all(calls).await.into_iter().flatten().flatten().collect();
            self.held.put(&operation.id, switchover.clients.clone());
        }
    }

    /// The counters of all poolers except hooks. `None` if one is missing, because the sum would look like a drop.
    pub(crate) async fn pooler_stats(&self, operation: &Operation) -> Option<Vec<PoolerStatsReply>> {
        let topology = &operation.plan.traffic_topology()?;
        let poolers = topology.poolers.iter().filter(|at| {
            !matches!(at.what.kind, Some(pooler::Kind::Hook(_))) && !operation.abandoned.contains(&at.host)
        });
        let calls =
            poolers.map(|at| async move { self.query_pooler(operation, topology, at, "").await.ok() });
        let replies = tokio::time::timeout(STATS_TIMEOUT, join_all(calls)).await.ok();
        replies.filter(|replies| !replies.is_empty())?.into_iter().collect()
    }

    pub(super) async fn query_pooler(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        at: &OnHost<Pooler>,
        checked: &str,
    ) -> Result<PoolerStatsReply, Diagnostic> {
        let request = PoolerStatsRequest {
            pooler: Some(at.what.clone()),
            old_primary: Some(topology.old.what.clone()),
            new_primary: Some(topology.new.what.clone()),
            subscriber: operation.traffic.writer.other().message(),
            checked_operation: checked.to_owned(),
        };
        let mut client = self
            .agents
            .client(&at.host, &at.agent)
            .await
            .map_err(|error| Diagnostic::unspecified(error.to_string()))?;
        client.pooler_stats(request).await.map(tonic::Response::into_inner).map_err(|status| {
            Diagnostic::from_status(&status)
                .unwrap_or_else(|| Diagnostic::unspecified(explain_status(&status)))
        })
    }

    async fn waiting_clients(&self, at: OnHost<Pooler>) -> Option<HeldClients> {
        let mut client = self.agents.client(&at.host, &at.agent).await.ok()?;
        let pooler = at.what.name.clone();
        Some(HeldClients { pooler, waiting: client.waiting(at.what).await.ok()?.into_inner().clients })
    }
}
