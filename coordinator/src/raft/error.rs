//! What can go wrong with the replicated log and with commands for it.

use std::path::PathBuf;

use pgleap_proto::raft::Member;
use tonic::Status;

use pgleap_core::state::Rejection;
use pgleap_core::state::RestoreError;
use pgleap_core::state::envelope::DecodeError;

/// What to do with a data directory that lacks votes or starts which others remember
/// (docs/design/coordinators.md).
pub const LOST_DISK: &str = "\
    treat its disk as lost: stop it, `pgleap members remove` it, add it again, empty the directory and start it with \
    --join. A coordinator without others has no copy to come back from: let it begin a new group in an empty directory, run \
    `pgleap-agent forget-group` on each host, and take back by hand what its operations have made";

/// Why the coordinator cannot start or continue: its log is not usable.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The data directory is not usable.
    #[error("data directory {path}: {why}")]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// What is wrong, and how to cure it.
        why: String,
    },
    /// Another process has the file.
    #[error("{path} is in use by another `pgleap serve`; stop that one, or give this one another --data-dir")]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// This program did not write the file as it is.
    #[error(
        "{path} is damaged: {why}; never restore it from a copy, {lost}",
        lost = LOST_DISK
    )]
    Corrupted {
        /// The file.
        path: PathBuf,
        /// What was found.
        why: String,
    },
    /// The file belongs to another member.
    #[error(
        "{path} belongs to member {found}, and this is member {asked}; use that member's own data directory"
    )]
    OtherMember {
        /// The file.
        path: PathBuf,
        /// The member that created it.
        found: u64,
        /// The member that was started.
        asked: u64,
    },
    /// The member was removed from its group.
    #[error(
        "member {member} was removed from its group, and this data directory with it; to let it in again, `pgleap \
         members add` it, empty the directory and start it with --join"
    )]
    Removed {
        /// Its number.
        member: u64,
    },
    /// The snapshot contains no state.
    #[error("a snapshot cannot be read: {0}")]
    Image(String),
    /// The disk reported an error.
    #[error("{path}: {why}")]
    Store {
        /// The file.
        path: PathBuf,
        /// What the storage said.
        why: String,
    },
    /// A committed entry cannot be applied.
    #[error("log entry {index}: {source}")]
    Entry {
        /// Raft index.
        index: u64,
        /// Why.
        source: DecodeError,
    },
    /// A kind of change that pgleap never writes.
    #[error(
        "log entry {index} changes several members at once, which this pgleap never does; was it written by another program?"
    )]
    JointChange {
        /// Raft index.
        index: u64,
    },
    /// The snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] RestoreError),
    /// The state cannot be written as a snapshot.
    #[error("the state cannot be written as a snapshot: {0}")]
    Encode(serde_json::Error),
    /// The Raft library reported an error.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The thread that owns the log did not start, or ended unexpectedly.
    #[error("the thread of the replicated log: {0}")]
    Thread(String),
}

/// Why a command was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member does not lead. Nothing was done.
    #[error("this coordinator does not lead{}; ask the leader, or again in a moment", leader(.0))]
    NotLeader(Option<Leader>),
    /// It lost leadership before the command was committed. The command may still take effect.
    #[error(
        "this coordinator lost its leadership while the command was under way, which may still take effect; \
         see `pgleap status` whether it did, and give the command again if not"
    )]
    Lost,
    /// The group cannot be changed like this. Nothing was done.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The command was committed, and the state refused it. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// Too many commands are waiting. Nothing was done.
    #[error("the coordinator is busy; try again in a moment")]
    Busy,
    /// The coordinator is stopping.
    #[error("the coordinator is stopping; try again when it is back")]
    Stopping,
    /// The command cannot be written.
    #[error("the command cannot be written: {0}")]
    Unwritable(String),
}

/// The member that leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// Its number.
    pub member: u64,
    /// Its address. Empty: this member does not know it.
    pub address: String,
}

fn leader(leader: &Option<Leader>) -> String {
    match leader {
        Some(Leader { member, address }) if address.is_empty() => format!(" (member {member} does)"),
        Some(Leader { member, address }) => format!(" (member {member} at {address} does)"),
        None => {
            " and knows of none that does (a majority of the members must be up and reach each other)".into()
        }
    }
}

/// Metadata key of answers that send the caller to another coordinator. The value is the leader's host:port,
/// or empty if no member leads now. The caller can send the request again with the same request id.
pub const LEADER_KEY: &str = "pgleap-leader";

impl ProposeError {
    /// The value of [`LEADER_KEY`] if the caller should send the request again: an address, or empty for "in
    /// a moment".
    pub fn ask_instead(&self) -> Option<&str> {
        match self {
            ProposeError::NotLeader(Some(leader)) => Some(&leader.address),
            ProposeError::NotLeader(None)
            | ProposeError::Lost
            | ProposeError::Stopping
            | ProposeError::Membership(MembershipError::UnderWay) => Some(""),
            _ => None,
        }
    }
}

impl From<ProposeError> for Status {
    /// The code is for programs, the message for people.
    fn from(error: ProposeError) -> Status {
        let message = error.to_string();
        let mut status = match &error {
            ProposeError::NotLeader(_)
            | ProposeError::Busy
            | ProposeError::Stopping
            | ProposeError::Membership(MembershipError::UnderWay) => Status::unavailable(message),
            ProposeError::Lost => Status::aborted(message),
            ProposeError::Rejected(rejection) if rejection.is_not_found() => Status::not_found(message),
            ProposeError::Rejected(_) | ProposeError::Membership(_) => Status::failed_precondition(message),
            ProposeError::Unwritable(_) => Status::internal(message),
        };
        // The source is not sent. It tells the auditor that the log has recorded the refusal already.
        if let ProposeError::Rejected(rejection) = &error {
            status.set_source(std::sync::Arc::new(rejection.clone()));
        }
        if let Some(leader) = error.ask_instead()
            && let Ok(leader) = leader.parse()
        {
            status.metadata_mut().insert(LEADER_KEY, leader);
        }
        status
    }
}

/// Why the group cannot be changed, or a member is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The group has no member with this number.
    #[error(
        "the group has no member {0}; `pgleap members list` shows those it has, `pgleap members add --member {0} \
         --address HOST:PORT` adds it"
    )]
    Unknown(u64),
    /// The group has a member with this number.
    #[error(
        "the group has a member {} at {} already; take another number, or `pgleap members remove --member {}` first",
        .0.id, .0.address, .0.id
    )]
    Exists(Member),
    /// Another member has this address.
    #[error("{} is the address of member {}; name the new member's own --address", .0.address, .0.id)]
    AddressTaken(Member),
    /// Numbers begin at 1.
    #[error("a member's number is 1 or more")]
    Number,
    /// The group has as many members as it may have.
    #[error(
        "the group has as many members as it can use; three survive the loss of one, five the loss of two"
    )]
    Full,
    /// The new member could not reach this one.
    #[error(
        "member {} tells others to reach it at {}, which means their own host; start it with --listen and --advertise \
         HOST:PORT as others reach it, then add the new member", .0.id, .0.address
    )]
    Hidden(Member),
    /// The number belongs to another data directory.
    #[error(
        "member {} of the group has another data directory than this; did it lose its disk? Its votes and entries \
         would be missing unnoticed: `pgleap members remove --member {}`, add it again, and start it with an empty \
         directory and --join", .0.id, .0.id
    )]
    LostDisk(Member),
    /// The data directory belongs to a removed member.
    #[error(
        "member {0} with this data directory was removed from the group; empty the directory, add it again and --join"
    )]
    Removed(u64),
    /// The stream is meant for another member or data directory.
    #[error(
        "this is member {member} with its own data directory, not the member {asked} that is expected here"
    )]
    NotMe {
        /// The member that the sender expected.
        asked: u64,
        /// The member that it reached.
        member: u64,
    },
    /// The stream comes from another group.
    #[error("member {0} here belongs to another group, or has not joined yet")]
    OtherGroup(u64),
    /// The leader cannot be removed.
    #[error("member {0} leads; `pgleap members transfer --to MEMBER` first, then remove it")]
    RemovesLeader(u64),
    /// The remaining voters would have no majority.
    #[error(
        "without member {member}, only {up} of the other {all} voters are up, which is no majority; bring another one \
         up or replace the lost one first"
    )]
    NoMajority {
        /// The member to remove.
        member: u64,
        /// The number of voters without it.
        all: usize,
        /// How many of those were heard from lately.
        up: usize,
    },
    /// Another change of the group is not finished.
    #[error("another change of the group is under way; try again in a moment")]
    UnderWay,
    /// This member cannot lead now.
    #[error(
        "member {0} cannot lead now: it is not a voter that is up and caught up; see `pgleap members list`"
    )]
    CannotLead(u64),
}
