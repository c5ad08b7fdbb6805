//! Calls a hook that is an HTTP server: one POST for each event, over its own connection. It uses no TLS,
//! since the server is meant to be on this host.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode, Uri};
use pgleap_common::http::exchange;
use tokio::net::TcpStream;

use super::Answer;
use crate::error::{Result, StepError, WithContext};

/// The most bytes that the agent reads of an answer.
const BODY: usize = 64 * 1024;
/// The most characters of a refusal that the error contains.
const SAID: usize = 500;

/// Posts the message once.
///
/// # Errors
/// When the server does not answer in time, or answers with anything but 200 or 409.
pub(super) async fn send(address: &str, message: Vec<u8>, limit: Duration) -> Result<Answer> {
    let answered = tokio::time::timeout(limit, post(address, message)).await;
    answered.map_err(|_| {
        StepError::unspecified(format!("{address} did not answer within {} ms", limit.as_millis()))
    })?
}

async fn post(address: &str, message: Vec<u8>) -> Result<Answer> {
    let doing = || format!("POST {address}");
    let uri: Uri = address.parse().with_context(doing)?;
    let authority =
        uri.authority().ok_or_else(|| StepError::unspecified(format!("{address} names no host")))?.clone();
    // An IPv6 address has brackets in a URL only.
    let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
    let stream = TcpStream::connect((host, authority.port_u16().unwrap_or(80))).await.with_context(doing)?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::post(path)
        .header(HOST, authority.as_str().rsplit('@').next().unwrap_or_default())
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(message)))
        .with_context(doing)?;
    let answered = exchange(stream, request, BODY).await;
    let (status, body) = answered.map_err(|why| StepError::unspecified(format!("{}: {why}", doing())))?;
    let text = String::from_utf8_lossy(&body).into_owned();
    match status {
        StatusCode::OK => Ok(Answer::Done(text)),
        StatusCode::CONFLICT => Ok(Answer::Busy(text)),
        other => {
            let said: String = text.trim().chars().take(SAID).collect();
            Err(StepError::unspecified(format!("{address} answered {other}: {said}")))
        }
    }
}
