//! The crash-safe record of fencing tokens and outcomes: `<state_dir>/journal.redb`.
//!
//! It answers one question: may this start act? The newest term of each operation and the newest attempt of
//! each step are on disk *before* anything acts. So a coordinator that has lost its leadership cannot
//! start anything after its successor has, whatever crashed in between. The journal never records a step's
//! progress: steps check the actual state.
//!
//! It also identifies the agent, so that an agent that has lost a part of its records differs from one that
//! was restarted (`identity.rs`).

mod identity;
mod record;

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use pgleap_proto::agent::Finished;
use pgleap_system::error::{Code, Diagnostic};
use redb::backends::FileBackend;
use redb::{Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition};

use super::migrate;
use identity::Cache;

pub use identity::OtherGroup;
pub use record::{Accepted, Refused, Start, State, StepRecord, is_undo};

/// Name of the journal in the state directory.
pub const FILE_NAME: &str = "journal.redb";

/// "journal_id", "format", "generation" and "group".
pub(super) const META: TableDefinition<'_, &str, &str> = TableDefinition::new("meta");
/// Operation -> highest term.
const OPERATIONS: TableDefinition<'_, &str, u64> = TableDefinition::new("operations");
/// (operation, step) -> [`StepRecord`] as JSON.
const STEPS: TableDefinition<'_, (&str, &str), &[u8]> = TableDefinition::new("steps");
/// Key in [`OPERATIONS`] for all forgotten operations.
const FORGOTTEN: &str = "";
/// Format of the state directory, including the tables above. One that [`migrate`] cannot convert is refused.
pub(super) const FORMAT: &str = "3";

/// The journal cannot be used, or it refuses a start.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// Another process has the journal open.
    #[error("{}", self.diagnostic())]
    InUse(PathBuf),
    /// Another version of pgleap wrote the journal, and this one does not know its format.
    #[error("{}", self.diagnostic())]
    Format {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: String,
    },
    /// Reading or writing failed.
    #[error("{}", self.diagnostic())]
    Storage {
        /// The file.
        path: PathBuf,
        /// The reason.
        message: String,
    },
    /// The start must not act.
    #[error(transparent)]
    Refused(#[from] Refused),
}

impl JournalError {
    /// The error as a user sees it.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            JournalError::InUse(path) => {
                let message = format!("journal \"{}\" is in use by another pgleap-agent", path.display());
                Diagnostic::new(Code::InvalidAgentConfiguration, message)
                    .with_hint("Stop the other agent, or give each agent its own state_dir.")
            }
            JournalError::Format { path, format } => {
                let message = format!("journal \"{}\" has unsupported format {format}", path.display());
                Diagnostic::new(Code::JournalFailure, message)
                    .with_detail(format!("This pgleap-agent supports format {FORMAT}."))
                    .with_hint("Start the version that wrote the journal.")
            }
            JournalError::Storage { path, message } => {
                let message = format!("could not access journal \"{}\": {message}", path.display());
                Diagnostic::new(Code::JournalFailure, message).with_hint(
                    "Check the disk space and permissions of state_dir, then restart pgleap-agent.",
                )
            }
            JournalError::Refused(refused) => Diagnostic::unspecified(refused.to_string()),
        }
    }
}

/// The open journal. All calls block as long as the disk takes.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    database: Database,
    cache: Mutex<Cache>,
    /// Ensures that only one group can bind the agent.
    binding: Mutex<()>,
}

impl Journal {
    /// Opens `journal.redb` in the state directory, or creates it. Then migrates the directory, which the journal's
    /// lock protects.
    pub fn open(state_dir: &Path) -> Result<Journal, JournalError> {
        let path = state_dir.join(FILE_NAME);
        let storage = |e: &dyn std::error::Error| storage(&path, e);
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = file.open(&path).map_err(|e| storage(&e))?;
        let opened = Database::builder().create_with_backend(FileBackend::new(file));
        let database = opened.map_err(|e| match e {
            DatabaseError::DatabaseAlreadyOpen => JournalError::InUse(path.clone()),
            e => storage(&e),
        })?;
        migrate::journal(&database).map_err(|e| storage(&e))?;
        let (cache, format) = open_tables(&database).map_err(|e| storage(&e))?;
        // redb syncs the file, but not its name. If the journal disappeared after a power failure, the agent
        // would forget its fencing tokens.
        File::open(state_dir).and_then(|directory| directory.sync_all()).map_err(|e| storage(&e))?;
        if format != FORMAT {
            return Err(JournalError::Format { path, format });
        }
        migrate::records(state_dir);
        Ok(Journal { path, database, cache, binding: Mutex::default() })
    }

    /// Whether the journal would accept this start. Changes nothing.
    pub fn check(&self, start: Start<'_>) -> Result<Accepted, JournalError> {
        let (term, record) = self.read(start).map_err(|e| storage(&self.path, &e))?;
        Ok(record::decide(start, term, self.decode(record)?)?.1)
    }

    /// Writes the start's fencing token to disk, or rejects a stale one. After an error the caller must not act.
    pub fn accept(&self, start: Start<'_>) -> Result<Accepted, JournalError> {
        let (term, bytes) = self.read(start).map_err(|e| storage(&self.path, &e))?;
        let (record, accepted) = record::decide(start, term, self.decode(bytes)?)?;
        if accepted == Accepted::Run {
            self.write(start.operation, start.step, &record)?;
        }
        Ok(accepted)
    }

    /// Writes the outcome of the newest accepted start to disk.
    pub fn finish(&self, operation: &str, step: &str, outcome: &Finished) -> Result<(), JournalError> {
        // A run exists only after its start was accepted, so there is an entry.
        let Some(mut record) = self.step(operation, step)? else { return Ok(()) };
        record.state = record::state_after(record.undo, outcome);
        record.outcome = Some(outcome.clone());
        self.write(operation, step, &record)
    }

    /// The entry of a step.
    pub fn step(&self, operation: &str, step: &str) -> Result<Option<StepRecord>, JournalError> {
        let start = Start { operation, step, token: Default::default(), undo: false };
        let (_, bytes) = self.read(start).map_err(|e| storage(&self.path, &e))?;
        self.decode(bytes)
    }

    /// (operation, step) of accepted starts that have no outcome yet.
    pub fn unfinished(&self) -> Result<Vec<(String, String)>, JournalError> {
        let mut all = Vec::new();
        let mut read = || -> Result<(), redb::Error> {
            let transaction = self.database.begin_read()?;
            for entry in transaction.open_table(STEPS)?.iter()? {
                let (key, record) = entry?;
                let (operation, step) = key.value();
                all.push((operation.to_owned(), step.to_owned(), record.value().to_vec()));
            }
            Ok(())
        };
        read().map_err(|e| storage(&self.path, &e))?;
        let mut unfinished = Vec::new();
        for (operation, step, bytes) in all {
            let record = self.decode(Some(bytes))?;
            if record.is_some_and(|record| record.state == State::Running) {
                unfinished.push((operation, step));
            }
        }
        Ok(unfinished)
    }

    /// Operations whose steps are known.
    pub fn operations(&self) -> Result<Vec<String>, JournalError> {
        let read = || -> Result<Vec<String>, redb::Error> {
            let known = self.database.begin_read()?.open_table(OPERATIONS)?;
            let names = known.iter()?.map(|entry| entry.map(|(name, _)| name.value().to_owned()));
            Ok(names
                .filter(|name| !matches!(name, Ok(name) if name == FORGOTTEN))
                .collect::<Result<_, _>>()?)
        };
        read().map_err(|e| storage(&self.path, &e))
    }

    /// Removes the steps of finished operations, but not the newest term that has acted for them. Keeps an
    /// operation with a step in progress. Returns the removed operations.
    pub fn forget(&self, operations: &[String]) -> Result<Vec<String>, JournalError> {
        let busy = self.unfinished()?;
        let mut known = self.operations()?;
        known.retain(|name| operations.contains(name) && !busy.iter().any(|(of, _)| of == name));
        if known.is_empty() {
            return Ok(known);
        }
        self.advance(|transaction, _| {
            transaction.open_table(STEPS)?.retain(|(of, _), _| !known.iter().any(|name| name == of))?;
            let mut terms = transaction.open_table(OPERATIONS)?;
            let mut newest = terms.get(FORGOTTEN)?.map_or(0, |term| term.value());
            for name in &known {
                newest = newest.max(terms.remove(name.as_str())?.map_or(0, |term| term.value()));
            }
            terms.insert(FORGOTTEN, newest)?;
            Ok(())
        })?;
        Ok(known)
    }

    fn decode(&self, bytes: Option<Vec<u8>>) -> Result<Option<StepRecord>, JournalError> {
        let decoded = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
        decoded.map_err(|e| storage(&self.path, &e))
    }

    /// The highest term that has acted here for any operation, and the step's entry. All terms belong to the
    /// one group to which this agent is bound, and a leader sends every request under its own term. So a
    /// coordinator with an older term has lost its leadership.
    fn read(&self, start: Start<'_>) -> Result<(u64, Option<Vec<u8>>), redb::Error> {
        let transaction = self.database.begin_read()?;
        let mut newest = 0;
        for entry in transaction.open_table(OPERATIONS)?.iter()? {
            newest = entry?.1.value().max(newest);
        }
        let record = transaction.open_table(STEPS)?.get_owned((start.operation, start.step))?;
        Ok((newest, record.map(|r| r.value().to_vec())))
    }

    fn write(&self, operation: &str, step: &str, record: &StepRecord) -> Result<(), JournalError> {
        let bytes = serde_json::to_vec(record).map_err(|e| storage(&self.path, &e))?;
        let written = self.advance(|transaction, _| {
            let mut operations = transaction.open_table(OPERATIONS)?;
            let newest = operations.get(operation)?.map(|t| t.value()).unwrap_or(0);
            operations.insert(operation, record.term.max(newest))?;
            transaction.open_table(STEPS)?.insert((operation, step), bytes.as_slice())?;
            Ok(())
        });
        written.map(drop)
    }
}

/// Reads what [`identity::open`] reads, and creates the other tables.
fn open_tables(database: &Database) -> Result<(Mutex<Cache>, String), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(OPERATIONS)?;
    transaction.open_table(STEPS)?;
    transaction.commit()?;
    identity::open(database)
}

fn storage(path: &Path, error: &dyn std::error::Error) -> JournalError {
    JournalError::Storage { path: path.to_owned(), message: error.to_string() }
}

#[cfg(test)]
mod tests;
