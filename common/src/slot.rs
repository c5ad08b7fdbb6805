//! The kinds of replication slots that pgleap creates for itself: their names, and the SQL that creates them.

use std::fmt;

use crate::quote::literal;
use crate::stream::Stream;

/// The age in transactions at which an agent drops a slot. Vacuum then has 600 million left until the server rejects writes.
pub const RELEASE_XID_AGE: u32 = 1_500_000_000;

/// A slot of pgleap. The text is a name from the plan: its own, or that of the database's slot that it copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotName<'a> {
    /// Retains WAL for a new standby.
    Physical(&'a str),
    /// Replicates one database in one direction.
    Database(&'a str),
    /// Trails that slot, so that the publisher can send recent transactions again.
    Trailing(&'a str),
    /// Replicates a part of the database's tables.
    Stream(&'a str, Stream),
    /// Reads ahead of the subscription. Temporary.
    Prefetch(&'a str, u16),
    /// Exports the snapshot of a logical copy. Temporary.
    Snapshot(u128),
    /// Temporary, and one for each session. In SQL, the name ends with the session's process ID.
    Session(Purpose),
}

/// Why a session needs a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To retain WAL during a local base backup.
    Clone,
    /// To find skipped transactions, or to rule out local writes.
    Check,
    /// To read the subscriber's local writes.
    LocalWrites,
    /// To make the server log its running transactions.
    RunningTransactions,
}

impl<'a> SlotName<'a> {
    /// The kind of a logical slot that is named after an operation.
    pub fn parse(name: &'a str) -> SlotName<'a> {
        let copy = || {
            let (original, suffix) = name.rsplit_once('_')?;
            match suffix.split_at_checked(1)? {
                ("t", "") => Some(SlotName::Trailing(original)),
                ("p", number) => Some(SlotName::Prefetch(original, number.parse().ok()?)),
                ("s", numbers) => {
                    let (number, count) = numbers.split_once("of")?;
                    Some(SlotName::Stream(
                        original,
                        Stream { number: number.parse().ok()?, count: count.parse().ok()? },
                    ))
                }
                _ => None,
            }
        };
        copy().unwrap_or(SlotName::Database(name))
    }

    /// The slot that this one trails.
    pub fn trailed(self) -> Option<&'a str> {
        if let SlotName::Trailing(original) = self { Some(original) } else { None }
    }

    /// The name as an SQL expression.
    pub fn sql(self) -> String {
        match self {
            SlotName::Session(_) => format!("('{self}_' || pg_backend_pid())::name"),
            _ => literal(&self.to_string()),
        }
    }

    /// A query that creates the slot, and returns `lsn` as text. A physical slot reserves WAL at once. `failover` exists
    /// since 17.
    pub fn create(self, failover: bool) -> String {
        self.create_with("pgoutput", failover)
    }

    /// As [`SlotName::create`], with this output plugin.
    pub fn create_with(self, plugin: &str, failover: bool) -> String {
        let (kind, argument) = match self {
            SlotName::Physical(_) | SlotName::Session(Purpose::Clone) => ("physical", "true".to_owned()),
            _ => ("logical", format!("'{plugin}'")),
        };
        let options = if failover { ", failover => true" } else { self.lifetime() };
        format!(
            "SELECT lsn::text AS lsn FROM pg_create_{kind}_replication_slot({}, {argument}{options}) \
             AS created(name, lsn)",
            self.sql()
        )
    }

    /// A query that creates the slot as a copy of a persistent one, and returns `slot_name` and `lsn`.
    pub fn copy(self, source: SlotName<'_>) -> String {
        format!(
            "SELECT * FROM pg_copy_logical_replication_slot({}, {}{})",
            source.sql(),
            self.sql(),
            self.lifetime()
        )
    }

    /// The argument `temporary`.
    fn lifetime(self) -> &'static str {
        match self {
            SlotName::Physical(_) | SlotName::Database(_) | SlotName::Trailing(_) | SlotName::Stream(..) => {
                ""
            }
            SlotName::Prefetch(..) | SlotName::Snapshot(_) | SlotName::Session(_) => ", true",
        }
    }
}

impl fmt::Display for SlotName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SlotName::Physical(name) | SlotName::Database(name) => f.write_str(name),
            SlotName::Trailing(name) => write!(f, "{name}_t"),
            SlotName::Stream(name, Stream { number, count }) => write!(f, "{name}_s{number}of{count}"),
            SlotName::Prefetch(name, number) => write!(f, "{name}_p{number}"),
            SlotName::Snapshot(id) => write!(f, "pgleap_copy_{id:032x}"),
            SlotName::Session(Purpose::Clone) => f.write_str("pgleap_clone"),
            SlotName::Session(Purpose::Check) => f.write_str("pgleap_check"),
            SlotName::Session(Purpose::LocalWrites) => f.write_str("pgleap_carry"),
            SlotName::Session(Purpose::RunningTransactions) => f.write_str("pgleap_note"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_names_keep_their_meaning() {
        let name = "pgleap_0123ab_r_5";
        for (suffix, slot) in [
            ("", SlotName::Database(name)),
            ("_t", SlotName::Trailing(name)),
            ("_s2of3", SlotName::Stream(name, Stream { number: 2, count: 3 })),
            ("_p77", SlotName::Prefetch(name, 77)),
        ] {
            assert_eq!(slot.to_string(), format!("{name}{suffix}"));
            assert_eq!(SlotName::parse(&slot.to_string()), slot);
        }
    }
}
