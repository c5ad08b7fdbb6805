//! Decides where a server that pgleap starts logs to: to the same place as the host's other servers, so that
//! existing rotation and monitoring find the log, and never into the agent's own directory.
//!
//! A server with a logging collector logs as configured. Any other server writes to the file with which it is
//! started. If the packages of Debian or Ubuntu rotate such files, pgleap uses a file in their directory.
//! Elsewhere the file would not be rotated, so pgleap turns the collector on, with one file for each day of
//! the week.

use std::fs::{OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::node::Node;

use super::settings;

/// The log directory of the packages of Debian and Ubuntu, and of the PostgreSQL project's packages for them.
const ROTATED_LOG_DIRECTORY: &str = "/var/log/postgresql";
/// Name of a file in the data directory. It has the server's output from its last start until its collector runs.
pub const START_LOG: &str = "pgleap.log";

/// The settings of the PostgreSQL project's packages for Red Hat.
const COLLECTOR: [(&str, &str); 6] = [
    ("logging_collector", "on"),
    ("log_directory", "log"),
    ("log_filename", "postgresql-%a.log"),
    ("log_truncate_on_rotation", "on"),
    ("log_rotation_age", "1d"),
    ("log_rotation_size", "0"),
];

/// The file with which a server is started, and whether the host rotates it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogTarget {
    /// The file.
    pub file: PathBuf,
    rotated: bool,
}

/// The log target of a node's server.
pub fn of(node: &Node) -> LogTarget {
    within(Path::new(ROTATED_LOG_DIRECTORY), node)
}

/// The file to which a running server's standard error is redirected; `None` if that is not a file
/// (a journal, or the pipe of its log collector).
pub fn written_by(pid: i32) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/fd/2")).ok().filter(|file| file.is_file())
}

fn within(directory: &Path, node: &Node) -> LogTarget {
    if access(directory, AccessFlags::W_OK | AccessFlags::X_OK).is_ok() {
        // Uses the names of pg_createcluster.
        let file = directory.join(format!("postgresql-{}-{}.log", PgVersion(node.major), node.name));
        return LogTarget { file, rotated: true };
    }
    LogTarget { file: Path::new(&node.data_dir).join(START_LOG), rotated: false }
}

impl LogTarget {
    /// The file that a server had before pgleap stopped it.
    pub fn as_found(file: PathBuf) -> LogTarget {
        LogTarget { file, rotated: true }
    }

    /// Creates the file, so that everyone who can read the other logs can read it. Empties it if it is not rotated.
    pub fn prepare(&self) -> io::Result<()> {
        let mut options = OpenOptions::new();
        if !self.rotated {
            options.write(true).create(true).truncate(true).mode(0o600).open(&self.file)?;
        } else if !self.file.exists() {
            options.append(true).create(true).mode(0o640).open(&self.file)?;
            // Sets the mode again, since the umask may have reduced it.
            std::fs::set_permissions(&self.file, Permissions::from_mode(0o640))?;
        }
        Ok(())
    }

    /// Further settings that the server needs, unless `given` contains them. None if the configuration cannot
    /// be read; the start then reports why.
    pub async fn settings(
        &self,
        node: &Node,
        given: &[(&str, &str)],
    ) -> &'static [(&'static str, &'static str)] {
        if self.rotated || given.iter().any(|(name, _)| *name == "logging_collector") {
            return &[];
        }
        let configured = async |name| settings::configured(node, name).await.unwrap_or_default();
        if configured("logging_collector").await != "off" || configured("log_destination").await == "syslog" {
            return &[];
        }
        &COLLECTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_log_directory_is_used_if_it_exists() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        std::fs::create_dir_all(at("data")).unwrap();
        let data_dir = at("data").display().to_string();
        let node = Node { name: "ledger-n1".into(), major: 18, data_dir, ..Node::default() };
        let own = within(&at("logs"), &node);
        assert_eq!(own, LogTarget { file: at("data/pgleap.log"), rotated: false });
        std::fs::write(&own.file, "of the last start").unwrap();
        own.prepare().unwrap();
        assert_eq!(std::fs::read(&own.file).unwrap(), b"");

        std::fs::create_dir(at("logs")).unwrap();
        let hosts = within(&at("logs"), &node);
        assert_eq!(hosts, LogTarget { file: at("logs/postgresql-18-ledger-n1.log"), rotated: true });
        hosts.prepare().unwrap();
        assert_eq!(std::fs::metadata(&hosts.file).unwrap().permissions().mode() & 0o777, 0o640);
        std::fs::write(&hosts.file, "of a week").unwrap();
        hosts.prepare().unwrap();
        assert_eq!(std::fs::read(&hosts.file).unwrap(), b"of a week");
    }
}
