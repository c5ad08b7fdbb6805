//! Checks, before the agent binds its port, that it has the right certificate and that no other user can read or
//! share its state.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pgleap_common::tls::{Peer, Role, TlsError, TlsFiles, TlsIdentity};
use pgleap_host::state::journal::{Journal, JournalError};
use pgleap_system::config::AgentConfig;

/// How long to wait for the journal's lock. If an agent is killed while it starts a program, the child process holds
/// that lock until it calls `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why the agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A certificate file cannot be used.
    #[error(transparent)]
    Identity(#[from] TlsError),
    /// The certificate has another subject.
    #[error(
        "the certificate in \"{tls_dir}\" belongs to {found}, but this is the agent of host {host}. Issue the \
         right one with \"pgleap pki issue --role agent\", or correct \"host\" in agent.toml."
    )]
    OtherHolder {
        /// Directory of the certificate.
        tls_dir: PathBuf,
        /// The holder of the certificate.
        found: Peer,
        /// The agent's host according to its configuration.
        host: String,
    },
    /// Another user could read or change a file that belongs to the agent alone.
    #[error("\"{path}\" {problem}. {hint}")]
    NotPrivate {
        /// File or directory.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
        /// What to do.
        hint: String,
    },
    /// A directory cannot be created or read.
    #[error("could not access \"{path}\": {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The reason.
        source: std::io::Error,
    },
    /// The journal cannot be opened.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The agent cannot listen on the port.
    #[error(
        "could not listen on {address}: {source}. Check that no other agent is running and that the address \
         belongs to this host."
    )]
    Listen {
        /// From `listen` in agent.toml.
        address: SocketAddr,
        /// The reason.
        source: std::io::Error,
    },
    /// The agent cannot accept connections any more.
    #[error("could not accept connections: {}", pgleap_common::error_chain(.0))]
    Serve(tonic::transport::Error),
}

/// An agent that may start.
#[derive(Debug)]
pub struct Ready {
    pub(super) config: Arc<AgentConfig>,
    pub(super) identity: TlsIdentity,
    pub(super) journal: Arc<Journal>,
}

/// Checks certificate, state directory and journal. Creates the last two if they are missing.
pub fn prepare(config: AgentConfig) -> Result<Ready, StartError> {
    let identity = identity(&config)?;
    let state_dir = &config.state_dir;
    pgleap_system::durable::private_directory(state_dir)
        .map_err(|source| StartError::Directory { path: state_dir.clone(), source })?;
    private(state_dir, "chmod 700")?;
    let journal = Arc::new(when_unlocked(LOCK_TIMEOUT, || Journal::open(state_dir))?);
    Ok(Ready { config: Arc::new(config), identity, journal })
}

#[expect(clippy::disallowed_methods, reason = "redb cannot wait for its lock, and no runtime exists yet")]
fn when_unlocked(
    limit: Duration,
    mut open: impl FnMut() -> Result<Journal, JournalError>,
) -> Result<Journal, JournalError> {
    let started = Instant::now();
    loop {
        match open() {
            Err(JournalError::InUse(_)) if started.elapsed() < limit => {
                std::thread::sleep(LOCK_POLL_INTERVAL)
            }
            result => return result,
        }
    }
}

/// The agent's certificate, if it is the right one and no other user can read its key.
fn identity(config: &AgentConfig) -> Result<TlsIdentity, StartError> {
    let files = TlsFiles::in_directory(&config.tls_dir);
    let identity = files.load()?;
    let found = identity.peer();
    if found != (Peer { role: Role::Agent, name: config.host.clone() }) {
        let (tls_dir, host) = (config.tls_dir.clone(), config.host.clone());
        return Err(StartError::OtherHolder { tls_dir, found, host });
    }
    private(&files.key, "chmod 600")?;
    identity.forbid(0o077)?;
    Ok(identity)
}

/// Everything that would keep an agent with this configuration from starting, or from doing its work. Changes
/// nothing, also while the agent runs.
pub fn problems(config: &AgentConfig) -> Vec<String> {
    let mut problems: Vec<String> =
        identity(config).err().map(|error| error.to_string()).into_iter().collect();
    if config.state_dir.exists() {
        problems.extend(private(&config.state_dir, "chmod 700").err().map(|error| error.to_string()));
    } else if !is_writable(config.state_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/")))
    {
        problems.push(format!(
            "state_dir \"{}\" does not exist, and this user cannot create it. Create it for the agent's user, \
                         with mode 0700.",
            config.state_dir.display()
        ));
    }
    for root in &config.roots {
        if !root.exists() {
            problems.push(format!(
                "directory \"{}\" in roots does not exist. Create it, or remove it from roots.",
                root.display()
            ));
        } else if !is_writable(root) {
            problems.push(format!(
                "directory \"{}\" in roots is not writable for this user. Run the agent as the owner of the data.",
                root.display()
            ));
        }
    }
    let missing = config.programs.iter().filter(|directory| !directory.is_dir());
    problems.extend(missing.map(|directory| {
        format!(
            "directory \"{}\" in programs does not exist. Install PostgreSQL, or correct the path.",
            directory.display()
        )
    }));
    // The agent itself may have the port.
    if let Err(error) = std::net::TcpListener::bind(config.listen)
        && error.kind() != std::io::ErrorKind::AddrInUse
    {
        problems.push(format!(
            "could not listen on {}: {error}. Set \"listen\" to an address of this host.",
            config.listen
        ));
    }
    problems
}

fn is_writable(path: &Path) -> bool {
    nix::unistd::eaccess(path, nix::unistd::AccessFlags::W_OK | nix::unistd::AccessFlags::X_OK).is_ok()
}

/// Refuses a path that another user owns, or that group or others may read or change.
fn private(path: &Path, chmod: &str) -> Result<(), StartError> {
    let inaccessible = |source| StartError::Directory { path: path.to_owned(), source };
    let metadata = fs::metadata(path).map_err(inaccessible)?;
    let user = nix::unistd::geteuid();
    let refuse = |problem, hint| Err(StartError::NotPrivate { path: path.to_owned(), problem, hint });
    if metadata.uid() != user.as_raw() {
        let problem = format!("belongs to user {}, but the agent runs as user {user}", metadata.uid());
        let hint = format!("Run the agent as its owner, or run \"chown {user} {}\".", path.display());
        return refuse(problem, hint);
    }
    if metadata.mode() & 0o077 != 0 {
        let problem = format!("has mode {:03o}, so other users can access it", metadata.mode() & 0o777);
        return refuse(problem, format!("Run \"{chmod} {}\".", path.display()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_a_lock_that_is_about_to_be_released() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Journal::open(directory.path());
        let mut holder = Some(open().unwrap());
        assert!(matches!(when_unlocked(Duration::ZERO, open), Err(JournalError::InUse(_))));
        let released_after_first_attempt = || {
            let result = open();
            drop(holder.take());
            result
        };
        when_unlocked(LOCK_TIMEOUT, released_after_first_attempt).unwrap();
    }
}
