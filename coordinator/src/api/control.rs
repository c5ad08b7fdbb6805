//! `cancel`, `retry` and `abandon`.

use pgleap_common::tls::Peer;
use pgleap_proto::fleet::{
    AbandonReply, AbandonRequest, CancelReply, CancelRequest, CarriedRows, RetryReply, RetryRequest,
};
use pgleap_proto::traffic::StrayRows;
use tonic::Status;

use super::Api;
use super::error::{find, refused};
use super::propose::Target;
use crate::driver::{FailoverVerdict, carry_over, observe_all_nodes};
use pgleap_core::state::{Command, Status as Stands};

impl Api {
    pub(super) async fn cancel_operation(
        &self,
        peer: &Peer,
        request: CancelRequest,
    ) -> Result<CancelReply, Status> {
        let CancelRequest { name, request_id } = request;
        let operation = self
            .propose_for(peer, Target::OperationOrRollout(&name), &request_id, |operation| Command::Cancel {
                operation,
            })
            .await?;
        Ok(CancelReply { operation })
    }

    pub(super) async fn retry_operation(
        &self,
        peer: &Peer,
        request: RetryRequest,
    ) -> Result<RetryReply, Status> {
        let RetryRequest { name, request_id, carry } = request;
        let goes_on = self.other_leader(peer, &name, &request_id).await?;
        let carried = if carry { self.carry_over(peer, &name, &request_id).await? } else { Vec::new() };
        let command = |operation| goes_on.unwrap_or(Command::Retry { operation });
        let operation = self.propose_for(peer, Target::Operation(&name), &request_id, command).await?;
        Ok(RetryReply { operation, carried })
    }

    /// Carries rows that were added on the side that follows over to the side that takes the writes.
    async fn carry_over(
        &self,
        peer: &Peer,
        name: &str,
        request_id: &str,
    ) -> Result<Vec<CarriedRows>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        if state.requests.get(request_id).is_some() {
            return Ok(Vec::new());
        }
        let operation = find(&state, name)?;
        let stopped = matches!(operation.status, Stands::Stopped(_));
        let Some(topology) = operation.plan.traffic_topology().filter(|_| stopped) else {
            return Err(Status::failed_precondition(format!(
                "there is nothing to carry over: operation {} is {}",
                operation.id,
                operation.status_name()
            )));
        };
        let writer = operation.traffic.writer;
        let (api, by) = (self.clone(), peer.to_string());
        // Run to the end even if the caller disconnects: half-way, the rows are in no table.
        let carrying =
            tokio::spawn(async move { carry_over(&api.raft, &api.agents, &by, (&topology, writer)).await });
        let carried = carrying.await.map_err(|error| Status::internal(error.to_string()))?;
        let carried = carried.map_err(|why| {
            Status::failed_precondition(format!(
                "rows could not be carried over to the {writer} cluster: {why}"
            ))
        })?;
        let told =
            |rows: StrayRows| CarriedRows { database: rows.database, table: rows.table, rows: rows.rows };
        Ok(carried.into_iter().map(told).collect())
    }

    /// Returns the command to continue a stopped operation with another leader, if the old cluster has failed
    /// over meanwhile. None: it has not.
    async fn other_leader(
        &self,
        peer: &Peer,
        name: &str,
        request_id: &str,
    ) -> Result<Option<Command>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        // The request is repeated after it succeeded: give the same answer without asking the agents again.
        if state.requests.get(request_id).is_some() {
            return Ok(None);
        }
        let operation = find(&state, name)?;
        let Some(topology) = operation.plan.traffic_topology().filter(|_| operation.may_be_redirected())
        else {
            return Ok(None);
        };
        let by = peer.to_string();
        let looked = observe_all_nodes(&self.raft, &self.agents, &by, &operation.id, &topology).await;
        if !looked.has_failed_over(operation) {
            return Ok(None);
        }
        match looked.failover_verdict(operation) {
            FailoverVerdict::GoesOn(_, command) => Ok(Some(command)),
            FailoverVerdict::Lost(why) => Err(Status::failed_precondition(format!(
                "the old cluster has failed over, and the operation cannot go on with its new leader: {why}. Nothing was changed: \
                 cancel and start again, or make {} lead again, then retry",
                topology.old.what.name
            ))),
            FailoverVerdict::Unclear(why) => Err(Status::failed_precondition(format!(
                "the old cluster has failed over, and whether the operation can go on with its new leader is not known: {why}. Nothing \
                 was changed: cure that and retry"
            ))),
        }
    }

    pub(super) async fn abandon_host(
        &self,
        peer: &Peer,
        request: AbandonRequest,
    ) -> Result<AbandonReply, Status> {
        let AbandonRequest { name, host, request_id } = request;
        let operation = self
            .propose_for(peer, Target::Operation(&name), &request_id, |operation| Command::Abandon {
                operation,
                host,
            })
            .await?;
        Ok(AbandonReply { operation })
    }
}
