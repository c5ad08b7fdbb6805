//! PURE: checks every precondition of an upgrade, from what the agents reported. It calls no agent and
//! changes nothing.
//!
//! Each check has its own file in `checks/`; [`TABLE`] lists them.

mod checks;
mod describe;
mod direct_clients;
mod facts;
mod judge;
mod logins;
pub mod owners;
mod ready;
mod rehearsal;
mod releases;
mod waivers;

pub use checks::{TABLE, files_needed};
pub use describe::describe;
pub use direct_clients::{Group, direct_clients};
pub use facts::{Facts, NewView, OldView, View, queries, replicated};
#[cfg(test)]
pub(crate) use judge::NOT_CHECKED;
pub use judge::bytes;
pub use judge::{Check, Problem, Verdict, run, run_some};
pub use logins::Logins;
pub use ready::{Unready, ready};
pub use rehearsal::rehearsal;

/// The first major in which standbys can keep copies of logical slots.
pub const FAILOVER_SLOTS: u32 = 17;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
pub mod testing;
