//! PURE: finds out how Patroni runs a cluster, from its configuration file and the answers of its REST API.
//! Also writes the cluster's part of a fleet file. The command line sends the requests.

mod found;
mod write;

#[cfg(test)]
mod tests;

pub use pgleap_common::patroni::{Config, ConfigError};

pub use found::{Found, FoundMember, Told, find};
pub use write::toml;
