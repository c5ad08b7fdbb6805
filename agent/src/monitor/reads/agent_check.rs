//! Serves HAProxy's `agent-check`: one line for each connection, from the same check as `/replica`.
//!
//! | node | line |
//! | --- | --- |
//! | within its bounds | `up 100%` |
//! | runs, but is behind or of unknown lag | `up 0%`: its sessions continue, and it gets no new ones |
//! | does not run, or may not run | `down` |
//!
//! The response never contains HAProxy's word `drain`. Only `ready` would revoke it, and `ready` would also
//! revoke an operator's order. If a host has several watched nodes, HAProxy needs `agent-send "NODE
//! "`. These weights are percentages of the configured weight. So a server whose weight pgleap's balancer
//! sets should have HTTP checks instead: otherwise each of the two would undo the other.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use pgleap_common::connection_limit::ConnectionLimit;
use pgleap_proto::bounds::{MAX_AGENT_CHECKS, MAX_AGENT_CHECKS_OF_ONE};
use pgleap_system::clock::now_us;

use super::super::health::{HealthCheck, Verdict, evaluate};
use super::super::nodes::NodeMonitors;

/// Time limit of the whole exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes to read of a node's name.
const MAX_NAME_BYTES: u64 = 256;

/// Answers until it is cancelled.
pub async fn serve(listener: TcpListener, monitors: Arc<NodeMonitors>, ended: CancellationToken) {
    // Without a response, HAProxy leaves a server as it was before the agent's restart.
    ended.run_until_cancelled(monitors.until_sampled()).await;
    let limit = ConnectionLimit::new(MAX_AGENT_CHECKS, MAX_AGENT_CHECKS_OF_ONE);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = ended.cancelled() => return,
        };
        let Ok((stream, peer)) = accepted else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let Some(permit) = limit.try_acquire(peer.ip()) else { continue };
        let monitors = monitors.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, respond(stream, &monitors)).await;
        });
    }
}

async fn respond(mut stream: TcpStream, monitors: &NodeMonitors) -> std::io::Result<()> {
    let nodes = monitors.views();
    let monitored = match nodes.as_slice() {
        [] => None,
        [only] => Some(only),
        several => {
            // HAProxy may send no name. The response then is `down`, because no node has an empty name.
            let name = tokio::time::timeout(EXCHANGE_TIMEOUT / 2, line(&mut stream))
                .await
                .unwrap_or(Ok(String::new()))?;
            several.iter().find(|monitored| monitored.node == name.trim())
        }
    };
    let response = monitored.map_or("down\n", |monitored| {
        word(&evaluate(HealthCheck::Replica, monitored, monitored.bounds, now_us()))
    });
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// The first line that HAProxy sends.
async fn line(stream: &mut TcpStream) -> std::io::Result<String> {
    let mut read = Vec::new();
    let mut limited = stream.take(MAX_NAME_BYTES);
    while !read.contains(&b'\n') && limited.read_buf(&mut read).await? > 0 {}
    Ok(String::from_utf8_lossy(&read).lines().next().unwrap_or_default().to_owned())
}

fn word(verdict: &Verdict) -> &'static str {
    match (verdict.passed, verdict.alive) {
        (true, _) => "up 100%\n",
        (false, true) => "up 0%\n",
        (false, false) => "down\n",
    }
}
