//! Databases that join or leave an operation. Meanwhile they are not in its plan, so their problems do not stop it.
//! `docs/design/databases.md` explains the design.

mod decide;
pub(super) mod transitions;

use std::collections::BTreeSet;

use jiff::Timestamp;
use pgleap_proto::states::DatabaseState;
use pgleap_proto::traffic::SideDatabase;
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

pub use decide::{Request, candidates, observed_change, requested_change};

/// How an operation's databases have changed since its start.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Databases {
    /// Those that are not in the plan.
    pub pending: Vec<Pending>,
    /// Patterns of names that are not replicated automatically.
    pub excluded: BTreeSet<String>,
    /// The oldest comes first.
    renames: Vec<Rename>,
    /// Whether the plan has changed.
    pub has_changed: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Rename {
    slot: String,
    from: String,
    /// The number of switchovers before it.
    switchovers: u64,
}

/// A database that is not in the plan. Its forward slot identifies it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    /// Its name on the write owner, and its slots.
    pub database: SideDatabase,
    /// On the write owner.
    pub oid: u32,
    /// What is happening to it.
    pub state: DatabaseState,
    /// When a suspension ends.
    pub until: Option<Timestamp>,
    /// The latest failure.
    pub error: Option<Diagnostic>,
}

/// Replaces a [`Pending`] record, unless it has changed since it was read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// `None`: the database is new, or in the plan.
    pub before: Option<Pending>,
    /// In the states `Replicated` and `Excluded`, the record ends.
    pub after: Pending,
}

impl Pending {
    /// Its name on the write owner.
    pub fn name(&self) -> &str {
        &self.database.database
    }

    /// The change to another state.
    pub fn to(&self, state: DatabaseState, error: Option<Diagnostic>) -> Change {
        Change { before: Some(self.clone()), after: Pending { state, error, ..self.clone() } }
    }

    /// What is happening to it, as the end of a sentence.
    pub fn describe(&self) -> String {
        let state = match self.state {
            DatabaseState::Creating => "its schema is being copied",
            DatabaseState::Copying => "its rows are being copied",
            DatabaseState::Replicated => "it is replicated",
            DatabaseState::Suspending => "replication is being suspended",
            DatabaseState::Suspended => {
                &format!("replication is suspended until {:.0}", self.until.unwrap_or_default())
            }
            DatabaseState::Resuming => "replication is being resumed",
            DatabaseState::Removing => "its copy on the subscriber is being removed",
            DatabaseState::Failed | DatabaseState::Excluded => "it is not replicated",
        };
        self.error.as_ref().map_or_else(|| state.to_owned(), |error| format!("{state}: {error}"))
    }
}

impl Databases {
    /// Whether nothing has happened.
    pub fn is_empty(&self) -> bool {
        *self == Databases::default()
    }

    /// The record of the database with this forward slot.
    pub fn get(&self, slot: &str) -> Option<&Pending> {
        self.pending.iter().find(|one| one.database.forward_slot == slot)
    }

    /// Those that may have slots and subscriptions.
    pub fn in_progress(&self) -> impl Iterator<Item = &Pending> {
        self.pending.iter().filter(|one| one.state != DatabaseState::Failed)
    }

    /// Why no switchover is possible, whatever the operator accepts.
    pub fn suspension(&self) -> Option<Diagnostic> {
        use DatabaseState::{Resuming, Suspended, Suspending};
        // A switchover would wait for the removal of this copy.
        let kept = |one: &Pending| {
            let error = one
                .error
                .clone()
                .filter(|error| error.is(Code::OnlyCopy) && one.state == DatabaseState::Removing)?;
            Some(error.context(format!("database \"{}\"", one.name())))
        };
        if let Some(error) = self.pending.iter().find_map(kept) {
            return Some(error);
        }
        let one = self.pending.iter().find(|one| matches!(one.state, Suspending | Suspended | Resuming))?;
        let message = format!("database \"{}\": {}", one.name(), one.describe());
        Some(
            Diagnostic::new(Code::DatabaseSuspended, message)
                .with_hint("Run \"pgleap database replicate\" for it."),
        )
    }

    /// The name that a database had right after this number of switchovers.
    pub fn former_name<'a>(&'a self, database: &'a SideDatabase, switchovers: u64) -> &'a str {
        let is_later =
            |rename: &&Rename| rename.slot == database.forward_slot && rename.switchovers >= switchovers;
        self.renames.iter().find(is_later).map_or(&database.database, |rename| &rename.from)
    }
}

fn refusal(message: String) -> Diagnostic {
    Diagnostic::new(Code::DatabaseNotChanged, message)
}
