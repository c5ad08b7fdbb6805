//! The service for other members: it receives their streams of Raft messages and admits new members.
//!
//! It accepts only coordinators, and among them only members of this group with the data directory that the
//! group knows.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgleap_common::tls::Role;
use pgleap_proto::raft::raft_server;
use pgleap_proto::raft::{
    Ack, Hello, JoinReply, JoinRequest, Packet, SnapshotReceived, Welcome, ack, packet,
};
use pgleap_proto::raft::{Message as WireMessage, Packet as WirePacket};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::audit::Auditor;
use super::group::{self, UnlistedMember};
use super::{MembershipChange, MembershipError, ProposeError, Raft, wire};
use pgleap_core::state::audit::Note;

/// Metadata key that tells a member that it was removed.
pub(super) const REMOVED_KEY: &str = "pgleap-removed";
/// Timeout for the first packet of a stream.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest address or identity that is accepted.
const MAX_NAME_BYTES: usize = 300;

/// The Raft service of one member.
#[derive(Debug, Clone)]
pub struct RaftService {
    raft: Raft,
    audit: Auditor,
    /// The newest stream of each member, by the member's number. A new stream ends the older one, so that
    /// messages keep their order.
    streams: Arc<Mutex<HashMap<u64, CancellationToken>>>,
    stop: CancellationToken,
}

impl RaftService {
    /// The service of this member. Its streams end when `stop` is cancelled.
    pub fn new(raft: Raft, audit: Auditor, stop: CancellationToken) -> RaftService {
        RaftService { raft, audit, streams: Arc::default(), stop }
    }

    fn admit(&self, hello: &Hello) -> Result<Option<UnlistedMember>, Status> {
        let view = self.raft.view.borrow();
        group::admit(&view.group, view.member, self.raft.identity(), hello).map_err(|error| {
            let removed = matches!(error, MembershipError::Removed(_));
            let mut status = error.diagnostic().into_status(tonic::Code::FailedPrecondition);
            if removed {
                status.metadata_mut().insert(REMOVED_KEY, tonic::metadata::MetadataValue::from_static("1"));
            }
            status
        })
    }

    /// Ends the member's earlier stream and returns the token that ends the new one.
    fn replace(&self, from: u64) -> CancellationToken {
        let token = self.stop.child_token();
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        streams.retain(|_, token| !token.is_cancelled());
        if let Some(older) = streams.insert(from, token.clone()) {
            older.cancel();
        }
        token
    }

    /// On the leader: records a member's new address in the log.
    fn record_address(&self, hello: &Hello) {
        let moved = {
            let view = self.raft.view.borrow();
            let known = group::find(&view.group, hello.from);
            view.leading.is_some()
                && !hello.address.is_empty()
                && known.is_some_and(|known| known.address != hello.address)
        };
        if moved {
            let (raft, hello) = (self.raft.clone(), hello.clone());
            tokio::spawn(async move {
                let change = MembershipChange::Moved { member: hello.from, address: hello.address };
                if let Err(error) = raft.change("the member itself", "", change).await {
                    tracing::warn!(member = hello.from, %error, "could not record the member's new address");
                }
            });
        }
    }
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    type DeliverStream = Pin<Box<dyn futures::Stream<Item = Result<Ack, Status>> + Send>>;

    async fn deliver(
        &self,
        request: Request<Streaming<Packet>>,
    ) -> Result<Response<Self::DeliverStream>, Status> {
        let note = Note::new("members speak", "", "members", "");
        self.audit.require(&request, &[Role::Coordinator], "send Raft messages", note).await?;
        let mut packets = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, packets.message()).await;
        let first =
            first.map_err(|_| Status::deadline_exceeded("timed out waiting for the hello packet"))??;
        let Some(WirePacket { kind: Some(packet::Kind::Hello(hello)) }) = first else {
            return Err(Status::invalid_argument("a stream must start with a hello packet"));
        };
        if hello.address.len() > MAX_NAME_BYTES {
            return Err(Status::invalid_argument("the address is too long"));
        }
        if let Some(unlisted) = self.admit(&hello)? {
            self.raft.add_unlisted(unlisted)?;
        }
        self.record_address(&hello);
        let end = self.replace(hello.from);
        let (acks, answers) = mpsc::channel(8);
        let reader = Reader { service: self.clone(), hello, acks, snapshot: None };
        tokio::spawn(reader.run(packets, end));
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let note = Note::new("members join", "", &format!("member {}", request.get_ref().member), "");
        let by =
            self.audit.require(&request, &[Role::Coordinator], "join the group", note).await?.to_string();
        let JoinRequest { member, identity, address } = request.into_inner();
        if identity.is_empty() || [&identity, &address].iter().any(|text| text.len() > MAX_NAME_BYTES) {
            return Err(Status::invalid_argument(
                "the identity is missing, or the identity or address is too long",
            ));
        }
        self.raft.change(&by, "", MembershipChange::Join { member, identity, address }).await?;
        Ok(Response::new(JoinReply { group: Some(self.raft.latest().group.as_ref().clone()) }))
    }
}

/// Reads one stream until it ends.
struct Reader {
    service: RaftService,
    hello: Hello,
    acks: mpsc::Sender<Result<Ack, Status>>,
    /// A message whose snapshot has not arrived completely.
    snapshot: Option<(WireMessage, u64, Vec<u8>)>,
}

impl Reader {
    async fn run(mut self, packets: Streaming<Packet>, end: CancellationToken) {
        self.acknowledge(ack::Kind::Welcome(Welcome {})).await;
        let read = tokio::select! {
            () = end.cancelled() => Err(Status::aborted("the stream was replaced by a newer one, or the member is shutting down")),
            read = self.read(packets) => read,
        };
        end.cancel();
        if let Err(status) = read {
            tracing::debug!(member = self.hello.from, why = status.message(), "incoming Raft stream closed");
            let _ = self.acks.send(Err(status)).await;
        }
    }

    async fn read(&mut self, mut packets: Streaming<Packet>) -> Result<(), Status> {
        while let Some(packet) = packets.message().await? {
            match packet.kind {
                Some(packet::Kind::Message(message)) => self.message(message)?,
                Some(packet::Kind::Chunk(bytes)) => {
                    if self.chunk(&bytes)? {
                        self.acknowledge(ack::Kind::SnapshotReceived(SnapshotReceived {})).await;
                    }
                }
                Some(packet::Kind::Hello(_)) | None => {
                    return Err(invalid_stream("a second hello or an empty packet"));
                }
            }
        }
        Ok(())
    }

    fn message(&mut self, message: WireMessage) -> Result<(), Status> {
        if self.snapshot.is_some() {
            return Err(invalid_stream("a message in the middle of a snapshot"));
        }
        if (message.from, message.to) != (self.hello.from, self.hello.to) {
            return Err(invalid_stream("a message from or for another member"));
        }
        // The group may have changed since the stream started.
        self.service.admit(&self.hello)?;
        match wire::snapshot_bytes(&message).map_err(invalid_stream)? {
            0 => self.step(message, Vec::new()).or_else(|error| match error {
                // Raft repeats lost messages.
                ProposeError::Busy => Ok(()),
                other => Err(other.into()),
            }),
            size => {
                self.snapshot = Some((message, size, Vec::new()));
                Ok(())
            }
        }
    }

    /// Adds a part of a snapshot. True: the snapshot is complete and Raft has it.
    fn chunk(&mut self, bytes: &[u8]) -> Result<bool, Status> {
        let Some((_, size, data)) = &mut self.snapshot else {
            return Err(invalid_stream("a chunk outside a snapshot"));
        };
        data.extend_from_slice(bytes);
        match (data.len() as u64).cmp(size) {
            std::cmp::Ordering::Less => return Ok(false),
            std::cmp::Ordering::Greater => return Err(invalid_stream("more bytes than the snapshot has")),
            std::cmp::Ordering::Equal => {}
        }
        if let Some((message, _, data)) = self.snapshot.take() {
            self.step(message, data)?;
        }
        Ok(true)
    }

    fn step(&self, message: WireMessage, snapshot: Vec<u8>) -> Result<(), ProposeError> {
        match wire::decode(message, snapshot) {
            Ok(message) => self.service.raft.step(message),
            Err(error) => Err(ProposeError::Unwritable(error.to_string())),
        }
    }

    async fn acknowledge(&self, kind: ack::Kind) {
        // An error means that the sender has disconnected and needs no response.
        let _ = self.acks.send(Ok(Ack { kind: Some(kind) })).await;
    }
}

fn invalid_stream(what: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("invalid Raft stream: {what}"))
}
