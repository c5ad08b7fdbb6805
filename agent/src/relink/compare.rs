//! The standby's side of the comparison: checks the primary's entries against the local files, one by one as
//! both arrive.
//!
//! A difference is not an error. The verdict says "not equal", and the standby is cloned again instead of
//! started.

use std::cmp::Ordering;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use pgleap_proto::agent::ManifestEntry;
use pgleap_proto::agent::manifest_entry::Kind;
use pgleap_proto::step::VerifiedOutput;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::digest::Method;
use super::manifest::{HASH_CONCURRENCY, MAX_IN_FLIGHT, hash_file};
use super::walk::{LocalEntry, Root, order, walk};

/// Number of differences to describe. The rest is only counted.
const MAX_REPORTED: usize = 20;

/// A tree on the standby, and the directory whose inodes its links must share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    /// The tree to compare.
    pub root: Root,
    /// The seed, or the tablespace's location. `linked_to` is relative to it.
    pub link_source: PathBuf,
}

/// Why a comparison could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum CompareError {
    /// The primary's list was interrupted.
    #[error("{0}")]
    Primary(Status),
    /// A local file could not be read.
    #[error("{0}")]
    Local(#[from] io::Error),
}

/// Compares the primary's manifest with the local trees, in the order of the roots. Passes the number of
/// compared files to `progress`.
pub async fn compare(
    manifest: impl Stream<Item = Result<ManifestEntry, Status>> + Send + Unpin + 'static,
    trees: Vec<Tree>,
    progress: impl Fn(u64) + Send,
) -> Result<VerifiedOutput, CompareError> {
    let (sender, receiver) = mpsc::channel(MAX_IN_FLIGHT);
    let pairing = tokio::spawn(pair(manifest, trees, sender));
    let hashers = Arc::new(Semaphore::new(HASH_CONCURRENCY));
    let checks = ReceiverStream::new(receiver).map(|both| check(hashers.clone(), both));
    let mut checks = std::pin::pin!(checks.buffered(MAX_IN_FLIGHT));
    let mut verdict = Verdict::default();
    while let Some(checked) = checks.next().await {
        verdict.count(checked?);
        progress(verdict.files);
    }
    pairing.await.map_err(io::Error::other)??;
    Ok(verdict.output())
}

/// The same path on both hosts.
struct EntryPair {
    primary: Option<ManifestEntry>,
    here: Option<LocalEntry>,
    link_source: PathBuf,
}

async fn pair(
    mut manifest: impl Stream<Item = Result<ManifestEntry, Status>> + Send + Unpin,
    trees: Vec<Tree>,
    sender: mpsc::Sender<EntryPair>,
) -> Result<(), CompareError> {
    let mut primary = manifest.next().await.transpose().map_err(CompareError::Primary)?;
    for tree in trees {
        let link_source = tree.link_source.clone();
        let name = tree.root.name.clone();
        let (found, mut here) = mpsc::channel(MAX_IN_FLIGHT);
        let walking = tokio::task::spawn_blocking(move || {
            walk(&tree.root, &mut |entry| {
                found.blocking_send(entry).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
            })
        });
        let mut local: Option<LocalEntry> = here.recv().await;
        loop {
            let left = primary.as_ref().filter(|entry| entry.root == name);
            let side = match (left, &local) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(entry), Some(found)) => order(&entry.path, &found.path),
            };
            let mut both = EntryPair { primary: None, here: None, link_source: link_source.clone() };
            if side != Ordering::Greater {
                both.primary = primary.take();
                primary = manifest.next().await.transpose().map_err(CompareError::Primary)?;
            }
            if side != Ordering::Less {
                both.here = local.take();
                local = here.recv().await;
            }
            if sender.send(both).await.is_err() {
                return Ok(()); // The comparison has failed elsewhere.
            }
        }
        let walked = walking.await.map_err(io::Error::other)?;
        if let Err(error) = walked
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error.into());
        }
    }
    // The primary has another root: a tablespace that this standby does not know.
    while let Some(entry) = primary {
        let both = EntryPair { primary: Some(entry), here: None, link_source: PathBuf::new() };
        if sender.send(both).await.is_err() {
            return Ok(());
        }
        primary = manifest.next().await.transpose().map_err(CompareError::Primary)?;
    }
    Ok(())
}

/// The result for one path.
#[derive(Debug, Default, PartialEq, Eq)]
struct Checked {
    file: bool,
    linked: bool,
    hashed: bool,
    difference: Option<String>,
}

async fn check(hashers: Arc<Semaphore>, both: EntryPair) -> io::Result<Checked> {
    let describe = |root: &str, path: &str, what: &str| Checked {
        difference: Some(format!("{root}: {}: {what}", if path.is_empty() { "." } else { path })),
        ..Checked::default()
    };
    match (both.primary, both.here) {
        (None, None) => Ok(Checked::default()),
        (Some(primary), None) => Ok(describe(&primary.root, &primary.path, "missing here")),
        (None, Some(here)) => Ok(describe(&here.root, &here.path, "not on the primary")),
        (Some(primary), Some(here)) => {
            let linked = !primary.linked_to.is_empty();
            let link_source = if linked { &primary.linked_to } else { &here.path };
            let link_source = both.link_source.join(link_source).symlink_metadata();
            let shares = link_source.is_ok_and(|m| (m.dev(), m.ino()) == here.inode);
            let file = here.kind == Kind::File;
            let mut checked = Checked { file, linked: file && linked, ..Checked::default() };
            let mut difference = attributes(&primary, &here, shares);
            let method = Method::of(linked, here.fork, false).filter(|_| file && !primary.digest.is_empty());
            if let (None, Some(method)) = (&difference, method) {
                checked.hashed = true;
                let digest = hash_file(&hashers, here.file.clone(), method, primary.skipped_batches).await?;
                if digest[..] != primary.digest[..] {
                    difference = Some(match method {
                        Method::Whole => "content differs from the primary's".to_owned(),
                        Method::Pages(_) => "pages differ from the primary's (hint bits masked)".to_owned(),
                    });
                }
            }
            checked.difference =
                difference.and_then(|what| describe(&primary.root, &primary.path, &what).difference);
            Ok(checked)
        }
    }
}

/// Compares everything that does not need the file's content. `shares` says whether the local file shares its
/// inode with the old cluster, in the same way as the primary's file does. For a file that is a copy on the
/// primary, this is the old file of the same name.
fn attributes(primary: &ManifestEntry, here: &LocalEntry, shares: bool) -> Option<String> {
    let word = |kind: Kind| match kind {
        Kind::File => "a file",
        Kind::Directory => "a directory",
        Kind::Symlink => "a symbolic link",
    };
    if primary.kind() != here.kind {
        return Some(format!("{} on the primary, {} here", word(primary.kind()), word(here.kind)));
    }
    // A symbolic link has no permissions of its own.
    if here.kind != Kind::Symlink && primary.mode != here.mode {
        return Some(format!("mode {:04o} on the primary, {:04o} here", primary.mode, here.mode));
    }
    if primary.target != here.target {
        return Some(format!("points to {} on the primary, to {} here", primary.target, here.target));
    }
    if here.kind != Kind::File {
        return None;
    }
    if primary.size != here.size {
        return Some(format!("{} bytes on the primary, {} here", primary.size, here.size));
    }
    match (primary.linked_to.is_empty(), shares) {
        (true, true) => {
            Some("a copy on the primary, but shares its inode with the old cluster here".to_owned())
        }
        (false, false) => {
            Some(format!("shares its inode with {} on the primary, but not here", primary.linked_to))
        }
        _ => None,
    }
}

#[derive(Debug, Default)]
struct Verdict {
    files: u64,
    linked: u64,
    hashed: u64,
    differing: u64,
    reported: Vec<String>,
}

impl Verdict {
    fn count(&mut self, checked: Checked) {
        self.files += u64::from(checked.file);
        self.linked += u64::from(checked.linked);
        self.hashed += u64::from(checked.hashed);
        if let Some(difference) = checked.difference {
            self.differing += 1;
            if self.reported.len() < MAX_REPORTED {
                self.reported.push(difference);
            }
        }
    }

    fn output(mut self) -> VerifiedOutput {
        if self.differing > self.reported.len() as u64 {
            self.reported.push(format!("and {} more", self.differing - self.reported.len() as u64));
        }
        VerifiedOutput {
            // If no file was compared, nothing is proven.
            equal: self.differing == 0 && self.files > 0,
            linked_files: self.linked,
            copied_files: self.files - self.linked,
            hashed_files: self.hashed,
            differences: self.reported,
        }
    }
}

#[cfg(test)]
mod tests;
