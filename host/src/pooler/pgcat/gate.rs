//! A gate: accepts connections from a pooler on this host, and holds them until it knows the server to
//! forward them to.

use std::net::Ipv4Addr;
use std::time::Duration;

use pgleap_system::error::{Result, WithContext};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::sleep;

/// How long an open gate accepts new connections: clients that waited for a server may still request one.
const OPEN_DURATION: Duration = Duration::from_secs(60);

/// Host and port to which the gate forwards; `None` while it is shut.
type Target = Option<(String, u16)>;

/// A gate that is shut. Dropping it closes all connections that wait.
#[derive(Debug)]
pub struct Gate {
    port: u16,
    target: watch::Sender<Target>,
}

impl Gate {
    /// Listens on this port, or on any free one for 0.
    pub async fn shut(port: u16) -> Result<Gate> {
        let context = || format!("could not listen on port {port} for pooler connections");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.with_context(context)?;
        let port = listener.local_addr().with_context(context)?.port();
        let (target, targets) = watch::channel(None);
        tokio::spawn(serve(listener, targets));
        Ok(Gate { port, target })
    }

    /// Its port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Forwards all waiting and new connections to this server, until either end closes them.
    pub fn open(self, host: String, port: u16) {
        self.target.send_replace(Some((host, port)));
        tokio::spawn(async move {
            sleep(OPEN_DURATION).await;
            drop(self);
        });
    }
}

async fn serve(listener: TcpListener, mut targets: watch::Receiver<Target>) {
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => drop(tokio::spawn(forward(client, targets.clone()))),
                Err(error) => {
                    tracing::warn!(%error, "could not accept a pooler connection");
                    sleep(Duration::from_millis(10)).await;
                }
            },
            // The gate is gone.
            () = closed(&mut targets) => return,
        }
    }
}

async fn closed(targets: &mut watch::Receiver<Target>) {
    while targets.changed().await.is_ok() {}
}

async fn forward(mut client: TcpStream, mut targets: watch::Receiver<Target>) {
    let Ok(target) = targets.wait_for(Option::is_some).await.map(|target| target.clone()) else { return };
    let Some((host, port)) = target else { return };
    drop(targets);
    match TcpStream::connect((host.as_str(), port)).await {
        Ok(mut server) => {
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            // Either end may close the connection at any time.
            let _ = copy_bidirectional(&mut client, &mut server).await;
        }
        // The pooler sees its connection closed, and tries again.
        Err(error) => tracing::warn!(%error, host, port, "could not forward a pooler connection"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn waiting_connections_are_forwarded_when_the_gate_opens() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let gate = Gate::shut(0).await.unwrap();
        let port = gate.port();
        assert!(Gate::shut(port).await.is_err());
        let mut client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        client.write_all(b"hello").await.unwrap();
        gate.open("127.0.0.1".into(), server.local_addr().unwrap().port());
        let (mut served, _) = server.accept().await.unwrap();
        let mut buffer = [0; 5];
        served.read_exact(&mut buffer).await.unwrap();
        served.write_all(&buffer).await.unwrap();
        client.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"hello");

        // Dropping the gate closes the waiting connections.
        let gate = Gate::shut(0).await.unwrap();
        let mut client = TcpStream::connect(("127.0.0.1", gate.port())).await.unwrap();
        drop(gate);
        assert_eq!(client.read(&mut buffer).await.unwrap_or(0), 0);
    }
}
