//! What can go wrong with the replicated log and with commands for it.

use std::path::PathBuf;

use pgleap_proto::raft::Member;
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use pgleap_core::state::Rejection;
use pgleap_core::state::RestoreError;
use pgleap_core::state::envelope::DecodeError;

/// What to do with a data directory that lacks votes or starts which others remember
/// (docs/design/coordinators.md).
pub const LOST_DISK: &str = "\
    Treat the member's disk as lost: stop it, remove it with \"pgleap members remove\", add it again, empty its \
    directory and start it with --join. A single coordinator has no copy to recover from: start a new group in \
    an empty directory, run \"pgleap-agent forget-group\" on each host, and undo its operations manually.";

/// Why the coordinator cannot start or continue: its log is not usable.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum RaftError {
    /// The data directory is not usable.
    DataDir {
        /// The directory.
        path: PathBuf,
        /// What is wrong, and how to fix it.
        why: String,
    },
    /// Another process has the file.
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// This program did not write the file as it is.
    Corrupted {
        /// The file.
        path: PathBuf,
        /// What was found.
        why: String,
    },
    /// A newer version wrote the file.
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: u64,
    },
    /// The file belongs to another member.
    OtherMember {
        /// The file.
        path: PathBuf,
        /// The member that created it.
        found: u64,
        /// The member that was started.
        expected: u64,
    },
    /// The member was removed from its group.
    Removed {
        /// Its number.
        member: u64,
    },
    /// The snapshot contains no state.
    Image(String),
    /// The disk reported an error.
    Store {
        /// The file.
        path: PathBuf,
        /// The storage's error message.
        why: String,
    },
    /// A committed entry cannot be applied.
    Entry {
        /// Raft index.
        index: u64,
        /// Why.
        source: DecodeError,
    },
    /// A kind of change that pgleap never writes.
    JointChange {
        /// Raft index.
        index: u64,
    },
    /// The snapshot cannot be read.
    Snapshot(#[from] RestoreError),
    /// The state cannot be written as a snapshot.
    Encode(serde_json::Error),
    /// The Raft library reported an error.
    Raft(#[from] raft::Error),
    /// The thread that owns the log did not start, or ended unexpectedly.
    Thread(String),
}

impl RaftError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::DataDir { path, why } => Diagnostic::new(
                Code::InvalidServeSettings,
                format!("data directory {}: {why}", path.display()),
            ),
            Self::Locked { path } => Diagnostic::new(
                Code::InvalidServeSettings,
                format!("{} is in use by another \"pgleap serve\"", path.display()),
            )
            .with_hint("Stop that process, or use another --data-dir."),
            Self::Corrupted { path, why } => {
                Diagnostic::new(Code::LogCorrupt, format!("{} is corrupt: {why}", path.display()))
                    .with_hint(format!("Never restore it from a copy. {LOST_DISK}"))
            }
            Self::Newer { path, format } => Diagnostic::new(
                Code::LogTooNew,
                format!("{} has unsupported format {format}", path.display()),
            )
            .with_hint("Start the pgleap version that wrote it."),
            Self::OtherMember { path, found, expected } => Diagnostic::new(
                Code::InvalidServeSettings,
                format!("{} belongs to member {found}, not to member {expected}", path.display()),
            )
            .with_hint("Use this member's own data directory."),
            Self::Removed { member } => Diagnostic::new(
                Code::NotAMember,
                format!("member {member} was removed from its group"),
            )
            .with_hint(
                "To rejoin, run \"pgleap members add\", empty the data directory and start the member \
                     with --join.",
            ),
            Self::Image(why) => {
                Diagnostic::new(Code::LogFailure, format!("could not read the snapshot: {why}"))
            }
            Self::Store { path, why } => Diagnostic::unspecified(format!("{}: {why}", path.display())),
            Self::Entry { index, source: source @ DecodeError::Newer { .. } } => {
                Diagnostic::new(Code::LogTooNew, format!("could not read log entry {index}: {source}"))
            }
            Self::Entry { index, source } => {
                Diagnostic::new(Code::LogFailure, format!("could not read log entry {index}: {source}"))
            }
            Self::JointChange { index } => Diagnostic::new(
                Code::LogFailure,
                format!("log entry {index} changes several members at once"),
            )
            .with_detail("pgleap never writes such an entry, so another program may have written it."),
            Self::Snapshot(error @ RestoreError::Newer(_)) => {
                Diagnostic::new(Code::LogTooNew, error.to_string())
            }
            Self::Snapshot(error) => Diagnostic::new(Code::LogFailure, error.to_string()),
            Self::Encode(error) => Diagnostic::unspecified(format!("could not write the snapshot: {error}")),
            Self::Raft(error) => Diagnostic::unspecified(format!("Raft error: {error}")),
            Self::Thread(why) => {
                Diagnostic::new(Code::LogFailure, format!("the thread of the Raft log failed: {why}"))
            }
        }
    }
}

/// Why a command was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum ProposeError {
    /// This member does not lead. Nothing was done.
    NotLeader(Option<Leader>),
    /// It lost leadership before the command was committed. The command may still take effect.
    Lost,
    /// The group cannot be changed like this. Nothing was done.
    Membership(#[from] MembershipError),
    /// The command was committed, and the state refused it. Nothing was changed.
    Rejected(#[from] Rejection),
    /// Too many commands are waiting. Nothing was done.
    Busy,
    /// The coordinator is stopping.
    Stopping,
    /// The command cannot be written.
    Unwritable(String),
}

impl ProposeError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::NotLeader(Some(Leader { member, address })) if address.is_empty() => {
                Diagnostic::unspecified("this coordinator is not the Raft leader")
                    .with_detail(format!("The leader is member {member}."))
                    .with_hint("Connect to the leader, or try again in a moment.")
            }
            Self::NotLeader(Some(Leader { member, address })) => {
                Diagnostic::unspecified("this coordinator is not the Raft leader")
                    .with_detail(format!("The leader is member {member} at {address}."))
                    .with_hint("Connect to the leader, or try again in a moment.")
            }
            Self::NotLeader(None) => Diagnostic::new(Code::NoQuorum, "the coordinators have no Raft leader")
                .with_detail("A majority of the members must be running and able to reach each other.")
                .with_hint("Try again in a moment."),
            Self::Lost => Diagnostic::new(
                Code::LeadershipLost,
                "this coordinator lost the Raft leadership during the command",
            )
            .with_detail("The command may still take effect.")
            .with_hint("Check with \"pgleap status\", and repeat the command if it did not."),
            Self::Membership(error) => error.diagnostic(),
            Self::Rejected(rejection) => rejection.diagnostic(),
            Self::Busy => Diagnostic::new(Code::CoordinatorBusy, "the coordinator is busy")
                .with_hint("Try again in a moment."),
            Self::Stopping => Diagnostic::new(Code::CoordinatorBusy, "the coordinator is shutting down")
                .with_hint("Try again when it has restarted."),
            Self::Unwritable(why) => {
                Diagnostic::unspecified(format!("could not write the command to the Raft log: {why}"))
            }
        }
    }
}

/// The member that leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// Its number.
    pub member: u64,
    /// Its address. Empty: this member does not know it.
    pub address: String,
}

/// Metadata key of answers that send the caller to another coordinator. The value is the leader's host:port,
/// or empty if no member leads now. The caller can send the request again with the same request id.
pub const LEADER_KEY: &str = "pgleap-leader";

impl ProposeError {
    /// The value of [`LEADER_KEY`] if the caller should retry: an address, or empty for "in a moment".
    pub fn redirect(&self) -> Option<&str> {
        match self {
            ProposeError::NotLeader(Some(leader)) => Some(&leader.address),
            ProposeError::NotLeader(None)
            | ProposeError::Lost
            | ProposeError::Stopping
            | ProposeError::Membership(MembershipError::InProgress) => Some(""),
            _ => None,
        }
    }
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Status {
        let code = match &error {
            ProposeError::NotLeader(_)
            | ProposeError::Busy
            | ProposeError::Stopping
            | ProposeError::Membership(MembershipError::InProgress) => tonic::Code::Unavailable,
            ProposeError::Lost => tonic::Code::Aborted,
            ProposeError::Rejected(rejection) if rejection.is_not_found() => tonic::Code::NotFound,
            ProposeError::Rejected(_) | ProposeError::Membership(_) => tonic::Code::FailedPrecondition,
            ProposeError::Unwritable(_) => tonic::Code::Internal,
        };
        let mut status = error.diagnostic().into_status(code);
        // The source is not sent. It tells the auditor that the log has recorded the refusal already.
        if let ProposeError::Rejected(rejection) = &error {
            status.set_source(std::sync::Arc::new(rejection.clone()));
        }
        if let Some(leader) = error.redirect()
            && let Ok(leader) = leader.parse()
        {
            status.metadata_mut().insert(LEADER_KEY, leader);
        }
        status
    }
}

/// Why the group cannot be changed, or a member is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum MembershipError {
    /// The group has no member with this number.
    Unknown(u64),
    /// The group has a member with this number.
    Exists(Member),
    /// Another member has this address.
    AddressTaken(Member),
    /// Numbers begin at 1.
    Number,
    /// The group has as many members as it may have.
    Full,
    /// The new member could not reach this one.
    LocalAddress(Member),
    /// The number belongs to another data directory.
    LostDisk(Member),
    /// The data directory belongs to a removed member.
    Removed(u64),
    /// The stream is meant for another member or data directory.
    WrongRecipient {
        /// The member that the sender expected.
        expected: u64,
        /// The member that it reached.
        member: u64,
    },
    /// The stream comes from another group.
    OtherGroup(u64),
    /// The leader cannot be removed.
    RemovesLeader(u64),
    /// The remaining voters would have no majority.
    NoMajority {
        /// The member to remove.
        member: u64,
        /// The number of voters without it.
        all: usize,
        /// How many of those were heard from lately.
        up: usize,
    },
    /// Another change of the group is not finished.
    InProgress,
    /// This member cannot lead now.
    CannotLead(u64),
}

impl MembershipError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Unknown(id) => {
                Diagnostic::new(Code::MembershipChangeRefused, format!("the group has no member {id}"))
                    .with_hint(format!(
                        "Run \"pgleap members list\" to see the members, or add it with \"pgleap members add \
                     --member {id} --address HOST:PORT\"."
                    ))
            }
            Self::Exists(Member { id, address, .. }) => Diagnostic::new(
                Code::MembershipChangeRefused,
                format!("member {id} already exists at {address}"),
            )
            .with_hint(format!("Use another number, or run \"pgleap members remove --member {id}\" first.")),
            Self::AddressTaken(Member { id, address, .. }) => Diagnostic::new(
                Code::MembershipChangeRefused,
                format!("{address} is the address of member {id}"),
            )
            .with_hint("Specify the new member's own --address."),
            Self::Number => {
                Diagnostic::new(Code::MembershipChangeRefused, "a member number must be at least 1")
            }
            Self::Full => {
                Diagnostic::new(Code::MembershipChangeRefused, "the group has the maximum number of members")
                    .with_detail("Three members tolerate one failure, and five tolerate two.")
            }
            Self::LocalAddress(Member { id, address, .. }) => Diagnostic::new(
                Code::MembershipChangeRefused,
                format!("member {id} advertises the local address {address}, which other hosts cannot reach"),
            )
            .with_hint("Restart it with --listen and --advertise HOST:PORT, then add the new member."),
            Self::LostDisk(Member { id, .. }) => Diagnostic::new(
                Code::MemberDirectoryChanged,
                format!("member {id} joined the group with a different data directory"),
            )
            .with_detail("If its disk was lost, its votes and log entries are missing.")
            .with_hint(format!(
                "Run \"pgleap members remove --member {id}\", add it again, and start it with an empty \
                     directory and --join."
            )),
            Self::Removed(id) => Diagnostic::new(
                Code::NotAMember,
                format!("member {id} with this data directory was removed from the group"),
            )
            .with_hint("Empty the directory, add the member again, and start it with --join."),
            Self::WrongRecipient { expected, member } => Diagnostic::new(
                Code::WrongMember,
                format!("expected member {expected}, but found member {member} with another data directory"),
            ),
            Self::OtherGroup(id) => Diagnostic::new(
                Code::WrongMember,
                format!("member {id} at this address belongs to another group, or has not joined yet"),
            ),
            Self::RemovesLeader(id) => Diagnostic::new(
                Code::MembershipChangeRefused,
                format!("cannot remove member {id}, because it is the Raft leader"),
            )
            .with_hint("Run \"pgleap members transfer --to MEMBER\" first."),
            Self::NoMajority { member, all, up } => Diagnostic::new(
                Code::MembershipChangeRefused,
                format!("cannot remove member {member}, because the group would lose its quorum"),
            )
            .with_detail(format!("Voters that would be running: {up} of {all}."))
            .with_hint("Start another voter, or replace the lost one first."),
            Self::InProgress => {
                Diagnostic::new(Code::MembershipChangeRefused, "another membership change is in progress")
                    .with_hint("Try again in a moment.")
            }
            Self::CannotLead(id) => Diagnostic::new(
                Code::MembershipChangeRefused,
                format!("member {id} cannot become the Raft leader"),
            )
            .with_detail("It is not a voter, is down, or has not caught up.")
            .with_hint("See \"pgleap members list\"."),
        }
    }
}
