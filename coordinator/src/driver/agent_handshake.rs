//! The handshake that precedes other calls to an agent, to find out whether it is still the agent that the
//! log knows. The replicated state evaluates the reply. This module only records the reply in the log, one
//! handshake at a time for each host.

use std::time::Duration;

use pgleap_proto::agent::{AgentIdentity, ForgetRequest, HelloReply, HelloRequest};
use pgleap_proto::caller::{Meant, NOT_MEANT};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ObserveReply, ObserveRequest};
use tonic::{Request, Status};

use super::agents::{AgentCalls, Agents, Unreachable};
use super::task::propose;
use crate::explain::{explain_status, no_response};
use crate::raft::{ProposeError, Raft};
use pgleap_core::plan::OnHost;
use pgleap_core::state::{Command, Rejection, State};

/// Timeout of a handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one node's state, including the handshake with its agent.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a reply is proposed again while the log is busy.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// An agent that completed a handshake and whose identity is in the log.
#[derive(Debug, Clone)]
pub(super) struct VerifiedAgent {
    /// Each call names this agent as the one meant, so any other agent refuses it.
    pub(super) client: AgentCalls,
    pub(super) meant: Meant,
}

/// Which differences from the log make a response worth recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordWhen {
    /// The agent started again, has another journal, or does not remember what the log knows of it.
    Identity,
    /// As `Identity`, and also when the agent's journal has grown.
    Generation,
}

/// Returns those of `operations` that have ended, as far as the log knows them.
fn ended_operations(state: &State, operations: Vec<String>) -> Vec<String> {
    let ended = |id: &String| state.operations.get(id).is_some_and(|operation| !operation.is_active());
    operations.into_iter().filter(ended).collect()
}

/// The coordinator that makes the handshake, and the log that records it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Handshake<'a> {
    pub(super) raft: &'a Raft,
    pub(super) agents: &'a Agents,
    pub(super) by: &'a str,
}

/// A handshake before a single call of the API, which an agent would refuse after a restart.
pub(crate) async fn greet<T>(
    raft: &Raft,
    agents: &Agents,
    by: &str,
    at: &OnHost<T>,
) -> Result<(), Unreachable> {
    Handshake { raft, agents, by }.greet(&at.host, &at.agent, RecordWhen::Identity).await.map(drop)
}

impl Handshake<'_> {
    /// Makes a handshake with the agent of `host` and records its identity as `record` requires. The error
    /// says why the agent is unreachable, or why its reply was not recorded.
    pub(super) async fn greet(
        self,
        host: &str,
        address: &str,
        record: RecordWhen,
    ) -> Result<VerifiedAgent, Unreachable> {
        let unreachable = |why| Unreachable::new(host, address, why);
        // One handshake at a time: two replies of one agent could otherwise reach the log in the wrong order
        // and look like two agents.
        let turn = self.agents.turn(host);
        let _turn = turn.lock().await;
        loop {
            let known = self.raft.latest().state.agents.get(host).cloned();
            let HelloReply { identity, remembers, operations, .. } =
                self.ask(host, address, HelloRequest { known: known.clone(), offers: true }).await?;
            let seen = identity.ok_or_else(|| unreachable("its reply has no identity".to_owned()))?;
            let meant = Meant::from(&seen);
            let same = |known: &AgentIdentity| remembers && Meant::from(known) == meant;
            let recorded = match (&known, record) {
                (Some(known), RecordWhen::Identity) => same(known),
                (Some(known), RecordWhen::Generation) => same(known) && known.generation == seen.generation,
                (None, _) => false,
            };
            if !recorded {
                let host = host.to_owned();
                match self.propose(Command::AgentSeen { host, known, seen, remembers }).await {
                    Ok(()) => {}
                    Err(ProposeError::Rejected(Rejection::OtherAgentKnown { .. })) => continue,
                    Err(error) => return Err(unreachable(error.to_string())),
                }
            }
            let mut client = self.agents.client_meaning(host, address, &meant).await?;
            let operations = ended_operations(&self.raft.latest().state, operations);
            if !operations.is_empty()
                && let Err(status) = client.forget(ForgetRequest { operations }).await
            {
                // The next handshake requests it again.
                tracing::info!(
                    host,
                    why = explain_status(&status),
                    "could not make the agent forget ended operations"
                );
            }
            return Ok(VerifiedAgent { client, meant });
        }
    }

    /// Repeats the handshake if the agent rejected a call that was meant for another agent. True: the caller can
    /// repeat the call at once.
    pub(super) async fn again(self, host: &str, address: &str, refused: &Status) -> bool {
        refused.code() == NOT_MEANT && self.greet(host, address, RecordWhen::Identity).await.is_ok()
    }

    async fn ask(self, host: &str, address: &str, hello: HelloRequest) -> Result<HelloReply, Unreachable> {
        let mut client = self.agents.client(host, address).await?;
        let mut hello = Request::new(hello);
        hello.set_timeout(HELLO_TIMEOUT);
        let answered = tokio::time::timeout(HELLO_TIMEOUT, client.hello(hello)).await;
        let cause = match answered {
            Ok(Ok(reply)) => return Ok(reply.into_inner()),
            Ok(Err(status)) => explain_status(&status),
            Err(_) => no_response(HELLO_TIMEOUT),
        };
        self.agents.forget(host, address);
        Err(Unreachable::new(host, address, cause))
    }

    /// Returns a node's state. The handshake comes first because an agent responds only to callers that know
    /// its identity. None: no response in time.
    pub(super) async fn observe(self, at: &OnHost<Node>, request: ObserveRequest) -> Option<ObserveReply> {
        let observation = async {
            self.greet(&at.host, &at.agent, RecordWhen::Identity).await.ok()?;
            let mut client = self.agents.traffic(&at.host, &at.agent).await.ok()?;
            Some(client.observe(request).await.ok()?.into_inner())
        };
        tokio::time::timeout(OBSERVE_TIMEOUT, observation).await.ok().flatten()
    }

    async fn propose(self, command: Command) -> Result<(), ProposeError> {
        propose(self.raft, self.by, command, (PROPOSE_RETRY_DELAY, PROPOSE_RETRY_DELAY)).await.map(drop)
    }
}
