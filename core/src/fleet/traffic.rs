//! The fleet file's part about moving traffic: poolers, balancers, and the limits of a switchover.

use pgleap_proto::traffic::{Balancer, Hook, Member, PgBouncer, PgCat, PgDog, Pooler, pooler};
use serde::{Deserialize, Serialize};

use super::spec::ClusterSpec;

/// A process that holds the connections of clients.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PoolerSpec {
    /// Unique among the cluster's poolers.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Address of that host's agent, `host:port`.
    pub agent: String,
    /// The kind of pooler.
    pub kind: PoolerKind,
}

/// The kind of a pooler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PoolerKind {
    /// A PgBouncer process.
    PgBouncer {
        /// Its configuration file.
        config: String,
        /// Directory of its own unix socket.
        socket_dir: String,
        /// Its port.
        port: u16,
        /// A user listed in `admin_users`.
        user: String,
        /// What its entries name instead of the old primary's address, `host:port`. Empty: that address.
        #[serde(default)]
        old_endpoint: String,
        /// The same for the new primary.
        #[serde(default)]
        new_endpoint: String,
        /// The old node to which it belongs. Empty: it leads to the primary.
        #[serde(default)]
        member: String,
        /// With `member`: the `auth_user` of entries that lead to another host. Empty: their own.
        #[serde(default)]
        remote_auth_user: String,
    },
    /// A PgCat process.
    #[serde(rename = "pgcat")]
    PgCat {
        /// Its configuration file.
        config: String,
        /// As in [`PoolerKind::PgBouncer`].
        old_endpoint: String,
        /// The same for the new primary.
        new_endpoint: String,
    },
    /// A PgDog process.
    #[serde(rename = "pgdog")]
    PgDog {
        /// Its `pgdog.toml`.
        config: String,
        /// As in [`PoolerKind::PgBouncer`].
        old_endpoint: String,
        /// The same for the new primary.
        new_endpoint: String,
    },
    /// An application that moves its own connections by a hook of its host's agent.
    Hook {
        /// Name of the `[[hook]]` in agent.toml.
        name: String,
        /// How long open requests may take before connections to the source cluster are closed, in milliseconds.
        drain_ms: u64,
    },
}

/// A process that spreads reads over the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BalancerSpec {
    /// Unique among the cluster's balancers.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Address of that host's agent, `host:port`.
    pub agent: String,
    /// HAProxy's runtime socket.
    pub socket: String,
    /// The backend that serves reads.
    pub backend: String,
    /// The backend's servers that are old nodes.
    pub old_servers: Vec<String>,
    /// The backend's servers that are new nodes.
    pub new_servers: Vec<String>,
}

/// An address at which clients reach the cluster, such as that of a load balancer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The old node from whose host the replication role connects.
    pub node: String,
    /// Host name or IP address.
    pub address: String,
    /// TCP port.
    pub port: u32,
    /// A database that the service routes.
    pub database: String,
    /// libpq's sslmode.
    pub sslmode: String,
    /// It must lead to the primary.
    pub writes: bool,
}

/// Options for moving traffic. All have defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSpec {
    /// Poolers have to acquire a pause within this time, in milliseconds.
    pub acquire_ms: u64,
    /// The longest time that clients wait, in milliseconds. After it, the pause and the fence end automatically.
    pub hold_ms: u64,
    /// The maximum number of switchover attempts.
    pub tries: u32,
    /// The agent terminates transactions that block a pause and are older than this, in milliseconds. 0: never.
    pub terminate_blockers_ms: u64,
    /// Refuse a switchover if a pooler has databases in session mode. Otherwise the switchover waits for
    /// their clients like for others.
    pub refuse_session_pools: bool,
    /// Close the connections of clients in session mode when they would have to wait. They reconnect.
    #[serde(default)]
    pub close_session_pools: bool,
    /// The limits for the replication lag.
    #[serde(flatten)]
    pub lag: LagLimits,
}

/// How far nodes may be behind the primary that accepts writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LagLimits {
    /// How far the target may lag before a switchover, in bytes of WAL.
    pub max_lag_bytes: u64,
    /// It may lag further if that WAL was written within so many milliseconds. `None` if the operator has chosen the bytes.
    #[serde(default)]
    pub max_lag_ms: Option<u64>,
    /// How far a node may lag and still serve reads, in bytes of WAL. 0: any lag.
    pub read_max_lag_bytes: u64,
    /// How old a node's data may be for it to serve reads, in milliseconds. 0: any age.
    pub read_max_age_ms: u64,
}

impl std::fmt::Display for LagLimits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let or_time = self.max_lag_ms.map(|ms| format!(" or {ms} ms")).unwrap_or_default();
        write!(
            f,
            "max_lag_bytes {}{or_time}, read_max_lag_bytes {}, read_max_age {} ms",
            self.max_lag_bytes, self.read_max_lag_bytes, self.read_max_age_ms
        )
    }
}

impl Default for PoolerKind {
    fn default() -> Self {
        PoolerKind::Hook { name: String::new(), drain_ms: 1000 }
    }
}

impl Default for TrafficSpec {
    fn default() -> Self {
        TrafficSpec {
            acquire_ms: 2_000,
            hold_ms: 15_000,
            tries: 5,
            terminate_blockers_ms: 0,
            refuse_session_pools: true,
            close_session_pools: false,
            lag: LagLimits {
                max_lag_bytes: 16 << 20,
                max_lag_ms: Some(1_000),
                read_max_lag_bytes: 0,
                read_max_age_ms: 5_000,
            },
        }
    }
}

impl PoolerKind {
    /// The key of the fleet file.
    pub fn key(&self) -> &'static str {
        match self {
            PoolerKind::PgBouncer { .. } => "pgbouncer",
            PoolerKind::PgCat { .. } => "pgcat",
            PoolerKind::PgDog { .. } => "pgdog",
            PoolerKind::Hook { .. } => "hook",
        }
    }

    /// What its configuration names instead of the addresses of the old and the new primary.
    pub fn endpoints(&self) -> [&str; 2] {
        match self {
            PoolerKind::PgBouncer { old_endpoint, new_endpoint, .. }
            | PoolerKind::PgCat { old_endpoint, new_endpoint, .. }
            | PoolerKind::PgDog { old_endpoint, new_endpoint, .. } => [old_endpoint, new_endpoint],
            PoolerKind::Hook { .. } => ["", ""],
        }
    }
}

impl PoolerSpec {
    /// The name of the old node to which it belongs.
    pub fn member(&self) -> Option<&str> {
        let PoolerKind::PgBouncer { member, .. } = &self.kind else { return None };
        (!member.is_empty()).then_some(member)
    }

    /// The pooler, as its agent needs it.
    pub fn message(&self, cluster: &ClusterSpec) -> Pooler {
        let kind = match &self.kind {
            PoolerKind::PgBouncer {
                config,
                socket_dir,
                port,
                user,
                old_endpoint,
                new_endpoint,
                member,
                remote_auth_user,
            } => {
                let member = cluster.old.nodes.iter().zip(0..).find(|(node, _)| node.name == *member).map(
                    |(old, position)| Member {
                        old: Some(cluster.old_node(old)),
                        new: cluster
                            .new
                            .nodes
                            .iter()
                            .chain(&cluster.new.later)
                            .map(|node| cluster.served_node(node))
                            .collect(),
                        later: cluster.new.later.iter().map(|node| node.name.clone()).collect(),
                        position,
                        remote_auth_user: remote_auth_user.clone(),
                    },
                );
                pooler::Kind::Pgbouncer(PgBouncer {
                    config: config.clone(),
                    socket_dir: socket_dir.clone(),
                    port: u32::from(*port),
                    user: user.clone(),
                    member: member.map(Box::new),
                    old_endpoint: old_endpoint.clone(),
                    new_endpoint: new_endpoint.clone(),
                })
            }
            PoolerKind::PgCat { config, old_endpoint, new_endpoint } => pooler::Kind::Pgcat(PgCat {
                config: config.clone(),
                old_endpoint: old_endpoint.clone(),
                new_endpoint: new_endpoint.clone(),
            }),
            PoolerKind::PgDog { config, old_endpoint, new_endpoint } => pooler::Kind::Pgdog(PgDog {
                config: config.clone(),
                old_endpoint: old_endpoint.clone(),
                new_endpoint: new_endpoint.clone(),
            }),
            PoolerKind::Hook { name, drain_ms } => {
                pooler::Kind::Hook(Hook { name: name.clone(), drain_ms: *drain_ms })
            }
        };
        Pooler { name: self.name.clone(), kind: Some(kind) }
    }
}

impl BalancerSpec {
    /// The balancer, as its agent needs it.
    pub fn message(&self) -> Balancer {
        Balancer {
            name: self.name.clone(),
            socket: self.socket.clone(),
            backend: self.backend.clone(),
            old_servers: self.old_servers.clone(),
            new_servers: self.new_servers.clone(),
        }
    }
}
