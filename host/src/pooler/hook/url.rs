//! Calls a hook that is an HTTP server: one POST for each event, over its own connection. It uses no TLS,
//! since the server is meant to be on this host.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode, Uri};
use pgleap_common::http::exchange;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio::net::TcpStream;

use super::Outcome;

/// The most bytes that the agent reads of a response.
const MAX_BODY_BYTES: usize = 64 * 1024;
/// The most characters of an error response that are quoted.
const MAX_QUOTED_CHARS: usize = 500;

/// Posts the message once.
pub(super) async fn send(address: &str, message: Vec<u8>, limit: Duration) -> Result<Outcome> {
    let response = tokio::time::timeout(limit, post(address, message)).await;
    response.map_err(|_| {
        StepError::unspecified(format!("{address} did not respond within {} ms", limit.as_millis()))
    })?
}

async fn post(address: &str, message: Vec<u8>) -> Result<Outcome> {
    let context = || format!("could not POST to {address}");
    let uri: Uri = address.parse().with_context(context)?;
    let authority =
        uri.authority().ok_or_else(|| StepError::unspecified(format!("URL {address} has no host")))?.clone();
    // An IPv6 address has brackets in a URL only.
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let stream =
        TcpStream::connect((host, authority.port_u16().unwrap_or(80))).await.with_context(context)?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::post(path)
        .header(HOST, authority.as_str().rsplit('@').next().unwrap_or_default())
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(message)))
        .with_context(context)?;
    let response = exchange(stream, request, MAX_BODY_BYTES).await;
    let (status, body) = response.map_err(|why| StepError::unspecified(format!("{}: {why}", context())))?;
    let text = String::from_utf8_lossy(&body).into_owned();
    match status {
        StatusCode::OK => Ok(Outcome::Done(text)),
        StatusCode::CONFLICT => Ok(Outcome::Busy(text)),
        other => {
            let excerpt: String = text.trim().chars().take(MAX_QUOTED_CHARS).collect();
            Err(StepError::unspecified(format!("{address} returned {other}: {excerpt}")))
        }
    }
}
