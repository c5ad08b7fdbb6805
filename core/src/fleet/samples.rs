//! Fleet files for tests.

/// One cluster of two old and two new nodes.
pub const LEDGER: &str = include_str!("golden/ledger.toml");
/// The lines that give this cluster poolers and a balancer.
pub const TRAFFIC: &str = include_str!("golden/traffic.toml");
