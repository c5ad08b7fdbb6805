//! Greets an agent before anything else is asked of it, to find out whether it is still the agent that the
//! log knows. The replicated state judges the answer. This module only brings the answer into the log, one
//! greeting at a time for each host.

use std::time::Duration;

use pgleap_proto::agent::{AgentIdentity, ForgetRequest, HelloReply, HelloRequest};
use pgleap_proto::caller::{Meant, NOT_MEANT};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ObserveReply, ObserveRequest};
use tonic::{Request, Status};

use super::agents::{AgentCalls, Agents};
use super::task::propose;
use crate::explain::explain_status;
use pgleap_core::plan::OnHost;
use crate::raft::{ProposeError, Raft};
use pgleap_core::state::{Command, Rejection, State};

/// Longest wait for the answer to a greeting.
const HELLO: Duration = Duration::from_secs(5);
/// Longest wait for one node's state, including the greeting of its agent.
const OBSERVE: Duration = Duration::from_secs(5);
/// Wait before an answer is proposed again while the log is busy.
const BUSY: Duration = Duration::from_millis(20);

/// An agent that answered a greeting and whose identity is in the log.
#[derive(Debug, Clone)]
pub(super) struct VerifiedAgent {
    /// Each call names this agent as the one meant, so any other agent refuses it.
    pub(super) client: AgentCalls,
    pub(super) meant: Meant,
}

/// Which differences from the log make an answer worth recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordWhen {
    /// The agent started again, has another journal, or does not remember what the log knows of it.
    Identity,
    /// As `Identity`, and also when the agent's journal has grown.
    Generation,
}

/// PURE: returns those of `operations` that have ended, as far as the log knows them.
fn over(state: &State, operations: Vec<String>) -> Vec<String> {
    let ended = |id: &String| state.operations.get(id).is_some_and(|operation| !operation.is_active());
    operations.into_iter().filter(ended).collect()
}

/// The coordinator that greets, and the log that takes the answers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Handshake<'a> {
    pub(super) raft: &'a Raft,
    pub(super) agents: &'a Agents,
    pub(super) by: &'a str,
}

impl Handshake<'_> {
    /// Greets the agent of `host` and records its identity if `news` asks for that. The error says why the
    /// agent does not answer, or why its answer did not get into the log.
    pub(super) async fn greet(
        self,
        host: &str,
        address: &str,
        news: RecordWhen,
    ) -> Result<VerifiedAgent, String> {
        // One greeting at a time: two answers of one agent could otherwise reach the log in the wrong order
        // and look like two agents.
        let turn = self.agents.turn(host);
        let _turn = turn.lock().await;
        loop {
            let known = self.raft.latest().state.agents.get(host).cloned();
            let HelloReply { identity, remembers, version, operations, .. } =
                self.ask(host, address, HelloRequest { known: known.clone(), offers: true }).await?;
            let Some(seen) = identity else {
                return Err(format!("it is pgleap-agent {version}, which does not say who it is; update it"));
            };
            let meant = Meant::from(&seen);
            let same = |known: &AgentIdentity| remembers && Meant::from(known) == meant;
            let told = match (&known, news) {
                (Some(known), RecordWhen::Identity) => same(known),
                (Some(known), RecordWhen::Generation) => same(known) && known.generation == seen.generation,
                (None, _) => false,
            };
            if !told {
                let host = host.to_owned();
                match self.propose(Command::AgentSeen { host, known, seen, remembers }).await {
                    Ok(()) => {}
                    Err(ProposeError::Rejected(Rejection::OtherAgentKnown { .. })) => continue,
                    Err(error) => return Err(error.to_string()),
                }
            }
            let client = self.agents.client_meaning(host, address, &meant).await;
            let mut client = client.map_err(|unreachable| unreachable.cause)?;
            let operations = over(&self.raft.latest().state, operations);
            if !operations.is_empty()
                && let Err(status) = client.forget(ForgetRequest { operations }).await
            {
                // The next greeting asks for it again.
                tracing::info!(host, why = explain_status(&status), "it does not forget what is over");
            }
            return Ok(VerifiedAgent { client, meant });
        }
    }

    /// Greets again if the agent refused a call because it was meant for another agent. True: the caller can
    /// repeat the call at once.
    pub(super) async fn again(self, host: &str, address: &str, refused: &Status) -> bool {
        refused.code() == NOT_MEANT && self.greet(host, address, RecordWhen::Identity).await.is_ok()
    }

    async fn ask(self, host: &str, address: &str, hello: HelloRequest) -> Result<HelloReply, String> {
        let mut client = self.agents.client(host, address).await.map_err(|unreachable| unreachable.cause)?;
        let mut hello = Request::new(hello);
        hello.set_timeout(HELLO);
        let answered = tokio::time::timeout(HELLO, client.hello(hello)).await;
        let cause = match answered {
            Ok(Ok(reply)) => return Ok(reply.into_inner()),
            Ok(Err(status)) => explain_status(&status),
            Err(_) => format!("no answer within {} s", HELLO.as_secs()),
        };
        self.agents.forget(host, address);
        Err(cause)
    }

    /// Greets the agent of a node and asks for the node's state. The greeting comes first because an agent
    /// answers only those who know it. None: no answer in time.
    pub(super) async fn observe(self, at: &OnHost<Node>, request: ObserveRequest) -> Option<ObserveReply> {
        let look = async {
            self.greet(&at.host, &at.agent, RecordWhen::Identity).await.ok()?;
            let mut client = self.agents.traffic(&at.host, &at.agent).await.ok()?;
            Some(client.observe(request).await.ok()?.into_inner())
        };
        tokio::time::timeout(OBSERVE, look).await.ok().flatten()
    }

    async fn propose(self, command: Command) -> Result<(), ProposeError> {
        propose(self.raft, self.by, command, (BUSY, BUSY)).await.map(drop)
    }
}
