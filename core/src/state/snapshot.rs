//! Converts the whole state to bytes and back.

use std::cmp::Ordering;
use std::io::Write;

use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use super::{State, migrate};

/// Version of the snapshots that this program writes, and the highest that it reads.
const SNAPSHOT_VERSION: u32 = 16;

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
        serde_json::to_writer(to, &Snapshot { version: SNAPSHOT_VERSION, state: self })
    }

    /// Reads the bytes that [`State::snapshot`] returned.
    pub fn restore(bytes: &[u8]) -> Result<State, RestoreError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(bytes)?;
        match version.cmp(&SNAPSHOT_VERSION) {
            Ordering::Less => Ok(migrate::snapshot(bytes)?),
            Ordering::Equal => Ok(serde_json::from_slice::<Snapshot<State>>(bytes)?.state),
            Ordering::Greater => Err(RestoreError::Newer(version)),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Snapshot<S> {
    version: u32,
    state: S,
}
