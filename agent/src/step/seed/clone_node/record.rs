//! The record that the agent writes before a clone begins. After a crash at any point it says what belongs to
//! pgleap and may be removed, and what was there before.
//!
//! `pg_basebackup` needs an empty directory. So the record first is beside it (`DATA_DIR.pgleap.created`),
//! from before the first change until the clone is complete. Then the agent writes the same record as a
//! ownership file into the directory, and removes the one beside it. An undo does this in the reverse order.
//! So one of the two exists as long as there is anything of pgleap's.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pgleap_host::pg::marker::{self, Marker};
use pgleap_system::context::Context;
use pgleap_system::deletions::{self, Evidence};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::{Deserialize, Serialize};

/// A directory that the clone fills.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::step) struct Filled {
    pub(in crate::step) path: PathBuf,
    /// The directory existed before and was empty. Undo leaves it like that.
    pub(in crate::step) existed: bool,
}

/// A directory that a new clone replaces, and that is moved out of the way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::step) struct Aside {
    pub(in crate::step) from: PathBuf,
    pub(in crate::step) to: PathBuf,
}

/// The record of a clone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::step) struct Record {
    #[serde(flatten)]
    pub(in crate::step) marker: Marker,
    /// The data directory first, then those of tablespaces.
    pub(in crate::step) filled: Vec<Filled>,
    pub(in crate::step) aside: Vec<Aside>,
    /// Size of the finished clone.
    pub(in crate::step) bytes: u64,
    /// An undo has started, so the remaining files are not a clone any more.
    pub(in crate::step) undoing: bool,
}

/// What is known of the clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::step) enum CloneState {
    /// There is nothing of pgleap's.
    Absent,
    /// This step has started the clone, which may be incomplete.
    Started(Record),
    /// This step has created the clone, which is complete.
    Complete(Record),
}

/// Reads the record from both places.
pub(in crate::step) fn find(cx: &Context, data_dir: &Path) -> Result<CloneState> {
    let marker = Marker::of(cx);
    if let Some(record) = marker::read_file::<Record>(&beside(data_dir))? {
        if record.marker == marker {
            return Ok(CloneState::Started(record));
        }
        return Err(StepError::new(
            Code::OtherOperationsDirectory,
            format!("another operation is cloning into \"{}\"", data_dir.display()),
        )
        .with_detail(format!(
            "File \"{}\" names operation {}, step {}.",
            beside(data_dir).display(),
            record.marker.operation,
            record.marker.step
        ))
        .with_hint(
            "Cancel that operation first. Remove the file only if \"pgleap status\" shows that \
                 the operation has ended or does not exist.",
        ));
    }
    // An ownership file that came with the files of the upstream or the primary belongs to another step and
    // has another form.
    if marker::read(data_dir)? != Some(marker) {
        return Ok(CloneState::Absent);
    }
    let record = marker::read_file::<Record>(&data_dir.join(marker::FILE))?;
    Ok(record.map_or(CloneState::Absent, CloneState::Complete))
}

impl Record {
    /// Writes the record before the first change. It is on the disk when this function returns.
    pub(in crate::step) fn begin(&self, data_dir: &Path) -> Result<()> {
        let path = beside(data_dir);
        if let Some(parent) = path.parent() {
            pgleap_system::durable::private_directory(parent)
                .with_context(|| format!("could not access \"{}\"", parent.display()))?;
        }
        marker::write_file(&path, self).map_err(|error| {
            error.with_code(Code::DirectoryNotPermitted).with_hint(format!(
                "The agent must be able to create files in the parent directory of \"{}\".",
                data_dir.display()
            ))
        })
    }

    /// Marks the clone as complete.
    pub(in crate::step) fn complete(&self, data_dir: &Path) -> Result<()> {
        marker::write_file(&data_dir.join(marker::FILE), self)?;
        self.forget(data_dir)
    }

    /// Removes the record beside the directory.
    pub(in crate::step) fn forget(&self, data_dir: &Path) -> Result<()> {
        let path = beside(data_dir);
        pgleap_system::durable::remove(&path)
            .with_context(|| format!("could not remove \"{}\"", path.display()))
    }

    /// Empties every directory that the clone fills. An undo also removes those that did not exist before.
    pub(in crate::step) async fn clear(&self, is_undo: bool) -> Result<()> {
        for filled in self.filled.clone() {
            // The earlier directory was not moved aside yet, or was moved back already. Its files do not
            // belong to the clone.
            let in_the_way = self.aside.iter().find(|aside| aside.from == filled.path);
            if in_the_way.is_some_and(|aside| aside.to.symlink_metadata().is_err()) {
                continue;
            }
            let path = filled.path.clone();
            let cleared = tokio::task::spawn_blocking(move || clear(&filled, is_undo)).await;
            let context = || format!("could not remove the clone in \"{}\"", path.display());
            cleared.with_context(context)?.with_context(context)?;
        }
        Ok(())
    }

    /// Moves earlier directories aside, except those that were moved already.
    pub(in crate::step) fn move_aside(&self) -> Result<()> {
        self.aside.iter().try_for_each(|aside| rename(&aside.from, &aside.to))
    }

    /// Moves them back.
    pub(in crate::step) fn move_back(&self) -> Result<()> {
        self.aside.iter().try_for_each(|aside| rename(&aside.to, &aside.from))
    }
}

/// The path of the record while the clone fills the directory.
pub(in crate::step) fn beside(data_dir: &Path) -> PathBuf {
    suffixed(data_dir, ".pgleap.created")
}

/// Adds a suffix to the last name of a path.
pub(in crate::step) fn suffixed(path: &Path, suffix: &str) -> PathBuf {
    // Joins the components, so that a slash at the end does not count.
    let mut text = path.components().collect::<PathBuf>().into_os_string();
    text.push(suffix);
    PathBuf::from(text)
}

/// `None` for a missing directory, otherwise whether it is empty.
pub(in crate::step) fn is_empty(directory: &Path) -> Result<Option<bool>> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(Some(entries.next().is_none())),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("could not access \"{}\"", directory.display())),
    }
}

/// Bytes of all files below the directory. Does not follow links.
pub(in crate::step) fn size(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { size(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

fn clear(filled: &Filled, is_undo: bool) -> io::Result<()> {
    match (is_undo, filled.existed) {
        (true, false) => deletions::remove(&filled.path, Evidence::Command),
        (true, true) => deletions::empty(&filled.path, &[], Evidence::Command),
        (false, _) => deletions::empty(&filled.path, &[], Evidence::Unused),
    }
}

/// Renames a directory unless that was done already. The new name is on the disk when this function returns.
fn rename(from: &Path, to: &Path) -> Result<()> {
    let context = || format!("could not rename \"{}\" to \"{}\"", from.display(), to.display());
    if to.symlink_metadata().is_ok() || from.symlink_metadata().is_err() {
        return Ok(());
    }
    fs::rename(from, to).with_context(context)?;
    match to.parent() {
        Some(parent) => fs::File::open(parent).and_then(|file| file.sync_all()).with_context(context),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_path_ignores_trailing_slash() {
        assert_eq!(beside(Path::new("/data/n1/")), Path::new("/data/n1.pgleap.created"));
        assert_eq!(suffixed(Path::new("/data/n1"), ".failed_1_2"), Path::new("/data/n1.failed_1_2"));
    }

    #[tokio::test]
    async fn clear_keeps_only_preexisting_directories() {
        let root = tempfile::tempdir().unwrap();
        let (found, made) = (root.path().join("found"), root.path().join("made"));
        for directory in [&found, &made] {
            fs::create_dir_all(directory.join("base/1")).unwrap();
            fs::write(directory.join("base/1/1"), "x").unwrap();
            std::os::unix::fs::symlink("/", directory.join("link")).unwrap();
        }
        let record = Record {
            marker: Marker { operation: "o".into(), step: "s".into() },
            filled: vec![
                Filled { path: found.clone(), existed: true },
                Filled { path: made.clone(), existed: false },
                Filled { path: root.path().join("never"), existed: false },
            ],
            aside: Vec::new(),
            bytes: 0,
            undoing: false,
        };
        record.clear(false).await.unwrap();
        assert_eq!((is_empty(&found).unwrap(), is_empty(&made).unwrap()), (Some(true), Some(true)));
        record.clear(true).await.unwrap();
        assert_eq!((is_empty(&found).unwrap(), is_empty(&made).unwrap()), (Some(true), None));
    }

    #[tokio::test]
    async fn what_was_not_moved_aside_is_never_cleared() {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("d"), root.path().join("d.failed_1_2"));
        fs::create_dir(&from).unwrap();
        fs::write(from.join("theirs"), "x").unwrap();
        let record = Record {
            marker: Marker { operation: "o".into(), step: "s".into() },
            filled: vec![Filled { path: from.clone(), existed: false }],
            aside: vec![Aside { from: from.clone(), to: to.clone() }],
            bytes: 0,
            undoing: false,
        };
        record.clear(true).await.unwrap();
        assert!(from.join("theirs").exists(), "an undo right after the record was written");
        record.move_aside().unwrap();
        fs::create_dir(&from).unwrap();
        fs::write(from.join("ours"), "x").unwrap();
        record.clear(true).await.unwrap();
        record.move_back().unwrap();
        record.clear(true).await.unwrap();
        assert!(
            from.join("theirs").exists(),
            "an undo that was interrupted after it had moved the directories back"
        );
    }

    #[test]
    fn moving_aside_and_back_can_be_repeated() {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("d"), root.path().join("d.failed_1_2"));
        fs::create_dir(&from).unwrap();
        rename(&from, &to).unwrap();
        fs::create_dir(&from).unwrap();
        rename(&from, &to).unwrap();
        assert!(from.exists() && to.exists(), "what is there now is the clone, not what was moved");
        fs::remove_dir(&from).unwrap();
        rename(&to, &from).unwrap();
        rename(&to, &from).unwrap();
        assert!(from.exists() && !to.exists());
    }

    #[test]
    fn record_parses_as_ownership_file() {
        let record = Record {
            marker: Marker { operation: "o".into(), step: "s".into() },
            filled: Vec::new(),
            aside: Vec::new(),
            bytes: 7,
            undoing: false,
        };
        let text = serde_json::to_string(&record).unwrap();
        assert_eq!(serde_json::from_str::<Marker>(&text).unwrap(), record.marker);
        assert_eq!(serde_json::from_str::<Record>(&text).unwrap(), record);
    }
}
