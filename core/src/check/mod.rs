//! Checks the preconditions of an upgrade, using the facts that the agents reported.
//!
//! Each check has its own file in `checks/`; [`TABLE`] lists them.

mod checks;
mod cloning;
pub mod costs;
mod describe;
mod direct_clients;
mod estimate;
mod evaluate;
mod facts;
mod known_bugs;
mod logins;
pub mod owners;
mod reaching_code;
mod ready;
mod rehearsal;
mod releases;
mod sql_only;
mod waivers;

pub(crate) use checks::certificates;
pub use checks::{TABLE, archives_nothing, can_lose_changes, changes_characters, files_needed};
pub(crate) use cloning::Cloning;
pub use describe::describe;
pub use direct_clients::{DIRECT_CLIENT_PREFIX, DIRECT_CLIENTS, Group, direct_clients};
#[cfg(test)]
pub(crate) use evaluate::NOT_CHECKED;
pub use evaluate::{Check, Need, Problem, Verdict, run, run_some};
pub use facts::{Facts, NewView, OldView, View, operation_queries, queries, replicated};
pub use logins::Logins;
pub use reaching_code::{APPLY_PRIVILEGES, APPLY_PRIVILEGES_PREFIX, UntrustedCode};
pub use ready::{Unready, ready};
pub use rehearsal::rehearsal;
pub use sql_only::run_on_server;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
pub mod testing;
