//! The pgleap daemon on each database host. It acts on one host, and never decides which cluster accepts writes.
//!
//! A request arrives at [`server`]. The journal checks its fencing token and writes it to disk. Then
//! [`run`] takes its [`step`] through probe, act and verify (or undo). Steps reach PostgreSQL through [`pgleap_postgres`],
//! and start long programs through [`pgleap_system::jobs`], which outlive the daemon. [`monitor`] runs its background work.

mod certificates;
pub mod databases;
pub mod inspect;
pub mod monitor;
pub mod relink;
pub mod replication;
pub mod run;
pub mod server;
pub mod step;
pub mod switchover;
pub mod workload;
