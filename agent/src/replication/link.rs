//! Reads from the publisher what a subscription does not replicate.

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::SourceRequest;
use pgleap_proto::traffic::handover_source_client::HandoverSourceClient;
use pgleap_system::error::{Result, required};
use pgleap_system::peer_client;
use tonic::Status;
use tonic::transport::Channel;

use super::view::View;

/// The connection from the subscriber's agent to the publisher's.
pub(crate) struct Link {
    client: HandoverSourceClient<Channel>,
    pub node: Node,
}

impl Link {
    pub async fn connect(view: &View, tls: &TlsIdentity) -> Result<Link> {
        let node = required(&view.other().node, "node")?.clone();
        let channel = peer_client::channel(&view.other().agent, &node.host, tls).await?;
        let client =
            HandoverSourceClient::new(channel).max_decoding_message_size(pgleap_proto::MAX_MESSAGE_BYTES);
        Ok(Link { client, node })
    }

    pub fn client(&self) -> HandoverSourceClient<Channel> {
        self.client.clone()
    }

    pub fn request(&self, database: &str) -> SourceRequest {
        SourceRequest { node: Some(self.node.clone()), database: database.to_owned() }
    }

    /// Converts the result of a call.
    pub fn reply<T>(&self, result: Result<T, Status>) -> Result<T> {
        result.map_err(|status| {
            peer_client::refused(&self.node.host, "could not read from the publisher", &status)
        })
    }
}
