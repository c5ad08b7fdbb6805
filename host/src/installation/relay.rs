//! Passes the agent's commands to HAProxy's runtime socket. That socket could redirect any service of the host, so the
//! agent's user does not get it. The relay accepts only the commands that move this cluster's servers between their two ports.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use pgleap_system::installation::Installation;

const TIMEOUT: Duration = Duration::from_secs(2);
/// HAProxy's default buffer.
const MAX_LINE_BYTES: u64 = 16 * 1024;

/// Serves one line for each connection, until the process is stopped.
pub fn serve(listener: &UnixListener, installation: &Installation) -> io::Result<()> {
    let Some(haproxy) = &installation.haproxy else { return Ok(()) };
    let allowed = super::haproxy::commands(installation);
    for client in listener.incoming() {
        let mut client = client?;
        if let Err(error) = pass(&mut client, &haproxy.socket, &allowed) {
            let _ =
                writeln!(client, "could not pass the command to \"{}\": {error}", haproxy.socket.display());
        }
    }
    Ok(())
}

fn pass(client: &mut UnixStream, socket: &Path, allowed: &BTreeSet<String>) -> io::Result<()> {
    let limit = |stream: &UnixStream| {
        stream.set_read_timeout(Some(TIMEOUT)).and(stream.set_write_timeout(Some(TIMEOUT)))
    };
    limit(client)?;
    let mut line = String::new();
    BufReader::new(client.take(MAX_LINE_BYTES)).read_line(&mut line)?;
    let line = line.trim_end_matches('\n');
    if !line.split("; ").all(|command| allowed.contains(command)) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut haproxy = UnixStream::connect(socket)?;
    limit(&haproxy)?;
    haproxy.write_all(format!("{line}\n").as_bytes())?;
    io::copy(&mut haproxy, client).map(drop)
}

#[cfg(test)]
mod tests {
    use pgleap_system::installation::{Backend, Haproxy, Server, Serves};

    use super::super::services::tests::member;
    use super::*;

    #[test]
    fn only_the_clusters_two_ports_can_be_set() {
        let server = Server { name: "s".into(), address: [10, 0, 0, 1].into(), host: "a".into() };
        let backends =
            vec![Backend { name: "b".into(), is_direct: true, serves: Serves::Any, servers: vec![server] }];
        let haproxy = Some(Haproxy { socket: "/missing".into(), relay: String::new(), uid: None, backends });
        let installation =
            Installation { members: vec![member("a", true)], haproxy, ..Installation::default() };
        let outcome = |line: &str| {
            let (mut agent, mut client) = UnixStream::pair().unwrap();
            writeln!(agent, "{line}").unwrap();
            let allowed = super::super::haproxy::commands(&installation);
            pass(&mut client, "/missing".as_ref(), &allowed).unwrap_err().kind()
        };
        assert_eq!(
            outcome("show servers state b; set server b/s addr 10.0.0.1 port 5433"),
            io::ErrorKind::NotFound
        );
        for line in [
            "set server b/s addr 10.0.0.2 port 5433",
            "set server b/s addr 10.0.0.1 port 22",
            "show servers state b;show env",
            "show servers state b; shutdown frontend web",
            "",
        ] {
            assert_eq!(outcome(line), io::ErrorKind::PermissionDenied, "{line}");
        }
    }
}
