//! Records that outlive the agent, in `state_dir/poolers`: pauses that the agent has to end, settings that it
//! has to restore, and entries that it must not move.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ArmPoolerRequest, PgBouncer};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::error::{Result, WithContext};
use crate::host::durable;

const OWED: &str = "owed";
const LENT: &str = "settings";
const SPARED: &str = "spared.json";
const HELD: &str = "gate";

/// A pause that the agent has to end. The record is on the disk before the pause begins, and is removed after
/// the pause has ended.
#[derive(Clone, PartialEq, Message)]
pub struct PauseLease {
    /// The pooler, and its two leaders.
    #[prost(message, optional, tag = "1")]
    pub armed: Option<ArmPoolerRequest>,
    /// When the agent ends the pause by itself: microseconds since 1970, by this host's clock.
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
pub struct Lent {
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
    pub found: BTreeMap<String, String>,
    /// How long the pause was to last, in milliseconds.
    #[prost(uint64, tag = "5")]
    pub hold_ms: u64,
}

/// The configuration of a PgCat whose clients wait at a gate. The record is on the disk before they are led
/// there, and is removed after they have left.
#[derive(Clone, PartialEq, Message)]
pub struct HeldConfig {
    /// The port of the gate.
    #[prost(uint32, tag = "1")]
    pub gate: u32,
    /// What the configuration said before.
    #[prost(string, tag = "2")]
    pub text: String,
}

/// Entries that reached the new leader before pgleap changed anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedEntries {
    /// Names of the entries.
    pub aliases: Vec<String>,
    /// Address of the old leader for which the pooler was staged, `address:port`. Empty in a record of an
    /// older agent.
    #[serde(default)]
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
    let doing = || format!("writing {}", path.display());
    if let Some(directory) = path.parent() {
        durable::private_directory(directory).with_context(doing)?;
    }
    durable::write(path, bytes).with_context(doing)
}

fn load<M: Message + Default>(path: &Path) -> Result<Option<M>> {
    match fs::read(path) {
        Ok(bytes) => M::decode(bytes.as_slice()).with_context(|| path.display().to_string()).map(Some),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

impl PauseLease {
    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, OWED)
    }

    /// Writes the record to the disk.
    ///
    /// # Errors
    /// When that fails. Nothing may be paused then.
    pub fn save(&self, state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        write(&PauseLease::path(state_dir, operation, pooler), &self.encode_to_vec())
    }

    /// Whether the record exists. An undo removes it while the agent runs.
    pub fn is_saved(state_dir: &Path, operation: &str, pooler: &str) -> bool {
        PauseLease::path(state_dir, operation, pooler).exists()
    }

    /// Removes the record after the pause has ended.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        let path = PauseLease::path(state_dir, operation, pooler);
        durable::remove(&path).with_context(|| format!("removing {}", path.display()))
    }

    /// The records that earlier agents have left.
    pub fn all(state_dir: &Path) -> Vec<PauseLease> {
        records(state_dir, OWED)
    }
}

/// Reads all records of a kind. Logs a record that cannot be read, and leaves it for the operator.
fn records<M: Message + Default>(state_dir: &Path, kind: &str) -> Vec<M> {
    let entries = match fs::read_dir(directory(state_dir)) {
        Ok(entries) => entries,
        Err(error) => {
            if error.kind() != ErrorKind::NotFound {
                tracing::error!(%error, "pauses of an earlier run cannot be looked for");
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
                    |error| tracing::error!(%error, path = %path.display(), "a pause cannot be read"),
                )
                .ok()
        });
    records.collect()
}

impl Lent {
    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, LENT)
    }

    /// Returns `None` if the settings have their original values.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn load(state_dir: &Path, operation: &str, pooler: &str) -> Result<Option<Lent>> {
        load(&Lent::path(state_dir, operation, pooler))
    }

    /// Writes the record to the disk.
    ///
    /// # Errors
    /// When that fails. No setting may be changed then.
    pub fn save(&self, state_dir: &Path) -> Result<()> {
        write(&Lent::path(state_dir, &self.operation, &self.pooler), &self.encode_to_vec())
    }

    /// Removes the record after the settings are restored. Succeeds if there is none.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        let path = Lent::path(state_dir, operation, pooler);
        durable::remove(&path).with_context(|| format!("removing {}", path.display()))
    }

    /// The records that earlier agents have left.
    pub fn all(state_dir: &Path) -> Vec<Lent> {
        records(state_dir, LENT)
    }
}

impl HeldConfig {
    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, HELD)
    }

    /// Returns `None` if nobody waits at a gate.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn load(state_dir: &Path, operation: &str, pooler: &str) -> Result<Option<HeldConfig>> {
        load(&HeldConfig::path(state_dir, operation, pooler))
    }

    /// Writes the record to the disk. It has passwords: only its owner can read it.
    ///
    /// # Errors
    /// When that fails.
    pub fn save(&self, state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        write(&HeldConfig::path(state_dir, operation, pooler), &self.encode_to_vec())
    }

    /// Removes the record. Succeeds if there is none.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        let path = HeldConfig::path(state_dir, operation, pooler);
        durable::remove(&path).with_context(|| format!("removing {}", path.display()))
    }
}

impl ExcludedEntries {
    /// A record without entries, for a pooler that points to this old leader.
    pub fn of(old: &Node) -> ExcludedEntries {
        ExcludedEntries { aliases: Vec::new(), old: format!("{}:{}", old.address, old.port) }
    }

    /// Whether the pooler was staged for this old leader. A record without an old leader counts as such.
    pub fn is_of(&self, old: &Node) -> bool {
        self.old.is_empty() || self.old == ExcludedEntries::of(old).old
    }

    fn path(state_dir: &Path, operation: &str, pooler: &str) -> PathBuf {
        path(state_dir, operation, pooler, SPARED)
    }

    /// Returns `None` if the pooler is not staged.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn load(state_dir: &Path, operation: &str, pooler: &str) -> Result<Option<ExcludedEntries>> {
        let path = ExcludedEntries::path(state_dir, operation, pooler);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| path.display().to_string()).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }

    /// Writes the record to the disk.
    ///
    /// # Errors
    /// When that fails.
    pub fn save(&self, state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        let path = ExcludedEntries::path(state_dir, operation, pooler);
        let bytes = serde_json::to_vec(self).with_context(|| path.display().to_string())?;
        write(&path, &bytes)
    }

    /// Removes the record. Succeeds if there is none.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn remove(state_dir: &Path, operation: &str, pooler: &str) -> Result<()> {
        let path = ExcludedEntries::path(state_dir, operation, pooler);
        durable::remove(&path).with_context(|| format!("removing {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_found_by_the_next_agent_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(PauseLease::all(dir.path()).is_empty());
        let owed =
            PauseLease { deadline_us: 7, aliases: vec!["a".into()], id: "x".into(), ..PauseLease::default() };
        owed.save(dir.path(), "op", "../we ird").unwrap();
        fs::write(directory(dir.path()).join("broken.owed"), [255]).unwrap();
        assert_eq!(PauseLease::all(dir.path()), [owed]);
        assert!(PauseLease::is_saved(dir.path(), "op", "../we ird"));
        PauseLease::remove(dir.path(), "op", "../we ird").unwrap();
        PauseLease::remove(dir.path(), "op", "../we ird").unwrap();
        assert!(PauseLease::all(dir.path()).is_empty());
    }
}
