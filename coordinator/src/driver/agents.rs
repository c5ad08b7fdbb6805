//! Persistent mutual TLS connections to agents.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgleap_common::protocol::{self, Refusal};
use pgleap_common::tls::{KeepAlive, Role, TlsIdentity};
use pgleap_proto::Diagnostic;
use pgleap_proto::MAX_MESSAGE_BYTES;
use pgleap_proto::agent::HelloRequest;
use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::databases_client::DatabasesClient;
use pgleap_proto::agent::tasks_client::TasksClient;
use pgleap_proto::caller::{Caller, Meant};
use pgleap_proto::traffic::throughput_client::ThroughputClient;
use pgleap_proto::traffic::traffic_client::TrafficClient;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::interceptor::InterceptedService;
use tower::util::BoxCloneSyncService;

use super::errors::unreachable_code;
use super::offers::Offered;
use crate::explain::{explain, explain_status};
use crate::raft::Raft;

/// Longest wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an idle connection is probed, and how long the response may take. The coordinator notices a dead
/// host within the sum of both.
const KEEPALIVE: KeepAlive = KeepAlive { interval: Duration::from_secs(5), timeout: Duration::from_secs(5) };

/// How many clusters are inspected at the same time. The facts are large, and hundreds of operations may ask at once.
const MAX_CONCURRENT_INSPECTIONS: usize = 16;

/// How long an agent of another release may be unreachable before it counts as lost. Commands offer to go on without
/// a lost agent, at the price of data, whereas this one may only be slow or restarting.
const MISMATCH_TTL: Duration = Duration::from_secs(30);

/// An agent could not be called.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{}", self.diagnostic().message)]
pub struct Unreachable {
    /// Host name.
    pub host: String,
    /// `host:port`
    pub address: String,
    /// Why.
    pub cause: Cause,
}

/// Why an agent could not be called.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Cause {
    /// What the network, TLS or the handshake reported.
    #[error("{0}")]
    Connection(String),
    /// The agent has another protocol number.
    #[error("{}", .0.message)]
    Mismatch(Diagnostic),
}

impl Unreachable {
    /// For an agent that has not answered as expected.
    pub fn new(host: &str, address: &str, why: String) -> Unreachable {
        Unreachable { host: host.to_owned(), address: address.to_owned(), cause: Cause::Connection(why) }
    }

    /// The error as users see it.
    pub fn diagnostic(&self) -> Diagnostic {
        let Unreachable { host, address, cause } = self;
        match cause {
            Cause::Connection(why) => Diagnostic::new(
                unreachable_code(why),
                format!("the agent on host \"{host}\" at {address} is unreachable: {why}"),
            ),
            Cause::Mismatch(error) => error.clone(),
        }
    }
}

/// A connection to an agent: HTTP/2 over mutual TLS. In simulations, whatever a [`Connect`] returns.
pub type Link = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;

/// Calls to one agent. Each call names the group that asks.
pub type AgentCalls = AgentClient<InterceptedService<Link, Caller>>;
/// The calls that change the replicated databases.
pub type DatabaseCalls = DatabasesClient<InterceptedService<Link, Caller>>;
/// As [`TrafficCalls`].
pub type ThroughputCalls = ThroughputClient<InterceptedService<Link, Caller>>;
/// The calls that move traffic.
pub type TrafficCalls = TrafficClient<InterceptedService<Link, Caller>>;
/// The calls that concern background tasks.
pub type TaskCalls = TasksClient<InterceptedService<Link, Caller>>;

/// Tells whether a connection is closed. It never opens again then.
pub type IsClosed = Box<dyn Fn() -> bool + Send + Sync>;

/// Makes connections to agents.
#[tonic::async_trait]
pub trait Connect: fmt::Debug + Send + Sync {
    /// Connects to the agent of `host`. The error says why it could not.
    async fn connect(&self, host: &str, address: &str) -> Result<(Link, IsClosed), Cause>;
}

/// By host, the error of each agent that has another protocol number, and when it last responded.
#[derive(Default)]
struct OtherReleases(HashMap<String, (Diagnostic, Instant)>);

impl OtherReleases {
    /// Takes the outcome of an attempt to connect.
    fn record(&mut self, host: &str, failure: Option<&Cause>, now: Instant) {
        let is_recent = self.0.get(host).is_some_and(|(_, seen)| now - *seen < MISMATCH_TTL);
        match failure {
            Some(Cause::Mismatch(error)) => _ = self.0.insert(host.to_owned(), (error.clone(), now)),
            Some(Cause::Connection(_)) if is_recent => {}
            Some(Cause::Connection(_)) | None => _ = self.0.remove(host),
        }
    }
}

/// The connections of one coordinator to its agents.
pub struct Agents {
    identity: Option<TlsIdentity>,
    connect: Box<dyn Connect>,
    raft: Raft,
    /// One lock for each host, held during a handshake with its agent.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    links: Mutex<HashMap<(String, String), (Link, IsClosed)>>,
    mismatches: Mutex<OtherReleases>,
    offered: Mutex<Offered>,
    inspecting: Semaphore,
}

impl Agents {
    /// Connects with the certificate in `tls`. Calls name the group that `raft` belongs to.
    pub fn new(tls: TlsIdentity, raft: Raft) -> Agents {
        Agents { identity: Some(tls.clone()), ..Agents::over(Network { tls, raft: raft.clone() }, raft) }
    }

    /// Connects through `connect`, for simulations.
    pub fn over(connect: impl Connect + 'static, raft: Raft) -> Agents {
        Agents {
            identity: None,
            connect: Box::new(connect),
            raft,
            turns: Mutex::default(),
            links: Mutex::default(),
            mismatches: Mutex::default(),
            offered: Mutex::default(),
            inspecting: Semaphore::new(MAX_CONCURRENT_INSPECTIONS),
        }
    }

    /// Waits until another cluster may be inspected. The caller keeps the result as long as it has the facts.
    pub async fn turn_to_inspect(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed, so this cannot fail.
        self.inspecting.acquire().await.ok()
    }

    /// This coordinator's certificate and key. None in simulations.
    pub fn identity(&self) -> Option<&TlsIdentity> {
        self.identity.as_ref()
    }

    /// A client for handshakes and reading. The certificate proves that the agent belongs to `host`.
    pub async fn client(&self, host: &str, address: &str) -> Result<AgentCalls, Unreachable> {
        self.calls(host, address, None).await
    }

    /// A client for calls that change something. Any other agent than `meant` refuses them.
    pub async fn client_meaning(
        &self,
        host: &str,
        address: &str,
        meant: &Meant,
    ) -> Result<AgentCalls, Unreachable> {
        self.calls(host, address, Some(meant.clone())).await
    }

    async fn calls(
        &self,
        host: &str,
        address: &str,
        meant: Option<Meant>,
    ) -> Result<AgentCalls, Unreachable> {
        let link = self.link(host, address).await?;
        let client = AgentClient::with_interceptor(link, self.caller(meant));
        Ok(client.max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// A client for the agent's background tasks. Any other agent than the one now in the log refuses it.
    pub async fn tasks(&self, host: &str, address: &str) -> Result<TaskCalls, Unreachable> {
        let meant = self.raft.latest().state.agents.get(host).map(Meant::from);
        let client = TasksClient::with_interceptor(self.link(host, address).await?, self.caller(meant));
        Ok(client.max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// A client for the calls that move traffic, on the same connection. Any other agent than the one now in
    /// the log refuses them.
    pub async fn traffic(&self, host: &str, address: &str) -> Result<TrafficCalls, Unreachable> {
        let meant = self.raft.latest().state.agents.get(host).map(Meant::from);
        let link = self.link(host, address).await?;
        Ok(TrafficClient::with_interceptor(link, self.caller(meant))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// As [`Agents::traffic`].
    pub(super) async fn databases(&self, host: &str, address: &str) -> Result<DatabaseCalls, Unreachable> {
        let meant = self.raft.latest().state.agents.get(host).map(Meant::from);
        Ok(DatabasesClient::with_interceptor(self.link(host, address).await?, self.caller(meant)))
    }

    /// As [`Agents::traffic`].
    pub async fn throughput(&self, host: &str, address: &str) -> Result<ThroughputCalls, Unreachable> {
        let meant = self.raft.latest().state.agents.get(host).map(Meant::from);
        Ok(ThroughputClient::with_interceptor(self.link(host, address).await?, self.caller(meant))
            .max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    fn caller(&self, meant: Option<Meant>) -> Caller {
        Caller { group: self.raft.latest().group.id.clone(), meant }
    }

    /// The lock to hold during a handshake with the agent of `host`, until it is in the log. Other work that is
    /// serialized has a name that no host can have.
    pub(super) fn turn(&self, host: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.entry(host.to_owned()).or_default().clone()
    }

    async fn link(&self, host: &str, address: &str) -> Result<Link, Unreachable> {
        let key = (host.to_owned(), address.to_owned());
        if let Some((link, is_closed)) = self.links().get(&key)
            && !is_closed()
        {
            return Ok(link.clone());
        }
        let connected = self.connect.connect(host, address).await;
        self.mismatches().record(host, connected.as_ref().err(), Instant::now());
        let (link, is_closed) = connected.map_err(|cause| Unreachable {
            host: host.to_owned(),
            address: address.to_owned(),
            cause,
        })?;
        self.links().insert(key, (link.clone(), is_closed));
        Ok(link)
    }

    /// The error of this host, if its agent has another protocol number.
    pub fn mismatch(&self, host: &str) -> Option<Diagnostic> {
        self.mismatches().0.get(host).map(|(error, _)| error.clone())
    }

    fn mismatches(&self) -> MutexGuard<'_, OtherReleases> {
        self.mismatches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops a connection that failed. The next call reconnects, and reports why if that fails.
    pub fn forget(&self, host: &str, address: &str) {
        self.links().remove(&(host.to_owned(), address.to_owned()));
    }

    /// The offers that agents have accepted.
    pub(super) fn offered(&self) -> MutexGuard<'_, Offered> {
        self.offered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn links(&self) -> MutexGuard<'_, HashMap<(String, String), (Link, IsClosed)>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Agents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agents").field("connect", &self.connect).finish_non_exhaustive()
    }
}

/// Connects over the network.
#[derive(Debug)]
struct Network {
    tls: TlsIdentity,
    raft: Raft,
}

#[tonic::async_trait]
impl Connect for Network {
    async fn connect(&self, host: &str, address: &str) -> Result<(Link, IsClosed), Cause> {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, self.open(host, address)).await;
        connected.map_err(|_| Cause::Connection("timed out".to_owned()))?
    }
}

impl Network {
    async fn open(&self, host: &str, address: &str) -> Result<(Link, IsClosed), Cause> {
        let connected = self.tls.link(address, Role::Agent, host, KEEPALIVE).await;
        let mut link = connected.map_err(|error| Cause::Connection(explain(&error)))?;
        match protocol::greet(&mut link).await {
            Ok(()) => Ok((Link::new(link.clone()), Box::new(move || link.is_closed()))),
            Err(Refusal::Mismatch(error)) => Err(Cause::Mismatch(error)),
            Err(Refusal::Unnumbered) => {
                let version = self.version(Link::new(link)).await;
                Err(Cause::Mismatch(Refusal::of_unnumbered(&protocol::agent_of(host), version.as_deref())))
            }
            Err(Refusal::Failed(status)) => Err(Cause::Connection(explain_status(&status))),
        }
    }

    /// The version of an agent without a protocol number. Without `offers`, it would let every agent read its rows.
    async fn version(&self, link: Link) -> Option<String> {
        let caller = Caller { group: self.raft.latest().group.id.clone(), meant: None };
        let mut client = AgentClient::with_interceptor(link, caller);
        let reply = client.hello(HelloRequest { known: None, offers: true }).await;
        Some(reply.ok()?.into_inner().version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_of_another_release_is_lost_only_after_a_long_silence() {
        let mismatch = Cause::Mismatch(Diagnostic::unspecified("another release"));
        let silence = Cause::Connection("timed out".to_owned());
        let mut known = OtherReleases::default();
        let start = Instant::now();
        for (seconds, failure, is_known) in [
            (0, Some(&mismatch), true),
            (29, Some(&silence), true),
            (30, Some(&silence), false),
            (31, Some(&mismatch), true),
            (32, None, false),
        ] {
            known.record("db1", failure, start + Duration::from_secs(seconds));
            assert_eq!(known.0.contains_key("db1"), is_known, "after {seconds} s");
        }
    }
}
