//! Accepts connections: mutual TLS with the current certificate. The number of connections is limited, and
//! so is the time to present a certificate. Refused connections are counted, with a warning at most once a
//! minute.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use pgleap_proto::Code;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use super::TlsIdentity;
use crate::connection_limit::{ConnectionLimit, ConnectionPermit};
use pgleap_proto::bounds;

/// Shortest time between two warnings about refused connections.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait after an error that no peer caused, such as a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Connections whose peers have presented their certificate.
pub type Incoming = ReceiverStream<io::Result<Connection>>;

impl TlsIdentity {
    /// Accepts connections until the stream is dropped. Call it inside the runtime that will serve them.
    pub fn incoming(&self, listener: TcpListener) -> Incoming {
        let (accepted, incoming) = mpsc::channel(16);
        tokio::spawn(accept(self.clone(), listener, accepted));
        ReceiverStream::new(incoming)
    }
}

/// A connection of a certificate holder.
#[derive(Debug)]
pub struct Connection {
    tls: TlsStream<TcpStream>,
    _permit: ConnectionPermit,
}

impl Connected for Connection {
    type ConnectInfo = <TlsStream<TcpStream> as Connected>::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.tls.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tls).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}

async fn accept(
    identity: TlsIdentity,
    listener: TcpListener,
    accepted: mpsc::Sender<io::Result<Connection>>,
) {
    let handshakes = ConnectionLimit::new(bounds::MAX_HANDSHAKES, bounds::MAX_HANDSHAKES_OF_ONE);
    let connections = ConnectionLimit::new(bounds::MAX_CONNECTIONS, bounds::MAX_CONNECTIONS_OF_ONE);
    let refusals = Arc::new(Refusals::default());
    loop {
        let next = tokio::select! {
            // The server has ended.
            () = accepted.closed() => return,
            next = listener.accept() => next,
        };
        let (tcp, peer) = match next {
            Ok(next) => next,
            Err(error) => {
                refusals.record(None, &format!("could not accept a connection: {error}"));
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let Some(waiting) = handshakes.try_acquire(peer.ip()) else {
            refusals.record(Some(peer), "too many connections without a certificate");
            continue;
        };
        let (identity, connections) = (identity.clone(), connections.clone());
        let (refusals, accepted) = (refusals.clone(), accepted.clone());
        tokio::spawn(async move {
            match handshake(&identity, tcp, peer, &connections).await {
                // An error means that the server has ended; the connection is then closed.
                Ok(connection) => drop(accepted.send(Ok(connection)).await),
                Err(why) => refusals.record(Some(peer), &why),
            }
            drop(waiting);
        });
    }
}

async fn handshake(
    identity: &TlsIdentity,
    tcp: TcpStream,
    peer: SocketAddr,
    connections: &Arc<ConnectionLimit>,
) -> Result<Connection, String> {
    tcp.set_nodelay(true).map_err(|e| e.to_string())?;
    let acceptor = TlsAcceptor::from(identity.current().server.clone());
    let result = tokio::time::timeout(bounds::HANDSHAKE, acceptor.accept(tcp)).await;
    let timed_out = |_| format!("no certificate within {} s", bounds::HANDSHAKE.as_secs());
    let tls = result.map_err(timed_out)?.map_err(|e| format!("TLS handshake failed: {e}"))?;
    let permit = connections.try_acquire(peer.ip()).ok_or("too many connections")?;
    Ok(Connection { tls, _permit: permit })
}

/// Refused connections that no warning has mentioned yet.
#[derive(Debug, Default)]
struct Refusals(Mutex<(u64, Option<Instant>)>);

impl Refusals {
    /// Warns about this connection and those refused since the last warning, or only counts it.
    fn record(&self, peer: Option<SocketAddr>, why: &str) {
        let mut refusals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (count, last_warning) = &mut *refusals;
        *count += 1;
        if last_warning.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            let peer = peer.map(|peer| peer.to_string()).unwrap_or_default();
            let code = Code::ConnectionsRefused;
            tracing::warn!(%code, peer, why, refused = *count, "connections were refused; this is the latest");
            (*count, *last_warning) = (0, Some(Instant::now()));
        }
    }
}
