//! A small HTTP/1 server for health endpoints, metrics and the web page. None of its connections lives long.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::connection_limit::ConnectionLimit;
use crate::tls::BrowserTls;

/// Time limit for the head of each request on a connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection takes further requests, and then how long its last one may take.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(300);

/// Serves requests until it is cancelled. `what` names the server in the log.
pub async fn serve<R, F>(
    listener: TcpListener,
    tls: Option<Arc<BrowserTls>>,
    what: &'static str,
    limit: Arc<ConnectionLimit>,
    shutdown: CancellationToken,
    respond: R,
) where
    R: Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.cancelled() => return,
        };
        match accepted {
            Ok((stream, peer)) => {
                // Closes the connection at once, so that requests from other addresses get through.
                let Some(permit) = limit.try_acquire(peer.ip()) else { continue };
                let (respond, shutdown, tls) = (respond.clone(), shutdown.clone(), tls.clone());
                tokio::spawn(async move {
                    let _permit = permit;
                    let serving = async {
                        let Some(tls) = tls else { return connection(stream, what, respond).await };
                        if let Ok(Ok(stream)) = timeout(HEADER_TIMEOUT, tls.accept(stream)).await {
                            connection(stream, what, respond).await;
                        }
                    };
                    let _ = shutdown.run_until_cancelled(serving).await;
                });
            }
            Err(error) => {
                tracing::warn!(%error, server = what, "could not accept a connection");
                // There are no file descriptors left. Waits until other tasks have closed some.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn connection<R, F>(stream: impl AsyncRead + AsyncWrite + Unpin, what: &str, respond: R)
where
    R: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<Full<Bytes>>>,
{
    let service = service_fn(|request| {
        let response = respond(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let serving = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(16 * 1024)
        .serve_connection(TokioIo::new(stream), service);
    let mut serving = std::pin::pin!(serving);
    let mut served = timeout(CONNECTION_LIFETIME, &mut serving).await;
    if served.is_err() {
        serving.as_mut().graceful_shutdown();
        served = timeout(CONNECTION_LIFETIME, serving).await;
    }
    if let Ok(Err(error)) = served {
        tracing::debug!(%error, server = what, "connection closed");
    }
}
