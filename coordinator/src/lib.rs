//! The pgleap coordinator and command line. It makes the decisions, and never touches PostgreSQL or a host's
//! files.
//!
//! operator → cli → api → plan (pure) → Raft log → state (pure) → driver (leader) → agent, and the events
//! back the same way.

pub mod api;
mod apply_health;
pub mod check;
pub mod cli;
pub mod clock;
mod codes;
pub mod definitions;
pub mod driver;
mod explain;
pub mod fleet;
mod format;
mod leading;
mod names;
mod notify;
mod open_files;
pub mod patroni;
pub mod pki;
pub mod plan;
pub mod raft;
pub mod serve;
pub mod state;
mod statements;
mod wal_health;
pub mod web;

#[cfg(test)]
mod golden;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod testing;
