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

/// The plugin's options for the changes of a publication. Each change has one byte more than that of `pgoutput` before the
/// table's OID. Changes that have a replication origin are left out, unless they are asked for.
pub fn options(publication: &str, with_origins: bool) -> Vec<String> {
    let mut options = vec!["startup_params_format", "1", "min_proto_version", "1", "max_proto_version", "1"];
    options.extend(["pglogical.replication_set_names", publication]);
    if with_origins {
        options.extend(["pglogical.forward_origins", "all"]);
    }
    options.into_iter().map(str::to_owned).collect()
}
