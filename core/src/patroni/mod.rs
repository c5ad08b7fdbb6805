//! Describes a cluster from Patroni's configuration file and the responses of its REST API, and writes the
//! cluster's part of a fleet file. The command line sends the requests.

mod discover;
mod same_hosts;
mod write;

#[cfg(test)]
mod tests;

pub use pgleap_common::patroni::{Config, ConfigError};

pub use discover::{ImportedCluster, ImportedMember, Sources, discover};
pub use same_hosts::SameHosts;
pub use write::{toml, toml_with};
