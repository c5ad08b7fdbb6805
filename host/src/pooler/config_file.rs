//! A pooler's configuration in one file, and the copies that an operation keeps beside it.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Group, User, geteuid};
use pgleap_common::quote::sh;
use pgleap_system::config::AgentConfig;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};

/// Names of the files that an operation keeps beside a configuration file.
#[derive(Debug, Clone, Copy)]
pub struct BackupNames<'a> {
    /// The operation.
    pub operation: &'a str,
    /// The pooler: two of them may share an included file.
    pub pooler: &'a str,
}

impl BackupNames<'_> {
    /// The original of a file.
    pub fn orig(&self, path: &Path) -> PathBuf {
        appended(path, &format!(".pgleap-{}.orig", self.operation))
    }

    /// The staged version of a file. Each pooler has its own, because poolers that share the configuration
    /// file may stage theirs at the same time.
    pub fn staged(&self, path: &Path) -> PathBuf {
        let plain = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
        let pooler: String = self.pooler.chars().map(plain).collect();
        appended(path, &format!(".pgleap-{}-{pooler}.new", self.operation))
    }
}

fn appended(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// A configuration that consists of one file.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    /// The real path. Symbolic links are followed, so that a rename does not replace a link.
    path: PathBuf,
    /// The contents of the file.
    pub text: String,
    metadata: Metadata,
}

impl ConfigFile {
    /// Reads the file.
    pub fn load(config: &AgentConfig, path: &str) -> Result<ConfigFile> {
        let path = Path::new(path);
        let resolved = path.canonicalize().map_err(|error| unreadable(config, path, &error))?;
        config.confine(&resolved.to_string_lossy())?;
        let metadata = fs::metadata(&resolved).map_err(|error| unreadable(config, path, &error))?;
        let text = read(config, &resolved, &metadata)?;
        Ok(ConfigFile { path: resolved, text, metadata })
    }

    /// Writes a text beside the file, so that [`ConfigFile::put`] needs only a rename.
    pub fn stage(&self, names: BackupNames<'_>, text: &str) -> Result<()> {
        self.write(&names.staged(&self.path), text)
    }

    /// Removes a file from [`ConfigFile::stage`] that was not used.
    pub fn unstage(&self, names: BackupNames<'_>) {
        let _ = fs::remove_file(names.staged(&self.path));
    }

    /// Replaces the contents of the file. [`ConfigFile::sync`] makes the change durable.
    pub fn put(&mut self, names: BackupNames<'_>, text: &str) -> Result<()> {
        if self.text == text {
            return Ok(());
        }
        let staged = names.staged(&self.path);
        if !fs::read_to_string(&staged).is_ok_and(|there| there == text) {
            self.write(&staged, text)?;
        }
        durable::replace(&staged, &self.path)
            .with_context(|| format!("could not replace file \"{}\"", self.path.display()))?;
        text.clone_into(&mut self.text);
        Ok(())
    }

    /// Makes renames durable.
    pub fn sync(&self) -> Result<()> {
        durable::sync_parent(&self.path)
            .with_context(|| format!("could not fsync the directory of \"{}\"", self.path.display()))
    }

    /// Backs up the file, unless a backup exists.
    pub fn keep(&self, names: BackupNames<'_>) -> Result<()> {
        let orig = names.orig(&self.path);
        if !orig.exists() {
            self.stage(names, &self.text)?;
            durable::replace(&names.staged(&self.path), &orig)
                .with_context(|| format!("could not create file \"{}\"", orig.display()))?;
        }
        self.sync()
    }

    /// The contents of the backup.
    pub fn original(&self, names: BackupNames<'_>) -> Option<String> {
        fs::read_to_string(names.orig(&self.path)).ok()
    }

    /// Removes the copies.
    pub fn forget(&self, names: BackupNames<'_>) -> Result<()> {
        self.unstage(names);
        let orig = names.orig(&self.path);
        durable::remove(&orig).with_context(|| format!("could not remove file \"{}\"", orig.display()))
    }

    fn write(&self, path: &Path, text: &str) -> Result<()> {
        write_like(path, text, &self.path, &self.metadata)
    }
}

/// The error for a pooler's configuration file that cannot be read.
pub fn unreadable(config: &AgentConfig, file: &Path, error: &io::Error) -> StepError {
    StepError::new(
        Code::PoolerConfigurationFile,
        format!(
            "could not read pooler configuration file \"{}\" on host {}: {error}",
            file.display(),
            config.host
        ),
    )
}

/// Reads a pooler's configuration file.
pub fn read(config: &AgentConfig, file: &Path, metadata: &Metadata) -> Result<String> {
    fs::read_to_string(file)
        .map_err(|error| unreadable(config, file, &error).with_hint(access_hint(&error, file, metadata)))
}

/// Writes a text that will replace a pooler's configuration file.
pub fn write_like(path: &Path, text: &str, file: &Path, metadata: &Metadata) -> Result<()> {
    durable::stage(path, text.as_bytes(), metadata)
        .map_err(|error| StepError::from_error(&error).with_hint(access_hint(&error, file, metadata)))
        .with_context(|| {
            format!(
                "could not write file \"{}\" with the owner and mode of \"{}\"",
                path.display(),
                file.display()
            )
        })
        .with_code(Code::PoolerConfigurationFile)
}

/// How to give the agent access to the file. Empty if the error is not about access.
fn access_hint(error: &io::Error, file: &Path, metadata: &Metadata) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            let agent = User::from_uid(geteuid()).ok().flatten();
            let agent = agent.map_or_else(|| geteuid().to_string(), |user| user.name);
            // The pooler reads the file as its owner or through its group, and afterwards through its group.
            let owner = User::from_uid(metadata.uid().into()).ok().flatten();
            let owner = owner.filter(|owner| !owner.uid.is_root() && owner.uid != geteuid());
            let gid = owner.map_or_else(|| metadata.gid().into(), |owner| owner.gid);
            let group =
                Group::from_gid(gid).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name);
            ownership_hint(file, &agent, &group)
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "Add its directory to ReadWritePaths with \"systemctl edit pgleap-agent\", and restart the agent."
                .to_owned()
        }
        _ => String::new(),
    }
}

/// How to let the agent replace a file that a group must still be able to read. New files inherit the group
/// of their directory.
fn ownership_hint(file: &Path, agent: &str, group: &str) -> String {
    let is_shared = |directory: &&Path| directory.components().count() < 3 || directory.ends_with("etc");
    let Some(directory) = file.parent().filter(|directory| !is_shared(directory)) else {
        return format!(
            "Move the file into a directory of its own: the agent's user \"{agent}\" must own both."
        );
    };
    let [owner, file, directory] =
        [format!("{agent}:{group}"), file.display().to_string(), directory.display().to_string()]
            .map(|word| sh(&word));
    format!(
        "As root on that host, run \"chown {owner} {directory} {file} && chmod u+rwx,g+rxs {directory} && \
         chmod u+rw,g+r {file}\"."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chown_is_suggested_only_for_a_dedicated_directory() {
        let hint = |file: &str| ownership_hint(Path::new(file), "postgres", "pgbouncer");
        assert!(
            hint("/etc/pgbouncer/a b.ini")
                .contains("chown postgres:pgbouncer /etc/pgbouncer '/etc/pgbouncer/a b.ini' &&")
        );
        for shared in ["/pgcat.toml", "/etc/pgcat.toml", "/srv/pgcat.toml", "/usr/local/etc/pgcat.toml"] {
            assert!(!hint(shared).contains("chown"), "{shared}");
        }
    }
}
