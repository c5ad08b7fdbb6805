//! The decisions of pgleap: the fleet file, checks, plans and the replicated state machine.
//!
//! This crate does no I/O and reads no clock, so that every decision can be replayed and simulated. It has no
//! asynchronous runtime, and `clippy.toml` forbids files, sockets, processes, the environment and clocks.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod apply_health;
pub mod check;
pub mod codes;
pub mod configuration;
pub mod definitions;
pub mod deletions;
pub mod fleet;
pub mod format;
pub mod names;
pub mod neighbors;
pub mod observations;
pub mod patroni;
pub mod plan;
pub mod state;
pub mod wal_health;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods)]
pub mod golden;
