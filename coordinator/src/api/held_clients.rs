//! During a switchover: how many clients wait at each pooler.

use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::fleet::{HeldClients, OperationStatus};
use pgleap_proto::traffic::Pooler;

use super::Api;
use pgleap_core::plan::OnHost;
use pgleap_core::state::Operation;

/// Longest wait for an agent's answer: its host may be what the switchover waits for.
const ASK: Duration = Duration::from_millis(500);
/// How long the answers are reused.
pub(super) const KEEP: Duration = Duration::from_secs(2);

impl Api {
    pub(super) async fn add_held_clients(&self, status: &mut OperationStatus, operation: &Operation) {
        let Some(switchover) = status.traffic.as_mut().and_then(|traffic| traffic.switchover.as_mut()) else {
            return;
        };
        if let Some(held) = self.held.get(&operation.id) {
            switchover.clients = held;
        } else if let Some(topology) = operation.plan.traffic_topology() {
            let asked = topology.poolers.into_iter().map(|at| tokio::time::timeout(ASK, self.ask_pooler(at)));
            switchover.clients = join_all(asked).await.into_iter().flatten().flatten().collect();
            self.held.put(&operation.id, switchover.clients.clone());
        }
    }

    async fn ask_pooler(&self, at: OnHost<Pooler>) -> Option<HeldClients> {
        let mut client = self.agents.client(&at.host, &at.agent).await.ok()?;
        let pooler = at.what.name.clone();
        Some(HeldClients { pooler, waiting: client.waiting(at.what).await.ok()?.into_inner().clients })
    }
}
