//! A whole fleet: an old cluster, hosts with agents for old and new nodes, and a coordinator.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::balancer::{BACKEND, Balancer};
use super::base::Base;
use super::cluster::{Cluster, ClusterOptions, tablespace_dir};
use super::coordinators::{Other, member_host};
use super::daemons::Agent;
use super::etcd::Etcd;
use super::eventually::eventually;
use super::fleet_file::{BalancerEntry, FleetFile, NodeEntry, guard};
use super::managed;
use super::patroni::{Patroni, PatroniOptions};
use super::pooler::PoolerHost;
use super::ports::Port;
use super::postgres::Server;
use super::process::Process;
use super::rds::{Rds, RdsOptions};
use super::seed::{Seed, SeedOptions};
use super::traffic::TrafficOptions;

/// Options of the fleet.
#[derive(Debug, Clone)]
pub struct FleetOptions {
    /// The old cluster.
    pub old: ClusterOptions,
    /// Major version of the new cluster, in the form that [`super::Binaries::postgres`] takes.
    pub new_version: String,
    /// Names of the new nodes, which are also the names of their hosts. The first is the primary.
    pub new_nodes: Vec<String>,
    /// Whether the new nodes are an empty instance of a [managed service](managed), and its read replicas.
    pub is_new_managed: bool,
    /// The provider that creates the managed new nodes from a snapshot. One agent then serves all nodes.
    pub rds: Option<RdsOptions>,
    /// For each new node, the old node whose host it uses. Empty if they have their own hosts.
    pub beside: Vec<String>,
    /// Whether those new nodes use their neighbors' socket directories.
    pub shares_sockets: bool,
    /// The Patroni that takes over the new cluster. `None` if the servers stay as pgleap runs them.
    pub new_patroni: Option<PatroniOptions>,
    /// The Patroni that creates the new nodes as a standby cluster. `None` if pgleap clones them. Needs
    /// `new_patroni`.
    pub seed: Option<SeedOptions>,
    /// Lines of `[cluster.options]` in the fleet file.
    pub options: Vec<(String, String)>,
    /// Whether a coordinator runs. Scenarios that call the agents' steps themselves need none.
    pub coordinator: bool,
    /// Number of coordinators in the group, if `coordinator` is set.
    pub coordinators: usize,
    /// Poolers and balancer, if any.
    pub traffic: Option<TrafficOptions>,
    /// Whether each host has a network namespace and an address of its own, so that it can be cut off. Needs
    /// root.
    pub separate: bool,
    /// Release whose binaries the fleet starts with, by its name in `tests/releases`. `None` for the current
    /// build.
    pub release: Option<String>,
}

impl Default for FleetOptions {
    fn default() -> Self {
        FleetOptions {
            old: ClusterOptions::default(),
            new_version: "18".into(),
            new_nodes: vec!["n1".into(), "n2".into()],
            is_new_managed: false,
            rds: None,
            beside: Vec::new(),
            shares_sockets: false,
            new_patroni: None,
            seed: None,
            options: Vec::new(),
            coordinator: true,
            coordinators: 1,
            traffic: None,
            separate: false,
            release: None,
        }
    }
}

impl FleetOptions {
    /// Returns the names of all hosts: those of the old nodes, the new nodes, the poolers and the balancer.
    fn hosts(&self) -> impl Iterator<Item = &String> {
        let traffic = self.traffic.iter().flat_map(TrafficOptions::hosts);
        let nodes = self.old.nodes.iter().chain(self.new_nodes.iter().skip(self.beside.len()));
        nodes.take(if self.rds.is_some() { 1 } else { usize::MAX }).chain(traffic)
    }
}

/// A running fleet. Dropping it terminates all its processes and removes its directory.
#[derive(Debug)]
pub struct Fleet {
    /// Name of its one cluster.
    pub name: String,
    /// The old cluster.
    pub old: Cluster,
    /// The new nodes as they will be after the upgrade, the primary first.
    pub new: Vec<Server>,
    /// The Patroni that will run the new nodes. The agents start it.
    pub new_patroni: Option<Patroni>,
    /// The Patroni that creates the new nodes. The agents start it.
    pub seed_patroni: Option<Seed>,
    /// The content that [`Fleet::apply`] writes to the fleet file. Scenarios of bad input change it before.
    pub file: FleetFile,
    /// Hosts with poolers; empty by default.
    pub poolers: Vec<PoolerHost>,
    /// The balancer of reading clients; `None` by default.
    pub balancer: Option<Balancer>,
    pub(super) rds: Option<Arc<Rds>>,
    pub(super) agents: BTreeMap<String, Agent>,
    pub(super) coordinator: Option<Process>,
    coordinator_port: Port,
    metrics_port: Port,
    pub(super) web_port: Port,
    /// Members 2 and up of the coordinator group.
    pub(super) others: Vec<Other>,
    /// Whether there is more than one coordinator.
    pub(super) is_group: bool,
    /// Reserved for the lifetime of the fleet.
    pub(super) ports: Vec<Port>,
    /// The fleet's directory. It is dropped after the processes above, and then terminates all processes that are
    /// left.
    pub base: Base,
}

impl Fleet {
    /// Creates the fleet and starts it, but does not apply a fleet file.
    pub async fn make(options: FleetOptions) -> Result<Fleet> {
        Fleet::make_in(Base::new()?, options).await
    }

    pub(super) async fn make_in(mut base: Base, options: FleetOptions) -> Result<Fleet> {
        if options.separate {
            base.separate(
                options.hosts().cloned().chain((1..=options.coordinators as u64).map(member_host)),
            )?;
        }
        let new_bin = base.binaries.postgres(&options.new_version)?;
        match &options.release {
            Some(release) => base.install_release(release)?,
            None => base.install(&["pgleap", "pgleap-agent"])?,
        }
        let old = Cluster::make(&base, options.old.clone()).await?;

        let ports = base.node_ports(options.new_nodes.len())?;
        let mut new = Vec::new();
        for (name, port) in options.new_nodes.iter().zip(ports.iter().cycle()) {
            let socket_owner = if options.shares_sockets { &options.beside[new.len()] } else { name };
            new.push(Server {
                name: name.clone(),
                bin_dir: new_bin.clone(),
                data_dir: base.make_dir(format!("{name}/ledger"))?.join(&options.new_version),
                socket_dir: base.make_dir(format!("{socket_owner}/run"))?,
                address: base.network.address(name),
                port: port.number,
                superuser: match (options.old.is_managed, options.is_new_managed) {
                    (true, false) => managed::OWN_SUPERUSER,
                    _ => old.primary().superuser,
                },
            });
        }
        let mut rds = None;
        if options.rds.is_some() {
            base.install(&["pgleap-aws"])?;
            rds = Some(Arc::new(Rds::start(&base, &options, &old.nodes, &new).await?));
        } else if options.is_new_managed {
            managed::create(&base, &new, &options.new_version, &options.old.settings).await?;
        }
        let new_patroni = match options.new_patroni.clone() {
            None => None,
            Some(patroni) => {
                // Both clusters use one etcd, as fleets usually do.
                let etcd = match &old.patroni {
                    Some(patroni) => patroni.etcd.clone(),
                    None => Arc::new(Etcd::start(&base)?),
                };
                Some(Patroni::prepare(&base, patroni, &new, &old.shared_settings(&base), etcd)?)
            }
        };
        let mut fleet = Fleet {
            name: "ledger".into(),
            old,
            new,
            new_patroni,
            seed_patroni: None,
            file: FleetFile::default(),
            poolers: Vec::new(),
            balancer: None,
            rds,
            agents: BTreeMap::new(),
            coordinator: None,
            coordinator_port: base.port()?,
            metrics_port: base.port()?,
            web_port: base.port()?,
            others: Vec::new(),
            is_group: options.coordinators > 1,
            ports,
            base,
        };
        if let Some((seed, patroni)) = options.seed.clone().zip(fleet.new_patroni.as_ref()) {
            let seeds: Vec<Server> = fleet.new.iter().map(|node| fleet.seed(node)).collect();
            fleet.seed_patroni =
                Some(Seed::prepare(&fleet.base, seed, &seeds, patroni, fleet.old.primary())?);
        }
        fleet.issue_certificates(&options).await?;
        for host in options.hosts() {
            // The agents of old releases know no health endpoints, so configure them only for fleets that use
            // them.
            let guest =
                options.beside.iter().position(|old| old == host).map(|at| options.new_nodes[at].as_str());
            fleet.add_agent(host, guest, options.traffic.is_some())?;
        }
        if let Some(traffic) = &options.traffic {
            fleet.start_traffic(traffic, &options.beside).await?;
        }
        fleet.file = fleet.describe(&options)?;
        fleet.describe_managed();
        fleet.describe_snapshot();
        if options.coordinator {
            fleet.start_coordinator().await?;
            fleet.grow_group(options.coordinators).await?;
        }
        for host in fleet.host_names() {
            fleet.start_agent(&host).await?;
        }
        Ok(fleet)
    }

    /// Returns the names of all hosts. Each host has an agent.
    pub fn host_names(&self) -> Vec<String> {
        self.agents.keys().cloned().collect()
    }

    /// Returns the seed of a new node: the same host and port, with the binaries and the data directory of
    /// the old major.
    pub fn seed(&self, node: &Server) -> Server {
        Server {
            data_dir: node.data_dir.with_file_name(&self.old.options.version),
            bin_dir: self.old.primary().bin_dir.clone(),
            ..node.clone()
        }
    }

    /// Returns the new primary as it will be after the upgrade.
    pub fn new_leader(&self) -> &Server {
        &self.new[0]
    }

    /// Returns the address at which the first coordinator listens.
    pub fn coordinator_address(&self) -> String {
        format!("{}:{}", self.base.network.address(&member_host(1)), self.coordinator_port.number)
    }

    /// Returns the address at which the first coordinator serves metrics.
    pub fn metrics_address(&self) -> String {
        format!("{}:{}", self.base.network.address(&member_host(1)), self.metrics_port.number)
    }

    async fn issue_certificates(&self, options: &FleetOptions) -> Result<()> {
        let pgleap = self.base.join("bin/pgleap");
        let pki = self.base.make_dir("pki")?;
        let ca = pki.join("ca").to_string_lossy().into_owned();
        self.base.run(&pgleap, &["pki", "init", "--dir", &ca]).await?;
        let mut holders = vec![
            ("coordinator".to_owned(), "c1".to_owned(), "coordinator".to_owned()),
            ("operator".to_owned(), "alice".to_owned(), "operator".to_owned()),
            ("viewer".to_owned(), "victor".to_owned(), "viewer".to_owned()),
        ];
        holders
            .extend(options.hosts().map(|host| ("agent".to_owned(), host.clone(), format!("agent-{host}"))));
        for (role, name, directory) in holders {
            self.issue(&ca, &role, &name, &directory).await?;
        }
        Ok(())
    }

    /// Issues a certificate into the TLS directory `pki/<directory>`, with the CA in `ca`.
    pub async fn issue(&self, ca: &str, role: &str, name: &str, directory: &str) -> Result<()> {
        let out = self.base.join("pki").join(directory).to_string_lossy().into_owned();
        let arguments = ["pki", "issue", "--dir", ca, "--role", role, "--name", name, "--out", &out];
        self.base.run(self.base.join("bin/pgleap"), &arguments).await.map(drop)
    }

    /// Returns the fleet file that an operator would write for this fleet.
    fn describe(&self, options: &FleetOptions) -> Result<FleetFile> {
        let text = |path: &std::path::Path| path.to_string_lossy().into_owned();
        // On real hosts a tablespace has the same path on each node. Here all nodes share a machine, so each
        // node needs its own path.
        let source = self.old.primary();
        let spaces = |node: &Server| {
            let path = |host: &str, space: &str| text(&tablespace_dir(&self.base, host, space));
            let spaces = self.old.options.tablespaces.iter();
            spaces.map(|space| (path(&source.name, space), path(&node.name, space))).collect()
        };
        let rest = |name: &str| {
            let both = self.old.patroni.iter().chain(&self.new_patroni);
            let members = both.flat_map(|patroni| &patroni.members);
            let mut own = members.filter(|member| member.server.name == name);
            own.next().map(|member| format!("http://{}", member.rest_address())).unwrap_or_default()
        };
        let hosts = self.agents.iter();
        let major = |version: &str| version.split(['-', '.']).next().unwrap_or_default().parse();
        Ok(FleetFile {
            // Roles could add code that such a subscriber runs.
            waivers: Vec::from_iter(
                (major(&options.new_version)? < 16).then(|| "apply-privileges".to_owned()),
            ),
            allows_tls: false,
            new_settings: Vec::new(),
            copy: Vec::new(),
            snapshot: Vec::new(),
            role_passwords: None,
            hosts: hosts.map(|(name, agent)| (name.clone(), agent.endpoint())).collect(),
            cluster: self.name.clone(),
            old_version: major(&options.old.version)?,
            old_bin_dir: text(&self.old.primary().bin_dir),
            new_version: major(&options.new_version)?,
            new_bin_dir: text(&self.new_leader().bin_dir),
            seed_bin_dir: text(&self.old.primary().bin_dir),
            passfile: text(&self.old.passfile),
            scope: self.old.patroni.as_ref().map(|patroni| patroni.options.scope.clone()),
            seed_scope: self.seed_patroni.as_ref().map(|seed| seed.options.scope.clone()),
            new_scope: self.new_patroni.as_ref().map(|patroni| patroni.options.scope.clone()),
            old: self
                .old
                .nodes
                .iter()
                .map(|node| NodeEntry { rest: rest(&node.name), ..NodeEntry::of(node) })
                .collect(),
            new: self
                .new
                .iter()
                .enumerate()
                .map(|(at, node)| NodeEntry {
                    host: options.beside.get(at).unwrap_or(&node.name).clone(),
                    seed_dir: text(&self.seed(node).data_dir),
                    tablespaces: spaces(node),
                    rest: rest(&node.name),
                    ..NodeEntry::of(node)
                })
                .collect(),
            options: options.options.clone(),
            poolers: self
                .pooler_processes()
                .map(|pooler| pooler.entry(self.endpoints(options, &pooler.host)))
                .collect(),
            balancers: self
                .balancer
                .iter()
                .filter(|_| self.old.nodes.len() + self.new.len() > 2)
                .map(|balancer| BalancerEntry {
                    name: balancer.host.clone(),
                    host: balancer.host.clone(),
                    socket: text(&balancer.socket),
                    backend: BACKEND.to_owned(),
                    old_servers: self.old.nodes[1..].iter().map(|node| node.name.clone()).collect(),
                    new_servers: self.new[1..].iter().map(|node| node.name.clone()).collect(),
                })
                .collect(),
            traffic: options.traffic.iter().flat_map(|traffic| traffic.settings.clone()).collect(),
            // The first release has no WAL guard.
            guard: if options.release.as_deref() == Some("66cae84") { Vec::new() } else { guard() },
        })
    }

    /// Writes the fleet file and returns its path.
    pub fn write_file(&self) -> Result<PathBuf> {
        let path = self.base.join("fleet.toml");
        self.base.user.write(&path, &self.file.text(), 0o644)?;
        Ok(path)
    }

    /// Writes the fleet file, applies it, and waits until the coordinator reaches all agents.
    pub async fn apply(&self) -> Result<()> {
        let path = self.write_file()?.to_string_lossy().into_owned();
        self.pgleap_ok(&["fleet", "apply", &path]).await?;
        eventually("all agents to be seen by the coordinator", Duration::from_secs(30), || async {
            let shown = self.pgleap_ok(&["fleet", "show", "--json"]).await?;
            let reply: pgleap_proto::fleet::ShowFleetReply = serde_json::from_str(&shown)?;
            let unreachable: Vec<_> = reply.agents.iter().filter(|agent| !agent.reachable).collect();
            anyhow::ensure!(unreachable.is_empty(), "not reachable: {unreachable:?}");
            Ok((!reply.agents.is_empty()).then_some(()))
        })
        .await
    }

    /// Marks the scenario as passed, so that its logs are not kept. Call this when every check has succeeded.
    pub fn passed(&mut self) {
        self.base.passed();
    }
}
