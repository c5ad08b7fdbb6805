//! Records of the agent's ongoing work, as files in its state directory: `traffic/OPERATION/NODE.json` and
//! `balancers/OPERATION/NAME.json`. Steps and calls write them, and the agent's own tasks read them
//! regularly. So the agent continues this work after a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use pgleap_proto::side::Side;
use pgleap_proto::step::{KeepTraffic, Validate};
use pgleap_proto::traffic::Balancer;
use pgleap_system::error::{Result, StepError, WithContext};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// One kind of record.
pub trait Record: Serialize + DeserializeOwned {
    /// Directory of these records below the state directory.
    const DIRECTORY: &'static str;
}

impl Record for KeepTraffic {
    const DIRECTORY: &'static str = "traffic";
}

/// The replication of a new primary that has no record of [`KeepTraffic`] yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct CatchingUp(pub Validate);

impl Record for CatchingUp {
    const DIRECTORY: &'static str = "catching-up";
}

/// A node that the guard has fenced. The guard opens only such nodes again: two nodes of one host may share a
/// client authentication file, and the fence in it may be the leader's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Guarded {}

impl Record for Guarded {
    const DIRECTORY: &'static str = "guarded";
}

/// A balancer whose weights the agent maintains.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeptBalancer {
    /// The balancer's socket, and its servers by cluster.
    pub balancer: Balancer,
    /// Share of reads for the new cluster.
    pub percent: u32,
    /// Original weight of each server, which undo restores.
    pub found: BTreeMap<String, u32>,
    /// Whether the undo has started. From then on the agent does not maintain the weights.
    pub ending: bool,
    /// The write owner that the coordinator last named. It names none during a switchover.
    pub writer: Option<Side>,
}

impl Record for KeptBalancer {
    const DIRECTORY: &'static str = "balancers";
}

/// The file of a record.
pub fn path<R: Record>(state_dir: &Path, operation: &str, name: &str) -> Result<PathBuf> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    for part in [operation, name] {
        if part.is_empty() || part.starts_with('.') || !part.chars().all(plain) {
            return Err(StepError::unspecified(format!("invalid record name \"{part}\"")).with_detail(
                "A name consists of letters, digits and the characters - _ . as in the fleet file.",
            ));
        }
    }
    Ok(state_dir.join(R::DIRECTORY).join(operation).join(format!("{name}.json")))
}

/// Reads a record; `None` if there is none.
pub fn load<R: Record>(state_dir: &Path, operation: &str, name: &str) -> Result<Option<R>> {
    let path = path::<R>(state_dir, operation, name)?;
    let context = || format!("could not read file \"{}\"", path.display());
    match std::fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(context),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(context),
    }
}

/// Writes a record completely or not at all. It is on disk when this function returns, and only the agent
/// can read it.
pub fn save<R: Record>(state_dir: &Path, operation: &str, name: &str, record: &R) -> Result<()> {
    write::<R>(state_dir, operation, name, serde_json::to_vec_pretty(record))
}

/// As [`save`], for large records: without line breaks and indents.
pub fn save_compact<R: Record>(state_dir: &Path, operation: &str, name: &str, record: &R) -> Result<()> {
    write::<R>(state_dir, operation, name, serde_json::to_vec(record))
}

fn write<R: Record>(
    state_dir: &Path,
    operation: &str,
    name: &str,
    json: serde_json::Result<Vec<u8>>,
) -> Result<()> {
    let path = path::<R>(state_dir, operation, name)?;
    let write = || -> io::Result<()> {
        let directory = state_dir.join(R::DIRECTORY).join(operation);
        pgleap_system::durable::private_directory(&directory)?;
        pgleap_system::durable::write(&path, &json?)
    };
    write().with_context(|| format!("could not write file \"{}\"", path.display()))
}

/// Removes all records of this kind that an operation has.
pub fn forget<R: Record>(state_dir: &Path, operation: &str) -> Result<()> {
    let mut known = list::<R>(state_dir).into_iter().filter(|(of, _)| of == operation);
    known.try_for_each(|(_, name)| remove::<R>(state_dir, operation, &name))
}

/// Removes a record, and its directory if that is empty then. Succeeds if there is no such record.
pub fn remove<R: Record>(state_dir: &Path, operation: &str, name: &str) -> Result<()> {
    let path = path::<R>(state_dir, operation, name)?;
    match pgleap_system::durable::remove(&path) {
        // Fails while the directory contains other records, which is intended.
        Ok(()) => drop(path.parent().map(std::fs::remove_dir)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            return Err(error).with_context(|| format!("could not remove file \"{}\"", path.display()));
        }
    }
    Ok(())
}

/// Operation and name of every record that can be listed.
pub fn list<R: Record>(state_dir: &Path) -> Vec<(String, String)> {
    scan::<R>(state_dir).0
}

/// The same, with an error if a directory could not be read.
pub fn scan<R: Record>(state_dir: &Path) -> (Vec<(String, String)>, Result<()>) {
    let mut result = Ok(());
    let mut names = |directory: PathBuf| match std::fs::read_dir(&directory)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
    {
        Ok(entries) => entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect(),
        Err(error) if [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory].contains(&error.kind()) => {
            Vec::new()
        }
        Err(error) => {
            result =
                Err(error).with_context(|| format!("could not read directory \"{}\"", directory.display()));
            Vec::new()
        }
    };
    let root = state_dir.join(R::DIRECTORY);
    let mut found = Vec::new();
    for operation in names(root.clone()) {
        for file in names(root.join(&operation)) {
            if let Some(name) = file.strip_suffix(".json") {
                found.push((operation.clone(), name.to_owned()));
            }
        }
    }
    found.sort();
    (found, result)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn record_persists_until_removed() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        let record = KeepTraffic { max_lag_bytes: 7, ..Default::default() };
        assert_eq!(load::<KeepTraffic>(at, "o-1", "n1").unwrap(), None);
        save(at, "o-1", "n1", &record).unwrap();
        save(at, "o-1", "n2", &record).unwrap();
        assert_eq!(load(at, "o-1", "n1").unwrap(), Some(record));
        let mode = std::fs::metadata(path::<KeepTraffic>(at, "o-1", "n1").unwrap()).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
        assert_eq!(list::<KeepTraffic>(at), [("o-1".into(), "n1".into()), ("o-1".into(), "n2".into())]);
        assert!(list::<KeptBalancer>(at).is_empty());
        for name in ["n1", "n1", "n2", "n2"] {
            remove::<KeepTraffic>(at, "o-1", name).unwrap();
        }
        assert!(!at.join("traffic/o-1").exists());
    }

    #[test]
    fn name_cannot_escape_the_directory() {
        for name in ["", "..", "a/b", ".hidden", "a b"] {
            assert!(path::<KeepTraffic>(Path::new("/s"), "o", name).is_err(), "{name}");
            assert!(path::<KeepTraffic>(Path::new("/s"), name, "n").is_err(), "{name}");
        }
    }
}
