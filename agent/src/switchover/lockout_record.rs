//! Records on disk which fences the agent has set, so that it knows them after a restart. Each operation has
//! one file, written before the fence takes effect. The agent may lift an unsealed fence as long as its note
//! in memory (`memory.rs`) allows it, too. Only a coordinator may lift a sealed fence.

use std::path::{Path, PathBuf};

use pgleap_host::pg::marker::{read_file, write_file};
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_proto::node::Node;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::{Deserialize, Serialize};

use super::memory::Memory;

/// One fence that was set in a switchover.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub operation: String,
    pub term: u64,
    pub attempt: u64,
    /// The fenced node.
    pub node: Node,
    /// When the agent lifts the fence unless it is sealed, in milliseconds since 1970. Only people read this.
    pub deadline_ms: u64,
    pub sealed: bool,
    /// The other cluster has everything up to here, as Seal has proved. 0: that is unknown.
    #[serde(default)]
    pub lsn: u64,
}

impl Record {
    pub fn new(token: &FencingToken, node: &Node, deadline_ms: u64) -> Record {
        Record {
            operation: token.operation.clone(),
            term: token.term,
            attempt: token.attempt,
            node: node.clone(),
            deadline_ms,
            sealed: false,
            lsn: 0,
        }
    }

    pub fn is_of(&self, token: &FencingToken) -> bool {
        (&self.operation, self.term, self.attempt) == (&token.operation, token.term, token.attempt)
    }
}

const DIRECTORY: &str = "fences";

/// Removes the record of an operation that is over. One remains if an attempt has ended without this host.
pub(crate) fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    let path = state_dir.join(DIRECTORY).join(format!("{operation}.json"));
    if !path.exists() {
        return Ok(());
    }
    durable::remove(&path).with_context(|| format!("could not remove file \"{}\"", path.display()))
}

/// The directory of all records, and the notes in memory that go with them.
#[derive(Debug, Clone)]
pub(super) struct Records {
    directory: PathBuf,
    memory: Memory,
}

impl Records {
    pub fn below(state_dir: &Path, memory: Memory) -> Records {
        Records { directory: state_dir.join(DIRECTORY), memory }
    }

    /// Whether this agent may lift the recorded fence: it is unsealed, and the record does not come from an
    /// older disk image.
    pub fn may_lift(&self, record: &Record) -> bool {
        !record.sealed && self.memory.holds(&record.operation, record.term, record.attempt)
    }

    fn path(&self, operation: &str) -> Result<PathBuf> {
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if operation.is_empty() || operation.starts_with('.') || !operation.chars().all(fits) {
            return Err(StepError::unspecified(format!("invalid operation name \"{operation}\"")));
        }
        Ok(self.directory.join(format!("{operation}.json")))
    }

    pub fn read(&self, operation: &str) -> Result<Option<Record>> {
        read_file(&self.path(operation)?)
    }

    /// Writes a record. It is on the disk when this function returns.
    pub fn write(&self, record: &Record) -> Result<()> {
        let path = self.path(&record.operation)?;
        let directory = &self.directory;
        if !directory.exists() {
            durable::private_directory(directory)
                .with_context(|| format!("could not create directory \"{}\"", directory.display()))?;
            let parent = directory.parent().unwrap_or(directory);
            std::fs::File::open(parent)
                .and_then(|d| d.sync_all())
                .with_context(|| format!("could not fsync directory \"{}\"", parent.display()))?;
        }
        if record.sealed {
            // Removes the note in memory first: if the agent dies in between, only the coordinator may lift
            // the fence.
            self.forget(&record.operation)?;
            return write_file(&path, record);
        }
        write_file(&path, record)?;
        self.memory.keep(&record.operation, record.term, record.attempt);
        Ok(())
    }

    fn forget(&self, operation: &str) -> Result<()> {
        self.memory
            .forget(operation)
            .with_context(|| format!("could not remove the in-memory fence record of operation {operation}"))
    }

    pub fn remove(&self, operation: &str) -> Result<()> {
        let path = self.path(operation)?;
        self.forget(operation)?;
        durable::remove(&path).with_context(|| format!("could not remove file \"{}\"", path.display()))
    }

    /// Returns all records. Logs a record that cannot be read, and continues with the others.
    pub fn all(&self) -> Vec<Record> {
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let paths =
            entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|e| e == "json"));
        let read = |path: PathBuf| match read_file::<Record>(&path) {
            Ok(record) => record,
            Err(error) => {
                tracing::error!(
                    code = %Code::FenceRecordUnreadable,
                    %error,
                    "could not read a fence record; a node may be fenced unnecessarily"
                );
                None
            }
        };
        paths.filter_map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_survives_a_restart_and_invalid_names_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let memory = Memory::below(directory.path(), "j", directory.path());
        let records = Records::below(directory.path(), memory.clone());
        assert_eq!(records.read("app-1").unwrap(), None);
        let token = FencingToken { operation: "app-1".into(), term: 3, attempt: 4 };
        let node = Node { name: "n".into(), port: 5, superuser: "s".into(), ..Node::default() };
        let unsealed = Record::new(&token, &node, 77);
        assert!(!records.may_lift(&unsealed));
        records.write(&unsealed).unwrap();
        assert!(records.may_lift(&unsealed));
        let record = Record { sealed: true, ..unsealed.clone() };
        records.write(&record).unwrap();
        assert!(!records.may_lift(&record) && !records.may_lift(&unsealed), "an image from before the seal");
        let read = Records::below(directory.path(), memory).all();
        assert_eq!((read.len(), &read[0], read[0].node.clone()), (1, &record, node));
        assert!(record.is_of(&token) && !record.is_of(&FencingToken { attempt: 5, ..token }));
        records.remove("app-1").unwrap();
        records.remove("app-1").unwrap();
        assert!(records.all().is_empty());
        for odd in ["", "../x", "a/b", ".x"] {
            assert!(records.write(&Record { operation: odd.into(), ..record.clone() }).is_err(), "{odd}");
        }
    }
}
