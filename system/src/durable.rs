//! Writes files that are complete or missing after a crash, but never incomplete. All durable files of the
//! agent are written here.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Replaces a file's content. After a crash at any point, the file has either the old or the new bytes. When
/// this function returns, it has the new ones. Only its owner can read it.
///
/// The order is that of PostgreSQL's own `durable_rename` (fd.c): write and fsync a temporary file, rename
/// it, fsync the directory.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    // A temporary file that was left behind may have another mode.
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_parent(path)
}

/// As [`write`], for a file that is not pgleap's alone: it keeps its owner and its mode. If there is no such
/// file, creates it as [`write`] does.
pub fn rewrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let model = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return write(path, bytes),
        known => known?,
    };
    let mut staged = path.as_os_str().to_owned();
    staged.push(".tmp");
    let staged = PathBuf::from(staged);
    stage(&staged, bytes, &model)?;
    replace(&staged, path)?;
    sync_parent(path)
}

/// Creates a directory and its missing parents. Only the owner may enter them, whatever the umask is, and
/// they are on disk when this function returns. Does nothing if the directory exists.
pub fn private_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|one| !one.exists()).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    for created in missing.into_iter().filter(|one| !one.as_os_str().is_empty()) {
        match sync_parent(created) {
            // If this user may enter a directory but not list it, it cannot sync it either.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Writes a complete file that will take `model`'s place by [`replace`], with the same mode and owner. It is
/// on disk when this function returns.
pub fn stage(path: &Path, bytes: &[u8], model: &Metadata) -> io::Result<()> {
    let mode = model.mode() & 0o7777;
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?;
    let own = file.metadata()?;
    if (own.uid(), own.gid()) != (model.uid(), model.gid()) {
        std::os::unix::fs::fchown(&file, Some(model.uid()), Some(model.gid()))?;
    }
    // Sets the mode again: the umask may have reduced it, or an earlier file of this name had another one.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Puts a staged file in the place of another one. The change is complete at once, but survives a crash only
/// after [`sync_parent`].
pub fn replace(staged: &Path, path: &Path) -> io::Result<()> {
    fs::rename(staged, path)
}

/// Removes a file so that a crash does not bring it back. Succeeds if there is none.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
    }
}

/// Syncs the directory that contains `path`, so that its names survive a crash.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => File::open(".")?.sync_all(),
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Renames a file or a directory.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    sync_parent(to)?;
    sync_parent(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewritten_file_keeps_owner_and_mode() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("postgresql.auto.conf");
        rewrite(&path, b"new").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let is_root = nix::unistd::geteuid().is_root();
        if is_root {
            std::os::unix::fs::chown(&path, Some(1234), Some(4321)).unwrap();
        }
        rewrite(&path, b"newer").unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert_eq!((metadata.mode() & 0o777, fs::read(&path).unwrap()), (0o640, b"newer".to_vec()));
        assert!(!is_root || (metadata.uid(), metadata.gid()) == (1234, 4321));
    }

    #[test]
    fn missing_directories_are_created_private() {
        let root = tempfile::tempdir().unwrap();
        private_directory(&root.path().join("a/b/c")).unwrap();
        private_directory(&root.path().join("a/b/c")).unwrap();
        for created in ["a", "a/b", "a/b/c"] {
            assert_eq!(fs::metadata(root.path().join(created)).unwrap().mode() & 0o777, 0o700, "{created}");
        }
    }
}
