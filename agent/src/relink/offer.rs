//! The primary's offer: which directories of which operation the agents of which hosts may read. The offer is
//! on the disk, and the agent checks it at every use.
//!
//! An offer is valid only while the offered files stay as they were. No server may run in an offered
//! directory, and none may have run since the offer (every start changes `pg_control`). A running primary
//! changes files without changing their size, and a relink would skip exactly those.

use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use pgleap_common::tls::{Peer, Role};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::arguments::{SenderRequest, Source};

/// The directories that the standbys of a primary may read. The paths contain no symbolic links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Offer {
    /// The operation that the offer belongs to.
    pub operation: String,
    /// Hosts whose agents may read.
    pub readers: Vec<String>,
    /// Data directory of the old major: stopped, and closed by the upgrade.
    pub seed: PathBuf,
    /// Data directory of the new major, whose server has never started.
    pub data: PathBuf,
    /// The new cluster's `pg_wal`, if it is a symbolic link to another place.
    pub wal: Option<PathBuf>,
    /// Tablespaces of the new cluster.
    pub tablespaces: Vec<OfferedTablespace>,
    /// BLAKE3 of the new cluster's `global/pg_control`, in hexadecimal.
    pub control: String,
}

/// One tablespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OfferedTablespace {
    /// Name of the symbolic link in `pg_tblspc`.
    pub oid: u32,
    /// Where that link leads on the primary.
    pub location: PathBuf,
    /// Name of the old major's directory in it, `PG_15_202209061`.
    pub old: String,
    /// Name of the new major's directory in it.
    pub new: String,
}

/// The file of an operation's offer.
pub fn file(state_dir: &Path, operation: &str) -> Result<PathBuf> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if operation.is_empty() || operation.starts_with('.') || !operation.chars().all(plain) {
        return Err(StepError::unspecified(format!("invalid operation name {operation:?}")));
    }
    Ok(state_dir.join("offers").join(format!("{operation}.json")))
}

impl Offer {
    /// Reads an offer; `None` if there is none.
    pub fn load(state_dir: &Path, operation: &str) -> Result<Option<Offer>> {
        let path = file(state_dir, operation)?;
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).with_context(|| path.display().to_string()),
        };
        serde_json::from_str(&text).map(Some).with_context(|| path.display().to_string())
    }

    /// Writes the offer atomically, and waits until it is on the disk. Only the agent can read the file.
    pub fn save(&self, state_dir: &Path) -> Result<()> {
        let path = file(state_dir, &self.operation)?;
        let write = || -> io::Result<()> {
            pgleap_system::durable::private_directory(&state_dir.join("offers"))?;
            pgleap_system::durable::write(&path, &serde_json::to_vec_pretty(self)?)
        };
        write().with_context(|| format!("could not write {}", path.display()))
    }

    /// Withdraws the offer. Succeeds if there is none.
    pub fn remove(state_dir: &Path, operation: &str) -> Result<()> {
        let path = file(state_dir, operation)?;
        pgleap_system::durable::remove(&path).with_context(|| path.display().to_string())
    }

    /// Why the offer is invalid, if it is.
    pub fn stale(&self) -> Option<StepError> {
        for directory in [&self.seed, &self.data] {
            if let Some(pid) = running_in(directory) {
                let message = format!("a server (process {pid}) is running in {}", directory.display());
                return Some(
                    StepError::new(Code::RelinkDirectoryInUse, message)
                        .with_detail("Its files would change during the copy.")
                        .with_hint("Stop the server."),
                );
            }
        }
        let control = self.data.join("global/pg_control");
        match control_digest(&self.data) {
            Ok(digest) if digest == self.control => None,
            Ok(_) => Some(
                StepError::new(
                    Code::RelinkFilesMismatch,
                    format!("{} has changed since the files were offered", control.display()),
                )
                .with_detail("A server has run in that directory, so the standbys must be cloned again."),
            ),
            Err(error) => Some(StepError::from_error(&error).context(control.display())),
        }
    }

    /// The sender's command line for a request, written from the offer. Every path is an offered directory.
    pub fn sender_arguments(&self, request: &SenderRequest) -> std::result::Result<Vec<String>, String> {
        let mut arguments = vec!["--server".to_owned(), "--sender".to_owned()];
        arguments.extend(request.options.iter().cloned());
        arguments.push(".".to_owned());
        for source in &request.sources {
            arguments.push(self.permitted(source)?);
        }
        Ok(arguments)
    }

    fn permitted(&self, source: &Source) -> std::result::Result<String, String> {
        let path = source.base.join(&source.below);
        let refuse = |why: &str| Err(format!("{} {why}", path.display()));
        let Ok(base) = source.base.canonicalize() else { return refuse("does not exist") };
        let wanted = if source.below.as_os_str().is_empty() || source.below == Path::new(".") {
            base.clone()
        } else {
            base.join(&source.below)
        };
        // pgleap's client names no symbolic link below the base, since rsync would send it as a link.
        if !wanted.canonicalize().is_ok_and(|canonical| canonical == wanted) {
            return refuse("does not exist or leads through a symbolic link");
        }
        if !self.directories().contains(&wanted) {
            return refuse("is not offered");
        }
        let below = source.below.to_string_lossy();
        Ok(super::layout::dotted(&base, &below))
    }

    /// All directories that may be read.
    fn directories(&self) -> Vec<PathBuf> {
        let spaces = self.tablespaces.iter().flat_map(|t| [t.location.join(&t.old), t.location.join(&t.new)]);
        // A tablespace's location may contain a symbolic link, and requests are compared in canonical form.
        let spaces = spaces.map(|path| path.canonicalize().unwrap_or(path));
        [self.seed.clone(), self.data.clone()].into_iter().chain(self.wal.clone()).chain(spaces).collect()
    }
}

/// Finds the offer that a peer asks for. Refuses a peer that is not among its readers.
///
/// # Errors
/// `permission_denied`, `not_found` or `failed_precondition`, with the reason.
pub fn find(state_dir: &Path, peer: &Peer, operation: &str) -> std::result::Result<Offer, Status> {
    peer.clone().require(&[Role::Agent], "read files for a relink")?;
    let offer =
        Offer::load(state_dir, operation).map_err(|error| error.into_status(tonic::Code::Internal))?;
    let Some(offer) = offer else {
        let message = format!("operation {operation} offers no files on this host");
        return Err(StepError::new(Code::NoFilesOffered, message).into_status(tonic::Code::NotFound));
    };
    if !offer.readers.contains(&peer.name) {
        return Err(Status::permission_denied(format!(
            "{peer} is not among the readers of operation {operation}"
        )));
    }
    match offer.stale() {
        Some(error) => Err(error.into_status(tonic::Code::FailedPrecondition)),
        None => Ok(offer),
    }
}

/// BLAKE3 of a data directory's control file.
pub fn control_digest(data_dir: &Path) -> io::Result<String> {
    let mut options = std::fs::OpenOptions::new();
    options.read(true).custom_flags(nix::fcntl::OFlag::O_NOFOLLOW.bits());
    let mut bytes = Vec::new();
    io::Read::read_to_end(&mut options.open(data_dir.join("global/pg_control"))?, &mut bytes)?;
    Ok(blake3::hash(&bytes).to_hex().to_string())
}

/// The postmaster that runs in a directory. Ignores the pid file of a crashed server: the process has to be
/// alive and to work in this directory.
pub fn running_in(data_dir: &Path) -> Option<i32> {
    let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    let pid: i32 = text.lines().next()?.trim().parse().ok()?;
    let cwd = std::fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    (data_dir.canonicalize().ok()? == cwd).then_some(pid)
}

#[cfg(test)]
mod tests;
