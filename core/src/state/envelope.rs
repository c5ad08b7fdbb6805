//! An entry of the replicated log: a command with who proposed it, when, and for which request. Converts it
//! to bytes and back.

use std::cmp::Ordering;

use jiff::Timestamp;
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use super::command::Command;
use super::migrate;

/// Version of the commands that this program writes, and the highest that it reads.
pub const COMMAND_VERSION: u32 = 20;

/// A command as a log entry holds it, in JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// [`COMMAND_VERSION`].
    pub version: u32,
    /// When it was proposed, by the proposer's clock.
    pub at: Timestamp,
    /// Who proposed it: `operator alice`, or `coordinator NAME` for the driver.
    pub by: String,
    /// Identifies a request, so that a repeated one is executed once. None for the driver's own commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The command.
    pub command: Command,
}

/// Why an entry of the log cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum DecodeError {
    /// A newer program wrote it.
    Newer {
        /// Version of the entry.
        found: u32,
    },
    /// It is not a command.
    Malformed(#[from] serde_json::Error),
}

impl DecodeError {
    /// The error as users see it.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            DecodeError::Newer { found } => {
                Diagnostic::new(Code::LogTooNew, format!("Raft log entry has unsupported version {found}"))
                    .with_detail(format!("This pgleap supports versions up to {COMMAND_VERSION}."))
                    .with_hint("Start the pgleap version that wrote it.")
            }
            DecodeError::Malformed(error) => {
                Diagnostic::new(Code::LogFailure, format!("Raft log entry is not a pgleap command: {error}"))
            }
        }
    }
}

impl Envelope {
    /// Returns the bytes for a log entry.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }

    /// Reads a log entry.
    pub fn decode(bytes: &[u8]) -> Result<Envelope, DecodeError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(bytes)?;
        match version.cmp(&COMMAND_VERSION) {
            Ordering::Less => Ok(migrate::entry(bytes)?),
            Ordering::Equal => Ok(serde_json::from_slice(bytes)?),
            Ordering::Greater => Err(DecodeError::Newer { found: version }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Verb;

    #[test]
    fn entry_of_a_newer_version_is_rejected() {
        let error = Envelope::decode(br#"{"version":99,"command":{"kind":"fly"}}"#).unwrap_err();
        assert!(error.diagnostic().is(Code::LogTooNew) && error.to_string().contains("99"), "{error}");
    }

    #[test]
    fn commands_round_trip() {
        let envelope = Envelope {
            version: COMMAND_VERSION,
            at: Timestamp::UNIX_EPOCH,
            by: "coordinator c1".into(),
            request_id: None,
            command: Command::StepStarted { operation: "o".into(), step: "s".into(), verb: Verb::Undo },
        };
        let bytes = envelope.encode().unwrap();
        assert_eq!(Envelope::decode(&bytes).unwrap(), envelope);
    }
}
