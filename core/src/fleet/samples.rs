//! Fleet files for tests.

/// One cluster of two old and two new nodes.
pub const LEDGER: &str = include_str!("golden/ledger.toml");
/// The lines that give this cluster poolers and a balancer.
pub const TRAFFIC: &str = include_str!("golden/traffic.toml");
/// Two remote nodes that one agent serves.
pub const REMOTE: &str = include_str!("golden/remote.toml");
/// An RDS instance that is upgraded from its snapshot.
pub const SNAPSHOT: &str = include_str!("golden/snapshot.toml");

/// [`REMOTE`], with a new node on the agent's host.
pub fn leaving_remote() -> String {
    REMOTE.replace("connection = \"host=", "data_dir = \"/srv/18\" # ")
}
