//! The ownership file in the data directory of a new major: [`crate::pg::marker`] with the stage of the
//! directory.
//!
//! The ownership file decides whether pgleap may empty a directory. So it is on the disk before the first
//! other file, and every change replaces it atomically. A clone's ownership file has no stage.

use std::path::{Path, PathBuf};

use pgleap_system::error::{Code, Result, StepError};
use serde::{Deserialize, Serialize};

use crate::pg::marker::{FILE, read_file, write_file};

/// The stage of a new major's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// `initdb` or the configuration is not finished. The step empties the directory and starts over.
    Initdb,
    /// The directory is complete, and its server was never started for users.
    Initialised,
    /// `pg_upgrade` was started as the job of this name.
    Upgrading(String),
    /// A logical copy has restored the schemas, and not all rows yet.
    Copying,
    /// `pg_upgrade` or the logical copy has succeeded, and the new server has not been started.
    Upgraded,
    /// The new server was started for users, or was about to be. The old server must never start again,
    /// because both share inodes.
    Started,
    /// On a standby: rsync from the primary is not finished. The step empties the directory and copies again.
    Relinking,
    /// On a standby: the directory is a complete copy of the primary's, with the node's own settings. A later
    /// step has to prove that it equals the primary's files, and the server must not start before.
    Relinked,
}

/// Content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The operation that created the directory.
    pub operation: String,
    /// The step that created the directory.
    pub step: String,
    /// Directories that were created for it, outermost first. Undo may remove them.
    #[serde(default)]
    pub made: Vec<PathBuf>,
    /// Options of `initdb`, to repeat it when the seed does not run any more.
    #[serde(default)]
    pub initdb: Vec<String>,
    /// Missing in a clone's ownership file.
    #[serde(default)]
    pub stage: Option<Stage>,
}

impl Marker {
    /// Reads the ownership file of a data directory; `None` if there is no such file or directory.
    pub fn read(data_dir: &Path) -> Result<Option<Marker>> {
        read_file(&data_dir.join(FILE))
    }

    /// Writes the ownership file atomically, and waits until it is on the disk.
    pub fn write(&self, data_dir: &Path) -> Result<()> {
        write_file(&data_dir.join(FILE), self)
    }

    /// Writes the ownership file with another stage.
    pub fn advance(&mut self, data_dir: &Path, stage: Stage) -> Result<()> {
        self.stage = Some(stage);
        self.write(data_dir)
    }

    /// The ownership file of a directory that this operation must have created.
    pub fn own(data_dir: &Path, operation: &str) -> Result<Marker> {
        match Marker::read(data_dir)? {
            Some(marker) if marker.operation == operation => Ok(marker),
            Some(marker) => Err(StepError::new(
                Code::OtherOperationsDirectory,
                format!(
                    "directory \"{}\" was created by operation {}, not by {operation}",
                    data_dir.display(),
                    marker.operation
                ),
            )
            .with_hint(
                "Cancel that operation. Remove the directory only if \"pgleap status\" shows that \
                     the operation was canceled or does not exist.",
            )),
            None => Err(StepError::new(
                Code::ForeignDirectory,
                format!("cannot use directory \"{}\" because pgleap did not create it", data_dir.display()),
            )
            .with_detail(format!("It has no file \"{FILE}\"."))
            .with_hint("Move the directory away, cancel the operation, and start a new one.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_back_and_distinguishes_owners() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Marker::read(dir.path()).unwrap(), None);
        assert!(Marker::own(dir.path(), "a-1").unwrap_err().is(Code::ForeignDirectory));
        let mut marker =
            Marker { operation: "a-1".into(), step: "s".into(), made: vec![], initdb: vec![], stage: None };
        marker.advance(dir.path(), Stage::Upgrading("pg_upgrade-7".into())).unwrap();
        assert_eq!(Marker::own(dir.path(), "a-1").unwrap(), marker);
        let error = Marker::own(dir.path(), "b-2").unwrap_err();
        assert!(error.is(Code::OtherOperationsDirectory) && error.message.contains("a-1"), "{error}");
    }

    #[test]
    fn is_compatible_with_the_plain_ownership_file() {
        use crate::pg::marker as plain;
        let dir = tempfile::tempdir().unwrap();
        let clone = plain::Marker { operation: "a-1".into(), step: "clone".into() };
        plain::write(dir.path(), &clone).unwrap();
        let mut marker = Marker::read(dir.path()).unwrap().unwrap();
        assert_eq!(marker.stage, None);
        marker.advance(dir.path(), Stage::Upgraded).unwrap();
        assert_eq!(plain::read(dir.path()).unwrap(), Some(clone));
    }
}
