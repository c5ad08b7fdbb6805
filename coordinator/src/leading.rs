//! A connection to the Raft leader. It follows redirects from other members, and retries a request on the
//! next coordinator if one fails. Requests have ids, so that none is executed twice.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use crate::explain::explain;
use crate::raft::LEADER_KEY;

/// Longest wait for one coordinator to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request looks for a leader. An election takes about a second.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two rounds over all coordinators.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The client disconnects from a coordinator that is silent for the sum of these two times.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection to the coordinators. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Leading(Arc<Group>);

#[derive(Debug)]
struct Group {
    addresses: Vec<String>,
    identity: TlsIdentity,
    /// The coordinator that responded last.
    current: Mutex<Option<(String, Channel)>>,
}

impl Leading {
    /// Connects when the first request is sent.
    pub fn lazy(addresses: Vec<String>, identity: TlsIdentity) -> Leading {
        Leading(Arc::new(Group { addresses, identity, current: Mutex::default() }))
    }

    /// Connects to the first coordinator that responds.
    pub async fn open(addresses: Vec<String>, identity: TlsIdentity) -> Result<Leading, Diagnostic> {
        let group = Group { addresses, identity, current: Mutex::default() };
        let mut tried = Vec::new();
        for address in &group.addresses {
            match group.connect(address).await {
                Ok(channel) => {
                    group.set_current(Some((address.clone(), channel)));
                    return Ok(Leading(Arc::new(group)));
                }
                Err(error) => tried.push(format!("{address}: {error}")),
            }
        }
        Err(Diagnostic::new(
            Code::NoCoordinator,
            format!("could not connect to a coordinator ({})", tried.join("; ")),
        )
        .with_hint("Check that \"pgleap serve\" is running, and that --coordinator has its address."))
    }
}

impl Group {
    async fn connect(&self, address: &str) -> Result<Channel, String> {
        let endpoint = tls::endpoint(address)
            .map_err(|e| format!("invalid address, expected host:port ({})", explain(&e)))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT);
        // The TLS handshake may hang, so limit it, too.
        let timed_out = |_| format!("no response within {} s", CONNECT_TIMEOUT.as_secs());
        let connecting = self.identity.connect(&endpoint, Role::Coordinator, "");
        timeout(CONNECT_TIMEOUT, connecting).await.map_err(timed_out)?.map_err(|e| explain(&e))
    }

    fn set_current(&self, with: Option<(String, Channel)>) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = with;
    }

    fn current(&self) -> Option<(String, Channel)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends the request until a coordinator that may answer it does, or [`LEADER_TIMEOUT`] ends.
    async fn send(&self, parts: http::request::Parts, body: Bytes) -> Result<http::Response<Body>, Status> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let (mut turn, mut hops) = (0, 0);
        let mut hint: Option<String> = None;
        loop {
            let next = match (hint.take(), self.current()) {
                (None, Some((address, channel))) => Ok((address, channel)),
                (hint, _) => {
                    // Try the addresses from the command line in turn, unless a coordinator has named the
                    // leader.
                    let turns = self.addresses.get(turn % self.addresses.len().max(1)).cloned();
                    turn += 1;
                    let address = hint.or(turns).unwrap_or_default();
                    let connected = self.connect(&address).await;
                    connected.map(|channel| (address.clone(), channel)).map_err(|e| format!("{address}: {e}"))
                }
            };
            let why = match next {
                Err(why) => why,
                Ok((address, channel)) => {
                    self.set_current(Some((address.clone(), channel.clone())));
                    let request =
                        http::Request::from_parts(parts.clone(), Body::new(Full::new(body.clone())));
                    let sent = tokio::select! {
                        sent = call(channel.clone(), request) => sent,
                        never = keep_checking(channel) => match never {},
                    };
                    match sent {
                        Err(error) => format!("{address}: {}", explain(&error)),
                        Ok(response) => match response.headers().get(LEADER_KEY) {
                            None => return Ok(response),
                            Some(_) if Instant::now() >= deadline => return Ok(response),
                            Some(leader) => {
                                let leader = leader.to_str().unwrap_or_default();
                                hint = (!leader.is_empty()).then(|| leader.to_owned());
                                hops += 1;
                                // Follow the first hint at once, then wait before the next one: two
                                // coordinators may name each other.
                                if hint.is_some() && hops % 2 == 1 {
                                    continue;
                                }
                                String::new()
                            }
                        },
                    }
                }
            };
            self.set_current(None);
            if Instant::now() >= deadline {
                let error =
                    Diagnostic::new(Code::CoordinatorBusy, format!("no coordinator is available: {why}"));
                return Err(error.into_status(tonic::Code::Unavailable));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn call(
    mut channel: Channel,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, tonic::transport::Error> {
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
    channel.call(request).await
}

/// A request that is queued just as its connection closes fails only when the channel notices that, which takes another
/// request. That moment is likely if the server rejects the certificate, because TLS 1.3 reports it after the handshake.
async fn keep_checking(channel: Channel) -> Infallible {
    loop {
        sleep(KEEPALIVE_INTERVAL).await;
        // No service has this path.
        let _ = timeout(CONNECT_TIMEOUT, call(channel.clone(), http::Request::new(Body::empty()))).await;
    }
}

impl Service<http::Request<Body>> for Leading {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let group = self.0.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            group.send(parts, body).await
        })
    }
}
