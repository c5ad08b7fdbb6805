//! The pgleap daemon on each database host. It acts on one host, and never decides which cluster accepts writes.
//!
//! A request arrives at [`server`]. [`state::journal`] checks its fencing token and writes it to disk. Then
//! [`run`] takes its [`step`] through probe, act and verify (or undo). Steps reach PostgreSQL through [`pg`],
//! and start long programs through [`host::jobs`], which outlive the daemon. [`task`] runs its background work.

pub mod balancer;
pub mod config;
pub mod context;
pub mod continuity;
pub mod copy;
pub mod databases;
pub mod definitions;
pub mod deletions;
pub mod error;
pub mod fence;
pub mod globals;
pub mod host;
pub mod inspect;
pub mod migration;
pub mod monitor;
pub mod patroni;
pub mod peer_client;
pub mod pg;
pub mod pooler;
pub mod relink;
pub mod report;
pub mod resync;
pub mod run;
pub mod saving;
pub mod server;
pub mod state;
pub mod step;
pub mod switchover;
pub mod task;
pub mod throughput;
pub mod upgrade;
pub mod validate;
pub mod wait;
pub mod wal_guard;
