//! Replicates global objects from the publisher's agent to the subscriber's agent: roles, passwords,
//! memberships, role and database settings, database owners, privileges on databases, tablespaces and
//! parameters, and `ALTER SYSTEM`. None of them
//! is written to a table. `docs/design/ddl.md` explains the design.
//!
//! | file | job |
//! | --- | --- |
//! | `state.rs`, `read.rs`, `read*.sql` | the typed state of a server, and reading it from the catalogs |
//! | `merge.rs`, `renames.rs`, `versions.rs`, `statements.rs` | what the subscriber has to run; no I/O |
//! | `base.rs` | the records from which a merge starts |
//! | `publisher.rs`, `link.rs`, `subscriber.rs` | serving a pull; pulling; applying the merge |
//! | `migrate.rs` | settings that an earlier version of the installed SQL has left |
//! | `problem.rs` | changes that were not applied, as `status` shows them |
//! | `user_mappings.rs` | options of user mappings, which may contain passwords |
//! | `remote.rs`, `verifiers.rs`, `claim.rs` | what differs if a node is remote; its passwords; its state before the copy |

mod base;
mod claim;
mod copy;
mod link;
mod merge;
mod migrate;
mod problem;
pub(crate) mod publisher;
mod read;
mod remote;
mod renames;
mod state;
mod statements;
mod subscriber;
pub mod user_mappings;
mod verifiers;
mod versions;

pub use base::record_initial_state;
pub(crate) use base::{
    forget, forget_base, forget_database, forget_node, record_copied_state, record_first_state,
    record_unconfirmed,
};
pub(crate) use claim::{Claim, FoundDatabase};
pub(crate) use copy::{copy, copy_for_rehearsal, copy_to_remote};
pub(crate) use link::Link;
pub(crate) use migrate::apply_last_settings;
pub use problem::Problem;
pub(crate) use read::for_changes;
pub(crate) use subscriber::{Pass, subscribes};
pub use subscriber::{Report, Subscriber};

use pgleap_postgres::ddl;
use pgleap_postgres::sql::Session;
use pgleap_system::error::Result;

/// The database in which a cluster is asked about its global objects. Both clusters choose the same one.
pub(crate) fn home<'d>(mut databases: impl Iterator<Item = &'d str>) -> Option<&'d str> {
    // A session with template1 would make CREATE DATABASE fail.
    databases.find(|database| *database != "template1")
}

/// Whether the operation replicates global objects. `home` is a session with the [`home`] database.
pub(crate) async fn are_replicated(home: &Session, schema: &str) -> Result<bool> {
    Ok(home.uses_pglogical() || ddl::has_functions(home, schema).await?)
}
