//! The subscriber's connection to the publisher's agent.

use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{
    Counters, GlobalsReply, GlobalsRequest, SlotPositionsReply, SlotPositionsRequest, UserMapping,
    UserMappingsRequest,
};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Code, Result, WithCode, WithContext, required};
use pgleap_system::peer_client;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Longest wait for a reply. The subscriber's node is locked meanwhile.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Link {
    peer: PeerClient<Channel>,
    publisher: Node,
    operation: String,
    /// The slots on the publisher from which the subscriber reads.
    slots: Vec<String>,
}

impl Link {
    /// Connects from the primary of `side` to the agent of the other primary.
    pub async fn connect(cluster: &Cluster, side: Side, tls: &TlsIdentity) -> Result<Link> {
        let leader =
            required(if side == Side::Old { &cluster.new_leader } else { &cluster.old_leader }, "leader")?;
        let publisher = required(&leader.node, "node")?.clone();
        let slots = cluster.databases.iter().map(|database| {
            if side == Side::Old { database.reverse_slot.clone() } else { database.forward_slot.clone() }
        });
        let peer = peer_client::connect(&leader.agent, &publisher.host, tls).await?;
        Ok(Link { peer, publisher, operation: cluster.operation.clone(), slots: slots.collect() })
    }

    pub async fn globals(&self, known_digest: &str, known_initial_id: &str) -> Result<GlobalsReply> {
        let request = GlobalsRequest {
            operation: self.operation.clone(),
            node: Some(self.publisher.clone()),
            known_digest: known_digest.to_owned(),
            known_initial_id: known_initial_id.to_owned(),
        };
        self.call("could not read roles and settings", self.peer.clone().globals(request)).await
    }

    pub async fn user_mappings(&self, database: &str) -> Result<Vec<UserMapping>> {
        let request =
            UserMappingsRequest { node: Some(self.publisher.clone()), database: database.to_owned() };
        Ok(self
            .call("could not read user mappings", self.peer.clone().user_mappings(request))
            .await?
            .mappings)
    }

    /// The publisher's WAL position, and the position that all slots of the subscriber have confirmed.
    pub async fn positions(&self) -> Result<(u64, u64)> {
        let reply = self.slot_positions().await?;
        Ok((reply.current_lsn, reply.slots.iter().map(|slot| slot.confirmed_lsn).min().unwrap_or(0)))
    }

    /// `None`: the publisher has become a standby.
    pub async fn counters(&self) -> Result<Option<Counters>> {
        Ok(self.slot_positions().await?.counters)
    }

    async fn slot_positions(&self) -> Result<SlotPositionsReply> {
        let request = SlotPositionsRequest {
            node: Some(self.publisher.clone()),
            slots: self.slots.clone(),
            nudge: false,
        };
        self.call("could not read the slot positions", self.peer.clone().slot_positions(request)).await
    }

    async fn call<T>(
        &self,
        context: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T> {
        let host = &self.publisher.host;
        match tokio::time::timeout(RPC_TIMEOUT, call)
            .await
            .with_context(|| format!("{context} on host {host}"))
            .with_code(Code::PeerAgentUnreachable)?
        {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => Err(peer_client::refused(host, context, &status)),
        }
    }
}
