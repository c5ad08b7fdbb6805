//! Real fleets on one machine. Every node has its own data directory, port, socket and agent.
//!
//! The harness starts processes, and terminates exactly those that it started. The scenarios check the results.

pub mod agent_rpc;
pub mod backup;
pub mod balancer;
pub mod base;
pub mod browser;
pub mod cluster;
pub mod coordinators;
mod daemons;
pub mod drain;
pub mod etcd;
pub mod eventually;
pub mod failpoints;
pub mod fleet;
pub mod fleet_file;
pub mod managed;
pub mod member_poolers;
pub mod name_server;
pub mod network;
pub mod os_user;
pub mod paths;
pub mod patroni;
pub mod pgleap;
pub mod pooler;
pub mod ports;
pub mod postgres;
pub mod process;
pub mod rds;
pub mod reap;
pub mod receiver;
mod saved;
pub mod seed;
mod skip;
pub mod small_disk;
mod successor;
pub mod supervise;
pub mod traffic;
pub mod virtual_address;

pub use base::Base;
pub use cluster::{Cluster, ClusterOptions};
pub use eventually::eventually;
pub use fleet::{Fleet, FleetOptions};
pub use paths::Binaries;
pub use postgres::{REPLICATOR, Server, connect};
pub(crate) use saved::SavedFleets;
pub use skip::skip;
pub use traffic::TrafficOptions;
