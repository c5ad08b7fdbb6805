//! The health endpoints: plain HTTP/1, similar to Patroni's REST API. They accept only GET, HEAD and OPTIONS.
//! No request changes or queues anything.
//!
//! The paths are `/primary`, `/replica?lag=16MB&age=5s`, `/read-only`, `/health`, `/lag`, and `/`, which
//! equals `/primary`. If the agent watches several nodes, the path is `/NODE/…`, or HAProxy's
//! `http-check send-state` selects one by its port. `/metrics` is for
//! Prometheus.

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::{Method, Request, Response, StatusCode, header};
use pgleap_common::connection_limit::ConnectionLimit;
use pgleap_common::http_server;
use pgleap_common::metrics::Page;
use pgleap_proto::bounds::{MAX_HEALTH_CONNECTIONS, MAX_HEALTH_CONNECTIONS_OF_ONE};
use pgleap_system::clock::now_us;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::super::health::{HealthCheck, NodeView, evaluate};

/// Answers until it is cancelled.
pub async fn serve(
    listener: TcpListener,
    nodes: impl Fn() -> Vec<NodeView> + Clone + Send + Sync + 'static,
    metrics: impl Fn() -> Page + Clone + Send + Sync + 'static,
    ended: CancellationToken,
) {
    let limit = ConnectionLimit::new(MAX_HEALTH_CONNECTIONS, MAX_HEALTH_CONNECTIONS_OF_ONE);
    let respond = move |request: Request<Incoming>| {
        let nodes = nodes();
        // A node may have that name, and its health check comes first.
        let scrape = request.method() == Method::GET
            && request.uri().path() == "/metrics"
            && find(&nodes, "/metrics").is_err();
        std::future::ready(if scrape { metrics().response() } else { respond(nodes, &request) })
    };
    http_server::serve(listener, None, "health endpoints", limit, ended, respond).await;
}

fn respond<B>(mut nodes: Vec<NodeView>, request: &Request<B>) -> Response<Full<Bytes>> {
    if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method()) {
        return json_response(StatusCode::METHOD_NOT_ALLOWED, &json!({"reason": "use GET, HEAD or OPTIONS"}));
    }
    let state = request
        .headers()
        .get("x-haproxy-server-state")
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    if let Some(port) =
        state.split(';').find_map(|part| part.trim().strip_prefix("port=")?.parse::<u32>().ok())
        && find(&nodes, request.uri().path()).is_err()
    {
        nodes.retain(|monitored| monitored.port == port);
    }
    let (status, body) = match find(&nodes, request.uri().path()) {
        Ok((monitored, check)) => {
            match monitored.bounds.with_query(request.uri().query().unwrap_or_default()) {
                Ok(bounds) => {
                    let verdict = evaluate(check, monitored, bounds, now_us());
                    let passed =
                        if verdict.passed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
                    let mut response = json_response(passed, &verdict.body);
                    if let Some(fitness) = verdict.fitness {
                        response
                            .extensions_mut()
                            .insert(ReasonPhrase::from_static(fitness.phrase().as_bytes()));
                    }
                    return response;
                }
                Err(reason) => (StatusCode::BAD_REQUEST, json!({"reason": reason})),
            }
        }
        Err((status, reason)) => (status, json!({"reason": reason})),
    };
    json_response(status, &body)
}

fn json_response(status: StatusCode, body: &Value) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(format!("{body}\n"))));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    headers.insert(header::ALLOW, header::HeaderValue::from_static("GET, HEAD, OPTIONS"));
    response
}

/// The node and the check that a path stands for.
fn find<'k>(nodes: &'k [NodeView], path: &str) -> Result<(&'k NodeView, HealthCheck), (StatusCode, String)> {
    let path = path.trim_start_matches('/');
    let unknown = || {
        (
            StatusCode::NOT_FOUND,
            "unknown path: use /primary, /replica, /read-only, /health or /lag".to_owned(),
        )
    };
    let (node, check) = match path.split_once('/') {
        Some((node, check)) => (Some(node), check),
        // A path with only a node asks the same as "/".
        None if HealthCheck::of(path).is_none() && nodes.iter().any(|monitored| monitored.node == path) => {
            (Some(path), "")
        }
        None => (None, path),
    };
    let check = HealthCheck::of(check).ok_or_else(unknown)?;
    match (node, nodes) {
        (Some(node), _) => match nodes.iter().find(|monitored| monitored.node == node) {
            Some(monitored) => Ok((monitored, check)),
            None => Err((StatusCode::NOT_FOUND, format!("this agent does not monitor node \"{node}\""))),
        },
        (None, [monitored]) => Ok((monitored, check)),
        (None, []) => Err((StatusCode::SERVICE_UNAVAILABLE, "this agent monitors no node".to_owned())),
        (None, several) => {
            let names =
                several.iter().map(|monitored| monitored.node.as_str()).collect::<Vec<_>>().join(", ");
            Err((
                StatusCode::NOT_FOUND,
                format!("this agent monitors several nodes: use /NODE/replica with one of {names}"),
            ))
        }
    }
}
