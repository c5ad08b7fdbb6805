//! Computes digests of files, either of the whole file or of masked pages. Reads sequentially with limited
//! memory, and never through a symbolic link.

use std::fs::OpenOptions;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use super::mask::{self, Fork, PAGE};

/// Number of pages to read at once.
const BATCH_PAGES: usize = 128;

/// The part of a file that its digest covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// Every byte. Copied files have to be identical.
    Whole,
    /// Masked pages, for files that primary and standby have each kept.
    Pages(Fork),
}

impl Method {
    /// How to compare a file. `None` if only its size can be compared.
    ///
    /// - Free space maps are not logged and differ between servers; PostgreSQL repairs them while it runs
    ///   (freespace/README).
    /// - Forks of unlogged relations are reset when the standby starts (reinit.c).
    pub fn of(linked: bool, fork: Option<Fork>, unlogged: bool) -> Option<Method> {
        match (linked, fork) {
            (false, _) | (true, None) => Some(Method::Whole),
            (true, Some(Fork::Fsm)) => None,
            (true, Some(_)) if unlogged => None,
            (true, Some(Fork::Init)) => Some(Method::Whole),
            (true, Some(fork)) => Some(Method::Pages(fork)),
        }
    }
}

/// BLAKE3 of a file, without this many batches after each one that is read.
pub fn digest(path: &Path, method: Method, skipped_batches: u32) -> io::Result<[u8; 32]> {
    let at = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let mut options = OpenOptions::new();
    let mut file = options
        .read(true)
        .custom_flags(nix::fcntl::OFlag::O_NOFOLLOW.bits() | nix::fcntl::OFlag::O_NONBLOCK.bits())
        .open(path)
        .map_err(at)?;
    let size = file.metadata().map_err(at)?.len();
    let only_page = size == PAGE as u64;
    let skipped = (u64::from(skipped_batches) * (BATCH_PAGES * PAGE) as u64).min(size);
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; BATCH_PAGES * PAGE];
    loop {
        let length = fill(&mut file, &mut buffer).map_err(at)?;
        if length == 0 {
            return Ok(*hasher.finalize().as_bytes());
        }
        let read = &mut buffer[..length];
        if let Method::Pages(fork) = method {
            // The rest of an incomplete last page is not masked.
            let (pages, _) = read.as_chunks_mut::<PAGE>();
            for page in pages {
                match fork {
                    Fork::Vm => mask::vm_page(page),
                    _ => mask::main_page(page, only_page),
                }
            }
        }
        hasher.update(read);
        file.seek_relative(skipped.cast_signed()).map_err(at)?;
    }
}

/// Reads until the buffer is full or the file ends, so that pages stay aligned.
fn fill(file: &mut std::fs::File, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_masked_across_batches_and_whole_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        let mut bytes = vec![0; PAGE * (BATCH_PAGES + 3) + 5];
        let last = PAGE * (BATCH_PAGES + 2);
        bytes[last] = 1; // pd_lsn
        bytes[last + 18..last + 20].copy_from_slice(&(PAGE as u16).to_ne_bytes());
        std::fs::write(&a, &bytes).unwrap();
        bytes[last + 8] = 0xAA; // pd_checksum
        std::fs::write(&b, &bytes).unwrap();
        let of = |path: &Path, method| digest(path, method, 0).unwrap();
        assert_eq!(of(&a, Method::Pages(Fork::Main)), of(&b, Method::Pages(Fork::Main)));
        assert_ne!(of(&a, Method::Whole), of(&b, Method::Whole));
        *bytes.last_mut().unwrap() = 1;
        std::fs::write(&b, &bytes).unwrap();
        assert_ne!(of(&a, Method::Pages(Fork::Main)), of(&b, Method::Pages(Fork::Main)), "torn end");
    }

    #[test]
    fn skipped_batches_are_spread_over_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with_change = |batch: usize, byte| {
            let mut bytes = vec![0; PAGE * BATCH_PAGES * 5];
            bytes[PAGE * BATCH_PAGES * batch] = byte;
            std::fs::write(&file, bytes).unwrap();
            digest(file.path(), Method::Whole, 2).unwrap()
        };
        let unchanged = with_change(0, 0);
        assert_eq!(Vec::from_iter((0..5).filter(|batch| with_change(*batch, 1) != unchanged)), [0, 3]);
    }

    #[test]
    fn a_symbolic_link_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("secret"), "x").unwrap();
        std::os::unix::fs::symlink(dir.path().join("secret"), dir.path().join("16384")).unwrap();
        assert!(digest(&dir.path().join("16384"), Method::Whole, 0).is_err());
    }

    #[test]
    fn method_depends_on_link_and_fork() {
        assert_eq!(
            Method::of(false, Some(Fork::Fsm), false),
            Some(Method::Whole),
            "copies are equal in any case"
        );
        assert_eq!(Method::of(true, Some(Fork::Fsm), false), None);
        assert_eq!(Method::of(true, Some(Fork::Main), true), None);
        assert_eq!(Method::of(true, Some(Fork::Main), false), Some(Method::Pages(Fork::Main)));
        assert_eq!(Method::of(true, None, false), Some(Method::Whole));
    }
}
