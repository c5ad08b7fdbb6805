//! Restarts crashed processes, as systemd does on real hosts: coordinators, agents, poolers, the load balancer
//! and servers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::failpoints::COORDINATOR;
use super::fleet::Fleet;
use super::postgres::Server;

/// How long a server of the new cluster must be dead before the supervisor starts it. A pgleap step that starts
/// or replaces the server needs less time.
const NEW_CLUSTER_RESTART_DELAY: Duration = Duration::from_secs(3);

/// Timeout for starting a server. The remaining children of a killed postmaster hold its shared memory
/// for a moment, and the server cannot start until they have exited.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// What the supervisor remembers between two checks.
#[derive(Debug, Default)]
pub struct Supervisor {
    /// For each data directory with a dead server: when the supervisor first found it dead.
    dead: BTreeMap<PathBuf, Instant>,
}

impl Supervisor {
    /// Checks everything once, starts what has died, and returns the names of what it started.
    pub async fn restart_crashed(&mut self, fleet: &mut Fleet) -> Result<Vec<String>> {
        let mut started = Vec::new();
        for member in 2..=fleet.others.len() as u64 + 1 {
            if fleet.others.get_mut(member as usize - 2).is_some_and(|other| other.has_ended()) {
                fleet.start_member(member)?;
                started.push(format!("coordinator {member}"));
            }
        }
        if fleet.has_ended(COORDINATOR) {
            fleet.start_coordinator().await?;
            started.push("coordinator 1".to_owned());
        }
        for host in fleet.host_names() {
            if fleet.has_ended(&host) {
                fleet.start_agent(&host).await?;
                started.push(format!("the agent of {host}"));
            }
        }
        for pooler in fleet.poolers.iter_mut().flat_map(|host| &mut host.poolers) {
            if pooler.has_ended() {
                pooler.start(&fleet.base).await?;
                started.push(format!("pooler {}", pooler.name));
            }
        }
        if let Some(balancer) = &mut fleet.balancer
            && balancer.has_ended()
        {
            balancer.start(&fleet.base).await?;
            started.push(format!("balancer {}", balancer.host));
        }
        for (server, since) in self.dead_servers(fleet) {
            match server.start(&fleet.base).await {
                Ok(()) => started.push(format!("PostgreSQL on {}", server.name)),
                Err(_) if since.elapsed() < START_TIMEOUT => {}
                Err(error) => return Err(error),
            }
        }
        Ok(started)
    }

    /// Returns the dead servers that must be started, and when each was first found dead. A server that was
    /// stopped in order does not count: it has removed its `postmaster.pid`.
    fn dead_servers(&mut self, fleet: &Fleet) -> Vec<(Server, Instant)> {
        let old = fleet.old.nodes.iter().map(|node| (node.clone(), Duration::ZERO));
        let new = fleet.new.iter().flat_map(|node| [fleet.seed(node), node.clone()]);
        let mut due = Vec::new();
        for (server, delay) in old.chain(new.map(|node| (node, NEW_CLUSTER_RESTART_DELAY))) {
            if !server.data_dir.join("postmaster.pid").exists() || server.is_running() {
                self.dead.remove(&server.data_dir);
                continue;
            }
            let since = *self.dead.entry(server.data_dir.clone()).or_insert_with(Instant::now);
            if since.elapsed() >= delay {
                due.push((server, since));
            }
        }
        due
    }
}
