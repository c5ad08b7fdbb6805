//! Creates and removes the directories of a relinked standby. [`crate::upgrade::marker`] says which operation
//! a directory belongs to.

use std::path::Path;

use crate::error::{Result, WithContext};
use crate::pg::marker::{FILE, first_entry};

/// Whether a directory is missing, or contains only an unfinished ownership file.
pub fn is_free(directory: &Path) -> Result<bool> {
    let first = first_entry(directory).with_context(|| directory.display().to_string())?;
    Ok(first.is_none())
}

/// Removes everything in a directory except the ownership file. Removes only hard links; the seed keeps the inodes.
pub fn empty(directory: &Path) -> Result<()> {
    let context = || format!("could not empty {}", directory.display());
    for entry in std::fs::read_dir(directory).with_context(context)? {
        let entry = entry.with_context(context)?;
        if entry.file_name() == FILE {
            continue;
        }
        let removed = if entry.file_type().with_context(context)?.is_dir() {
            std::fs::remove_dir_all(entry.path())
        } else {
            std::fs::remove_file(entry.path())
        };
        removed.with_context(context)?;
    }
    Ok(())
}

/// Removes a directory, if it exists.
pub fn remove(directory: &Path) -> Result<()> {
    match std::fs::remove_dir_all(directory) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(e).with_context(|| directory.display().to_string())
        }
        _ => Ok(()),
    }
}

/// Removes a symbolic link, if it exists.
pub fn remove_link(link: &Path) -> Result<()> {
    match std::fs::remove_file(link) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(e).with_context(|| link.display().to_string())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptying_preserves_ownership_file_and_linked_inodes() {
        let root = tempfile::tempdir().unwrap();
        let (seed, data) = (root.path().join("15"), root.path().join("18"));
        std::fs::create_dir_all(data.join("base/5")).unwrap();
        std::fs::create_dir_all(&seed).unwrap();
        std::fs::write(seed.join("16384"), "rows").unwrap();
        std::fs::hard_link(seed.join("16384"), data.join("base/5/16384")).unwrap();
        std::os::unix::fs::symlink(&seed, data.join("pg_wal")).unwrap();
        std::fs::write(data.join(FILE), "mark").unwrap();
        assert!(!is_free(&data).unwrap());
        empty(&data).unwrap();
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 1);
        assert_eq!(std::fs::read_to_string(seed.join("16384")).unwrap(), "rows");
        remove(&data).unwrap();
        remove(&data).unwrap();
        assert!(is_free(&data).unwrap());
    }
}
