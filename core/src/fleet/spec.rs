//! The contents of a valid fleet file, with every default filled in and every reference resolved.
//!
//! The values are plain. Their places in the file are forgotten once [`super::parse`] has returned.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_common::statements::ddl::Policy;
use pgleap_proto::step::DdlPolicy;
use pgleap_proto::traffic::{CopyOptions, Streams};
use serde::{Deserialize, Serialize};

use super::guard::GuardSpec;
use super::policy::Limits;
use super::rollout::{WaveSpec, WindowSpec};
use super::traffic::{BalancerSpec, PoolerSpec, ServiceSpec, TrafficSpec};
use super::waiver::WaiverSpec;

/// A whole fleet file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FleetSpec {
    /// Name of the fleet.
    pub name: String,
    /// In the order of the file.
    pub hosts: Vec<HostSpec>,
    /// In the order of the file.
    pub clusters: Vec<ClusterSpec>,
    /// How many operations may work at a time.
    pub limits: Limits,
    /// When operations may begin. Empty: always.
    pub windows: Vec<WindowSpec>,
    /// In which order a rollout upgrades its clusters. Empty: all at once.
    pub waves: Vec<WaveSpec>,
    /// Who is notified.
    pub receivers: Vec<super::notify::NotifySpec>,
}

/// A host with its agent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HostSpec {
    /// The host's name. The agent's certificate contains the same one.
    pub name: String,
    /// The address of its agent, `host:port`.
    pub agent: String,
    /// Its rack, for the limit of operations in each rack.
    pub rack: Option<String>,
}

/// One PostgreSQL cluster: what it is now and what it becomes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// Unique in the fleet.
    pub name: String,
    /// The cluster that runs now.
    pub old: OldSpec,
    /// The cluster that it becomes.
    pub new: NewSpec,
    /// Options for the operation.
    pub options: OptionsSpec,
    /// The poolers through which clients write. May be empty.
    pub poolers: Vec<PoolerSpec>,
    /// The balancers that spread the reads. May be empty.
    pub balancers: Vec<BalancerSpec>,
    /// The addresses that the status tries as a client would.
    #[serde(default)]
    pub services: Vec<ServiceSpec>,
    /// Options for moving traffic.
    pub traffic: TrafficSpec,
    /// When to protect a primary's disk from the slots.
    #[serde(default)]
    pub guard: GuardSpec,
    /// Warnings of the check that are accepted.
    #[serde(default)]
    pub waivers: Vec<WaiverSpec>,
    /// Set with `method = "copy"`.
    #[serde(default)]
    pub copy: Option<CopyOptions>,
    /// Set with `method = "snapshot"`.
    #[serde(default)]
    pub snapshot: Option<super::snapshot::SnapshotSpec>,
}

/// The old cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OldSpec {
    /// Major version, for example 15.
    pub version: u32,
    /// Directory of its binaries on its own hosts.
    pub bin_dir: String,
    /// The superuser as which the agents connect over the local socket, or the login of a remote cluster.
    pub superuser: String,
    /// How new nodes connect to old ones over the network.
    pub replication: LoginSpec,
    /// How the rehearsal connects to dump the schema. The same as [`OldSpec::replication`] unless the file
    /// says otherwise.
    pub rehearsal: LoginSpec,
    /// Environment variables for the old binaries.
    pub environment: BTreeMap<String, String>,
    /// The Patroni that runs the cluster. None: Patroni does not run it.
    #[serde(default)]
    pub patroni: Option<PatroniSpec>,
    /// The nodes. The check finds out which one is the primary; the file does not say it.
    pub nodes: Vec<OldNodeSpec>,
    /// The file on the agent's host with the passwords that a remote cluster does not reveal. Empty: none.
    #[serde(default)]
    pub role_passwords: String,
}

/// The Patroni that runs a cluster, or will run it. Each host's `agent.toml` says how to reach a protected
/// REST API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PatroniSpec {
    /// Name of the cluster in the DCS.
    pub scope: String,
    /// Only for the new cluster: the name of the standby cluster in which Patroni creates or has created the new
    /// nodes. Empty: pgleap clones them.
    #[serde(default)]
    pub seed_scope: String,
    /// Only for the new cluster: `finish --take-port` moves it to the service, file and scope of the old one.
    #[serde(default)]
    pub takeover: bool,
}

/// A login. It contains no password.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoginSpec {
    /// Role.
    pub user: String,
    /// libpq password file on the connecting host. Empty: none.
    pub passfile: String,
    /// libpq's sslmode. Empty: libpq's default.
    pub sslmode: String,
    /// File on the connecting host with the CAs that may sign the server's certificate. Empty: libpq's
    /// default.
    #[serde(default)]
    pub sslrootcert: String,
}

/// One node of the old cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OldNodeSpec {
    /// Unique in the fleet.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Address of that host's agent, `host:port`.
    pub agent: String,
    /// The address at which other nodes reach its PostgreSQL.
    pub address: String,
    /// TCP port.
    pub port: u16,
    /// Directory of its unix socket.
    pub socket_dir: String,
    /// Data directory.
    pub data_dir: String,
    /// Path of postgresql.conf. Empty: it is in the data directory.
    pub config_file: String,
    /// Patroni's REST API of this member. Empty: Patroni does not run the cluster.
    #[serde(default)]
    pub rest: String,
    /// How the agent logs in to a remote node, which has no directories. None: the server runs on the agent's host.
    #[serde(default)]
    pub remote: Option<LoginSpec>,
}

/// The new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NewSpec {
    /// Major version, for example 18.
    pub version: u32,
    /// Directory of its binaries.
    pub bin_dir: String,
    /// Directory of the old major's binaries on the new hosts. In a move the same as `bin_dir`.
    pub old_bin_dir: String,
    /// Parallel jobs of pg_upgrade and vacuumdb. None: as many as the new primary's host has processors.
    pub jobs: Option<u32>,
    /// Environment variables for the new binaries.
    pub environment: BTreeMap<String, String>,
    /// How the old primary connects to the new one. The same as [`OldSpec::replication`] unless the file says
    /// otherwise.
    pub replication: LoginSpec,
    /// The Patroni that will take the cluster over. None: there is none.
    #[serde(default)]
    pub patroni: Option<PatroniSpec>,
    /// How many standbys have to confirm a commit. 0: not declared.
    #[serde(default)]
    pub synchronous_standbys: u32,
    /// The name of an `[[archive]]` in the `agent.toml` of the new hosts. Empty: not declared.
    #[serde(default)]
    pub archive: String,
    /// The nodes. The first becomes the new primary.
    pub nodes: Vec<NewNodeSpec>,
    /// The nodes that replace old members after the switchover. They are not in `nodes`.
    #[serde(default)]
    pub later: Vec<NewNodeSpec>,
    /// Data checksums are enabled, even if the old cluster has none.
    #[serde(default)]
    pub enable_checksums: bool,
    /// See [`ClusterSpec::swaps_ports`].
    #[serde(default)]
    pub swap_ports: bool,
    /// Its bootstrap superuser, if the old cluster is remote. None: that of the old cluster.
    #[serde(default)]
    pub superuser: Option<String>,
}

/// One node of the new cluster: first a seed of the old major, then the new node itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NewNodeSpec {
    /// Unique in the fleet.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Address of that host's agent, `host:port`.
    pub agent: String,
    /// The address at which other nodes reach its PostgreSQL.
    pub address: String,
    /// TCP port.
    pub port: u16,
    /// Directory of its unix socket.
    pub socket_dir: String,
    /// Data directory of the seed, the physical standby of the old major. In a move the seed becomes the new
    /// node itself, and this is the same as `data_dir`.
    pub seed_dir: String,
    /// Data directory of the new major.
    pub data_dir: String,
    /// WAL directory of the new major. Empty: it is in the data directory.
    #[serde(default)]
    pub wal_dir: String,
    /// Path of the new major's postgresql.conf. Empty: it is in the data directory.
    pub config_file: String,
    /// Path of the seed's postgresql.conf. Empty: it is in the seed's data directory.
    pub seed_config_file: String,
    /// Patroni's REST API of this member. Empty: no Patroni will take the cluster over.
    #[serde(default)]
    pub rest: String,
    /// The tablespaces whose path differs from that on the old nodes.
    pub tablespaces: Vec<TablespaceSpec>,
    /// The old member whose data directory becomes the seed.
    #[serde(default)]
    pub borrow: Option<String>,
    /// The old member that is removed to make room for this node.
    #[serde(default)]
    pub replace: Option<String>,
    /// How the agent logs in to a remote node, which has no directories. None: the server runs on the agent's host.
    #[serde(default)]
    pub remote: Option<LoginSpec>,
}

/// The path of one tablespace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TablespaceSpec {
    /// Its path on the old nodes.
    pub from: String,
    /// Its path on this new node.
    pub to: String,
}

/// Options for an operation. All have defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionsSpec {
    /// How long creating the slots may wait for older transactions, in milliseconds.
    pub slot_timeout_ms: u64,
    /// The check reports transactions older than this, in milliseconds.
    pub long_transaction_ms: u64,
    /// The percentage of a replica's hard-linked relation files whose content is compared.
    pub verify_sample_percent: u32,
    /// The space that must be left on every file system after seeding, as a percentage of the old cluster's
    /// size.
    pub disk_margin_percent: u32,
    /// The limit of each clone, in bytes a second.
    pub clone_rate: Option<u64>,
    /// How many standbys are cloned from the new primary's seed at a time.
    pub parallel_clones: u32,
    /// What happens to DDL on the cluster that accepts writes.
    #[serde(default)]
    pub ddl: DdlSpec,
    /// Tables are resynchronized only by `pgleap resync`.
    #[serde(default)]
    pub manual_resync: bool,
    /// `None`: one stream for each database.
    #[serde(default)]
    pub streams: Option<Streams>,
    /// Options for comparing all rows.
    pub validate: ValidateSpec,
}

/// What happens to DDL while an operation lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DdlSpec {
    /// It is replicated to the subscriber.
    #[default]
    Carry,
    /// It is not replicated, and the client gets a warning.
    Warn,
    /// It fails.
    Refuse,
}

impl From<DdlSpec> for DdlPolicy {
    fn from(spec: DdlSpec) -> DdlPolicy {
        match spec {
            DdlSpec::Carry => DdlPolicy::Carry,
            DdlSpec::Warn => DdlPolicy::Warn,
            DdlSpec::Refuse => DdlPolicy::Refuse,
        }
    }
}

impl From<DdlSpec> for Policy {
    fn from(spec: DdlSpec) -> Policy {
        match spec {
            DdlSpec::Carry => Policy::Carry,
            DdlSpec::Warn => Policy::Warn,
            DdlSpec::Refuse => Policy::Refuse,
        }
    }
}

impl DdlSpec {
    /// The names in the fleet file.
    pub const NAMES: [(&'static str, DdlSpec); 3] =
        [("carry", DdlSpec::Carry), ("warn", DdlSpec::Warn), ("refuse", DdlSpec::Refuse)];

    /// The name in the fleet file.
    pub fn name(self) -> &'static str {
        DdlSpec::NAMES.iter().find(|(_, policy)| *policy == self).map_or("", |(name, _)| name)
    }
}

/// How rows are compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidateSpec {
    /// How many tables are compared at once.
    pub parallel: u32,
    /// How many rows one chunk has.
    pub chunk_rows: u32,
    /// The maximum number of rows read per second on each cluster. 0: no limit.
    pub rows_per_second: u64,
    /// The share of the rows that the step compares, which may be 0. `None`: all.
    #[serde(default)]
    pub sample_percent: Option<u32>,
    /// The longest time for which a read holds a snapshot. `None`: one minute.
    #[serde(default)]
    pub max_snapshot_ms: Option<u64>,
}

impl Default for OptionsSpec {
    fn default() -> Self {
        OptionsSpec {
            slot_timeout_ms: 600_000,
            long_transaction_ms: 300_000,
            verify_sample_percent: 5,
            disk_margin_percent: 20,
            clone_rate: None,
            parallel_clones: 2,
            ddl: DdlSpec::default(),
            manual_resync: false,
            streams: None,
            validate: ValidateSpec::default(),
        }
    }
}

impl Default for ValidateSpec {
    fn default() -> Self {
        ValidateSpec {
            parallel: 2,
            chunk_rows: 100_000,
            rows_per_second: 0,
            sample_percent: None,
            max_snapshot_ms: None,
        }
    }
}

impl FleetSpec {
    /// The cluster of this name.
    pub fn cluster(&self, name: &str) -> Option<&ClusterSpec> {
        self.clusters.iter().find(|cluster| cluster.name == name)
    }

    /// Host name and agent address (`host:port`) of every host, in the order of the file.
    pub fn agents(&self) -> Vec<(String, String)> {
        self.hosts.iter().map(|host| (host.name.clone(), host.agent.clone())).collect()
    }

    /// The hosts that another cluster uses, too, and on which this one has only poolers, balancers or remote nodes.
    pub fn shared_hosts(&self, cluster: &ClusterSpec) -> BTreeSet<String> {
        let nodes = cluster.old.nodes.iter().filter(|node| node.remote.is_none()).map(|node| &node.host);
        let new = cluster.new.nodes.iter().filter(|node| node.remote.is_none()).map(|node| &node.host);
        let nodes: BTreeSet<&String> = nodes.chain(new).collect();
        let own = cluster.agents();
        let others = self.clusters.iter().filter(|other| other.name != cluster.name);
        let used = others.flat_map(|other| other.agents().into_keys());
        used.filter(|host| own.contains_key(host) && !nodes.contains(host)).collect()
    }
}

impl ClusterSpec {
    /// Whether the cluster keeps its major and only moves to other hosts. Then nothing is upgraded, and the
    /// promoted seeds become the new nodes.
    pub fn is_move(&self) -> bool {
        self.method() == super::Method::Move
    }

    /// Name and agent address of every host that this cluster uses, each once, sorted by name.
    pub fn agents(&self) -> BTreeMap<String, String> {
        let old = self.old.nodes.iter().map(|node| (node.host.clone(), node.agent.clone()));
        let new = self.new.nodes.iter().map(|node| (node.host.clone(), node.agent.clone()));
        let poolers = self.poolers.iter().map(|pooler| (pooler.host.clone(), pooler.agent.clone()));
        let balancers = self.balancers.iter().map(|one| (one.host.clone(), one.agent.clone()));
        old.chain(new).chain(poolers).chain(balancers).collect()
    }

    /// The node that becomes the new primary. A parsed cluster always has one.
    pub fn new_leader(&self) -> Option<&NewNodeSpec> {
        self.new.nodes.first()
    }

    /// The old node on the same host that corresponds to a new node. Several on one host correspond in their order.
    pub fn neighbor(&self, node: &NewNodeSpec) -> Option<&OldNodeSpec> {
        let mut here = self.old.nodes.iter().filter(|old| old.host == node.host && old.remote.is_none());
        match node.borrow.as_ref().or(node.replace.as_ref()) {
            Some(name) => here.find(|old| old.name == *name),
            None => here.nth(
                self.new
                    .nodes
                    .iter()
                    .filter(|new| new.host == node.host)
                    .position(|new| new.name == node.name)?,
            ),
        }
    }

    /// Whether each switchover restarts the two servers on each other's port. A pooler moves clients without that.
    pub fn swaps_ports(&self) -> bool {
        self.new.swap_ports && self.poolers.is_empty() && self.balancers.is_empty()
    }

    /// Whether `finish --take-port` moves the new nodes to the old Patroni's service.
    pub fn has_takeover(&self) -> bool {
        self.new.patroni.as_ref().is_some_and(|patroni| patroni.takeover)
    }

    /// Whether members of the old cluster become the first new nodes.
    pub fn borrows(&self) -> bool {
        self.new.nodes.iter().any(|node| node.borrow.is_some())
    }

    /// Whether this old node leaves its cluster at the start.
    pub fn is_borrowed(&self, old: &OldNodeSpec) -> bool {
        self.new.nodes.iter().any(|node| node.borrow.as_ref() == Some(&old.name))
    }

    /// The nodes that become the new standbys.
    pub fn new_replicas(&self) -> &[NewNodeSpec] {
        self.new.nodes.get(1..).unwrap_or_default()
    }
}
