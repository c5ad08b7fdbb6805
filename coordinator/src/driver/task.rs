//! What every task of the leading coordinator needs.

use std::sync::Arc;
use std::time::Duration;

use super::agent_handshake::Handshake;
use super::agents::Agents;
use super::backoff::Backoff;
use super::live::Live;
use crate::raft::{ProposeError, Raft};
use pgleap_core::state::{Command, Operation, Reply};

/// One operation, in one term.
#[derive(Clone)]
pub(super) struct TaskContext {
    pub(super) raft: Raft,
    pub(super) agents: Arc<Agents>,
    pub(super) live: Arc<Live>,
    /// The name under which the task proposes: `coordinator NAME`.
    pub(super) by: String,
    /// The operation's id.
    pub(super) operation: String,
    /// The term in which this member leads. In any other term the task must not start anything.
    pub(super) term: u64,
}

impl TaskContext {
    pub(super) fn leads(&self) -> bool {
        self.raft.latest().leading == Some(self.term)
    }

    /// The operation as the log has it now. A task that waits must not keep a whole view: with hundreds of
    /// tasks that would be hundreds of states.
    pub(super) fn known(&self) -> Option<Arc<Operation>> {
        self.raft.latest().state.operations.get(&self.operation).cloned()
    }

    pub(super) fn handshake(&self) -> Handshake<'_> {
        Handshake { raft: &self.raft, agents: &self.agents, by: &self.by }
    }

    /// Proposes until the log has room. `busy` is the first and the longest delay before a retry. A
    /// refusal means that the state has moved on since the task read it.
    pub(super) async fn propose(
        &self,
        command: Command,
        busy: (Duration, Duration),
    ) -> Result<Reply, ProposeError> {
        propose(&self.raft, &self.by, command, busy).await
    }
}

/// See [`TaskContext::propose`].
pub(crate) async fn propose(
    raft: &Raft,
    by: &str,
    command: Command,
    busy: (Duration, Duration),
) -> Result<Reply, ProposeError> {
    let mut backoff = Backoff::new(busy.0, busy.1);
    loop {
        match raft.propose(by, None, command.clone()).await {
            Err(ProposeError::Busy) => backoff.wait().await,
            answered => return answered,
        }
    }
}
