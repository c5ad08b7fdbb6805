//! The protocol number, which keeps daemons of different releases apart.
//!
//! Every call names the caller's release in its `user-agent`, and each server's [`Gate`] refuses another number.
//! A caller also [`greet`]s each new connection, because a daemon without a gate would run any call.

use std::fmt;
use std::future::{Future, poll_fn, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use pgleap_proto::{Code, Diagnostic};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_TYPE, USER_AGENT};
use tonic::codegen::http::{HeaderMap, Request, Response, Uri};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tower_layer::Layer;
use tower_service::Service;

/// Increase it with every change of the messages between daemons, or of their meaning.
pub const PROTOCOL: u32 = 9;

/// The path of [`greet`]. The gate answers it.
const GREETING: &str = "/pgleap.Protocol/Greet";

/// The calls of every release. The command line's services only grow. `Leadership` never changes, because it ends
/// pauses and answers the health checks of load balancers while releases are mixed.
const OPEN_PATHS: [&str; 4] = [
    "/pgleap.fleet.v1.Fleet/",
    "/pgleap.fleet.v1.Web/",
    "/pgleap.raft.v1.Members/",
    "/pgleap.agent.v1.Peer/Leadership",
];

/// What a daemon runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    /// As `--version` prints it, without the commit.
    pub version: String,
    /// Its [`PROTOCOL`].
    pub protocol: u32,
}

impl Release {
    /// The release of this program.
    pub fn current() -> Release {
        Release { version: env!("CARGO_PKG_VERSION").to_owned(), protocol: PROTOCOL }
    }

    /// The `user-agent` of its calls.
    pub fn user_agent(&self) -> String {
        format!("pgleap/{} protocol/{}", self.version, self.protocol)
    }

    fn of_caller(headers: &HeaderMap) -> Option<Release> {
        let mut products = headers.get(USER_AGENT)?.to_str().ok()?.split(' ');
        let version = products.next()?.strip_prefix("pgleap/")?.to_owned();
        let protocol = products.next()?.strip_prefix("protocol/")?.parse().ok()?;
        Some(Release { version, protocol })
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pgleap {} (protocol {})", self.version, self.protocol)
    }
}

/// How a mismatch names a daemon that does not state its release.
const UNKNOWN_RELEASE: &str = "an earlier release";

/// The name of an agent in a mismatch.
pub fn agent_of(host: &str) -> String {
    format!("the agent of host {host}")
}

/// The name of a coordinator in a mismatch.
pub fn coordinator_at(address: &str) -> String {
    format!("the coordinator at {address}")
}

fn mismatch(daemon: &str, its_release: &str, callers_release: &str) -> Diagnostic {
    Diagnostic::new(
        Code::AgentTooOld,
        format!("{daemon} runs {its_release}, but is called by {callers_release}"),
    )
    .with_detail("PostgreSQL keeps replicating. Operations wait, and no switchover or rollback can run.")
    .with_hint("Update all coordinators and agents to one release.")
}

/// Why a new connection cannot be used.
#[derive(Debug)]
pub enum Refusal {
    /// The daemon has another protocol number.
    Mismatch(Diagnostic),
    /// The daemon has none.
    Unnumbered,
    /// The connection has failed.
    Failed(Status),
}

impl Refusal {
    /// The error for a daemon without a protocol number, whose version may be known.
    pub fn of_unnumbered(daemon: &str, version: Option<&str>) -> Diagnostic {
        let release = version.map_or(UNKNOWN_RELEASE.to_owned(), |version| format!("pgleap {version}"));
        mismatch(daemon, &release, &Release::current().to_string())
    }
}

/// Asks whether the daemon behind a new connection has this program's protocol number.
pub async fn greet<S>(connection: &mut S) -> Result<(), Refusal>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: std::error::Error + Send + Sync + 'static,
{
    let failed = |error| Refusal::Failed(Status::from_error(Box::new(error)));
    let mut request = Request::new(Body::empty());
    *request.method_mut() = tonic::codegen::http::Method::POST;
    *request.uri_mut() = Uri::from_static(GREETING);
    request.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    poll_fn(|context| connection.poll_ready(context)).await.map_err(failed)?;
    let response = connection.call(request).await.map_err(failed)?;
    let status = Status::from_header_map(response.headers())
        .unwrap_or_else(|| Status::unknown("the response to the greeting has no status"));
    match (status.code(), Diagnostic::from_status(&status)) {
        (tonic::Code::Ok, _) => Ok(()),
        (tonic::Code::Unimplemented, _) => Err(Refusal::Unnumbered),
        (_, Some(mismatch)) => Err(Refusal::Mismatch(mismatch)),
        (_, None) => Err(Refusal::Failed(status)),
    }
}

/// The layer of a server that refuses daemons with another protocol number.
#[derive(Debug, Clone)]
pub struct Gate {
    daemon: String,
    release: Release,
}

impl Gate {
    /// For the daemon with this name, from [`agent_of`] or [`coordinator_at`].
    pub fn new(daemon: String, release: Release) -> Gate {
        Gate { daemon, release }
    }

    /// The status with which the gate itself answers a call. None: the service answers.
    fn answer(&self, path: &str, headers: &HeaderMap) -> Option<Status> {
        if OPEN_PATHS.iter().any(|open| path.starts_with(open)) {
            return None;
        }
        let caller = match Release::of_caller(headers) {
            Some(caller) if caller.protocol == self.release.protocol => {
                return (path == GREETING).then(|| Status::ok(""));
            }
            Some(caller) => caller.to_string(),
            None => UNKNOWN_RELEASE.to_owned(),
        };
        // With this status, every release waits as for an unreachable daemon.
        Some(mismatch(&self.daemon, &self.release.to_string(), &caller).into_status(tonic::Code::Unavailable))
    }
}

impl<S> Layer<S> for Gate {
    type Service = Gated<S>;

    fn layer(&self, inner: S) -> Gated<S> {
        Gated { gate: self.clone(), inner }
    }
}

/// A service behind a [`Gate`].
#[derive(Debug, Clone)]
pub struct Gated<S> {
    gate: Gate,
    inner: S,
}

impl<S> Service<Request<Body>> for Gated<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Send + 'static, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.gate.answer(request.uri().path(), request.headers()) {
            Some(status) => Box::pin(ready(Ok(status.into_http()))),
            None => Box::pin(self.inner.call(request)),
        }
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::peer_server;
    use pgleap_proto::fleet::{fleet_server, web_server};
    use pgleap_proto::raft::{members_server, raft_server};

    use super::*;

    fn answer(service: &str, method: &str, user_agent: &str) -> Option<Status> {
        let gate = Gate::new(agent_of("db1"), Release { version: "0.6.0".into(), protocol: 2 });
        let headers = HeaderMap::from_iter([(USER_AGENT, user_agent.parse().unwrap())]);
        gate.answer(&format!("/{service}/{method}"), &headers)
    }

    #[test]
    fn another_number_is_refused_with_host_and_both_releases() {
        for (user_agent, caller) in [
            ("pgleap/0.5.0 protocol/1 tonic/0.14", "pgleap 0.5.0 (protocol 1)"),
            ("pgleap/0.7.0 protocol/3", "pgleap 0.7.0 (protocol 3)"),
            ("tonic/0.14", "an earlier release"),
        ] {
            for service in [peer_server::SERVICE_NAME, raft_server::SERVICE_NAME] {
                let status = answer(service, "Any", user_agent).unwrap();
                assert_eq!(status.code(), tonic::Code::Unavailable);
                let error = Diagnostic::from_status(&status).unwrap();
                assert!(error.is(Code::AgentTooOld));
                let expected = format!(
                    "the agent of host db1 runs pgleap 0.6.0 (protocol 2), but is called by {caller}"
                );
                assert_eq!(error.message, expected);
            }
        }
    }

    #[test]
    fn same_number_passes_whatever_the_version() {
        let user_agent = Release { version: "0.6.1".into(), protocol: 2 }.user_agent();
        assert!(answer(peer_server::SERVICE_NAME, "HashRows", &user_agent).is_none());
        assert_eq!(answer("pgleap.Protocol", "Greet", &user_agent).unwrap().code(), tonic::Code::Ok);
    }

    #[test]
    fn command_line_and_leadership_pass_with_any_release() {
        for service in [fleet_server::SERVICE_NAME, web_server::SERVICE_NAME, members_server::SERVICE_NAME] {
            assert!(answer(service, "Any", "tonic/0.14").is_none(), "{service}");
        }
        assert!(answer(peer_server::SERVICE_NAME, "Leadership", "tonic/0.14").is_none());
    }
}
