//! The operator's client. It sends many requests at once, over one connection to each coordinator, and
//! retries each with the same request id until the leader replies.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_proto::MAX_MESSAGE_BYTES;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::{OperationEvent, OperationStatus, StatusReply, StatusRequest};
use pgleap_proto::raft::members_client::MembersClient;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a request is retried while there is no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Metadata key with which another member names the leader.
const LEADER_KEY: &str = "pgleap-leader";
/// Interval of keepalive messages, and also the longest wait for their reply. A connection is closed when
/// the member has been silent for twice this time.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// Connections to the members of one group. They accept larger messages than usual, because the status of a
/// whole fleet is large.
#[derive(Debug)]
pub struct Operator {
    addresses: Vec<String>,
    channels: Vec<Channel>,
    /// Index of the member that replied as the leader last.
    current: AtomicUsize,
}

impl Operator {
    /// Creates connections to members at these addresses. They connect at the first request.
    pub fn new(identity: &TlsIdentity, addresses: &[String]) -> Result<Operator> {
        let channel = |address: &String| -> Result<Channel> {
            let endpoint = tls::endpoint(address)?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEPALIVE)
                .keep_alive_timeout(KEEPALIVE);
            Ok(identity.connect_lazy(&endpoint, Role::Coordinator, ""))
        };
        let channels = addresses.iter().map(channel).collect::<Result<_>>()?;
        Ok(Operator { addresses: addresses.to_vec(), channels, current: AtomicUsize::new(0) })
    }

    /// Returns a client of one member, by its index.
    pub fn at(&self, index: usize) -> Result<FleetClient<Channel>> {
        let channel = self.channels.get(index).context("no such member")?.clone();
        Ok(FleetClient::new(channel).max_decoding_message_size(4 * MAX_MESSAGE_BYTES))
    }

    /// Returns a client for requests about the group itself.
    pub fn members_at(&self, index: usize) -> Result<MembersClient<Channel>> {
        Ok(MembersClient::new(self.channels.get(index).context("no such member")?.clone()))
    }

    /// Sends a request to the leader, and retries it until there is a reply.
    pub async fn call<T, F, Fut>(&self, what: &str, call: F) -> Result<T>
    where
        F: Fn(FleetClient<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let index = self.current.load(Ordering::Relaxed);
            let status = match call(self.at(index)?).await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => status,
            };
            if !is_retryable(&status) || Instant::now() > deadline {
                bail!("{what}: {:?}: {}", status.code(), status.message());
            }
            let named = status.metadata().get(LEADER_KEY).and_then(|value| value.to_str().ok());
            let named = named.and_then(|named| self.addresses.iter().position(|address| address == named));
            let next = named.unwrap_or((index + 1) % self.channels.len().max(1));
            // Change the index only if no other request has found the leader meanwhile.
            let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the status of a cluster or an operation, or of all operations if `name` is empty.
    pub async fn status(&self, name: &str) -> Result<StatusReply> {
        self.call("status", |mut client| {
            let request = StatusRequest { name: name.to_owned(), ..StatusRequest::default() };
            async move { client.status(request).await }
        })
        .await
    }

    /// Returns the status of one cluster's operation.
    pub async fn operation(&self, cluster: &str) -> Result<OperationStatus> {
        let reply = self.status(cluster).await?;
        reply.operations.into_iter().next().with_context(|| format!("cluster {cluster} has no operation"))
    }

    /// Returns all events so far, of all operations.
    pub async fn events(&self) -> Result<Vec<OperationEvent>> {
        let mut stream = self
            .call("events", |mut client| async move {
                client.events(pgleap_proto::fleet::EventsRequest::default()).await
            })
            .await?;
        let mut events = Vec::new();
        while let Some(event) = stream.message().await? {
            events.push(event);
        }
        Ok(events)
    }
}

/// Whether the request reached a follower or a member that died.
fn is_retryable(status: &Status) -> bool {
    let broken = [Code::Unavailable, Code::Aborted, Code::Cancelled, Code::Unknown, Code::DeadlineExceeded];
    broken.contains(&status.code())
}

/// Returns a new request id. A repeated request keeps its id, so that the coordinators recognize it.
pub fn request_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}
