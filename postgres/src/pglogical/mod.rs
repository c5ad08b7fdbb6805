//! Replication between PostgreSQL 9.6 and a later version; see `docs/design/pglogical.md`.
//!
//! | file | job |
//! | --- | --- |
//! | `catalogs.rs` | lets queries read pglogical's state as that of publications and subscriptions |
//! | `extension.rs`, `extension.sql` | creates and drops the extension |
//! | `publication.rs`, `publication.sql` | a replication set of all tables, and the triggers for DDL and `TRUNCATE` |
//! | `subscription.rs` | the statements that stand for `CREATE`, `ALTER` and `DROP SUBSCRIPTION` |

mod catalogs;
mod extension;
pub mod publication;
pub mod subscription;

pub(crate) use self::catalogs::substitute;

/// The output plugin of its slots.
pub const PLUGIN: &str = "pglogical_output";
