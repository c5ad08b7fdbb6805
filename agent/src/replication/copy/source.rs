//! The connection to the agent of the node that is read.

use std::convert::Infallible;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::copy_source_client::CopySourceClient;
use pgleap_proto::traffic::{CopySnapshot, Leader, SnapshotRequest, SourceRequest, TakeSnapshotRequest};
use pgleap_system::error::{Code, Diagnostic, Result, StepError, required};
use pgleap_system::peer_client;
use tonic::transport::Channel;
use tonic::{Response, Status};

const RENEW_INTERVAL: Duration = Duration::from_secs(10);

pub struct Source {
    client: CopySourceClient<Channel>,
    pub node: Node,
    pub database: String,
}

impl Source {
    pub async fn connect(at: &Leader, database: &str, tls: &TlsIdentity) -> Result<Source> {
        let node = required(&at.node, "node")?.clone();
        let client = CopySourceClient::new(peer_client::channel(&at.agent, &node.host, tls).await?);
        Ok(Source {
            client: client.max_decoding_message_size(super::MAX_SCHEMA_BYTES),
            node,
            database: database.to_owned(),
        })
    }

    pub fn client(&self) -> CopySourceClient<Channel> {
        self.client.clone()
    }

    pub fn request(&self) -> SourceRequest {
        SourceRequest { node: Some(self.node.clone()), database: self.database.clone() }
    }

    pub fn reply<T>(&self, result: Result<Response<T>, Status>) -> Result<T> {
        result.map(Response::into_inner).map_err(|status| self.error(&status))
    }

    pub fn error(&self, status: &Status) -> StepError {
        let error = peer_client::refused(&self.node.host, "could not read", status);
        // The stream has ended within a message.
        if status.code() == tonic::Code::Internal && Diagnostic::from_status(status).is_none() {
            error.with_code(Code::PeerAgentUnreachable)
        } else {
            error
        }
    }

    pub async fn take(&self, tag: &str, kind: TakeSnapshotRequest) -> Result<CopySnapshot> {
        let request = TakeSnapshotRequest { source: Some(self.request()), tag: tag.to_owned(), ..kind };
        self.reply(self.client().take_snapshot(request).await)
    }

    pub fn of(&self, snapshot: &CopySnapshot) -> SnapshotRequest {
        SnapshotRequest { source: Some(self.request()), id: snapshot.id.clone() }
    }

    pub async fn renew(&self, snapshot: &CopySnapshot) -> Result<()> {
        // A restarted server uses the same IDs again.
        if self.reply(self.client().renew_snapshot(self.of(snapshot)).await)? == *snapshot {
            return Ok(());
        }
        Err(StepError::new(Code::CopyInterrupted, format!("node {} has another snapshot", self.node.name)))
    }

    /// Renews the snapshot until it is lost.
    pub async fn keep(&self, snapshot: &CopySnapshot) -> Result<Infallible> {
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            self.renew(snapshot).await?;
        }
    }

    pub async fn release(&self) -> Result<()> {
        self.reply(self.client().release_snapshot(self.request()).await).map(drop)
    }
}
