//! Logs calls that were rejected because of the caller's identity. A warning has the caller's name and address,
//! and appears at most once a minute for each caller and method. This module rejects no calls itself.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use pgleap_common::tls::Peer;
use tonic::codegen::{Service, http};
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic::{Code, Status};
use tower::Layer;

/// Time between two warnings about the same caller and method.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Number of callers and methods to remember. If there are more, the log forgets all of them and warns again.
const MAX_TRACKED_CALLERS: usize = 256;

/// Adds the warnings to a server's methods.
#[derive(Debug, Clone, Default)]
pub(super) struct RefusalLog(Arc<Mutex<HashMap<CallKey, LastWarning>>>);

/// Caller and method.
type CallKey = (String, String);
/// The time of the last warning, and the number of refusals since then.
type LastWarning = (Instant, u64);

impl RefusalLog {
    fn log(&self, who: &str, method: &str, status: &Status) {
        let mut warnings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (who.to_owned(), method.to_owned());
        let refused = match warnings.get_mut(&key) {
            Some((at, count)) if at.elapsed() < WARNING_INTERVAL => {
                *count += 1;
                return;
            }
            known => 1 + known.map_or(0, |(_, count)| *count),
        };
        if warnings.len() >= MAX_TRACKED_CALLERS {
            warnings.clear();
        }
        warnings.insert(key, (Instant::now(), 0));
        tracing::warn!(who, method, refused, why = status.message(), "rejected a caller");
    }
}

impl<S> Layer<S> for RefusalLog {
    type Service = Watched<S>;

    fn layer(&self, inner: S) -> Watched<S> {
        Watched { inner, log: self.clone() }
    }
}

/// A service whose refusals are logged.
#[derive(Debug, Clone)]
pub(super) struct Watched<S> {
    inner: S,
    log: RefusalLog,
}

/// Name and address of a caller.
fn who<B>(request: &http::Request<B>) -> String {
    let Some(info) = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>() else {
        return "an unknown caller".to_owned();
    };
    let certificates = info.peer_certs();
    let certificate = certificates.as_ref().and_then(|list| list.first());
    let name = match certificate.map(|der| Peer::from_der(der)) {
        Some(Ok(peer)) => peer.to_string(),
        Some(Err(_)) => "a certificate without a role".to_owned(),
        None => "a caller without a certificate".to_owned(),
    };
    let address = info.get_ref().remote_addr().map(|address| address.ip().to_string());
    format!("{name} at {}", address.unwrap_or_default())
}

impl<S, B, R> Service<http::Request<B>> for Watched<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let (who, method, log) = (who(&request), request.uri().path().to_owned(), self.log.clone());
        let call = self.inner.call(request);
        Box::pin(async move {
            let response = call.await?;
            // If a call was rejected before it started to stream, the status is in the headers.
            if let Some(status) = Status::from_header_map(response.headers())
                && matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
            {
                log.log(&who, &method, &status);
            }
            Ok(response)
        })
    }
}
