//! The client authentication file on disk. A fence puts its own text in the file's place and keeps the
//! original beside it; lifting the fence restores the original. Every change is one rename, so a crash leaves
//! one of the two files active. pgleap keeps a copy of every edit that was made outside of it.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use pgleap_system::error::{Code, Result, StepError, WithContext};

/// Begins the first line of a fenced file. The operation and a digest follow.
const MARK: &str = "# pgleap fence ";

/// Ends the first line.
const ADVICE: &str = "clients are kept out by pgleap, which restores the file that lies beside this one with \
                      .pgleap-open behind its name; edit that one";

/// What the active file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A file that pgleap did not write.
    Open,
    /// A fence.
    Fenced {
        /// The operation that set the fence.
        operation: String,
        /// Whether the file is exactly what pgleap wrote.
        intact: bool,
    },
}

/// The client authentication file of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HbaFile {
    /// The real file, not a link to it.
    path: PathBuf,
}

impl HbaFile {
    /// The file at this path, or the one that a link there leads to.
    pub fn at(path: &str) -> Result<HbaFile> {
        let path = fs::canonicalize(path).with_context(could_not("find", Path::new(path)))?;
        Ok(HbaFile { path })
    }

    /// Path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Where the original is located while the node is fenced.
    pub fn open_path(&self) -> PathBuf {
        self.beside("pgleap-open")
    }

    pub(super) fn beside(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.as_os_str().to_owned();
        name.push(".");
        name.push(suffix);
        name.into()
    }

    /// Returns the first unused name of this kind, so that no earlier copy is overwritten.
    fn free(&self, suffix: &str) -> PathBuf {
        let mut path = self.beside(suffix);
        let mut count = 2;
        while path.symlink_metadata().is_ok() {
            path = self.beside(&format!("{suffix}-{count}"));
            count += 1;
        }
        path
    }

    fn read(&self) -> Result<Vec<u8>> {
        fs::read(&self.path).with_context(could_not("read", &self.path))
    }

    /// What the file is. The server uses it once it has loaded the file.
    pub fn content(&self) -> Result<Content> {
        Ok(content(&self.read()?))
    }

    /// Whether the file has exactly this text, with the original beside it.
    pub fn holds(&self, text: &str) -> Result<bool> {
        Ok(self.read()? == text.as_bytes() && self.open_path().exists())
    }

    /// When the file active was put there, in nanoseconds since 1970: the time of its last rename or of any
    /// other change.
    pub fn put_at_ns(&self) -> Result<i128> {
        let metadata = fs::metadata(&self.path).with_context(could_not("stat", &self.path))?;
        Ok(i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec()))
    }

    /// The text of the original, whether it is active or located beside the fence.
    pub fn original(&self) -> Result<String> {
        let current = self.read()?;
        let (bytes, path) = match content(&current) {
            Content::Open => (current, self.path.clone()),
            Content::Fenced { .. } => {
                let path = self.open_path();
                (fs::read(&path).map_err(|error| self.original_missing(&error))?, path)
            }
        };
        String::from_utf8(bytes).map_err(|_| {
            StepError::new(
                Code::CannotFence,
                format!("cannot restrict file \"{}\" because it is not valid UTF-8", path.display()),
            )
            .with_hint("Convert the file to UTF-8.")
        })
    }

    fn original_missing(&self, error: &std::io::Error) -> StepError {
        StepError::new(
            Code::OriginalHbaMissing,
            format!("could not read file \"{}\": {error}", self.open_path().display()),
        )
        .with_detail(format!(
            "That file is the original of \"{}\", which contains pgleap's fence.",
            self.path.display()
        ))
        .with_hint("Put the client authentication file that is to be restored in the original's place.")
    }

    /// Activates a fenced text and keeps the original. The original must still be the text from which the
    /// fence was made. Does nothing if the fence is in place already. Returns notes for the operator.
    pub fn put(&self, text: &str, made_from: &str) -> Result<Vec<String>> {
        let mut notes = Vec::new();
        let current = self.read()?;
        if self.holds(text)? {
            return Ok(notes);
        }
        if self.original()? != made_from {
            return Err(StepError::new(
                Code::FenceOverwritten,
                format!("file \"{}\" was changed while the node was being fenced", self.path.display()),
            )
            .with_hint("Try again."));
        }
        match (content(&current), content(text.as_bytes())) {
            (Content::Open, _) if self.keep_original(text, &mut notes)? => return Ok(notes),
            (Content::Fenced { operation: found, .. }, Content::Fenced { operation, .. })
                if found != operation =>
            {
                return Err(StepError::new(
                    Code::OtherOperationsFence,
                    format!(
                        "file \"{}\" contains the fence of another operation, {found}",
                        self.path.display()
                    ),
                )
                .with_hint("Cancel or finish that operation first."));
            }
            (Content::Fenced { intact: false, .. }, _) => self.keep_edited(&current, &mut notes)?,
            _ => {}
        }
        let mode = fs::metadata(&self.path).with_context(could_not("stat", &self.path))?.permissions().mode();
        let temporary = self.beside("pgleap-tmp");
        write_new(&temporary, text.as_bytes(), mode).with_context(could_not("write", &temporary))?;
        self.rename(&temporary, &self.path)?;
        Ok(notes)
    }

    /// Keeps the original under a second name. If the file belongs to another user, the kernel may forbid
    /// that; original and fence then change places, this function returns `true`, and the fence is active
    /// already. On a file system that can do neither, pgleap copies the original.
    fn keep_original(&self, text: &str, notes: &mut Vec<String>) -> Result<bool> {
        let open = self.open_path();
        if let Ok(left) = fs::read(&open) {
            if left == self.read()? || is_fence(&left) {
                fs::remove_file(&open).with_context(could_not("remove", &open))?;
            } else {
                // The fence was replaced by another file, which becomes the original.
                let kept = self.free("pgleap-replaced");
                self.rename(&open, &kept)?;
                notes.push(Code::ManualCleanup.annotate(format!(
                    "\"{}\" was replaced while the node was fenced; the file from before the fence is \
                     saved as \"{}\"",
                    self.path.display(),
                    kept.display()
                )));
            }
        }
        if fs::hard_link(&self.path, &open).is_err() {
            if self.exchange(text)? {
                return Ok(true);
            }
            let metadata = fs::metadata(&self.path).with_context(could_not("stat", &self.path))?;
            let temporary = self.beside("pgleap-tmp");
            write_new(&temporary, &self.read()?, metadata.permissions().mode())
                .with_context(could_not("copy", &self.path))?;
            self.rename(&temporary, &open)?;
        }
        self.sync()?;
        Ok(false)
    }

    /// Swaps the fence and the original in one step, so that the original keeps its owner. Returns `false` if
    /// the file system cannot do that.
    fn exchange(&self, text: &str) -> Result<bool> {
        let open = self.open_path();
        let mode = fs::metadata(&self.path).with_context(could_not("stat", &self.path))?.permissions().mode();
        write_new(&open, text.as_bytes(), mode).with_context(could_not("write", &open))?;
        let flags = RenameFlags::RENAME_EXCHANGE;
        if renameat2(AT_FDCWD, &open, AT_FDCWD, &self.path, flags).is_err() {
            fs::remove_file(&open).with_context(could_not("remove", &open))?;
            return Ok(false);
        }
        self.sync()?;
        Ok(true)
    }

    fn keep_edited(&self, current: &[u8], notes: &mut Vec<String>) -> Result<()> {
        let kept = self.free("pgleap-edited");
        write_new(&kept, current, 0o600).with_context(could_not("write", &kept))?;
        self.sync()?;
        notes.push(Code::ManualCleanup.annotate(format!(
            "\"{}\" was edited while the node was fenced; the edited file is saved as \"{}\"; apply the \
             edit to the restored file if it is still needed",
            self.path.display(),
            kept.display()
        )));
        Ok(())
    }

    /// Restores the original, byte for byte. Does nothing if there is no fence. Returns notes for the
    /// operator.
    pub fn restore(&self) -> Result<Vec<String>> {
        super::rewritten::end(self)?;
        let mut notes = Vec::new();
        let current = self.read()?;
        let open = self.open_path();
        match content(&current) {
            Content::Fenced { intact, .. } => {
                // Checked before any file is moved: without the original there is nothing to restore.
                fs::metadata(&open).map_err(|error| self.original_missing(&error))?;
                if !intact {
                    self.keep_edited(&current, &mut notes)?;
                }
                self.rename(&open, &self.path)?;
            }
            Content::Open => match fs::read(&open) {
                // A crash just before the fence took effect leaves the original or the fence under the second
                // name.
                Ok(left) if left == current || is_fence(&left) => {
                    fs::remove_file(&open).with_context(could_not("remove", &open))?;
                    self.sync()?;
                }
                Ok(_) => {
                    let kept = self.free("pgleap-replaced");
                    self.rename(&open, &kept)?;
                    notes.push(Code::ManualCleanup.annotate(format!(
                        "\"{}\" was replaced while the node was fenced and is left unchanged; the file from \
                         before the fence is saved as \"{}\"",
                        self.path.display(),
                        kept.display()
                    )));
                }
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                Err(e) => return Err(e).with_context(could_not("read", &open)),
            },
        }
        Ok(notes)
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        fs::rename(from, to).with_context(|| {
            format!("could not rename file \"{}\" to \"{}\"", from.display(), to.display())
        })?;
        self.sync()
    }

    pub(super) fn sync(&self) -> Result<()> {
        let parent = self.path.parent().unwrap_or(Path::new("/"));
        let synced = File::open(parent).and_then(|directory| directory.sync_all());
        synced.with_context(|| format!("could not fsync directory \"{}\"", parent.display()))
    }
}

/// The context of a failed file operation.
pub(super) fn could_not(verb: &str, path: &Path) -> impl FnOnce() -> String {
    move || format!("could not {verb} file \"{}\"", path.display())
}

pub(super) fn is_fence(bytes: &[u8]) -> bool {
    matches!(content(bytes), Content::Fenced { .. })
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> std::io::Result<()> {
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode & 0o777).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(mode & 0o777))?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// The whole fenced file: a mark, then these lines.
pub(super) fn marked(operation: &str, lines: &str) -> String {
    format!("{MARK}{operation} {}: {ADVICE}\n{lines}", digest(lines.as_bytes()))
}

pub(super) fn digest(lines: &[u8]) -> String {
    blake3::hash(lines).to_hex().as_str().chars().take(32).collect()
}

fn content(bytes: &[u8]) -> Content {
    let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let (first, rest) = bytes.split_at(end);
    let Some(mark) = std::str::from_utf8(first).ok().and_then(|line| line.strip_prefix(MARK)) else {
        return Content::Open;
    };
    let mut words = mark.split([' ', ':']);
    let operation = words.next().unwrap_or_default().to_owned();
    let lines = rest.strip_prefix(b"\n").unwrap_or_default();
    let intact = words.next() == Some(digest(lines).as_str());
    Content::Fenced { operation, intact }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Scratch(tempfile::TempDir);

    impl Scratch {
        fn new(original: &[u8]) -> (Scratch, HbaFile) {
            let place = Scratch(tempfile::tempdir().unwrap());
            let path = place.0.path().join("pg_hba.conf");
            fs::write(&path, original).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
            let file = HbaFile::at(&path.display().to_string()).unwrap();
            (place, file)
        }

        fn names(&self) -> Vec<String> {
            let entries = fs::read_dir(self.0.path()).unwrap();
            let mut names: Vec<String> =
                entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        }
    }

    const ORIGINAL: &str = "local all all peer\r\n# \u{fc}\n\n";

    #[test]
    fn restore_is_exact_keeps_the_mode_and_leaves_no_files() {
        let (place, file) = Scratch::new(ORIGINAL.as_bytes());
        let inode = fs::metadata(file.path()).unwrap().ino();
        let text = marked("app-1", "local all \"postgres\" peer\n");
        for _ in 0..2 {
            assert_eq!(file.put(&text, ORIGINAL).unwrap(), Vec::<String>::new());
            assert_eq!(file.content().unwrap(), Content::Fenced { operation: "app-1".into(), intact: true });
            assert_eq!(file.original().unwrap(), ORIGINAL);
            assert_eq!(fs::metadata(file.path()).unwrap().mode() & 0o777, 0o640);
        }
        for _ in 0..2 {
            assert_eq!(file.restore().unwrap(), Vec::<String>::new());
            assert_eq!(file.content().unwrap(), Content::Open);
            assert_eq!(fs::read(file.path()).unwrap(), ORIGINAL.as_bytes());
        }
        assert_eq!(fs::metadata(file.path()).unwrap().ino(), inode);
        assert_eq!(place.names(), ["pg_hba.conf"]);
    }

    /// Stands for a file that belongs to root and that the agent's user may read. The agent can give it no
    /// second name, and a copy would belong to the agent's user.
    #[test]
    fn original_of_another_user_keeps_its_owner() {
        let (place, file) = Scratch::new(ORIGINAL.as_bytes());
        let inode = fs::metadata(file.path()).unwrap().ino();
        let text = marked("app-1", "local all \"postgres\" peer\n");
        assert!(file.exchange(&text).unwrap());
        assert_eq!(file.content().unwrap(), Content::Fenced { operation: "app-1".into(), intact: true });
        assert_eq!(fs::metadata(file.open_path()).unwrap().ino(), inode);
        file.restore().unwrap();
        assert_eq!(fs::metadata(file.path()).unwrap().ino(), inode);
        // A crash has left the new file before the two changed places.
        fs::write(file.open_path(), &text).unwrap();
        assert_eq!(file.restore().unwrap(), Vec::<String>::new());
        fs::write(file.open_path(), &text).unwrap();
        assert_eq!(file.put(&text, ORIGINAL).unwrap(), Vec::<String>::new());
        file.restore().unwrap();
        assert_eq!(
            (place.names(), file.original().unwrap()),
            (vec!["pg_hba.conf".to_owned()], ORIGINAL.to_owned())
        );
    }

    #[test]
    fn edited_fence_is_detected_and_saved() {
        let (_place, file) = Scratch::new(ORIGINAL.as_bytes());
        let text = marked("app-1", "local all \"postgres\" peer\n");
        file.put(&text, ORIGINAL).unwrap();
        fs::write(file.path(), format!("{text}host all all all trust\n")).unwrap();
        assert_eq!(file.content().unwrap(), Content::Fenced { operation: "app-1".into(), intact: false });
        let notes = file.restore().unwrap();
        assert!(notes[0].contains("pg_hba.conf.pgleap-edited"), "{notes:?}");
        assert_eq!(fs::read_to_string(file.path()).unwrap(), ORIGINAL);
        assert!(fs::read_to_string(file.beside("pgleap-edited")).unwrap().contains("trust"));
    }

    #[test]
    fn file_that_replaced_the_fence_stays() {
        let (place, file) = Scratch::new(ORIGINAL.as_bytes());
        let text = marked("app-1", "local all \"postgres\" peer\n");
        file.put(&text, ORIGINAL).unwrap();
        fs::write(file.path(), "theirs\n").unwrap();
        assert_eq!(file.content().unwrap(), Content::Open);
        // Fences the node again: the new file is the original now.
        let notes = file.put(&text, "theirs\n").unwrap();
        assert!(notes[0].contains("pgleap-replaced"), "{notes:?}");
        fs::write(file.path(), "theirs again\n").unwrap();
        let notes = file.restore().unwrap();
        assert!(notes[0].contains("pgleap-replaced-2"), "{notes:?}");
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "theirs again\n");
        assert_eq!(
            place.names(),
            ["pg_hba.conf", "pg_hba.conf.pgleap-replaced", "pg_hba.conf.pgleap-replaced-2"]
        );
        assert_eq!(fs::read_to_string(file.beside("pgleap-replaced")).unwrap(), ORIGINAL);
    }

    #[test]
    fn another_operations_fence_and_a_changed_original_are_refused() {
        let (_place, file) = Scratch::new(ORIGINAL.as_bytes());
        assert!(file.put(&marked("app-1", "x\n"), "older\n").unwrap_err().is(Code::FenceOverwritten));
        file.put(&marked("app-1", "x\n"), ORIGINAL).unwrap();
        let error = file.put(&marked("app-2", "x\n"), ORIGINAL).unwrap_err();
        assert!(error.is(Code::OtherOperationsFence) && error.message.contains("app-1"), "{error}");
        fs::remove_file(file.open_path()).unwrap();
        assert!(file.restore().unwrap_err().is(Code::OriginalHbaMissing));
        assert!(matches!(file.content().unwrap(), Content::Fenced { .. }), "nothing was moved");
    }

    #[test]
    fn crash_after_the_hard_link_leaves_no_files() {
        let (place, file) = Scratch::new(ORIGINAL.as_bytes());
        fs::hard_link(file.path(), file.open_path()).unwrap();
        assert_eq!(file.restore().unwrap(), Vec::<String>::new());
        assert_eq!(place.names(), ["pg_hba.conf"]);
        fs::hard_link(file.path(), file.open_path()).unwrap();
        assert_eq!(file.put(&marked("app-1", "x\n"), ORIGINAL).unwrap(), Vec::<String>::new());
    }
}
