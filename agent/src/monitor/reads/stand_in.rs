//! Keeps the health endpoints responding while the agent restarts. Otherwise a load balancer would take the node for
//! down, and might close its sessions.
//!
//! Before systemd stops the agent, it starts a stand-in process. This reads the agent's samples from `/lag`, takes the
//! port as soon as it is free, and responds from those samples. It leaves when the next agent has samples of its own, or
//! after [`RESTART_LIMIT`]. No switchover can change a node while its agent is down.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http_body_util::Full;
use hyper::{Request, header};
use pgleap_common::metrics::Page;
use pgleap_host::state::records;
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_system::clock::now_us;
use pgleap_system::config::AgentConfig;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio::time::{interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::super::health::{NodeView, sample_of};
use super::super::nodes::{NodeMonitors, RESTART_LIMIT};
use super::bounds::Bounds;

/// In the state directory. The next agent connects to it, and closes the connection when it wants the port.
const SOCKET: &str = "stand-in.sock";
/// For this long, the port is closed when it passes from one process to the next.
const BIND_PERIOD: Duration = Duration::from_millis(2);
const REFRESH_PERIOD: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BODY_BYTES: usize = 1 << 20;

/// Starts a stand-in for the running agent, if that has samples to pass on. Once it is ready, the calling process exits
/// and the stand-in continues in the background. The process must not have other threads.
pub fn run(config: &AgentConfig) -> anyhow::Result<()> {
    let Some(address) = config.health_listen else { return Ok(()) };
    let mut nodes = recorded_nodes(&config.state_dir);
    runtime()?.block_on(refresh(&mut nodes, address));
    if nodes.iter().all(|node| node.sample.is_none()) {
        return Ok(());
    }
    let path = config.state_dir.join(SOCKET);
    let _ = std::fs::remove_file(&path);
    let socket = std::os::unix::net::UnixListener::bind(&path)
        .with_context(|| format!("could not create socket \"{}\"", path.display()))?;
    socket.set_nonblocking(true)?;
    nix::unistd::daemon(false, false).context("could not continue in the background")?;
    runtime()?.block_on(async {
        tokio::select! {
            relieved = until_relieved(UnixListener::from_std(socket)?) => relieved?,
            () = stand_in(nodes, address) => {}
        }
        Ok(())
    })
}

fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn recorded_nodes(state_dir: &Path) -> Vec<NodeView> {
    let view = |(operation, name): (String, String)| {
        let record: KeepTraffic = records::load(state_dir, &operation, &name).ok()??;
        Some(NodeView {
            node: name,
            port: record.node.as_ref()?.port,
            side: Side::of_message(record.side)?,
            bounds: Bounds::of(&record),
            sample: None,
        })
    };
    records::list::<KeepTraffic>(state_dir).into_iter().filter_map(view).collect()
}

/// Replaces the sample of each node for which the agent responds. Returns whether it has responded for any.
async fn refresh(nodes: &mut [NodeView], address: SocketAddr) -> bool {
    let mut has_responded = false;
    for node in nodes {
        if let Ok(Some(body)) = timeout(REQUEST_TIMEOUT, lag(&node.node, address)).await {
            node.sample = sample_of(&body, now_us());
            has_responded = true;
        }
    }
    has_responded
}

async fn lag(node: &str, address: SocketAddr) -> Option<serde_json::Value> {
    let request = Request::get(format!("/{node}/lag")).header(header::HOST, address.to_string());
    let (request, stream) = (request.body(Full::default()).ok()?, TcpStream::connect(address).await.ok()?);
    let (status, body) = pgleap_common::http::exchange(stream, request, MAX_BODY_BYTES).await.ok()?;
    serde_json::from_slice(&body).ok().filter(|_| status.is_success())
}

async fn stand_in(mut nodes: Vec<NodeView>, address: SocketAddr) {
    let follow_the_agent = async {
        while refresh(&mut nodes, address).await {
            sleep(REFRESH_PERIOD).await;
        }
        sleep(RESTART_LIMIT).await;
    };
    let listener = tokio::select! {
        listener = bind_when_free(address) => listener,
        () = follow_the_agent => return,
    };
    let nodes = move || nodes.iter().map(|node| renewed(node.clone(), now_us())).collect();
    let serving = super::http::serve(listener, nodes, Page::default, CancellationToken::new());
    let _ = timeout(RESTART_LIMIT, serving).await;
}

/// The node as if it had been sampled just now, and had applied nothing since the real sample.
fn renewed(mut node: NodeView, now_us: i64) -> NodeView {
    if let Some(sample) = &mut node.sample {
        if let Ok(lag) = &mut sample.lag {
            lag.ms += u64::try_from((now_us - sample.at_us) / 1000).unwrap_or(0);
        }
        sample.at_us = now_us;
    }
    node
}

async fn until_relieved(socket: UnixListener) -> io::Result<()> {
    let (mut agent, _) = socket.accept().await?;
    agent.read_to_end(&mut Vec::new()).await.map(drop)
}

async fn bind_when_free(address: SocketAddr) -> TcpListener {
    let mut period = interval(BIND_PERIOD);
    loop {
        period.tick().await;
        if let Ok(listener) = TcpListener::bind(address).await {
            return listener;
        }
    }
}

/// A starting agent's connection to its stand-in.
pub(in crate::monitor) struct StandIn(UnixStream);

impl StandIn {
    pub fn find(state_dir: &Path) -> Option<StandIn> {
        let stream = std::os::unix::net::UnixStream::connect(state_dir.join(SOCKET)).ok()?;
        stream.set_nonblocking(true).ok()?;
        UnixStream::from_std(stream).ok().map(StandIn)
    }

    /// Takes over the port when the nodes are sampled, or when the stand-in has left.
    pub async fn relieve(mut self, address: SocketAddr, monitors: Arc<NodeMonitors>) -> TcpListener {
        tokio::select! {
            () = monitors.until_sampled() => {}
            _ = self.0.read_u8() => {}
        }
        drop(self);
        loop {
            match timeout(RESTART_LIMIT, bind_when_free(address)).await {
                Ok(listener) => return listener,
                Err(_) => tracing::error!(%address, "could not listen on health_listen"),
            }
        }
    }
}
