//! Converts the whole state to bytes and back.

use std::io::Write;

use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use super::State;

/// The highest version of snapshots that this program reads.
const SNAPSHOT_VERSION: u32 = 15;
/// What it writes while no plan has tasks for a provider.
const WITHOUT_PROVIDERS: u32 = 14;
/// What it writes while no plan has a remote node.
const WITHOUT_REMOTE_NODES: u32 = 13;
/// What it writes while the lag limits of no active operation have changed.
const WITHOUT_CHANGED_LIMITS: u32 = 12;
/// What it writes while no plan exchanges ports, or has a takeover of borrowed members.
const WITHOUT_SWAPS: u32 = 11;
/// What it writes while no plan replaces Patroni members or is changing its poolers.
const WITHOUT_MEMBERS: u32 = 10;
/// What it writes while no plan has a logical copy.
const WITHOUT_COPIES: u32 = 9;
/// What it writes while no plan enables checksums or has old and new nodes on one host.
const WITHOUT_NEIGHBORS: u32 = 8;
/// What it writes while no active operation has several streams.
const WITHOUT_STREAMS: u32 = 7;
/// What it writes while the databases of no active operation have changed.
const WITHOUT_DATABASES: u32 = 6;
/// What it writes while no active operation has adopted a failover, except in format 6.
const WITHOUT_FAILOVERS: u32 = 5;
/// What it writes while no active operation is a rehearsal either.
const WITHOUT_REHEARSALS: u32 = 4;
/// What it writes while no plan has shared hosts either, so that older releases can read it.
const WITHOUT_SHARED_HOSTS: u32 = 3;

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum RestoreError {
    /// A newer program wrote it.
    Newer(u32),
    /// It is not a snapshot.
    Malformed(#[from] serde_json::Error),
}

impl RestoreError {
    /// The error as users see it.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            RestoreError::Newer(version) => {
                Diagnostic::new(Code::LogTooNew, format!("Raft snapshot has unsupported version {version}"))
                    .with_detail(format!("This pgleap supports versions up to {SNAPSHOT_VERSION}."))
                    .with_hint("Start the pgleap version that wrote it.")
            }
            RestoreError::Malformed(error) => {
                Diagnostic::new(Code::LogFailure, format!("Raft snapshot is corrupt: {error}"))
            }
        }
    }
}

impl State {
    /// Returns the whole state as bytes.
    pub fn snapshot(&self) -> Result<Vec<u8>, serde_json::Error> {
        let mut bytes = Vec::new();
        self.write_snapshot(&mut bytes)?;
        Ok(bytes)
    }

    /// Writes the whole state to `to`.
    pub fn write_snapshot(&self, to: impl Write) -> Result<(), serde_json::Error> {
        let shares = self.active().any(|operation| !operation.plan.shared_hosts.is_empty());
        let version =
            if self.operations.values().any(|one| one.plan.is_snapshot() || one.plan.uses_pglogical()) {
                SNAPSHOT_VERSION
            } else if self.operations.values().any(|operation| operation.plan.has_remote()) {
                WITHOUT_PROVIDERS
            } else if self.active().any(|operation| operation.traffic.has_changed_limits) {
                WITHOUT_REMOTE_NODES
            } else if self.operations.values().any(|operation| operation.plan.needs_format_13()) {
                WITHOUT_CHANGED_LIMITS
            } else if self
                .operations
                .values()
                .any(|operation| operation.plan.replaces_members() || !operation.traffic.routes.is_empty())
            {
                WITHOUT_SWAPS
            } else if self.operations.values().any(|operation| operation.plan.is_copy()) {
                WITHOUT_MEMBERS
            } else if self.operations.values().any(|operation| operation.plan.needs_format_10()) {
                WITHOUT_COPIES
            } else if self.active().any(|operation| operation.plan.has_streams()) {
                WITHOUT_NEIGHBORS
            } else if self.active().any(|operation| !operation.traffic.databases.is_empty()) {
                WITHOUT_STREAMS
            } else if self.active().any(|operation| operation.traffic.adopted.is_some()) {
                WITHOUT_DATABASES
            } else if self.active().any(|operation| operation.rehearsal || operation.has_adopted()) {
                WITHOUT_FAILOVERS
            } else if shares {
                WITHOUT_REHEARSALS
            } else {
                WITHOUT_SHARED_HOSTS
            };
        serde_json::to_writer(to, &Snapshot { version, state: self })
    }

    /// Reads the bytes that [`State::snapshot`] returned.
    pub fn restore(bytes: &[u8]) -> Result<State, RestoreError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(bytes)?;
        if version > SNAPSHOT_VERSION {
            return Err(RestoreError::Newer(version));
        }
        let Snapshot { version: _, state } = serde_json::from_slice::<Snapshot<State>>(bytes)?;
        Ok(state)
    }
}

#[derive(Serialize, Deserialize)]
struct Snapshot<S> {
    version: u32,
    state: S,
}
