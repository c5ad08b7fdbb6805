//! The apply rates for the status, the rate limit of a copy, and warming a cluster before reads or writes move to it.

use std::time::Duration;

use futures::future::join_all;
use pgleap_core::plan::{OnHost, Phase, Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_proto::Diagnostic;
use pgleap_proto::bounds::MAX_PREWARM_SECONDS;
use pgleap_proto::fleet::{ThrottleReply, ThrottleRequest};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::{ApplyRate, LimitCopyRequest, NodeRequest, PrewarmRequest};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Api;
use super::error::{find, invalid, refused};
use crate::driver::{ThroughputCalls, greet};
use crate::explain::explain_status;
use crate::raft::audit::Authorized;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    pub(super) async fn limit_copy(
        &self,
        caller: &Authorized,
        ThrottleRequest { name, bytes_per_second }: ThrottleRequest,
    ) -> Result<ThrottleReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &name)?;
        let Some(topology) = operation.plan.traffic_topology().filter(|_| operation.is_upgrading()) else {
            return Err(invalid(Diagnostic::unspecified(format!(
                "no operation of \"{name}\" is in progress"
            ))));
        };
        let subscriber = topology.leader(operation.traffic.writer.other());
        let copies_neighbor = |at: &OnHost<Node>| {
            operation.plan.steps.iter().any(|step| {
                matches!(&step.action.kind, Some(Kind::CloneNode(clone)) if clone.neighbor.is_some())
                    && step.node().is_some_and(|node| node.name == at.what.name)
                    && operation.phase().is_some_and(|phase| phase <= step.phase)
            })
        };
        for (_, at) in topology
            .nodes
            .iter()
            .filter(|(_, at)| at.what.name == subscriber.what.name || copies_neighbor(at))
        {
            let call = async {
                greet(&self.raft, &self.agents, &caller.peer.to_string(), at)
                    .await
                    .map_err(|error| Status::unavailable(error.cause.to_string()))?;
                let (mut client, target) = self.throughput(operation, at).await?;
                client.limit_copy(LimitCopyRequest { target: Some(target), bytes_per_second }).await
            };
            timeout(5 * RPC_TIMEOUT, call)
                .await
                .unwrap_or_else(|_| Err(Status::unavailable("timed out")))
                .map_err(|status| {
                    let message = format!(
                        "could not set the limit on host \"{}\": {}",
                        at.host,
                        explain_status(&status)
                    );
                    let unreachable = || Diagnostic::new(pgleap_proto::Code::AgentUnreachable, message);
                    self.agents
                        .mismatch(&at.host)
                        .unwrap_or_else(unreachable)
                        .into_status(Code::FailedPrecondition)
                })?;
        }
        self.audit.done(caller).await?;
        Ok(ThrottleReply { operation: operation.id.clone(), bytes_per_second })
    }

    /// Empty if they are unknown. The status reports an agent that is down.
    pub(crate) async fn apply_rates(&self, operation: &Operation) -> Vec<ApplyRate> {
        let replicates =
            operation.is_upgrading() && operation.phase().is_none_or(|phase| phase >= Phase::Replicate);
        let Some(topology) = operation.plan.traffic_topology().filter(|_| replicates) else {
            return Vec::new();
        };
        let call = async {
            let (mut client, request) =
                self.throughput(operation, topology.leader(operation.traffic.writer.other())).await?;
            client.apply_rates(request).await
        };
        timeout(RPC_TIMEOUT, Box::pin(call))
            .await
            .ok()
            .and_then(Result::ok)
            .map(|reply| reply.into_inner().rates)
            .unwrap_or_default()
    }

    /// Gives each node of a cluster the hot pages of a node with the same role in the other one. A cold cluster is slow
    /// but correct, so failures are returned as notes.
    pub(super) async fn prewarm(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        to: Side,
        seconds: u32,
    ) -> Vec<String> {
        let seconds = seconds.min(MAX_PREWARM_SECONDS);
        let [(source, sources), (target, targets)] = [to.other(), to].map(|side| {
            let primary = topology.leader(side);
            let is_standby = |(of, at): &&(Side, OnHost<Node>)| {
                *of == side && at.what.name != primary.what.name && !operation.abandoned.contains(&at.host)
            };
            (primary, Vec::from_iter(topology.nodes.iter().filter(is_standby).map(|(_, at)| at)))
        });
        let analyze = async {
            let (mut client, request) = self.throughput(operation, target).await?;
            client.analyze_tables(request).await.map(drop)
        };
        let pages = async {
            let primary = (target, self.copy_hot_pages(operation, source, target).await);
            let pairs = targets.iter().zip(sources.iter().cycle().chain(std::iter::repeat(&source)));
            let standbys = pairs.map(|(target, source)| async move {
                (*target, self.copy_hot_pages(operation, source, target).await)
            });
            [vec![primary], join_all(standbys).await].concat()
        };
        let note = |(at, result): (&OnHost<Node>, Result<(), Status>)| {
            let status = result.err()?;
            Some(format!(
                "node {} may be slow at first, because it could not be prewarmed: {}",
                at.what.name,
                explain_status(&status)
            ))
        };
        if seconds == 0 {
            return Vec::new();
        }
        match timeout(
            Duration::from_secs(seconds.into()),
            futures::future::join(Box::pin(analyze), Box::pin(pages)),
        )
        .await
        {
            Ok((analyzed, pages)) => {
                std::iter::once((target, analyzed)).chain(pages).filter_map(note).collect()
            }
            Err(_) => vec![format!(
                "the {to} cluster may be slow at first, because prewarming it took more than {seconds} s; --prewarm sets that limit"
            )],
        }
    }

    async fn copy_hot_pages(
        &self,
        operation: &Operation,
        source: &OnHost<Node>,
        target: &OnHost<Node>,
    ) -> Result<(), Status> {
        let (mut client, request) = self.throughput(operation, source).await?;
        let pages = Some(client.list_hot_pages(request).await?.into_inner());
        let (mut client, request) = self.throughput(operation, target).await?;
        client.prewarm(PrewarmRequest { target: Some(request), pages }).await.map(drop)
    }

    async fn throughput(
        &self,
        operation: &Operation,
        at: &OnHost<Node>,
    ) -> Result<(ThroughputCalls, NodeRequest), Status> {
        let client = self
            .agents
            .throughput(&at.host, &at.agent)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok((client, NodeRequest { operation: operation.id.clone(), node: at.what.name.clone() }))
    }
}
