//! Describes a change of the publisher that the subscriber does not have.

use pgleap_postgres::sql::ident;
use pgleap_proto::traffic::Condition;
use pgleap_system::error::redact::redacted;

use super::state::{Key, Property};
use super::statements::granted;

/// A change that was not applied. Each merge finds its problems again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The command, such as `ALTER ROLE`.
    pub tag: &'static str,
    /// What it changes. It contains no value.
    pub object: String,
    /// Why it was not applied.
    pub reason: String,
    /// Whether a switchover needs `--accept ddl`.
    pub blocks: bool,
    /// The database whose owner or privileges it concerns.
    pub database: Option<String>,
}

impl Problem {
    pub(super) fn new(key: &Key, reason: impl Into<String>) -> Problem {
        let (tag, object) = match key {
            Key::Role(role) => ("a change", format!("role {}", ident(role))),
            Key::Property(role, property) => ("ALTER ROLE", format!("{} ({})", ident(role), name(*property))),
            Key::Setting { role, database, name } => {
                let role = role.as_ref().map(|role| format!(" for role {}", ident(role)));
                let database = database.as_ref().map(|database| format!(" in database {}", ident(database)));
                (
                    "SET or RESET",
                    format!("{name}{}{}", role.unwrap_or_default(), database.unwrap_or_default()),
                )
            }
            Key::DatabaseOwner(database) => ("ALTER DATABASE", format!("{} (OWNER)", ident(database))),
            Key::DatabaseLimit(database) => {
                ("ALTER DATABASE", format!("{} (CONNECTION LIMIT)", ident(database)))
            }
            Key::DatabaseReadOnly(database) => {
                ("ALTER DATABASE", format!("{} (default_transaction_read_only)", ident(database)))
            }
            Key::Tablespace(name) => ("a change", format!("tablespace {}", ident(name))),
            Key::Membership { .. }
            | Key::DatabasePrivilege { .. }
            | Key::TablespacePrivilege { .. }
            | Key::ParameterPrivilege { .. } => {
                let (what, grantee) = granted(key).unwrap_or_default();
                ("GRANT or REVOKE", format!("{what} for {grantee}"))
            }
            Key::System(name) => ("ALTER SYSTEM", name.clone()),
        };
        let database = match key {
            Key::DatabaseOwner(database) | Key::DatabasePrivilege { database, .. } => Some(database.clone()),
            _ => None,
        };
        Problem { tag, object, reason: redacted(reason), blocks: true, database }
    }

    /// A problem that needs no decision.
    pub(super) fn notice(key: &Key, reason: impl Into<String>) -> Problem {
        Problem { blocks: false, ..Problem::new(key, reason) }
    }

    /// No merge is possible, so any change may be missing.
    pub(crate) fn unknown(reason: String) -> Problem {
        Problem {
            tag: "any recent change",
            object: "roles and settings".to_owned(),
            reason,
            blocks: true,
            database: None,
        }
    }

    /// As the monitor reports it. It has no id, because it has no row in the table `ddl`.
    pub(crate) fn into_condition(self, database: &str) -> Condition {
        Condition::of_command(database, self.tag, self.object, self.reason, self.blocks)
    }
}

fn name(property: Property) -> String {
    match property {
        Property::ConnectionLimit => "CONNECTION LIMIT".to_owned(),
        Property::ValidUntil => "VALID UNTIL".to_owned(),
        other => format!("{other:?}").to_uppercase(),
    }
}
