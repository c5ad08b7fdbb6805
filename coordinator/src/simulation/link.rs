//! Connects coordinators to agents: real gRPC clients and servers over a simulated connection. A request
//! stays in flight after its caller has gone, and may arrive much later. Its reply may be lost, and a stream
//! may break at any point.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use pgleap_proto::agent::agent_server::AgentServer;
use pgleap_proto::traffic::traffic_server::TrafficServer;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::Service;

use super::agent::AgentModel;
use super::network::transmit;
use super::sim::Shared;
use crate::driver::{Cause, Connect, IsClosed, Link};
use crate::testing::service::Services;

const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an idle stream is checked for a partition.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The connections of one incarnation of a coordinator.
pub(super) struct Network {
    sim: Shared,
    from: String,
    incarnation: u64,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the simulated network")
    }
}

impl Network {
    pub(super) fn new(sim: Shared, from: &str, incarnation: u64) -> Network {
        Network { sim, from: from.to_owned(), incarnation }
    }
}

#[tonic::async_trait]
impl Connect for Network {
    async fn connect(&self, host: &str, _address: &str) -> Result<(Link, IsClosed), Cause> {
        let (sim, from) = (&self.sim, &self.from);
        if !transmit(sim, from, host).await {
            tokio::time::sleep(CONNECT_TIMEOUT).await;
            return Err(Cause::Connection("timed out".to_owned()));
        }
        if sim.hosts[host].incarnation().is_none() {
            return Err(Cause::Connection("connection refused".to_owned()));
        }
        let wire =
            Wire { sim: sim.clone(), from: from.clone(), to: host.to_owned(), incarnation: self.incarnation };
        Ok((Link::new(wire), Box::new(|| false)))
    }
}

/// One connection.
#[derive(Clone)]
struct Wire {
    sim: Shared,
    from: String,
    to: String,
    incarnation: u64,
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

impl Service<Request<Body>> for Wire {
    type Response = Response<Body>;
    type Error = Status;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let (send, receive) = oneshot::channel();
        let wire = self.clone();
        tokio::spawn(async move {
            // An error means that the caller has gone.
            let _ = send.send(wire.deliver(request).await);
        });
        Box::pin(async move { receive.await.unwrap_or_else(|_| Err(broken("the connection is gone"))) })
    }
}

impl Wire {
    async fn deliver(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let Wire { sim, from, to, incarnation } = &self;
        let call = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        if !transmit(sim, from, to).await {
            tokio::time::sleep(KEEPALIVE_TIMEOUT).await;
            return Err(broken("keepalive timed out"));
        }
        let Some(agent) = AgentModel::at(sim, to) else { return Err(broken("connection refused")) };
        if call != "Observe" && call != "RouteReads" && call != "Hello" {
            sim.note(format_args!("{from} (incarnation {incarnation}) -> {to}: {call}"));
        }
        let path = request.uri().path().to_owned();
        let serving = agent.clone();
        // The agent's process serves the request, so its death ends the request.
        let served = agent.spawn(async move {
            if path.starts_with("/pgleap.traffic.") {
                TrafficServer::new(Services(serving)).call(request).await
            } else {
                AgentServer::new(Services(serving)).call(request).await
            }
        });
        let Some(Ok(response)) = served.await else { return Err(broken("connection reset by peer")) };
        if !transmit(sim, to, from).await {
            tokio::time::sleep(KEEPALIVE_TIMEOUT).await;
            return Err(broken("keepalive timed out"));
        }
        Ok(if call == "RunStep" { self.interruptible(response, agent) } else { response })
    }

    /// Forwards the stream of a step, and ends it on a partition or when the agent crashes.
    fn interruptible(self, response: Response<Body>, agent: AgentModel) -> Response<Body> {
        let (parts, body) = response.into_parts();
        let frames = stream::unfold(Some((self, body, agent)), |open| async move {
            let (wire, mut body, agent) = open?;
            loop {
                let frame = tokio::select! {
                    biased;
                    () = agent.died() => return Some((Err(reset()), None)),
                    frame = body.frame() => frame,
                    () = tokio::time::sleep(IDLE_CHECK_INTERVAL) => {
                        if wire.is_cut() {
                            return Some((Err(reset()), None));
                        }
                        continue;
                    }
                };
                if wire.is_cut() || wire.sim.fault(wire.sim.profile.loss) {
                    wire.sim.trace.count("streams cut");
                    tokio::time::sleep(KEEPALIVE_TIMEOUT).await;
                    return Some((Err(reset()), None));
                }
                wire.sim.awake(&wire.from).await;
                return match frame? {
                    Ok(frame) => Some((Ok(frame), Some((wire, body, agent)))),
                    Err(status) => Some((Err(status), None)),
                };
            }
        });
        Response::from_parts(parts, Body::new(StreamBody::new(Box::pin(frames))))
    }

    fn is_cut(&self) -> bool {
        let network = &self.sim.network;
        !network.passes(&self.to, &self.from) || !network.passes(&self.from, &self.to)
    }
}

/// The error of the transport for a broken connection.
fn broken(why: &str) -> Status {
    Status::unavailable(why.to_owned())
}

fn reset() -> Status {
    broken("connection reset by peer")
}
