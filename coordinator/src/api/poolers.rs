//! What the poolers report: how many clients wait during a switchover, their statistics, and whether new clients get through.

use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::agent::{PoolerStatsReply, PoolerStatsRequest};
use pgleap_proto::fleet::{FollowerProblem, HeldClients, OperationStatus};
use pgleap_proto::traffic::{Pooler, pooler};
use pgleap_proto::{Code, Diagnostic};

use super::Api;
use crate::explain::{explain_status, no_response};
use pgleap_core::plan::{OnHost, TrafficTopology};
use pgleap_core::state::Operation;

/// Longest wait for an agent's reply: its host may be what the switchover waits for.
const RPC_TIMEOUT: Duration = Duration::from_millis(500);
const STATS_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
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

    /// The PgBouncers through which a new client would not reach the cluster that accepts writes.
    pub(super) async fn client_path(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Vec<FollowerProblem> {
        let poolers = topology.poolers.iter().filter(|at| {
            matches!(at.what.kind, Some(pooler::Kind::Pgbouncer(_)))
                && !operation.abandoned.contains(&at.host)
        });
        let calls = poolers.map(|at| async move {
            let reply = tokio::time::timeout(
                CHECK_TIMEOUT,
                self.query_pooler(operation, topology, at, &operation.id),
            )
            .await;
            let error =
                reply.unwrap_or_else(|_| Err(Diagnostic::unspecified(no_response(CHECK_TIMEOUT)))).err()?;
            let (message, cure) = match at.what.member() {
                _ if error.is(Code::ClientPathBroken) => (error.message, error.hint),
                // The load balancer does not notice that. For other poolers, there is a reminder.
                Some(_) => (
                    format!("could not check pooler {}: {}", at.what.name, error.message),
                    format!("Check PgBouncer and pgleap-agent on host \"{}\".", at.host),
                ),
                None => return None,
            };
            let (kind, code) = ("client-path".to_owned(), Code::ClientPathBroken.to_string());
            Some(FollowerProblem {
                kind,
                code,
                message,
                cure,
                needs_attention: true,
                ..FollowerProblem::default()
            })
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn query_pooler(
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

/// Another problem, such as a stopped server, may be the cause, and so remains the reason.
pub(super) fn add_client_path(status: &mut OperationStatus, problems: Vec<FollowerProblem>) {
    let Some(first) = problems.first() else { return };
    if !status.needs_attention {
        status.reason.clone_from(&first.message);
        status.diagnostic = Some(Diagnostic::new(Code::ClientPathBroken, &first.message));
        status.evidence = vec![format!("hint: {}", first.cure)];
        status.next = format!("pgleap status {}   (after fixing the cause)", status.cluster);
    }
    status.needs_attention = true;
    status.problems.extend(problems);
}
