//! Notes in the machine's memory which fences this host may still lift on its own. A note survives a restart
//! of the agent, but no disk image contains it.
//!
//! The record on disk (`lockout_record.rs`) may come from an image that was taken between Fence and Seal. An
//! agent that trusted it would open a cluster after the other one has become the write owner. So the agent
//! needs this note to lift a fence. The agent writes the note with the record and removes it before it seals
//! the fence; a reboot removes it, too. A note never proves that a node is fenced, and only this module reads
//! it.

use std::fs::{self, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// Where Linux keeps files in memory, for every user. Units with `PrivateDevices` have it, too.
const SHARED_MEMORY: &str = "/dev/shm";
/// Most bytes to read from a note, which is a single line.
const MAX_NOTE_BYTES: u64 = 4096;

/// The notes of one agent.
#[derive(Debug, Clone)]
pub struct Memory {
    /// A note's path is this prefix followed by the operation. `None` if the machine has no place for files
    /// in memory.
    prefix: Option<PathBuf>,
    state_dir: PathBuf,
}

impl Memory {
    /// The notes of the agent with this journal and state directory. Without files in memory the agent writes
    /// no notes, and the coordinator lifts every fence that the agent left.
    pub fn of_machine(journal: &str, state_dir: &Path) -> Memory {
        let shared = Path::new(SHARED_MEMORY);
        if statfs(shared).is_ok_and(|stat| stat.filesystem_type() == TMPFS_MAGIC) {
            return Memory::below(shared, journal, state_dir);
        }
        tracing::warn!(
            "\"{SHARED_MEMORY}\" is not a tmpfs; if the agent exits while a node is fenced, only the \
             coordinator can lift the fence"
        );
        Memory { prefix: None, state_dir: state_dir.to_owned() }
    }

    /// Keeps the notes in this directory, for tests. Emptying the directory stands for a reboot.
    pub fn below(directory: &Path, journal: &str, state_dir: &Path) -> Memory {
        // A link would give one agent two names.
        let state_dir = fs::canonicalize(state_dir).unwrap_or_else(|_| state_dir.to_owned());
        Memory { prefix: Some(directory.join(format!("pgleap-agent-{journal}-"))), state_dir }
    }

    fn path(&self, operation: &str) -> Option<PathBuf> {
        let mut path = self.prefix.clone()?.into_os_string();
        path.push(operation);
        Some(path.into())
    }

    /// The content of a note. A copy of the state directory has the same journal but another path, so the
    /// note contains the path.
    fn line(&self, term: u64, attempt: u64) -> String {
        format!("{term} {attempt} {}\n", self.state_dir.display())
    }

    /// Writes the note for the fence of this fencing token. If that fails, only the coordinator lifts the
    /// fence.
    pub(super) fn keep(&self, operation: &str, term: u64, attempt: u64) {
        let Some(path) = self.path(operation) else { return };
        let write = || {
            remove(&path)?;
            // Never writes to another user's file: every user may create files in this directory.
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
            file.write_all(self.line(term, attempt).as_bytes())
        };
        if let Err(error) = write() {
            tracing::warn!(path = %path.display(), %error, "could not record the fence in memory");
        }
    }

    /// Removes the note, so that the agent may not lift this operation's fence.
    pub(super) fn forget(&self, operation: &str) -> io::Result<()> {
        self.path(operation).map_or(Ok(()), |path| remove(&path))
    }

    /// Whether this fencing token's fence was set since the machine started, and was neither sealed nor
    /// lifted since.
    pub(super) fn holds(&self, operation: &str, term: u64, attempt: u64) -> bool {
        let read = |path: &Path| -> io::Result<String> {
            let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_NOFOLLOW).open(path)?;
            let mut text = String::new();
            if is_own(&file.metadata()?) {
                file.take(MAX_NOTE_BYTES).read_to_string(&mut text)?;
            }
            Ok(text)
        };
        let text = self.path(operation).and_then(|path| read(&path).ok());
        text.is_some_and(|text| text == self.line(term, attempt))
    }
}

fn is_own(metadata: &Metadata) -> bool {
    metadata.is_file() && metadata.uid() == nix::unistd::geteuid().as_raw()
}

/// Removes the agent's own note. Ignores another user's file of that name and leaves it in place.
fn remove(path: &Path) -> io::Result<()> {
    let removed = fs::remove_file(path);
    match fs::symlink_metadata(path) {
        Ok(left) if is_own(&left) => removed,
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_belongs_to_one_token_and_one_state_directory() {
        let place = tempfile::tempdir().unwrap();
        let (shared, state) = (place.path().join("shm"), place.path().join("state"));
        fs::create_dir_all(&shared).unwrap();
        fs::create_dir_all(&state).unwrap();
        let memory = Memory::below(&shared, "j", &state);
        assert!(!memory.holds("app-1", 1, 2));
        memory.keep("app-1", 1, 1);
        memory.keep("app-1", 1, 2);
        assert!(memory.holds("app-1", 1, 2) && Memory::below(&shared, "j", &state).holds("app-1", 1, 2));
        for (operation, term, attempt) in [("app-1", 1, 1), ("app-1", 2, 2), ("app-2", 1, 2), ("app", 1, 2)] {
            assert!(!memory.holds(operation, term, attempt), "{operation} {term} {attempt}");
        }
        let copy = place.path().join("copy");
        fs::create_dir_all(&copy).unwrap();
        assert!(!Memory::below(&shared, "j", &copy).holds("app-1", 1, 2));
        assert!(!Memory::below(&shared, "k", &state).holds("app-1", 1, 2));
        memory.forget("app-1").unwrap();
        memory.forget("app-1").unwrap();
        assert!(!memory.holds("app-1", 1, 2));
        // The agent neither reads nor writes through a symbolic link in the note's place.
        let other = place.path().join("other");
        fs::write(&other, memory.line(1, 2)).unwrap();
        std::os::unix::fs::symlink(&other, shared.join("pgleap-agent-j-app-1")).unwrap();
        assert!(!memory.holds("app-1", 1, 2));
        memory.keep("app-1", 5, 5);
        assert!(memory.holds("app-1", 5, 5));
        assert_eq!(fs::read_to_string(&other).unwrap(), memory.line(1, 2));
    }

    #[test]
    fn no_note_is_written_without_tmpfs() {
        let memory = Memory { prefix: None, state_dir: "/".into() };
        memory.keep("app-1", 1, 1);
        memory.forget("app-1").unwrap();
        assert!(!memory.holds("app-1", 1, 1));
    }
}
