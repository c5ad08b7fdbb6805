//! The parts of a copy that differ for a node without an agent of its own.
//!
//! | remote node | file | job |
//! | --- | --- | --- |
//! | source | `configuration.rs` | the settings, access rules and certificate of a cluster that leaves its provider |
//! | | `provider.rs` | removes the provider's objects from a dump |
//! | target | `instance.rs` | proves that it is empty, creates databases, and undoes all of it |
//! | | `restore.rs` | restores a dump as the owners of its objects |
//! | both | `statements.rs` | splits a dump |

pub(crate) mod configuration;
pub(crate) mod instance;
pub(super) mod provider;
pub(super) mod restore;
mod statements;
