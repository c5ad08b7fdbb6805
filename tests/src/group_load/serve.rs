//! Runs all agents of a fleet in this process. Each agent has its own certificate, address and TLS server.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use pgleap_common::tls::Role;
use pgleap_coordinator::testing::service::router;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::agent::SwarmAgent;
use super::arena::Arena;
use super::layout::Layout;
use super::recorder::Recorder;
use crate::harness::ports::Port;

/// Running agents. They stop when this value is dropped.
#[derive(Debug)]
pub struct Swarm {
    /// The record of what happened on the hosts.
    pub recorder: Arc<Recorder>,
    /// The hosts and clusters.
    pub layout: Layout,
    _servers: JoinSet<Result<(), tonic::transport::Error>>,
    _port: Port,
}

impl Swarm {
    /// Starts a fleet with this number of agents. `work` is the mean duration of their steps.
    pub fn serve(arena: &Arena, agents: usize, work: Duration) -> Result<Swarm> {
        let port = Port::reserve()?;
        let layout = Layout::new(agents, port.number);
        let recorder = Arc::new(Recorder::default());
        let mut servers = JoinSet::new();
        for cluster in layout.all() {
            let shared = Arc::new(cluster.clone());
            for node in cluster.nodes() {
                let identity = arena.identity(Role::Agent, &node.name)?;
                let context = || format!("listening on {} for agent {}", node.agent, node.name);
                let listener = std::net::TcpListener::bind(node.agent).with_context(context)?;
                listener.set_nonblocking(true).with_context(context)?;
                let incoming = identity.incoming(TcpListener::from_std(listener).with_context(context)?);
                let agent = SwarmAgent::new(&node.name, shared.clone(), recorder.clone(), work);
                servers.spawn(router(agent).serve_with_incoming(incoming));
            }
        }
        Ok(Swarm { recorder, layout, _servers: servers, _port: port })
    }
}
