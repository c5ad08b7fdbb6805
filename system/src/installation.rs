//! `[installation]` in `agent.toml`: what surrounds a Patroni member, and has to follow the cluster that accepts writes.
//! The playbook `prepare` writes it. It belongs to root, so neither a coordinator nor the agent's user can widen it.

use std::net::IpAddr;
use std::path::PathBuf;

use pgleap_proto::node::Patroni;
use serde::{Deserialize, Serialize};

/// The default has nothing that follows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Installation {
    /// The major version of the new cluster.
    pub major: u32,
    /// Every member of the old cluster.
    pub members: Vec<Member>,
    /// The HAProxy on this host.
    pub haproxy: Option<Haproxy>,
    /// The exporters on this host.
    pub exporters: Option<Exporters>,
    /// Roles that a fence admits from the node's own host. They must not be able to write to the application's tables.
    pub monitor_roles: Vec<String>,
    /// The old cluster archives its WAL, so the new one has to.
    pub archives: bool,
    /// pgBackRest.
    pub backups: Option<Backups>,
    /// The installer's variables that must change after the finish.
    pub variables: String,
    /// Set for `--check`, in which the replication role has not got its privileges.
    pub preview: Option<Preview>,
}

/// An old member, and the place of the new node beside it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its host in the fleet file.
    pub host: String,
    /// The old node.
    pub old: Listener,
    /// Nothing responds there on a host that gets no new node.
    pub new: Listener,
    /// The new node exists before the first switchover.
    pub is_seeded: bool,
}

/// Where a server and its Patroni listen.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listener {
    /// PostgreSQL's address.
    pub address: String,
    /// PostgreSQL's port.
    pub port: u16,
    /// The REST API.
    pub patroni: Patroni,
    /// Its port.
    pub rest_port: u16,
}

/// The backends of an HAProxy that check the old cluster's Patroni.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Haproxy {
    /// Its runtime socket, which only the relay opens.
    pub socket: PathBuf,
    /// The socket of the relay.
    pub relay: String,
    /// The owner of its connections. Absent if some of them would not follow.
    pub uid: Option<u32>,
    /// The backends.
    pub backends: Vec<Backend>,
}

/// A section `listen` or `backend`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backend {
    /// Its name.
    pub name: String,
    /// Its servers are PostgreSQL itself, and not poolers.
    pub is_direct: bool,
    /// Which members pass its check.
    pub serves: Serves,
    /// The servers.
    pub servers: Vec<Server>,
}

/// Which members pass a check of Patroni's REST API.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Serves {
    /// As for `/primary`.
    #[default]
    Primary,
    /// As for `/replica`.
    Standbys,
    /// As for `/read-only`.
    Any,
}

/// A line `server`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Server {
    /// Its name.
    pub name: String,
    /// Its address, which never changes.
    pub address: IpAddr,
    /// The host of its member.
    pub host: String,
}

/// Exporters that read their server's port from a file when they start.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exporters {
    /// The file.
    pub ports: PathBuf,
    /// The command that restarts those that are running.
    pub restart: Vec<String>,
}

/// How to run pgBackRest, with the options that select the stanza.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backups {
    /// As its configuration has it: for the old cluster, and for the new one after the finish.
    pub configured: Vec<String>,
    /// For the new cluster until the finish.
    pub new: Vec<String>,
}

/// The socket of this host's old node, on which the superuser reads the schema.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preview {
    /// Its directory.
    pub socket_dir: String,
    /// The server's port.
    pub port: u32,
    /// The role.
    pub superuser: String,
}
