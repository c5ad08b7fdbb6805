//! Proposes an operator's commands about an operation or a rollout.

use pgleap_common::tls::Peer;
use tonic::Status;

use super::Api;
use super::error::{find, given, refused, reused};
use pgleap_core::state::{Command, Reply, State};

/// What a request is about, by the name given: a cluster or operation, or also a rollout.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target<'n> {
    Operation(&'n str),
    OperationOrRollout(&'n str),
}

impl Target<'_> {
    fn id(self, state: &State) -> Result<String, Status> {
        let (Target::Operation(name) | Target::OperationOrRollout(name)) = self;
        match state.rollouts.get(name) {
            Some(rollout) if matches!(self, Target::OperationOrRollout(_)) => Ok(rollout.id.clone()),
            _ => find(state, name).map(|operation| operation.id.clone()),
        }
    }
}

impl Api {
    /// Proposes a command for `target`. Returns the id of the operation or rollout once the log has the
    /// command.
    pub(super) async fn propose_for(
        &self,
        peer: &Peer,
        target: Target<'_>,
        request_id: &str,
        command: impl FnOnce(String) -> Command,
    ) -> Result<String, Status> {
        self.propose_accepting(peer, target, (request_id, &[]), command).await
    }

    /// As [`Api::propose_for`], with the operator's consent to these losses.
    pub(super) async fn propose_accepting(
        &self,
        peer: &Peer,
        target: Target<'_>,
        (request_id, accepted): (&str, &[String]),
        command: impl FnOnce(String) -> Command,
    ) -> Result<String, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let id = target.id(&state)?;
        // The log answers a repeated request. Cancelling a rollout affects only operations that have not started.
        let operation = state.operations.get(&id).filter(|_| state.requests.get(request_id).is_none());
        let command = command(id);
        if let Some(operation) = operation {
            Box::pin(self.check_deletions(peer, operation, &command, accepted)).await?;
        }
        let reply = self.raft.propose(&peer.to_string(), given(request_id), command).await;
        match reply.map_err(refused)? {
            Reply::Operation { id } => Ok(id),
            Reply::Rollout { id } if matches!(target, Target::OperationOrRollout(_)) => Ok(id),
            _ => Err(reused(request_id)),
        }
    }
}
