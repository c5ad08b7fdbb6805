//! The mark in the data directory of a new major: [`crate::pg::marker`] with the stage of the directory.
//!
//! The mark decides whether pgleap may empty a directory. So it is on the disk before the first other file,
//! and every change replaces it atomically. A clone's mark has no stage.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{Code, Result, StepError};
use crate::pg::marker::{FILE, read_file, write_file};

/// The stage of a new major's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// `initdb` or the configuration is not finished. The step empties the directory and begins again.
    Initdb,
    /// The directory is complete, and its server was never started for users.
    Initialised,
    /// `pg_upgrade` was started as the job of this name.
    Upgrading(String),
    /// `pg_upgrade` has succeeded, and the new server has not been started.
    Upgraded,
    /// The new server was started for users, or was about to be. The old server must never start again,
    /// because both share inodes.
    Started,
    /// On a replica: rsync from the leader is not finished. The step empties the directory and copies again.
    Relinking,
    /// On a replica: the directory is a complete copy of the leader's, with the node's own settings. A later
    /// step has to prove that it equals the leader's files, and the server must not start before.
    Relinked,
}

/// Content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The operation that made the directory.
    pub operation: String,
    /// The step that made the directory.
    pub step: String,
    /// Directories that were created for it, outermost first. Undo may remove them.
    #[serde(default)]
    pub made: Vec<PathBuf>,
    /// Options of `initdb`, to repeat it when the seed does not run any more.
    #[serde(default)]
    pub initdb: Vec<String>,
    /// Missing in a clone's mark.
    #[serde(default)]
    pub stage: Option<Stage>,
}

impl Marker {
    /// Reads the mark of a data directory; `None` if there is no such file or directory.
    ///
    /// # Errors
    /// When the file cannot be read or is not a mark.
    pub fn read(data_dir: &Path) -> Result<Option<Marker>> {
        read_file(&data_dir.join(FILE))
    }

    /// Writes the mark atomically, and waits until it is on the disk.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self, data_dir: &Path) -> Result<()> {
        write_file(&data_dir.join(FILE), self)
    }

    /// Writes the mark with another stage.
    ///
    /// # Errors
    /// As [`Marker::write`].
    pub fn advance(&mut self, data_dir: &Path, stage: Stage) -> Result<()> {
        self.stage = Some(stage);
        self.write(data_dir)
    }

    /// The mark of a directory that this operation must have made.
    ///
    /// # Errors
    /// When there is no mark, or it names another operation.
    pub fn own(data_dir: &Path, operation: &str) -> Result<Marker> {
        match Marker::read(data_dir)? {
            Some(marker) if marker.operation == operation => Ok(marker),
            Some(marker) => Err(StepError::new(
                Code::OtherOperationsDirectory,
                format!(
                    "{} was made by operation {}, not by {operation}: cancel that operation; only when `pgleap status` of it says that it was \
                 cancelled, or knows none, remove the directory",
                    data_dir.display(),
                    marker.operation
                ),
            )),
            None => Err(StepError::new(
                Code::ForeignDirectory,
                format!(
                    "{} was not made by pgleap (it has no {FILE}), so it is not touched: move it away, cancel, then start \
                 again",
                    data_dir.display()
                ),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_back_and_tells_owners_apart() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Marker::read(dir.path()).unwrap(), None);
        assert!(Marker::own(dir.path(), "a-1").unwrap_err().message.contains("not made by pgleap"));
        let mut marker =
            Marker { operation: "a-1".into(), step: "s".into(), made: vec![], initdb: vec![], stage: None };
        marker.advance(dir.path(), Stage::Upgrading("pg_upgrade-7".into())).unwrap();
        assert_eq!(Marker::own(dir.path(), "a-1").unwrap(), marker);
        assert!(Marker::own(dir.path(), "b-2").unwrap_err().message.contains("operation a-1"));
    }

    #[test]
    fn understands_and_is_understood_by_the_plain_mark() {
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
