//! The transport to other members: one ordered stream to each, over mutual TLS, behind a bounded queue.
//!
//! Raft's thread only puts messages into the queues. A task for each member connects, sends them in order,
//! and reports what did not arrive. When a stream breaks, its waiting messages are dropped: Raft sends newer
//! ones.

use std::collections::HashMap;
use std::time::Duration;

use pgleap_common::protocol::{self, Refusal};
use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_proto::MAX_MESSAGE_BYTES;
use pgleap_proto::raft::raft_client::RaftClient;
use pgleap_proto::raft::{Ack, Group, Member, Packet, ack, packet};
use raft::eraftpb::{Message, MessageType};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::deliver::REMOVED_KEY;
use super::transport::{Transport, Undelivered};
use super::{Reports, group, wire};
use crate::explain::{explain, explain_status};

/// How many messages may wait for one member. Further ones are dropped.
const QUEUE_CAPACITY: usize = 128;
/// Bytes of a snapshot in one packet.
const CHUNK_BYTES: usize = 1 << 20;
/// Timeout for connecting, including the welcome packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A silent connection is closed within the sum of these two times.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Streams to the other members.
#[derive(Debug)]
pub struct Peers {
    local: LocalMember,
    runtime: Handle,
    reports: Option<Reports>,
    /// The present group, for streams that begin later.
    group: watch::Sender<Group>,
    queues: HashMap<u64, Queue>,
}

/// How this member introduces itself to others.
#[derive(Debug, Clone)]
struct LocalMember {
    member: u64,
    address: String,
    identity: String,
    tls: TlsIdentity,
}

/// The queue and task for one member. Dropping it ends the stream.
#[derive(Debug)]
struct Queue {
    group: String,
    to: Member,
    messages: mpsc::Sender<Message>,
    task: AbortHandle,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Peers {
    /// The transport of this member, which others reach at `address`. Create it inside the runtime that will
    /// run the streams.
    pub fn new(member: u64, address: &str, tls: TlsIdentity) -> Peers {
        let local = LocalMember { member, address: address.to_owned(), identity: String::new(), tls };
        let (group, _) = watch::channel(Group::default());
        Peers { local, runtime: Handle::current(), reports: None, group, queues: HashMap::new() }
    }
}

impl Transport for Peers {
    fn attach(&mut self, identity: &str, reports: Reports) {
        self.local.identity = identity.to_owned();
        self.reports = Some(reports);
    }

    fn members(&mut self, group: &Group) {
        self.group.send_replace(group.clone());
        let wanted: Vec<&Member> = group::others(group, self.local.member).collect();
        self.queues.retain(|_, queue| {
            queue.group == group.id
                && wanted.iter().any(|m| {
                    (m.id, &m.address, &m.identity) == (queue.to.id, &queue.to.address, &queue.to.identity)
                })
        });
        for to in wanted {
            let (Some(reports), false) = (&self.reports, self.queues.contains_key(&to.id)) else { continue };
            let (messages, queue) = mpsc::channel(QUEUE_CAPACITY);
            let stream = Stream {
                local: self.local.clone(),
                group: self.group.subscribe(),
                to: to.clone(),
                reports: reports.clone(),
            };
            let task = self.runtime.spawn(stream.run(queue)).abort_handle();
            self.queues.insert(to.id, Queue { group: group.id.clone(), to: to.clone(), messages, task });
        }
    }

    fn send(&mut self, messages: Vec<Message>) -> Vec<Undelivered> {
        let mut lost = Vec::new();
        for message in messages {
            let undelivered = Undelivered { to: message.to, snapshot: is_snapshot(&message) };
            let sent =
                self.queues.get(&message.to).is_some_and(|queue| queue.messages.try_send(message).is_ok());
            if !sent {
                lost.push(undelivered);
            }
        }
        lost
    }
}

fn is_snapshot(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgSnapshot
}

/// The stream to one member. It reconnects whenever the connection breaks.
struct Stream {
    local: LocalMember,
    group: watch::Receiver<Group>,
    /// The member as it was known when the messages were made. Messages for one data directory must not reach
    /// another one.
    to: Member,
    reports: Reports,
}

impl Stream {
    async fn run(self, mut queue: mpsc::Receiver<Message>) {
        // Connect only when there is a message to send.
        while let Some(first) = queue.recv().await {
            let mut snapshots = 0;
            let why = match self.forward(first, &mut queue, &mut snapshots).await {
                Ok(()) => return,
                Err(why) => why,
            };
            tracing::debug!(
                member = self.to.id,
                address = self.to.address,
                why,
                "outgoing Raft stream failed"
            );
            self.reports.unreachable(self.to.id, &why);
            while let Ok(message) = queue.try_recv() {
                snapshots += u32::from(is_snapshot(&message));
            }
            if snapshots > 0 {
                self.reports.snapshot_ended(self.to.id, false).await;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Sends messages until the connection breaks. Returns `Ok` only if there will never be another message.
    /// `snapshots` counts the snapshots on their way.
    async fn forward(
        &self,
        first: Message,
        queue: &mut mpsc::Receiver<Message>,
        snapshots: &mut u32,
    ) -> Result<(), String> {
        *snapshots += u32::from(is_snapshot(&first));
        let connecting = timeout(CONNECT_TIMEOUT, self.connect()).await;
        let silent =
            || format!("no response from {} within {} s", self.to.address, CONNECT_TIMEOUT.as_secs());
        let (packets, mut acks) = connecting.map_err(|_| silent())??;
        tracing::debug!(member = self.to.id, address = self.to.address, "outgoing Raft stream opened");
        self.put(&packets, first).await?;
        loop {
            tokio::select! {
                message = queue.recv() => {
                    let Some(message) = message else { return Ok(()) };
                    *snapshots += u32::from(is_snapshot(&message));
                    self.put(&packets, message).await?;
                }
                ack = acks.message() => match ack.map_err(|status| self.refused(&status))? {
                    Some(Ack { kind: Some(ack::Kind::SnapshotReceived(_)) }) => {
                        *snapshots = 0;
                        self.reports.snapshot_ended(self.to.id, true).await;
                    }
                    Some(_) => {}
                    None => return Err("the member closed the stream; it may be restarting".to_owned()),
                }
            }
        }
    }

    async fn connect(&self) -> Result<(mpsc::Sender<Packet>, Streaming<Ack>), String> {
        let mut client = client(&self.to.address, &self.local.tls).await?;
        let LocalMember { member, address, identity, .. } = &self.local;
        let hello = group::hello(&self.group.borrow(), *member, identity, address, &self.to);
        let (packets, outgoing) = mpsc::channel(4);
        let closed = || "the member closed the stream".to_owned();
        let hello = Packet { kind: Some(packet::Kind::Hello(hello)) };
        packets.send(hello).await.map_err(|_| closed())?;
        let acks = client.deliver(ReceiverStream::new(outgoing)).await;
        let mut acks = acks.map_err(|status| self.refused(&status))?.into_inner();
        match acks.message().await.map_err(|status| self.refused(&status))? {
            Some(Ack { kind: Some(ack::Kind::Welcome(_)) }) => Ok((packets, acks)),
            _ => Err("unexpected response to the hello packet".to_owned()),
        }
    }

    async fn put(&self, packets: &mpsc::Sender<Packet>, message: Message) -> Result<(), String> {
        let closed = |_| "the member closed the stream".to_owned();
        let (message, snapshot) = wire::encode(message).map_err(|error| error.to_string())?;
        wire::snapshot_bytes(&message).map_err(|error| error.to_string())?;
        let packet = |kind| Packet { kind: Some(kind) };
        packets.send(packet(packet::Kind::Message(message))).await.map_err(closed)?;
        for chunk in snapshot.chunks(CHUNK_BYTES) {
            packets.send(packet(packet::Kind::Chunk(chunk.to_vec()))).await.map_err(closed)?;
        }
        Ok(())
    }

    fn refused(&self, status: &Status) -> String {
        if status.metadata().contains_key(REMOVED_KEY) {
            self.reports.removed();
        }
        explain_status(status)
    }
}

/// Connects to the member at this address.
pub(super) async fn client(address: &str, identity: &TlsIdentity) -> Result<RaftClient<Channel>, String> {
    let endpoint = tls::endpoint(address)
        .map_err(|error| format!("invalid address \"{address}\", expected host:port: {}", explain(&error)))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    let channel = identity.connect(&endpoint, Role::Coordinator, "").await;
    let mut channel = channel.map_err(|error| format!("{address}: {}", explain(&error)))?;
    protocol::greet(&mut channel).await.map_err(|refusal| match refusal {
        Refusal::Mismatch(error) => error.message,
        Refusal::Unnumbered => Refusal::of_unnumbered(&protocol::coordinator_at(address), None).message,
        Refusal::Failed(status) => format!("{address}: {}", explain_status(&status)),
    })?;
    Ok(RaftClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}
