//! The TCP sockets of this host, with their owners.

use std::net::{IpAddr, SocketAddr};

/// A connection, or a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// Its end on this host.
    pub local: SocketAddr,
    /// The port is 0 for a listener.
    pub remote: SocketAddr,
    /// The user that has created it.
    pub uid: u32,
}

/// Those in the network namespace of this process.
pub fn tcp() -> Vec<Socket> {
    let tables =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|file| std::fs::read_to_string(file).unwrap_or_default());
    tables.iter().flat_map(|table| table.lines()).filter_map(parse).collect()
}

/// The kernel prints addresses as 32-bit words in the host's byte order.
fn parse(line: &str) -> Option<Socket> {
    let end = |text: &str| {
        let (address, port) = text.split_once(':')?;
        let word = |at| u32::from_str_radix(address.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
        let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
        let address = <[u8; 4]>::try_from(&*bytes)
            .map(IpAddr::from)
            .or(<[u8; 16]>::try_from(&*bytes).map(IpAddr::from));
        Some(SocketAddr::new(address.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
    };
    let [_, local, remote, _, _, _, _, uid, ..] = Vec::from_iter(line.split_whitespace())[..] else {
        return None;
    };
    Some(Socket { local: end(local)?, remote: end(remote)?, uid: uid.parse().ok()? })
}

/// The connections that the user who listens on `port` has made to one of these ports.
pub fn opened_by_listener(all: &[Socket], port: u16, to: &[u16]) -> Vec<SocketAddr> {
    let listener = all.iter().find(|one| one.local.port() == port && one.remote.port() == 0);
    let own = all.iter().filter(|one| listener.is_some_and(|listener| listener.uid == one.uid));
    own.filter(|one| to.contains(&one.remote.port())).map(|one| one.local).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connections_belong_to_the_user_of_the_listener() {
        let [pooler, server] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
        let [port, to] = [&pooler, &server].map(|listener| listener.local_addr().unwrap().port());
        let mut all = tcp();
        let own = *all.iter().find(|one| one.local == client.local_addr().unwrap()).unwrap();
        assert_eq!(own.uid, nix::unistd::geteuid().as_raw());
        all.push(Socket { local: ([127, 0, 0, 1], 1).into(), uid: own.uid + 1, ..own });
        assert_eq!(opened_by_listener(&all, port, &[to]), [own.local]);
        assert_eq!(opened_by_listener(&all, 0, &[to]), []);
    }
}
