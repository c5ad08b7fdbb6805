//! The pgleap daemon on each database host. It acts on one host and never decides.
//!
//! A request arrives at [`server`]. [`journal`] checks its fencing token and writes it to the disk. Then
//! [`run`] takes its [`step`] through probe, act and verify (or undo). Steps reach PostgreSQL through [`pg`],
//! and start long programs through [`jobs`], which outlive the daemon.

mod addresses;
pub mod config;
pub mod context;
pub mod definitions;
pub mod durable;
pub mod error;
pub mod evidence;
pub mod fence;
pub mod fencing_tokens;
pub mod globals;
pub mod group;
pub mod inspect;
pub mod jobs;
pub mod journal;
pub mod lag;
pub mod monitor;
pub mod mounts;
pub mod patroni;
pub mod peer_client;
pub mod pg;
pub mod pooler;
mod processes;
pub mod program;
pub mod readers;
pub mod records;
pub mod redact;
pub mod relink;
pub mod report;
pub mod resync;
pub mod run;
pub mod server;
pub mod statements;
pub mod step;
pub mod switchover;
pub mod upgrade;
pub mod validate;
pub mod values;
pub mod wait;
pub mod wal_guard;
