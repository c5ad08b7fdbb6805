//! Reverts a committed switchover when the target host was lost before it accepted clients.
//!
//! The operator's consent is in the log (`pgleap abandon`). This module checks whether the target is really
//! lost. Its token is newer than every token with which the target was asked to open, so calls still in flight
//! are void.
//!
//! If the target's agent responds, its reply decides: either the node is still fenced as before the decision,
//! or it is not lost. If the agent is unreachable, the operator's word counts, unless another agent finds the
//! node open to clients. This module never changes the write owner itself: it proposes `TakeBack`, which the
//! log may refuse.

use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{AbortRequest, ObserveRequest};
use pgleap_proto::{Code, Diagnostic};

use super::super::agents::{Cause, Unreachable};
use super::{Attempt, Superseded};
use crate::explain::{explain_status, no_response};
use pgleap_core::plan::OnHost;
use pgleap_core::state::Command;

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// The response of the target's agent, or why there is none.
enum AbortOutcome {
    /// The node was never opened, and stays fenced.
    Confirmed,
    /// The agent answers and refuses. So the target is not lost.
    Refused(String),
    Unreachable(String),
}

impl Attempt<'_> {
    /// Whether the target has accepted connections, according to the log.
    pub(super) fn has_opened_target(&self) -> bool {
        self.task.latest().is_none_or(|(_, switchover)| switchover.led)
    }

    /// Records in the log that the target accepts connections, before any pooler sends clients there. Otherwise the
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
        if !self.is_abandoned(&at.host) || self.has_opened_target() {
            return None;
        }
        let (host, node) = (&at.host, &at.what.name);
        let refused = match self.keep_target_closed(at).await {
            AbortOutcome::Confirmed => {
                return Some(vec![format!(
                    "the agent on host \"{host}\" reports that node \"{node}\" was never opened to clients"
                )]);
            }
            AbortOutcome::Refused(why) => why,
            AbortOutcome::Unreachable(why) => match self.check_not_seen_open().await {
                Ok(()) => {
                    let unseen = format!("no agent of the other nodes finds node \"{node}\" open to clients");
                    return Some(vec![format!("the agent on host \"{host}\" is unreachable: {why}"), unseen]);
                }
                Err(why) => why,
            },
        };
        let name = format!("the {to} primary");
        let cause = Diagnostic::unspecified(format!("cannot revert to the {from} cluster: {refused}"));
        self.waits(at, &name, (Code::DecisionNotRevertible, "accept writes"), cause);
        None
    }

    /// Makes the source the write owner again in the log, then undoes everything else.
    pub(super) async fn revert_decision(&self, evidence: Vec<String>) -> Result<(), Superseded> {
        let (operation, attempt) = self.names();
        self.task.propose(Command::TakeBack { operation, attempt, evidence }).await?;
        self.roll_back().await
    }

    /// Asks the target's agent to keep the node fenced from now on, if it is still as it was before the
    /// decision.
    async fn keep_target_closed(&self, at: &OnHost<Node>) -> AbortOutcome {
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
            Err(Unreachable { cause: Cause::Connection(why), .. }) => return AbortOutcome::Unreachable(why),
            Err(Unreachable { cause: Cause::Mismatch(error), .. }) => {
                return AbortOutcome::Refused(error.message);
            }
        };
        match tokio::time::timeout(RPC_TIMEOUT, client.abort(request)).await {
            Ok(Ok(_)) => AbortOutcome::Confirmed,
            Ok(Err(status)) => match status.code() {
                tonic::Code::Unavailable | tonic::Code::Unknown | tonic::Code::Cancelled => {
                    AbortOutcome::Unreachable(explain_status(&status))
                }
                _ => AbortOutcome::Refused(explain_status(&status)),
            },
            Err(_) => AbortOutcome::Unreachable(no_response(RPC_TIMEOUT)),
        }
    }

    /// Fails if the agent of another node finds the target open to clients. Also fails if the source's agent
    /// is unreachable, because the source has to be opened next, and if an agent of another release cannot be asked.
    async fn check_not_seen_open(&self) -> Result<(), String> {
        let (from, to) =
            (self.topology.leader(self.switchover.to.other()), self.topology.leader(self.switchover.to));
        if from.host == to.host {
            return Err(format!(
                "node \"{}\" is on the same host; wait for a failover of the target cluster",
                from.what.name
            ));
        }
        let others = self.topology.nodes.iter().map(|(_, at)| at);
        let others = others.filter(|at| at.host != to.host && !self.is_abandoned(&at.host));
        let replies = join_all(others.map(async |at| (at, self.writer_seen_by(at).await))).await;
        for (at, seen) in replies {
            match seen {
                Ok(writer) if writer == self.switchover.to.message() => {
                    return Err(format!(
                        "the agent on host \"{}\" reaches it and finds it open to clients, so it is only \
                         unreachable from this coordinator",
                        at.host
                    ));
                }
                Err(why) if self.task.context.agents.mismatch(&at.host).is_some() => return Err(why),
                Err(why) if at.host == from.host => {
                    return Err(format!("cannot open node \"{}\" instead: {why}", from.what.name));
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
        let late = |_| Err(no_response(RPC_TIMEOUT));
        tokio::time::timeout(RPC_TIMEOUT, ask).await.unwrap_or_else(late)
    }
}
