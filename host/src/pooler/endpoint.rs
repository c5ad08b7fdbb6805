//! The server to which a pooler's configuration points.

use std::path::Path;
use std::time::Duration;

use pgleap_proto::SOCKET;
use pgleap_proto::agent::Route;
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

/// PostgreSQL's port, for an entry that names none.
pub const DEFAULT_PORT: u32 = 5432;

/// Timeout for a response from a node's port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A primary, as entries of the configuration name it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// Address or name as in the fleet file. pgleap compares it as written and never resolves it. On the
    /// primary's own host, the loopback addresses and the socket also match.
    pub host: String,
    /// The primary's port.
    pub port: u32,
    /// Directory of the primary's unix socket, if the primary runs on the pooler's host.
    pub socket_dir: Option<String>,
    /// Other nodes that match too.
    pub others: Vec<Endpoint>,
}

impl Endpoint {
    /// A node, as a pooler on this host reaches it.
    pub fn of(config: &AgentConfig, node: &Node) -> Endpoint {
        let here = node.host == config.host && !node.is_remote() && Path::new(&node.socket_dir).is_absolute();
        let socket_dir = here.then(|| node.socket_dir.clone());
        Endpoint { host: node.address.clone(), port: node.port, socket_dir, others: Vec::new() }
    }

    /// Whether `host` and `port` reach this primary. Without a host, PgBouncer uses the directory of its own
    /// socket.
    pub fn is_at(&self, host: Option<&str>, port: u32, own_socket_dir: &str) -> bool {
        self.each().any(|one| one.is_itself_at(host, port, own_socket_dir))
    }

    /// This node and the others.
    pub fn each(&self) -> impl Iterator<Item = &Endpoint> {
        std::iter::once(self).chain(&self.others)
    }

    /// As [`Endpoint::is_at`], without the others.
    pub fn is_itself_at(&self, host: Option<&str>, port: u32, own_socket_dir: &str) -> bool {
        let host = host.filter(|host| !host.is_empty()).unwrap_or(own_socket_dir);
        let is_here = |own: &str| is_loopback(host) || same_directory(own, host);
        self.port == port && (self.host == host || self.socket_dir.as_deref().is_some_and(is_here))
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.parse::<std::net::IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// `/var/run` leads to `/run` wherever systemd runs.
fn same_directory(one: &str, other: &str) -> bool {
    let plain = |path: &str| path.strip_prefix("/var/run").unwrap_or(path).trim_end_matches('/').to_owned();
    let run = |path: &str| path.strip_prefix("/run").map_or_else(|| plain(path), plain);
    one.starts_with('/') && other.starts_with('/') && run(one) == run(other)
}

/// Returns why a node's port is unreachable from this host. A refused connection counts as reachable: the
/// node may not be running yet.
pub async fn unreachable(node: &Node) -> Option<String> {
    let place = format!("{}:{}", node.address, node.port);
    let why = match timeout(CONNECT_TIMEOUT, TcpStream::connect(&place)).await {
        Ok(Ok(_)) => return None,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {} s", CONNECT_TIMEOUT.as_secs()),
    };
    Some(format!("{place}, to which its entries will point, is unreachable from that host: {why}"))
}

/// Checks that PostgreSQL responds at a node's address. An SSLRequest is the only request that it answers
/// without a login. A proxy that knows no primary closes the connection.
pub async fn probe(node: &Node) -> Result<()> {
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
    let port = u16::try_from(node.port).unwrap_or_default();
    let request = async {
        let mut stream = TcpStream::connect((node.address.as_str(), port)).await?;
        stream.write_all(&SSL_REQUEST).await?;
        stream.read_u8().await
    };
    let error = match timeout(CONNECT_TIMEOUT, request).await {
        Ok(Ok(b'S' | b'N')) => return Ok(()),
        Ok(Ok(_)) => StepError::unspecified("the server does not use the PostgreSQL protocol"),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            StepError::unspecified("the connection was closed immediately")
                .with_hint("If this address is a proxy, check that it has found a primary.")
        }
        Ok(Err(error)) => StepError::from_error(&error),
        Err(_) => StepError::unspecified(format!("no response within {} s", CONNECT_TIMEOUT.as_secs())),
    };
    Err(error.with_code(Code::PoolerNotStaged).context(format!(
        "could not reach PostgreSQL at {}:{port}, to which its entries will point",
        node.address
    )))
}

/// The route from this host to a node that a configuration names by `host`. An empty name or a directory
/// means its Unix socket.
pub async fn route(config: &AgentConfig, node: &Node, host: &str, endpoint: bool) -> Route {
    let address = if host.is_empty() || host.starts_with('/') {
        SOCKET.to_owned()
    } else {
        timeout(CONNECT_TIMEOUT, own_address_toward(host)).await.ok().flatten().unwrap_or_default()
    };
    Route {
        host: host.to_owned(),
        address,
        same_host: node.host == config.host && !node.is_remote(),
        endpoint,
    }
}

/// Looks up the kernel's route. Connecting a UDP socket sends nothing.
async fn own_address_toward(host: &str) -> Option<String> {
    let mut found = lookup_host((host, 5432)).await.ok()?;
    let there = found.next()?;
    // It is unknown which address family the pooler uses.
    if found.any(|other| other.is_ipv4() != there.is_ipv4()) {
        return None;
    }
    let socket = UdpSocket::bind(if there.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await.ok()?;
    socket.connect(there).await.ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_primary_is_also_matched_by_loopback_and_socket() {
        let remote = Endpoint { host: "10.0.0.1".into(), port: 5432, ..Endpoint::default() };
        let local = Endpoint { socket_dir: Some("/run/postgresql".into()), ..remote.clone() };
        let own = "/run/pgbouncer";
        for host in ["10.0.0.1", "localhost", "127.0.0.1", "::1", "/var/run/postgresql/", "/run/postgresql"] {
            assert!(local.is_at(Some(host), 5432, own), "{host}");
            assert_eq!(remote.is_at(Some(host), 5432, own), host == "10.0.0.1", "{host}");
            assert!(!local.is_at(Some(host), 5433, own), "{host}");
        }
        for host in ["10.0.0.9", "/tmp", "/srv/run/postgresql", "runpostgresql"] {
            assert!(!local.is_at(Some(host), 5432, own), "{host}");
        }
        assert!(!local.is_at(None, 5432, own) && local.is_at(None, 5432, "/var/run/postgresql"));
    }
}
