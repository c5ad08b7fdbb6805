//! One HTTP/2 connection for the calls to one server. tonic's `Channel` keeps a second queue for each
//! connection and reconnects automatically. A coordinator can have a thousand connections to agents, and
//! reconnects only on demand.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{HeaderValue, USER_AGENT};
use tonic::codegen::http::uri::{Authority, Scheme, Uri};
use tonic::codegen::http::{Request, Response};
use tower_service::Service;

use super::{Role, TlsIdentity, server_name};
use crate::protocol::Release;
use pgleap_proto::bounds;

/// A connection to one server.
#[derive(Debug, Clone)]
pub struct Link {
    requests: SendRequest<Body>,
    authority: Authority,
    user_agent: HeaderValue,
}

/// How often an idle connection is probed, and the timeout of a probe.
#[derive(Debug, Clone, Copy)]
pub struct KeepAlive {
    /// Time between two probes.
    pub interval: Duration,
    /// Timeout of a probe, after which the connection is closed.
    pub timeout: Duration,
}

impl TlsIdentity {
    /// Connects to the `host:port` of a server, as [`TlsIdentity::connect`] does.
    pub async fn link(
        &self,
        address: &str,
        role: Role,
        name: &str,
        keep_alive: KeepAlive,
    ) -> std::io::Result<Link> {
        let origin = format!("https://{address}").parse::<Uri>().map_err(std::io::Error::other)?;
        let name = server_name(role, name).unwrap_or_default();
        let stream = super::client::dial(self, name, &origin).await?;
        let mut http2 = Builder::new(TokioExecutor::new());
        http2
            .timer(TokioTimer::new())
            .max_header_list_size(bounds::MAX_ANSWER_HEADER_BYTES)
            .keep_alive_interval(keep_alive.interval)
            .keep_alive_timeout(keep_alive.timeout)
            .keep_alive_while_idle(true);
        let (requests, connection) =
            http2.handshake(TokioIo::new(stream)).await.map_err(std::io::Error::other)?;
        // Ends when the connection is closed, or when the last clone of `requests` is gone. Every request that
        // was open then gets the error.
        tokio::spawn(async move { drop(connection.await) });
        let authority =
            origin.authority().cloned().ok_or_else(|| std::io::Error::other("the address has no host"))?;
        let user_agent = Release::current().user_agent().parse().map_err(std::io::Error::other)?;
        Ok(Link { requests, authority, user_agent })
    }
}

impl Link {
    /// Whether the connection is closed. It never opens again.
    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        // On a closed connection, the request fails with the reason.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (mut head, body) = request.into_parts();
        head.headers.insert(USER_AGENT, self.user_agent.clone());
        // Clients name the path only.
        let mut uri = head.uri.into_parts();
        (uri.scheme, uri.authority) = (Some(Scheme::HTTPS), Some(self.authority.clone()));
        head.uri = match Uri::from_parts(uri) {
            Ok(uri) => uri,
            Err(error) => return Box::pin(async move { Err(Status::internal(error.to_string())) }),
        };
        let response = self.requests.send_request(Request::from_parts(head, body));
        Box::pin(async move {
            let response = response.await.map_err(|error| {
                if error.is_canceled() || error.is_closed() {
                    return Status::unavailable("the connection was closed");
                }
                Status::from_error(Box::new(error))
            });
            Ok(response?.map(Body::new))
        })
    }
}
