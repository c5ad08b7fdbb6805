//! Reverts a committed switchover when the target host was lost before it accepted clients.
//!
//! The operator's consent is in the log (`pgleap abandon`). This module checks whether the target is really
//! lost. Its token is newer than every token with which the target was told to lead, so calls still on
//! their way there are void.
//!
//! If the target's agent answers, its answer decides: either the node is as closed as before the decision, or
//! it is not lost. If the agent does not answer, the operator's word counts, unless another agent finds the
//! node open to clients. This module never changes the write owner itself: it proposes `TakeBack`, which the
//! log may refuse.

use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{AbortReply, AbortRequest, ObserveRequest};
use tonic::Code;

use super::{Attempt, Superseded};
use crate::explain::explain_status;
use pgleap_core::plan::OnHost;
use pgleap_core::state::Command;

/// Longest wait for one answer.
const ANSWER: Duration = Duration::from_secs(5);

/// The answer of the target's agent, or why there is none.
enum Asked {
    Yes(AbortReply),
    /// The agent answers and refuses. So the target is not lost.
    No(String),
    Away(String),
}

impl Attempt<'_> {
    /// Whether the target has let clients in, by the log.
    pub(super) fn has_opened_target(&self) -> bool {
        self.task.latest().is_none_or(|(_, switchover)| switchover.led)
    }

    /// Records in the log that the target lets clients in, before any pooler sends them there. Otherwise the
    /// decision could be reverted and their writes would be lost.
    pub(super) async fn record_opened(&self) -> Result<(), Superseded> {
        if self.has_opened_target() {
            return Ok(());
        }
        let (operation, attempt) = self.names();
        self.task.propose(Command::SwitchoverLed { operation, attempt }).await.map(drop)
    }

    /// Returns the evidence for reverting the decision. None: the decision stands.
    pub(super) async fn target_is_lost(&self) -> Option<Vec<String>> {
        let (from, to) = (self.switchover.to.other(), self.switchover.to);
        let at = self.topology.leader(to);
        if !self.is_given_up(&at.host) || self.has_opened_target() {
            return None;
        }
        let (host, node) = (&at.host, &at.what.name);
        let refused = match self.keep_target_closed(at).await {
            Asked::Yes(AbortReply { unopened: true, .. }) => {
                return Some(vec![format!(
                    "the agent of host {host} says that {node} was never opened to clients"
                )]);
            }
            Asked::Yes(_) => {
                "its agent is of another version, and cannot tell whether it was opened".to_owned()
            }
            Asked::No(why) => why,
            Asked::Away(why) => match self.check_nobody_finds_it_open().await {
                Ok(()) => {
                    let unseen = format!("no agent of the other nodes finds {node} open to clients");
                    return Some(vec![format!("the agent of host {host} does not answer: {why}"), unseen]);
                }
                Err(why) => why,
            },
        };
        let name = format!("the {to} leader");
        let what = format!("take the writes, and is not given up for the {from} one");
        self.waits(at, &name, &what, &refused);
        None
    }

    /// Gives the writes back to the source in the log, then rolls everything else back.
    pub(super) async fn take_back(&self, evidence: Vec<String>) -> Result<(), Superseded> {
        let (operation, attempt) = self.names();
        self.task.propose(Command::TakeBack { operation, attempt, evidence }).await?;
        self.roll_back().await
    }

    /// Asks the target's agent to keep the node closed from now on, if it is still as it was before the
    /// decision.
    async fn keep_target_closed(&self, at: &OnHost<Node>) -> Asked {
        let (from, to) = (self.switchover.to.other(), self.switchover.to);
        let request = AbortRequest {
            token: Some(self.token.clone()),
            cluster: Some(self.topology.cluster.clone()),
            side: to.message(),
            writer: from.message(),
            unopened: true,
        };
        // An old connection may be dead without a sign of it.
        self.task.context.agents.forget(&at.host, &at.agent);
        let mut client = match self.task.context.agents.traffic(&at.host, &at.agent).await {
            Ok(client) => client,
            Err(unreachable) => return Asked::Away(unreachable.cause),
        };
        match tokio::time::timeout(ANSWER, client.abort(request)).await {
            Ok(Ok(reply)) => Asked::Yes(reply.into_inner()),
            Ok(Err(status)) => match status.code() {
                Code::Unavailable | Code::Unknown | Code::Cancelled => Asked::Away(explain_status(&status)),
                _ => Asked::No(explain_status(&status)),
            },
            Err(_) => Asked::Away(format!("no answer within {} s", ANSWER.as_secs())),
        }
    }

    /// Fails if the agent of another node finds the target open to clients. Also fails if the source's agent
    /// does not answer, because the source has to be opened next.
    async fn check_nobody_finds_it_open(&self) -> Result<(), String> {
        let (from, to) =
            (self.topology.leader(self.switchover.to.other()), self.topology.leader(self.switchover.to));
        let others = self.topology.nodes.iter().map(|(_, at)| at);
        let others = others.filter(|at| at.host != to.host && !self.is_given_up(&at.host));
        let asked = join_all(others.map(async |at| (at, self.writer_seen_by(at).await))).await;
        for (at, seen) in asked {
            match seen {
                Ok(writer) if writer == self.switchover.to.message() => {
                    return Err(format!(
                        "the agent of host {} reaches it and finds it open to clients: it is not lost, only out of reach from here",
                        at.host
                    ));
                }
                Err(why) if at.host == from.host => {
                    return Err(format!("{} cannot be opened instead: {why}", from.what.name));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn writer_seen_by(&self, at: &OnHost<Node>) -> Result<i32, String> {
        let request = ObserveRequest {
            operation: self.token.operation.clone(),
            node: Some(at.what.clone()),
            ..ObserveRequest::default()
        };
        let ask = async {
            let client = self.task.context.agents.traffic(&at.host, &at.agent).await;
            let seen = client.map_err(|error| error.to_string())?.observe(request).await;
            seen.map(|seen| seen.into_inner().writer).map_err(|status| explain_status(&status))
        };
        let late = |_| Err(format!("its agent gave no answer within {} s", ANSWER.as_secs()));
        tokio::time::timeout(ANSWER, ask).await.unwrap_or_else(late)
    }
}
