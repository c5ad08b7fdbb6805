//! The parts of Patroni's responses that pgleap uses. Unknown keys are ignored and absent ones are empty,
//! because versions differ.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The response to `GET /cluster`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Cluster {
    /// Every member that the DCS knows.
    #[serde(default)]
    pub members: Vec<Member>,
    /// Whether Patroni is paused: it only watches.
    #[serde(default)]
    pub pause: bool,
    /// Name of the cluster. Empty before Patroni 3.0.
    #[serde(default)]
    pub scope: String,
}

/// One member in the response to `GET /cluster`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Member {
    /// Unique in the cluster.
    pub name: String,
    /// `leader`, `replica`, `sync_standby`, `quorum_standby`, `standby_leader`.
    #[serde(default)]
    pub role: String,
    /// `running`, `streaming`, …
    #[serde(default)]
    pub state: String,
    /// Address of its REST API, with a path after it.
    #[serde(default)]
    pub api_url: String,
    /// The address of its PostgreSQL. Empty if PostgreSQL has never run.
    #[serde(default)]
    pub host: String,
    /// The port of its PostgreSQL. 0: unknown.
    #[serde(default)]
    pub port: u16,
    /// `nofailover`, `clonefrom`, …
    #[serde(default)]
    pub tags: serde_json::Map<String, Value>,
}

impl Member {
    /// Whether a tag is set to true.
    pub fn is_tagged(&self, tag: &str) -> bool {
        matches!(self.tags.get(tag), Some(Value::Bool(true)))
    }
}

/// The response to `GET /patroni`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Status {
    /// `running`, `starting`, …
    #[serde(default)]
    pub state: String,
    /// `primary` (`master` before 4.0), `replica`, …
    #[serde(default)]
    pub role: String,
    /// PostgreSQL's version number, for example 150018. 0: it does not run.
    #[serde(default)]
    pub server_version: u32,
    /// Whether a setting waits for a restart.
    #[serde(default)]
    pub pending_restart: bool,
    /// Whether Patroni is paused: it only watches.
    #[serde(default)]
    pub pause: bool,
    /// When it last reached its DCS, in seconds since 1970.
    #[serde(default)]
    pub dcs_last_seen: u64,
    /// Its WAL senders.
    #[serde(default)]
    pub replication: Vec<serde_json::Value>,
    /// Patroni itself.
    #[serde(default)]
    pub patroni: About,
}

/// Patroni itself.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct About {
    /// For example 4.1.5.
    #[serde(default)]
    pub version: String,
    /// Name of the cluster.
    #[serde(default)]
    pub scope: String,
    /// Name of the member.
    #[serde(default)]
    pub name: String,
}
