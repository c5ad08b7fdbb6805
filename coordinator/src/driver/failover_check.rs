//! Decides whether an operation can continue after its old cluster failed over. The coordinator observes
//! every node again, and [`pgleap_core::plan::survival`] evaluates. The caller proposes the resulting command.

use std::sync::Arc;

use futures::future::join_all;
use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ObserveReply, ObserveRequest};

use super::agent_handshake::Handshake;
use super::agents::Agents;
use crate::raft::Raft;
use pgleap_core::plan::{NodeReport, OnHost, Side, Survival, TrafficTopology, redirect, survival};
use pgleap_core::state::{Command, Operation};

/// Whether an operation can continue after a failover of its old cluster.
#[derive(Debug)]
pub enum FailoverVerdict {
    /// It continues with this node as the primary of the old cluster. The command records that.
    Continues(String, Command),
    /// Not known yet; with the reason.
    Unclear(Diagnostic),
    /// It cannot continue; with the reason.
    Lost(Diagnostic),
}

/// The state of every node of an operation, as just observed. Nodes whose agent is unreachable are missing.
#[derive(Debug)]
pub struct Observations(Vec<(Side, OnHost<Node>, ObserveReply)>);

impl Observations {
    /// Whether the old cluster has failed over: its primary is another node than in the plan, or the primary
    /// is on another timeline than the log knows.
    pub fn has_failed_over(&self, operation: &Operation) -> bool {
        let Some(topology) = operation.plan.traffic_topology() else { return false };
        let known = operation.old_timeline();
        self.0.iter().any(|(side, at, reply)| {
            let leads = *side == Side::Old && reply.running && !reply.in_recovery;
            leads && (at.what.name != topology.old.what.name || known > 0 && reply.timeline != known)
        })
    }

    /// Whether `operation` can continue, according to these observations.
    pub fn failover_verdict(&self, operation: &Operation) -> FailoverVerdict {
        let seen: Vec<NodeReport<'_>> =
            self.0.iter().map(|(side, at, reply)| NodeReport { side: *side, at, reply }).collect();
        match survival(&operation.plan, operation.old_timeline(), &seen) {
            Survival::Unclear(why) => FailoverVerdict::Unclear(why),
            Survival::Lost(why) => FailoverVerdict::Lost(why),
            Survival::Survives { to, timeline, evidence } => match redirect(&operation.plan, &to) {
                Err(why) => FailoverVerdict::Lost(Diagnostic::unspecified(why)),
                Ok(plan) => {
                    let reason = format!(
                        "node \"{to}\" is the primary of the old cluster, on timeline {timeline}, and the new \
                         cluster replicates from it"
                    );
                    let (operation, plan) = (operation.id.clone(), Arc::new(plan));
                    FailoverVerdict::Continues(
                        to,
                        Command::Redirected { operation, plan, timeline, reason, evidence },
                    )
                }
            },
        }
    }
}

/// Asks every node for its state now.
pub async fn observe_all_nodes(
    raft: &Raft,
    agents: &Agents,
    by: &str,
    operation: &str,
    topology: &TrafficTopology,
) -> Observations {
    let handshake = Handshake { raft, agents, by };
    let observe = async |side: Side, at: &OnHost<Node>| {
        let request = ObserveRequest {
            operation: operation.to_owned(),
            node: Some(at.what.clone()),
            cluster: Some(topology.cluster.clone()),
            side: side.message(),
            read_ddl: false,
        };
        let reply = handshake.observe(at, request).await?;
        Some((side, at.clone(), reply))
    };
    let observations = join_all(topology.nodes.iter().map(|(side, at)| observe(*side, at))).await;
    Observations(observations.into_iter().flatten().collect())
}
