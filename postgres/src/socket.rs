//! The byte stream to a node: its Unix socket, or TCP with verified TLS.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use pgleap_proto::node::Conninfo;
use postgres_protocol::message::frontend;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::libpq::{Parameters, tls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failover behind an endpoint, the former host may not even reset its connections.
const KEEPALIVE: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;

pub(crate) type Socket = Either<UnixStream, Box<TlsStream<TcpStream>>>;

/// Where a server listens.
#[derive(Debug, Clone)]
pub(crate) enum Endpoint {
    Local(PathBuf),
    Remote(Box<Conninfo>),
}

impl Endpoint {
    pub async fn connect(&self) -> io::Result<Socket> {
        let connect = async {
            match self {
                Endpoint::Local(path) => UnixStream::connect(path).await.map(Either::Left),
                Endpoint::Remote(login) => Ok(Either::Right(Box::new(Box::pin(with_tls(login)).await?))),
            }
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connect).await?
    }
}

async fn with_tls(login: &Conninfo) -> io::Result<TlsStream<TcpStream>> {
    let (_, config) = tls::of(&Parameters::of(login)).map_err(|error| io::Error::other(error.to_string()))?;
    let name = ServerName::try_from(login.host.clone()).map_err(io::Error::other)?;
    let port = u16::try_from(login.port).map_err(io::Error::other)?;
    let mut socket = TcpStream::connect((login.host.as_str(), port)).await?;
    socket.set_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE).with_retries(KEEPALIVE_PROBES);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    // Keepalives are not sent while data is unacknowledged.
    SockRef::from(&socket).set_tcp_user_timeout(Some(KEEPALIVE * (1 + KEEPALIVE_PROBES)))?;
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    socket.write_all(&request).await?;
    if socket.read_u8().await? != b'S' {
        return Err(io::Error::other("the server does not support TLS"));
    }
    TlsConnector::from(Arc::new(config)).connect(name, socket).await
}

/// Writes all bytes, including those that TLS would buffer.
pub(crate) async fn send(socket: &mut Socket, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}
