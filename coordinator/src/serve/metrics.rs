//! Serves the metrics of a coordinator over plain HTTP, if it has an address for them.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, header};
use pgleap_common::connection_limit::ConnectionLimit;
use pgleap_common::http_server;
use pgleap_proto::bounds::{MAX_HEALTH_CONNECTIONS, MAX_HEALTH_CONNECTIONS_OF_ONE};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::Api;

/// Serves until it is cancelled.
pub(super) async fn serve(listener: TcpListener, api: Arc<Api>, ended: CancellationToken) {
    let limit = ConnectionLimit::new(MAX_HEALTH_CONNECTIONS, MAX_HEALTH_CONNECTIONS_OF_ONE);
    let respond = move |request: Request<Incoming>| {
        let api = api.clone();
        async move {
            match (request.method(), request.uri().path()) {
                (&Method::GET | &Method::HEAD, "/metrics") => api.metrics().await.response(),
                (&Method::GET | &Method::HEAD, _) => plain(StatusCode::NOT_FOUND, "the page is /metrics\n"),
                _ => plain(StatusCode::METHOD_NOT_ALLOWED, "GET or HEAD\n"),
            }
        }
    };
    http_server::serve(listener, None, "metrics", limit, ended, respond).await;
}

fn plain(status: StatusCode, text: &'static str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("text/plain"));
    response
}
