//! The ownership file of a directory that pgleap created. It names the operation and the step. Without it, an undo
//! removes nothing.
//!
//! A base backup copies the file of its upstream, and a relink that of the primary. So to find out whether it
//! created a directory, a step compares the step as well as the operation.

use std::io::ErrorKind;
use std::path::Path;

use pgleap_system::context::Context;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};

/// Name of the ownership file within the directory.
pub const FILE: &str = "pgleap.created";

/// What is left if the agent dies while it writes the file.
const UNFINISHED: &str = "pgleap.created.tmp";

/// The name of an entry of the directory; `None` if it is empty or absent. An unfinished ownership file does not
/// count: pgleap was about to claim the directory, and can start again.
pub fn first_entry(directory: &Path) -> std::io::Result<Option<String>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if name != UNFINISHED {
            return Ok(Some(name.to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

/// The operation and the step that created a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The operation.
    pub operation: String,
    /// The step, unique within the operation.
    pub step: String,
}

impl Marker {
    /// The marker of the running step.
    pub fn of(cx: &Context) -> Marker {
        Marker { operation: cx.operation.clone(), step: cx.step.clone() }
    }
}

/// The marker in a directory; `None` if there is no such file or directory. An unreadable file is an error,
/// since a wrong guess could remove data.
pub fn read(directory: &Path) -> Result<Option<Marker>> {
    read_file(&directory.join(FILE))
}

/// Reads any JSON file that contains a marker; `None` if there is no such file.
pub fn read_file<T: serde::de::DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let context = || format!("could not read file \"{}\"", path.display());
    match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(context),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) => Err(e).with_context(context),
    }
}

/// Writes the ownership file durably, and replaces one that was copied from elsewhere.
pub fn write(directory: &Path, marker: &Marker) -> Result<()> {
    write_file(&directory.join(FILE), marker)
}

/// Writes any JSON file that contains a marker. It is on disk when this function returns.
pub fn write_file<T: Serialize>(path: &Path, content: &T) -> Result<()> {
    let context = || format!("could not write file \"{}\"", path.display());
    let bytes = serde_json::to_vec_pretty(content).with_context(context)?;
    pgleap_system::durable::write(path, &bytes).with_context(context)
}

/// Whether any step of this operation created the directory.
pub fn made_by_operation(cx: &Context, directory: &Path) -> Result<bool> {
    Ok(read(directory)?.is_some_and(|marker| marker.operation == cx.operation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_with_only_an_unfinished_marker_is_empty() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        assert_eq!(first_entry(&at.join("absent")).unwrap(), None);
        assert_eq!(first_entry(at).unwrap(), None);
        // As after a crash between the two halves of `durable::write`.
        std::fs::write(at.join(format!("{FILE}.tmp")), "{").unwrap();
        assert_eq!(first_entry(at).unwrap(), None);
        std::fs::write(at.join("precious"), "").unwrap();
        assert_eq!(first_entry(at).unwrap().as_deref(), Some("precious"));
    }

    #[test]
    fn marker_is_read_back_and_may_be_absent() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read(directory.path()).unwrap(), None);
        assert_eq!(read(&directory.path().join("absent")).unwrap(), None);
        let marker = Marker { operation: "db-1".into(), step: "clone".into() };
        write(directory.path(), &marker).unwrap();
        assert_eq!(read(directory.path()).unwrap(), Some(marker));
        std::fs::write(directory.path().join(FILE), "{").unwrap();
        assert!(read(directory.path()).is_err(), "a broken mark is not taken for none");
    }
}
