//! The states in status messages. They are strings on the wire and in JSON, so an accessor returns `None` for an
//! unknown state.

use std::fmt::{self, Display};
use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use crate::Diagnostic;
use crate::agent::OnlyCopy;
use crate::fleet::{
    DatabaseStatus, LastSwitchover, OperationEvent, OperationStatus, RolloutStatus, StateCount, StepStatus,
    SwitchoverStatus, TrySwitchoverReply, WaveStatus,
};

/// A text that is not the name of a state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownState(pub String);

impl Display for UnknownState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unrecognized state \"{}\"", self.0)
    }
}

impl std::error::Error for UnknownState {}

macro_rules! states {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// All values, in the order of their declaration.
            pub const ALL: &[$name] = &[$($name::$variant),*];

            /// The value on the wire and in JSON.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }
        }

        impl FromStr for $name {
            type Err = UnknownState;

            fn from_str(text: &str) -> Result<$name, UnknownState> {
                let state = $name::ALL.iter().find(|state| state.as_str() == text);
                state.copied().ok_or_else(|| UnknownState(text.to_owned()))
            }
        }

        impl Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl From<$name> for String {
            fn from(state: $name) -> String {
                state.as_str().to_owned()
            }
        }
    };
}

states! {
    /// What an [`OnlyCopy`] is.
    LossKind {
        /// A database that is not replicated.
        Database = "database",
        /// A table that the publisher lacks, or whose rows may differ.
        Table = "table",
        /// The large objects of a database.
        LargeObjects = "large-objects",
        /// The rows of the unlogged tables of a database.
        UnloggedTables = "unlogged-tables",
        /// The changes that the consumer of a slot has not read.
        Slot = "slot",
        /// Rows of a database that were written on the subscriber.
        LocalWrites = "local-writes",
        /// Transactions that the publisher may have lost in a failover.
        LostCommits = "lost-commits",
        /// Rows that a validation has found to differ.
        DifferingRows = "differing-rows",
        /// Local writes that a failover of the subscriber may hide until the next validation.
        Unvalidated = "unvalidated",
        /// Maintenance on the subscriber's tables, except wider columns.
        Maintenance = "maintenance",
        /// Whatever a node has that could not be inspected.
        Uninspected = "uninspected",
        /// The only replica of the primary that stays.
        Redundancy = "redundancy",
        /// Files with data that pgleap has replaced. No command deletes them.
        Saved = "saved",
    }
}

impl LossKind {
    /// The beginning of every value of `--accept` that consents to a loss.
    pub const PREFIX: &str = "loss:";

    /// The value of `--accept`. It needs no quoting and has no comma, so an unusual name also gets its digest.
    pub fn consent(self, name: &str) -> String {
        let plain = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"_-.".contains(c), "");
        let accept = format!("{}{self}", LossKind::PREFIX);
        if plain.trim_end_matches('.') != name {
            let digest = Sha256::digest(name).iter().take(4).fold(0, |sum, byte| sum << 8 | u32::from(*byte));
            return format!("{accept}:{plain}@{digest:08x}");
        }
        if plain.is_empty() { accept } else { format!("{accept}:{plain}") }
    }

    /// Describes data of this kind.
    pub fn of(self, name: &str, description: String) -> OnlyCopy {
        OnlyCopy { kind: self.into(), name: name.to_owned(), description, accept: self.consent(name) }
    }
}

states! {
    /// The state of an operation, in the order in which summaries list them.
    OperationState {
        /// Waits for a wave, a limit, a host or the maintenance window.
        Queued = "queued",
        /// Its steps are running.
        Running = "running",
        /// Ready for switchover, rollback or `finish`.
        Waiting = "waiting",
        /// A switchover is in progress.
        Switching = "switching",
        /// `finish` is in progress.
        Finishing = "finishing",
        /// `finish` has completed.
        Finished = "finished",
        /// Stopped by an error.
        Stopped = "stopped",
        /// Its steps are being undone.
        Cancelling = "cancelling",
        /// Its steps were undone.
        Cancelled = "cancelled",
    }
}

states! {
    /// The state of a step.
    StepState {
        /// Not started.
        Pending = "pending",
        /// In progress.
        Running = "running",
        /// Waits for its agent or for a precondition.
        Blocked = "blocked",
        /// Completed.
        Done = "done",
        /// Failed.
        Failed = "failed",
        /// Being undone.
        Undoing = "undoing",
        /// Undone.
        Undone = "undone",
    }
}

states! {
    /// The state of a rollout.
    RolloutState {
        /// Some of its operations are queued or running.
        Running = "running",
        /// On hold.
        Held = "held",
        /// A wave has failed operations.
        Stopped = "stopped",
        /// Every operation is ready for switchover or has ended.
        Done = "done",
    }
}

states! {
    /// The state of a wave of a rollout.
    WaveState {
        /// Later waves may start.
        Passed = "passed",
        /// The current wave.
        Open = "open",
        /// Waits for earlier waves.
        Waiting = "waiting",
    }
}

states! {
    /// The stage of a switchover.
    SwitchoverStage {
        /// Waits for its next attempt.
        Waiting = "waiting",
        /// An attempt is in progress.
        Trying = "trying",
        /// An attempt is being aborted.
        Undoing = "undoing",
        /// The decision is committed.
        Decided = "decided",
    }
}

states! {
    /// How far a database is replicated.
    DatabaseState {
        /// Its schema is being copied.
        Creating = "creating",
        /// Its rows are being copied.
        Copying = "copying",
        /// It takes part in switchovers.
        Replicated = "replicated",
        /// pgleap is disconnecting from it.
        Suspending = "suspending",
        /// It can be dropped, renamed or used as a template.
        Suspended = "suspended",
        /// pgleap is connecting to it again.
        Resuming = "resuming",
        /// Its slots and its copy are being dropped.
        Removing = "removing",
        /// It could not be copied.
        Failed = "failed",
        /// It is not meant to be replicated, or is gone.
        Excluded = "excluded",
    }
}

states! {
    /// What limits the rate at which a subscriber applies changes.
    Bottleneck {
        /// The apply worker waits for the publisher.
        Decoding = "decoding",
        /// Large transactions go through temporary files.
        Spilling = "spilling",
        /// It waits for pages to be read.
        Reads = "reads",
        /// It waits for pages or WAL to be written.
        Writes = "writes",
        /// It waits for other sessions.
        Locks = "locks",
        /// It does not wait.
        Cpu = "cpu",
    }
}

impl DatabaseState {
    /// Whether the agents have work to do.
    pub fn is_changing(self) -> bool {
        !matches!(self, Self::Replicated | Self::Suspended | Self::Failed | Self::Excluded)
    }
}

macro_rules! accessors {
    ($($message:ident.$field:ident: $state:ident,)*) => {$(
        impl $message {
            /// The parsed value of the field of this name.
            pub fn $field(&self) -> Option<$state> {
                self.$field.parse().ok()
            }

            /// Whether it is in this state.
            pub fn is(&self, state: $state) -> bool {
                self.$field == state.as_str()
            }
        }
    )*};
}

accessors! {
    OperationStatus.state: OperationState,
    StateCount.state: OperationState,
    DatabaseStatus.state: DatabaseState,
    StepStatus.state: StepState,
    RolloutStatus.state: RolloutState,
    WaveStatus.state: WaveState,
    SwitchoverStatus.stage: SwitchoverStage,
}

macro_rules! diagnostics {
    ($($message:ident.$text:ident),*) => {$(
        impl $message {
            /// The diagnostic, or else the text that was sent without one.
            pub fn diagnostic(&self) -> Diagnostic {
                Diagnostic::or_text(self.diagnostic.as_ref(), &self.$text)
            }
        }
    )*};
}

diagnostics!(
    OperationStatus.reason,
    StepStatus.message,
    SwitchoverStatus.reason,
    LastSwitchover.reason,
    TrySwitchoverReply.reason,
    OperationEvent.message
);

impl crate::fleet::OperationStatus {
    /// The primary of the cluster that does not accept writes, if it is known.
    pub fn subscriber(&self) -> Option<&crate::fleet::NodeStatus> {
        let traffic = self.traffic.as_ref()?;
        traffic.nodes.iter().find(|node| node.side != traffic.writer && node.role == "leader")
    }

    /// How far that primary is behind, if that is known for every database.
    pub fn lag_bytes(&self) -> Option<u64> {
        if self.traffic.is_some() {
            return self.subscriber()?.lag_bytes.try_into().ok();
        }
        self.lag
            .iter()
            .map(|lag| u64::try_from(lag.bytes).ok())
            .collect::<Option<Vec<_>>>()?
            .into_iter()
            .max()
    }
}
