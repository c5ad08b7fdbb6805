//! Fake agents of both primaries, which only report whether they accept writes.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use futures::Stream;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::agent::peer_server::{Peer, PeerServer};
use pgleap_proto::agent::{
    GlobalsReply, GlobalsRequest, HashRowsReply, HashRowsRequest, LeadershipReply, LeadershipRequest,
    ManifestEntry, ManifestRequest, OfferedRowsReply, OfferedRowsRequest, ResyncReply, ResyncRequest,
    RsyncFrame, SchemaSnapshotReply, SchemaSnapshotRequest, SlotPositionsReply, SlotPositionsRequest,
    TablesReply, TablesRequest, UserMappingsReply, UserMappingsRequest,
};
use tonic::{Request, Response, Status, Streaming};

/// The state that a primary reports. A node that is not listed is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportedState {
    Open,
    Fenced,
    Standby,
    Stopped,
}

#[derive(Debug, Clone, Default)]
pub struct Leaders {
    says: Arc<Mutex<HashMap<String, ReportedState>>>,
    asked: Arc<Mutex<HashMap<String, u32>>>,
}

impl Leaders {
    /// Serves; returns the address.
    pub async fn serve(&self, tls: &TlsIdentity) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = tls.incoming(listener);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(PeerServer::new(self.clone()))
                .serve_with_incoming(incoming),
        );
        address
    }

    pub fn set_state(&self, node: &str, says: ReportedState) {
        self.says.lock().unwrap().insert(node.to_owned(), says);
    }

    /// How often a node was polled.
    pub fn request_count(&self, node: &str) -> u32 {
        self.asked.lock().unwrap().get(node).copied().unwrap_or(0)
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for Leaders {
    type RsyncStream = Answers<RsyncFrame>;
    type ManifestStream = Answers<ManifestEntry>;
    type WrittenRowsStream = Answers<HashRowsReply>;

    async fn rsync(&self, _: Request<Streaming<RsyncFrame>>) -> Result<Response<Self::RsyncStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn manifest(&self, _: Request<ManifestRequest>) -> Result<Response<Self::ManifestStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn slot_positions(
        &self,
        _: Request<SlotPositionsRequest>,
    ) -> Result<Response<SlotPositionsReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn tables(&self, _: Request<TablesRequest>) -> Result<Response<TablesReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn written_rows(
        &self,
        _: Request<HashRowsRequest>,
    ) -> Result<Response<Self::WrittenRowsStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn hash_rows(&self, _: Request<HashRowsRequest>) -> Result<Response<HashRowsReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn globals(&self, _: Request<GlobalsRequest>) -> Result<Response<GlobalsReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn user_mappings(
        &self,
        _: Request<UserMappingsRequest>,
    ) -> Result<Response<UserMappingsReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn authorities(
        &self,
        _: Request<pgleap_proto::node::Node>,
    ) -> Result<Response<pgleap_proto::agent::AuthoritiesReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn schema_snapshot(
        &self,
        _: Request<SchemaSnapshotRequest>,
    ) -> Result<Response<SchemaSnapshotReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn resync(&self, _: Request<ResyncRequest>) -> Result<Response<ResyncReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn offered_rows(
        &self,
        _: Request<OfferedRowsRequest>,
    ) -> Result<Response<OfferedRowsReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn leadership(
        &self,
        request: Request<LeadershipRequest>,
    ) -> Result<Response<LeadershipReply>, Status> {
        let node = request.into_inner().node.unwrap().name;
        *self.asked.lock().unwrap().entry(node.clone()).or_default() += 1;
        let says = self.says.lock().unwrap().get(&node).copied();
        let says = says.ok_or_else(|| Status::unavailable("state unknown"))?;
        Ok(Response::new(LeadershipReply {
            running: says != ReportedState::Stopped,
            in_recovery: says == ReportedState::Standby,
            fenced: says == ReportedState::Fenced,
            ..LeadershipReply::default()
        }))
    }
}
