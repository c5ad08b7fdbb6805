//! Lets DDL travel between the two sides, in commit order with the rows. The agents replicate roles and
//! settings.
//!
//! | file | does |
//! | --- | --- |
//! | `ddl/capture.sql` | event triggers record each DDL statement as a row of a published table |
//! | `ddl/apply.sql` | a trigger of that table, which fires for apply workers alone, runs the statement |
//!
//! The statements run once, on the old leader. The new side gets the objects with its physical copy, so both
//! sides have the same ones, and each direction of replication uses them. `docs/design/ddl.md` says why it is
//! built so.

use crate::quote::{ident, literal};

/// A statement that reads more than this much before it is done does not hold up replication. The agent runs
/// it beside that.
const LATER_BYTES: u64 = 1 << 30;

const SCRIPTS: [&str; 2] = [include_str!("ddl/capture.sql"), include_str!("ddl/apply.sql")];

/// The comment of a role that replayed DDL has created because the role had not been replicated yet.
pub const PLACEHOLDER_ROLE: &str = "pgleap: placeholder for a role of the publisher";

/// What happens to DDL on the side that takes the writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// It runs on the other side, too.
    Carry,
    /// It stays there, and whoever typed it gets a warning.
    Warn,
    /// It fails.
    Refuse,
}

impl Policy {
    fn name(self) -> &'static str {
        match self {
            Policy::Carry => "carry",
            Policy::Warn => "warn",
            Policy::Refuse => "refuse",
        }
    }
}

/// The event triggers. PostgreSQL fires them in the order of their names. pgleap's come first, so that a
/// statement is recorded before those that other event triggers run because of it.
fn event_triggers(schema: &str) -> [(&'static str, String); 4] {
    [
        ("on_end", format!("!{schema}")),
        ("on_start", format!("!{schema}_start")),
        ("on_drop", format!("!{schema}_drop")),
        ("on_rewrite", format!("!{schema}_rewrite")),
    ]
}

/// Creates everything in the schema of the marks. `subscriptions` are the names of the operation's
/// subscriptions, which are also the names of their owners. `logins` are those by which
/// they connect. Run the script in one transaction.
pub fn create(schema: &str, subscriptions: [&str; 2], logins: &[&str], policy: Policy) -> String {
    let mut script = SCRIPTS.concat();
    for (key, name) in event_triggers(schema) {
        script = script.replace(&format!("{{{key}}}"), &ident(&name));
    }
    let list = |names: &[&str]| {
        names.iter().map(|name| literal(name).trim_start().to_owned()).collect::<Vec<_>>().join(", ")
    };
    script
        .replace("{schema}", &ident(schema))
        .replace("{subscriptions}", &list(&subscriptions))
        .replace("{logins}", &list(logins))
        .replace("{policy}", &literal(policy.name()))
        .replace("{placeholder}", &literal(PLACEHOLDER_ROLE))
        .replace("{later}", &LATER_BYTES.to_string())
}

/// Drops the event triggers. Do this before anything else, so that nothing fires them any more.
pub fn drop_event_triggers(schema: &str) -> String {
    let drop = |(_, name): (&str, String)| format!("DROP EVENT TRIGGER IF EXISTS {}", ident(&name));
    event_triggers(schema).map(drop).join("; ")
}

/// The tables that pgleap makes in the schema of the marks. Only operations of older releases have `shared`.
pub const TABLES: [&str; 5] = ["marker", "ddl", "by_hand", "copied", "shared"];

/// Gives logins the timeouts back that they had. Run it before the schema is dropped.
pub fn give_timeouts_back(schema: &str) -> String {
    format!("SELECT {}.be_patient(false)", ident(schema))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_placeholder_is_filled_in() {
        let script =
            create("pgleap_ab12cd", ["pgleap_ab12cd", "pgleap_ab12cd_r"], &["replicator"], Policy::Carry);
        for key in ["schema", "subscriptions", "logins", "policy", "placeholder", "later", "on_"] {
            assert!(!script.contains(&format!("{{{key}")), "{key}");
        }
        assert!(script.contains("CREATE EVENT TRIGGER \"!pgleap_ab12cd\" ON ddl_command_end"));
        for (_, name) in event_triggers("pgleap_ab12cd") {
            assert!(drop_event_triggers("pgleap_ab12cd").contains(&format!("\"{name}\"")));
        }
    }
}
