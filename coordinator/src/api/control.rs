//! `cancel`, `retry`, `convert` and `abandon`.

use std::time::Duration;

use pgleap_common::tls::Peer;
use pgleap_proto::fleet::{
    AbandonReply, AbandonRequest, CancelReply, CancelRequest, CarriedRows, ConvertReply, ConvertRequest,
    RetryReply, RetryRequest,
};
use pgleap_proto::states::LossKind;
use pgleap_proto::traffic::StrayRows;
use pgleap_proto::{Code, Diagnostic};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Api;
use super::deletions::validate_accept;
use super::error::{UNCHANGED, find, internal, precondition, refused, require_native_replication};
use super::propose::Target;
use crate::driver::{FailoverVerdict, copy_local_writes, observe_all_nodes};
use pgleap_core::deletions::has_stopped_with;
use pgleap_core::state::{Command, Operation, Status as Lifecycle};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Api {
    pub(super) async fn cancel_operation(
        &self,
        peer: &Peer,
        request: CancelRequest,
    ) -> Result<CancelReply, Status> {
        let CancelRequest { name, request_id, accept } = request;
        validate_accept(&accept, &[])?;
        let cancel = |operation| Command::Cancel { operation };
        let operation = self
            .propose_accepting(peer, Target::OperationOrRollout(&name), (&request_id, &accept), cancel)
            .await?;
        Ok(CancelReply { operation })
    }

    pub(super) async fn retry_operation(
        &self,
        peer: &Peer,
        request: RetryRequest,
    ) -> Result<RetryReply, Status> {
        let RetryRequest { name, request_id, carry, accept } = request;
        validate_accept(&accept, &[])?;
        let state = self.raft.read().await.map_err(refused)?.state;
        let found = find(&state, &name)?;
        if carry {
            require_native_replication(found, Code::LocalWrites, "--carry")?;
        }
        if !carry && has_stopped_with(found, Code::LocalWrites) && state.requests.get(&request_id).is_none() {
            self.agents.require_one_release(found).await.map_err(precondition)?;
            self.require_consent(peer, found, ("retry", &accept), self.local_writes(found).await).await?;
        }
        if carry && found.status == Lifecycle::Ready {
            self.until_stopped_by_local_writes(found).await;
        }
        let redirect = self.adopt_failover(peer, &name, &request_id).await?;
        let carried =
            if carry { self.copy_local_writes(peer, &name, &request_id).await? } else { Vec::new() };
        let command = |operation| redirect.unwrap_or(Command::Retry { operation });
        let operation =
            self.propose_accepting(peer, Target::Operation(&name), (&request_id, &accept), command).await?;
        Ok(RetryReply { operation, carried })
    }

    /// A refusal may advise `--carry` before the monitor has stopped the operation.
    async fn until_stopped_by_local_writes(&self, operation: &Operation) {
        let found = Box::pin(self.local_writes(operation)).await;
        let has_rows = found.iter().any(|one| one.kind == LossKind::LocalWrites.as_str());
        let is_ready =
            || find(&self.raft.latest().state, &operation.id).is_ok_and(|now| now.status == Lifecycle::Ready);
        let started = Instant::now();
        while has_rows && is_ready() && started.elapsed() < STOP_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies rows that were inserted on the subscriber to the publisher.
    async fn copy_local_writes(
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
        let stopped = matches!(operation.status, Lifecycle::Stopped(_));
        let Some(topology) = operation.plan.traffic_topology().filter(|_| stopped) else {
            let message = format!("no rows to copy: operation {} is {}", operation.id, operation.state());
            return Err(precondition(Diagnostic::new(Code::RowsNotCopied, message)));
        };
        let writer = operation.traffic.writer;
        let (api, by) = (self.clone(), peer.to_string());
        // Complete even if the caller disconnects: midway, the rows are in no table.
        let task =
            tokio::spawn(
                async move { copy_local_writes(&api.raft, &api.agents, &by, (&topology, writer)).await },
            );
        let carried = task.await.map_err(internal)?.map_err(|error| {
            let error = error.context(format!("could not copy rows to the {writer} cluster"));
            precondition(error.with_code(Code::RowsNotCopied))
        })?;
        let present =
            |rows: StrayRows| CarriedRows { database: rows.database, table: rows.table, rows: rows.rows };
        Ok(carried.into_iter().map(present).collect())
    }

    /// Returns the command to continue a stopped operation with another primary, if a cluster has failed
    /// over meanwhile. None: it has not.
    async fn adopt_failover(
        &self,
        peer: &Peer,
        name: &str,
        request_id: &str,
    ) -> Result<Option<Command>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        // The request is repeated after it succeeded: return the same reply without calling the agents.
        if state.requests.get(request_id).is_some() {
            return Ok(None);
        }
        let operation = find(&state, name)?;
        let is_stopped = matches!(operation.status, Lifecycle::Stopped(_));
        let may_continue = is_stopped && operation.may_adopt();
        let Some(topology) = operation.plan.traffic_topology().filter(|_| may_continue) else {
            return Ok(None);
        };
        let by = peer.to_string();
        let observations = observe_all_nodes(&self.raft, &self.agents, &by, &operation.id, &topology).await;
        let Some(verdict) = observations.failover_verdict(operation, false) else { return Ok(None) };
        match verdict {
            FailoverVerdict::Continues(_, command) => Ok(Some(command)),
            FailoverVerdict::Lost(error) => Err(precondition(
                error
                    .context("cannot continue with the new primary after a failover of the old cluster")
                    .with_detail(UNCHANGED)
                    .with_hint(format!(
                        "Cancel the operation and start again, or make {} the primary again and retry.",
                        topology.old.what.name
                    )),
            )),
            FailoverVerdict::Unclear(error) => Err(precondition(
                error
                    .context("could not verify the primaries after a failover")
                    .with_detail(UNCHANGED)
                    .with_hint("Fix the cause, and retry."),
            )),
        }
    }

    pub(super) async fn abandon_host(
        &self,
        peer: &Peer,
        request: AbandonRequest,
    ) -> Result<AbandonReply, Status> {
        let AbandonRequest { name, host, request_id, accept } = request;
        validate_accept(&accept, &[])?;
        let operation = self
            .propose_accepting(peer, Target::Operation(&name), (&request_id, &accept), |operation| {
                Command::Abandon { operation, host }
            })
            .await?;
        Ok(AbandonReply { operation })
    }

    pub(super) async fn convert_member(
        &self,
        peer: &Peer,
        request: ConvertRequest,
    ) -> Result<ConvertReply, Status> {
        let ConvertRequest { name, node, request_id, accept } = request;
        validate_accept(&accept, &[super::dependents::DEPENDENTS])?;
        self.check_readers(&name, &request_id, &accept).await?;
        let convert = |operation| Command::ConvertMember { operation, node };
        Ok(ConvertReply {
            operation: self
                .propose_accepting(peer, Target::Operation(&name), (&request_id, &accept), convert)
                .await?,
        })
    }
}
