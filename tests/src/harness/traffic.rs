//! Poolers for clients that write, and a balancer for clients that read.

use std::path::Path;

use anyhow::{Context, Result};
use tokio_postgres::Config;

use super::balancer::{BalancedServer, Balancer};
use super::fleet::{Fleet, FleetOptions};
use super::pooler::{ENTRIES, PGBOUNCER, Pooler, PoolerHost};
use super::postgres::Server;

/// Options of a fleet's poolers and balancer.
#[derive(Debug, Clone)]
pub struct TrafficOptions {
    /// Names of the hosts with poolers.
    pub pooler_hosts: Vec<String>,
    /// Number of PgBouncer processes on each pooler host. They share one port.
    pub processes: usize,
    /// Name of the balancer's host.
    pub balancer_host: String,
    /// The pooler hosts that reach each primary by the balancer's HAProxy.
    pub behind_haproxy: Vec<String>,
    /// The pooler hosts that have the newest PgBouncer, which supports prepared statements.
    pub newest: Vec<String>,
    /// Lines of `[cluster.traffic]` in the fleet file.
    pub settings: Vec<(String, String)>,
}

impl Default for TrafficOptions {
    fn default() -> Self {
        TrafficOptions {
            pooler_hosts: vec!["p1".into(), "p2".into()],
            processes: 2,
            balancer_host: "lb1".into(),
            behind_haproxy: Vec::new(),
            newest: Vec::new(),
            settings: Vec::new(),
        }
    }
}

impl TrafficOptions {
    /// Returns the hosts that have an agent but no database.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.pooler_hosts.iter().chain([&self.balancer_host])
    }
}

impl Fleet {
    /// Starts poolers that connect to the old primary, and a balancer for the standbys of both clusters.
    pub(super) async fn start_traffic(&mut self, options: &TrafficOptions, beside: &[String]) -> Result<()> {
        let replicas = self.old.nodes[1..].iter().chain(&self.new[1..]);
        let balanced = |node: &Server| -> Result<BalancedServer> {
            let host = self
                .new
                .iter()
                .zip(beside)
                .find(|(new, _)| new.name == node.name)
                .map_or(&node.name, |(_, host)| host);
            let host = if self.rds.is_some() { &self.old.primary().name } else { host };
            let health = self.health_port(host).context("an agent without health endpoints")?;
            let (node, address, port) = (node.name.clone(), node.address.clone(), node.port);
            Ok(BalancedServer { node, address, port, health })
        };
        let replicas: Vec<BalancedServer> = replicas.map(balanced).collect::<Result<_>>()?;
        let leaders = [balanced(self.old.primary())?, balanced(self.new_leader())?];
        let asks_new = !options.behind_haproxy.is_empty();
        let patronis = [self.old.patroni.as_ref(), self.new_patroni.as_ref().filter(|_| asks_new)];
        let balancer =
            Balancer::make(&self.base, &options.balancer_host, &replicas, &leaders, patronis).await?;
        for (index, host) in options.pooler_hosts.iter().enumerate() {
            // On every other host, the processes include one shared file of entries. On the remaining hosts,
            // each process has its own entries.
            let included = index % 2 == 0;
            let mut primary = self.old.primary().clone();
            if options.behind_haproxy.contains(host) {
                let [(address, port), _] = balancer.leaders();
                (primary.address, primary.port) = (address.to_owned(), port);
            }
            let (base, processes) = (&self.base, options.processes);
            let host = if options.newest.contains(host) {
                let program = self.base.binaries.setting("PGLEAP_NEWEST_PGBOUNCER");
                let program = Path::new(program.context("no newest PgBouncer: run `make setup`")?);
                let program = (program, "max_prepared_statements = 100\n");
                PoolerHost::make_with(base, host, processes, included, &primary, program).await?
            } else {
                PoolerHost::make(base, host, processes, included, &primary).await?
            };
            self.poolers.push(host);
        }
        self.balancer = Some(balancer);
        Ok(())
    }

    /// The endpoint keys in the fleet file for poolers on this host that reach the primaries through HAProxy.
    pub(super) fn endpoints(&self, options: &FleetOptions, host: &str) -> String {
        let behind_haproxy =
            options.traffic.iter().any(|traffic| traffic.behind_haproxy.iter().any(|h| h == host));
        let balancer = self.balancer.as_ref().filter(|_| behind_haproxy);
        balancer.map(Balancer::leaders).map(endpoint_keys).unwrap_or_default()
    }

    /// Starts one more PgBouncer, adds it to the fleet file, and returns its port. It reaches the old primary at the address `old`,
    /// and has more lines in `[pgbouncer]`. With an address `new`, the two are the endpoints of the clusters.
    pub async fn add_pooler(&mut self, host: &str, old: &str, new: Option<&str>, more: &str) -> Result<u16> {
        let leader = Server { address: old.to_owned(), ..self.old.primary().clone() };
        let made =
            PoolerHost::make_with(&self.base, host, 1, false, &leader, (PGBOUNCER.as_ref(), more)).await?;
        let endpoints = new.map(|new| endpoint_keys([(old, leader.port), (new, self.new_leader().port)]));
        let port = made.poolers[0].port;
        self.file.poolers.push(made.poolers[0].entry(endpoints.unwrap_or_default()));
        self.poolers.push(made);
        Ok(port)
    }

    /// Gives a host's agent a hook that runs this script, and applies the fleet file with that hook.
    pub async fn apply_with_hook(&mut self, host: &str, script: &str) -> Result<()> {
        let program = self.base.join(host).join("hook");
        self.base.user.write(&program, script, 0o755)?;
        self.add_to_agent(
            host,
            &format!(
                "[[hook]]\nname = \"name\"\nexec = [{program:?}]\nroles = [\"{}\"]\n",
                super::postgres::APP
            ),
        )
        .await?;
        self.apply_with_pooler("name", host, "hook = { name = \"name\" }").await
    }

    /// Applies the fleet file with one more pooler, other than PgBouncer. `kind` is its line in the file.
    pub async fn apply_with_pooler(&self, name: &str, host: &str, kind: &str) -> Result<()> {
        let file = self.write_file()?;
        let pooler = format!("\n[[cluster.pooler]]\nname = {name:?}\nhost = {host:?}\n{kind}\n");
        std::fs::write(&file, self.file.text() + &pooler)?;
        self.pgleap_ok(&["fleet", "apply", &file.display().to_string()]).await.map(drop)
    }

    /// Returns all ways in which the application can reach a database through the poolers: one for each
    /// pooler host and entry.
    pub fn pooled(&self, database: &str) -> Vec<Config> {
        let entries = ENTRIES.iter().filter(|(_, of)| *of == database).map(|(name, _)| *name);
        let entries: Vec<&str> = entries.collect();
        // Sort by entry first, so that neighbours in the list belong to different hosts.
        entries.iter().flat_map(|entry| self.poolers.iter().map(|host| host.config(entry))).collect()
    }

    /// Returns all processes on all pooler hosts.
    pub fn pooler_processes(&self) -> impl Iterator<Item = &Pooler> {
        self.poolers.iter().flat_map(|host| &host.poolers)
    }

    fn pooler(&mut self, name: &str) -> Result<&mut Pooler> {
        let mut all = self.poolers.iter_mut().flat_map(|host| &mut host.poolers);
        all.find(|pooler| pooler.name == name).with_context(|| format!("no pooler {name}"))
    }

    /// Sends SIGKILL to a pooler process.
    pub fn kill_pooler(&mut self, name: &str) -> Result<()> {
        self.pooler(name)?.kill();
        Ok(())
    }

    /// Starts a killed pooler process, as a supervisor would.
    pub async fn start_pooler(&mut self, name: &str) -> Result<()> {
        let all = self.poolers.iter_mut().flat_map(|host| &mut host.poolers);
        let mut named = all.filter(|pooler| pooler.name == name);
        let pooler = named.next().with_context(|| format!("no pooler {name}"))?;
        pooler.start(&self.base).await
    }
}

/// Returns the keys of `pgbouncer` for the endpoints of the old and the new cluster.
fn endpoint_keys(endpoints: [(&str, u16); 2]) -> String {
    let [old, new] = endpoints.map(|(address, port)| format!("\"{address}:{port}\""));
    format!(", old_endpoint = {old}, new_endpoint = {new}")
}
