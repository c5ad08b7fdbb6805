//! The service for other agents. It gives access only to what is public, or was offered to their hosts.

use std::sync::Arc;

use pgleap_common::tls::{Peer, Role};
use pgleap_proto::agent::peer_server::Peer as PeerMethods;
use pgleap_proto::agent::{
    AuthoritiesReply, GlobalsReply, GlobalsRequest, HashRowsReply, HashRowsRequest, LeadershipReply,
    LeadershipRequest, ManifestEntry, ManifestRequest, OfferedRowsReply, OfferedRowsRequest, ResyncReply,
    ResyncRequest, RsyncFrame, SchemaSnapshotReply, SchemaSnapshotRequest, SlotPositionsReply,
    SlotPositionsRequest, TablesReply, TablesRequest, UserMappingsReply, UserMappingsRequest,
};
use pgleap_proto::node::Node;
use tonic::{Request, Response, Status, Streaming};

use super::{Host, ReplyStream, files, rows};

pub(super) struct PeerService {
    pub(super) host: Arc<Host>,
}

/// Accepts only agents, and returns which one calls: every offer is for a named host.
pub(super) fn agent<T>(request: &Request<T>, action: &str) -> Result<Peer, Status> {
    Peer::of(request)?.require(&[Role::Agent], action)
}

#[tonic::async_trait]
impl PeerMethods for PeerService {
    type RsyncStream = ReplyStream<RsyncFrame>;
    type ManifestStream = ReplyStream<ManifestEntry>;
    type WrittenRowsStream = ReplyStream<HashRowsReply>;

    async fn rsync(
        &self,
        request: Request<Streaming<RsyncFrame>>,
    ) -> Result<Response<Self::RsyncStream>, Status> {
        let peer = agent(&request, "read files")?;
        files::rsync(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn manifest(
        &self,
        request: Request<ManifestRequest>,
    ) -> Result<Response<Self::ManifestStream>, Status> {
        let peer = agent(&request, "list files")?;
        files::manifest(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn slot_positions(
        &self,
        request: Request<SlotPositionsRequest>,
    ) -> Result<Response<SlotPositionsReply>, Status> {
        let peer = agent(&request, "read slot positions")?;
        rows::slot_positions(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn tables(&self, request: Request<TablesRequest>) -> Result<Response<TablesReply>, Status> {
        let peer = agent(&request, "list tables")?;
        rows::tables(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn hash_rows(&self, request: Request<HashRowsRequest>) -> Result<Response<HashRowsReply>, Status> {
        let peer = agent(&request, "hash rows")?;
        rows::hash_rows(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn written_rows(
        &self,
        request: Request<HashRowsRequest>,
    ) -> Result<Response<Self::WrittenRowsStream>, Status> {
        let peer = agent(&request, "hash rows")?;
        rows::written_rows(&self.host, &peer, request.into_inner()).map(Response::new)
    }

    async fn offered_rows(
        &self,
        request: Request<OfferedRowsRequest>,
    ) -> Result<Response<OfferedRowsReply>, Status> {
        let peer = agent(&request, "read rows")?;
        let rows = crate::switchover::offered_rows(&peer.name, request.get_ref());
        rows.map(Response::new).map_err(|error| error.into_status(tonic::Code::NotFound))
    }

    async fn globals(&self, request: Request<GlobalsRequest>) -> Result<Response<GlobalsReply>, Status> {
        let peer = agent(&request, "read roles and settings")?;
        rows::globals(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn user_mappings(
        &self,
        request: Request<UserMappingsRequest>,
    ) -> Result<Response<UserMappingsReply>, Status> {
        let peer = agent(&request, "read user mappings")?;
        rows::user_mappings(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn schema_snapshot(
        &self,
        request: Request<SchemaSnapshotRequest>,
    ) -> Result<Response<SchemaSnapshotReply>, Status> {
        let peer = agent(&request, "read schema snapshots")?;
        rows::schema_snapshot(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn authorities(&self, request: Request<Node>) -> Result<Response<AuthoritiesReply>, Status> {
        agent(&request, "read a server's certificate")?;
        // The caller must not make this agent use the password of a remote node.
        let node = Node { remote: None, ..request.into_inner() };
        let pem = crate::certificates::of_server(&node).await;
        pem.map(|pem| Response::new(AuthoritiesReply { pem }))
            .map_err(|error| error.into_status(tonic::Code::NotFound))
    }

    async fn resync(&self, request: Request<ResyncRequest>) -> Result<Response<ResyncReply>, Status> {
        let peer = agent(&request, "resynchronize tables")?;
        rows::resync(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn leadership(
        &self,
        request: Request<LeadershipRequest>,
    ) -> Result<Response<LeadershipReply>, Status> {
        let peer = agent(&request, "read a node's role")?;
        rows::leadership(&self.host, &peer, request.into_inner()).await.map(Response::new)
    }
}
