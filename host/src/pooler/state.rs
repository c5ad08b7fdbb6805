//! Records that outlive the agent, in `state_dir/poolers`: pauses that the agent has to end, settings that it
//! has to restore, and entries that it must not move.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ArmPoolerRequest, PgBouncer};
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};
use prost::Message;
use serde::{Deserialize, Serialize};

const LEASE_EXTENSION: &str = "owed";
const SETTINGS_EXTENSION: &str = "settings";
const EXCLUDED_EXTENSION: &str = "spared.json";
const GATE_EXTENSION: &str = "gate";

/// A pause that the agent has to end. The record is on the disk before the pause begins, and is removed after
/// the pause has ended.
#[derive(Clone, PartialEq, Message)]
pub struct PauseLease {
    /// The pooler, and its two primaries.
    #[prost(message, optional, tag = "1")]
    pub armed: Option<ArmPoolerRequest>,
    /// When the agent ends the pause automatically: microseconds since 1970, by this host's clock.
    #[prost(int64, tag = "2")]
    pub deadline_us: i64,
    /// Entries that may be paused.
    #[prost(string, repeated, tag = "3")]
    pub aliases: Vec<String>,
    /// Distinguishes this pause from earlier ones of the same pooler.
    #[prost(string, tag = "4")]
    pub id: String,
    /// How long the pause was to last, in milliseconds.
    #[prost(uint64, tag = "5")]
    pub hold_ms: u64,
}

/// Original settings of a running PgBouncer, while other values apply because of a pause. The record is on
/// the disk before the settings change, and is removed after they are restored.
#[derive(Clone, PartialEq, Message)]
pub struct SavedSettings {
    /// The operation.
    #[prost(string, tag = "1")]
    pub operation: String,
    /// Name of the pooler.
    #[prost(string, tag = "2")]
    pub pooler: String,
    /// The process.
    #[prost(message, optional, tag = "3")]
    pub definition: Option<PgBouncer>,
    /// The original values, by name.
    #[prost(btree_map = "string, string", tag = "4")]
    pub original: BTreeMap<String, String>,
    /// How long the pause was to last, in milliseconds.
    #[prost(uint64, tag = "5")]
    pub hold_ms: u64,
}

/// The configuration of a PgCat whose clients wait at a gate. The record is on disk before they are directed
/// there, and is removed after they have left.
#[derive(Clone, PartialEq, Message)]
pub struct HeldConfig {
    /// The port of the gate.
    #[prost(uint32, tag = "1")]
    pub gate: u32,
    /// The previous contents of the configuration file.
    #[prost(string, tag = "2")]
    pub text: String,
}

/// Entries that reached the new primary before pgleap changed anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedEntries {
    /// Names of the entries.
    pub aliases: Vec<String>,
    /// Address of the old primary for which the pooler was staged, `address:port`.
    pub old: String,
}

fn directory(state_dir: &Path) -> PathBuf {
    state_dir.join("poolers")
}

/// The names come from the fleet file. Characters that could have a meaning in a path are written as numbers.
fn path(state_dir: &Path, operation: &str, pooler: &str, kind: &str) -> PathBuf {
    let safe = |name: &str| -> String {
        let safe = |c: char| {
            if c.is_ascii_alphanumeric() || "-_".contains(c) {
                c.to_string()
            } else {
                format!("%{:x}", u32::from(c))
            }
        };
        name.chars().map(safe).collect()
    };
    directory(state_dir).join(format!("{}+{}.{kind}", safe(operation), safe(pooler)))
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let context = || format!("could not write file \"{}\"", path.display());
    if let Some(directory) = path.parent() {
        durable::private_directory(directory).with_context(context)?;
    }
    durable::write(path, bytes).with_context(context)
}

fn load<M: Message + Default>(path: &Path) -> Result<Option<M>> {
    match fs::read(path) {
        Ok(bytes) => M::decode(bytes.as_slice()).with_context(|| unreadable(path)).map(Some),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| unreadable(path)),
    }
}

fn unreadable(path: &Path) -> String {
    format!("could not read file \"{}\"", path.display())
}

fn remove(path: &Path) -> Result<()> {
    durable::remove(path).with_context(|| format!("could not remove file \"{}\"", path.display()))
}

impl PauseLease {
    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, LEASE_EXTENSION)
    }

    /// Writes the record to disk. If that fails, nothing may be paused.
    pub fn save(&self, state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        write(&PauseLease::path(state_dir, operation, pooler), &self.encode_to_vec())
    }

    /// Whether the record exists. An undo removes it while the agent runs.
    pub fn is_saved(state_dir: &Path, operation: &str, pooler: &str) -> bool {
        PauseLease::path(state_dir, operation, pooler).exists()
    }

    /// Removes the record after the pause has ended.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        remove(&PauseLease::path(state_dir, operation, pooler))
    }

    /// The records that earlier agents have left.
    pub fn all(state_dir: &Path) -> Vec<PauseLease> {
        records(state_dir, LEASE_EXTENSION)
    }
}

/// Reads all records of a kind. Logs a record that cannot be read, and leaves it for the operator.
fn records<M: Message + Default>(state_dir: &Path, kind: &str) -> Vec<M> {
    let entries = match fs::read_dir(directory(state_dir)) {
        Ok(entries) => entries,
        Err(error) => {
            if error.kind() != ErrorKind::NotFound {
                tracing::error!(%error, "could not list the pauses recorded before the agent restarted");
            }
            return Vec::new();
        }
    };
    let files = entries.flatten().map(|entry| entry.path());
    let records =
        files.filter(|path| path.extension().is_some_and(|found| found == kind)).filter_map(|path| {
            let bytes = fs::read(&path).map_err(|error| error.to_string());
            let record =
                bytes.and_then(|bytes| M::decode(bytes.as_slice()).map_err(|error| error.to_string()));
            record
                .inspect_err(
                    |error| tracing::error!(%error, path = %path.display(), "could not read the record of a pause"),
                )
                .ok()
        });
    records.collect()
}

impl SavedSettings {
    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, SETTINGS_EXTENSION)
    }

    /// Returns `None` if the settings have their original values.
    pub fn load(state_dir: &Path, operation: &str, pooler: &str) -> Result<Option<SavedSettings>> {
        load(&SavedSettings::path(state_dir, operation, pooler))
    }

    /// Writes the record to disk. If that fails, no setting may be changed.
    pub fn save(&self, state_dir: &Path) -> Result<()> {
        write(&SavedSettings::path(state_dir, &self.operation, &self.pooler), &self.encode_to_vec())
    }

    /// Removes the record after the settings are restored. Succeeds if there is none.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        remove(&SavedSettings::path(state_dir, operation, pooler))
    }

    /// The records that earlier agents have left.
    pub fn all(state_dir: &Path) -> Vec<SavedSettings> {
        records(state_dir, SETTINGS_EXTENSION)
    }
}

impl HeldConfig {
    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, GATE_EXTENSION)
    }

    /// Returns `None` if no client waits at a gate.
    pub fn load(state_dir: &Path, operation: &str, pooler: &str) -> Result<Option<HeldConfig>> {
        load(&HeldConfig::path(state_dir, operation, pooler))
    }

    /// Writes the record to the disk. It has passwords: only its owner can read it.
    pub fn save(&self, state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        write(&HeldConfig::path(state_dir, operation, pooler), &self.encode_to_vec())
    }

    /// Removes the record. Succeeds if there is none.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        remove(&HeldConfig::path(state_dir, operation, pooler))
    }
}

impl ExcludedEntries {
    /// A record without entries, for a pooler that points to this old primary.
    pub fn of(old: &Node) -> ExcludedEntries {
        ExcludedEntries { aliases: Vec::new(), old: format!("{}:{}", old.address, old.port) }
    }

    /// Whether the pooler was staged for this old primary.
    pub fn is_of(&self, old: &Node) -> bool {
        self.old == ExcludedEntries::of(old).old
    }

    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, EXCLUDED_EXTENSION)
    }

    /// Returns `None` if the pooler is not staged.
    pub fn load(state_dir: &Path, operation: &str, pooler: &str) -> Result<Option<ExcludedEntries>> {
        let path = ExcludedEntries::path(state_dir, operation, pooler);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| unreadable(&path)).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| unreadable(&path)),
        }
    }

    /// Writes the record to the disk.
    pub fn save(&self, state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        let path = ExcludedEntries::path(state_dir, operation, pooler);
        let bytes = serde_json::to_vec(self)
            .with_context(|| format!("could not write file \"{}\"", path.display()))?;
        write(&path, &bytes)
    }

    /// Removes the record. Succeeds if there is none.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        remove(&ExcludedEntries::path(state_dir, operation, pooler))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_found_by_the_next_agent_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(PauseLease::all(dir.path()).is_empty());
        let lease =
            PauseLease { deadline_us: 7, aliases: vec!["a".into()], id: "x".into(), ..PauseLease::default() };
        lease.save(dir.path(), "op", "../we ird").unwrap();
        fs::write(directory(dir.path()).join("broken.owed"), [255]).unwrap();
        assert_eq!(PauseLease::all(dir.path()), [lease]);
        assert!(PauseLease::is_saved(dir.path(), "op", "../we ird"));
        PauseLease::remove(dir.path(), "op", "../we ird").unwrap();
        PauseLease::remove(dir.path(), "op", "../we ird").unwrap();
        assert!(PauseLease::all(dir.path()).is_empty());
    }
}
