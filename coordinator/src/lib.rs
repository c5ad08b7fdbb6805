//! The pgleap coordinator: it replicates the decisions of `pgleap-core` with Raft and has the agents execute
//! them. It never touches PostgreSQL or a host's files.
//!
//! operator → cli → api → plan (pure) → Raft log → state (pure) → driver (leader) → agent, and the events
//! back the same way.

pub mod api;
pub mod clock;
pub mod driver;
mod explain;
mod history;
pub mod leading;
mod names;
mod notify;
mod observations;
pub mod pki;
pub mod raft;
pub mod serve;
pub mod web;

#[cfg(test)]
mod simulation;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
pub mod testing;
