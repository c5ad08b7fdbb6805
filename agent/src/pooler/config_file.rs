//! A pooler's configuration in one file, and the copies that an operation keeps beside it.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Group, User, geteuid};
use pgleap_common::quote::sh;

use crate::config::AgentConfig;
use crate::error::{Result, StepError, WithContext};
use crate::host::durable;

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

    /// The next text of a file. Each pooler has its own staged file: other poolers that share the configuration file may stage theirs
    /// at the same moment.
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

/// A configuration that lies in one file.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    /// The real path. Symbolic links are followed, so that a rename does not replace a link.
    path: PathBuf,
    /// What the file says.
    pub text: String,
    metadata: Metadata,
}

impl ConfigFile {
    /// Reads the file.
    ///
    /// # Errors
    /// When it cannot be read, or the agent may not touch it.
    pub fn load(config: &AgentConfig, path: &str) -> Result<ConfigFile> {
        let doing = || format!("reading the pooler's configuration {path} on host {}", config.host);
        let path = Path::new(path).canonicalize().with_context(doing)?;
        config.confine(&path.to_string_lossy())?;
        let metadata = fs::metadata(&path).with_context(doing)?;
        let text = read(&path, &metadata).with_context(doing)?;
        Ok(ConfigFile { path, text, metadata })
    }

    /// Writes a text beside the file, so that [`ConfigFile::put`] needs only a rename.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn stage(&self, names: BackupNames<'_>, text: &str) -> Result<()> {
        self.write(&names.staged(&self.path), text)
    }

    /// Removes what [`ConfigFile::stage`] has written and nobody has used.
    pub fn unstage(&self, names: BackupNames<'_>) {
        let _ = fs::remove_file(names.staged(&self.path));
    }

    /// Gives the file this text. [`ConfigFile::sync`] makes the change durable.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn put(&mut self, names: BackupNames<'_>, text: &str) -> Result<()> {
        if self.text == text {
            return Ok(());
        }
        let staged = names.staged(&self.path);
        if !fs::read_to_string(&staged).is_ok_and(|there| there == text) {
            self.write(&staged, text)?;
        }
        durable::replace(&staged, &self.path)
            .with_context(|| format!("replacing {}", self.path.display()))?;
        text.clone_into(&mut self.text);
        Ok(())
    }

    /// Makes renames durable.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn sync(&self) -> Result<()> {
        durable::sync_parent(&self.path).with_context(|| self.path.display().to_string())
    }

    /// Keeps a copy of the file, unless there is one already.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn keep(&self, names: BackupNames<'_>) -> Result<()> {
        let orig = names.orig(&self.path);
        if !orig.exists() {
            self.stage(names, &self.text)?;
            durable::replace(&names.staged(&self.path), &orig).with_context(|| orig.display().to_string())?;
        }
        self.sync()
    }

    /// The kept copy.
    pub fn original(&self, names: BackupNames<'_>) -> Option<String> {
        fs::read_to_string(names.orig(&self.path)).ok()
    }

    /// Removes the copies.
    ///
    /// # Errors
    /// When one exists and cannot be removed.
    pub fn forget(&self, names: BackupNames<'_>) -> Result<()> {
        self.unstage(names);
        let orig = names.orig(&self.path);
        durable::remove(&orig).with_context(|| format!("removing {}", orig.display()))
    }

    fn write(&self, path: &Path, text: &str) -> Result<()> {
        write_like(path, text, &self.path, &self.metadata)
    }
}

/// Reads a file of a pooler.
///
/// # Errors
/// With the cure, if the agent's user may not.
pub fn read(file: &Path, metadata: &Metadata) -> Result<String> {
    fs::read_to_string(file).map_err(|error| with_cure(&error, file, metadata))
}

/// Writes a text that will take the place of a pooler's file.
///
/// # Errors
/// With the cure, if the agent's user may not.
pub fn write_like(path: &Path, text: &str, file: &Path, metadata: &Metadata) -> Result<()> {
    durable::stage(path, text.as_bytes(), metadata)
        .map_err(|error| with_cure(&error, file, metadata))
        .with_context(|| format!("writing {} with the owner and mode of {}", path.display(), file.display()))
}

fn with_cure(error: &io::Error, file: &Path, metadata: &Metadata) -> StepError {
    let cure = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            let agent = User::from_uid(geteuid()).ok().flatten();
            let agent = agent.map_or_else(|| geteuid().to_string(), |user| user.name);
            // The pooler has read the file as its owner or by its group, and will by its group.
            let owner = User::from_uid(metadata.uid().into()).ok().flatten();
            let owner = owner.filter(|owner| !owner.uid.is_root() && owner.uid != geteuid());
            let gid = owner.map_or_else(|| metadata.gid().into(), |owner| owner.gid);
            let group =
                Group::from_gid(gid).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name);
            format!("; {}", handing_over(file, &agent, &group))
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "; add its directory to ReadWritePaths: `systemctl edit pgleap-agent`, and restart the agent"
                .to_owned()
        }
        _ => String::new(),
    };
    StepError::unspecified(format!("{error}{cure}"))
}

/// PURE: what lets the agent replace a file, which a group goes on reading. New files get the group of their directory.
fn handing_over(file: &Path, agent: &str, group: &str) -> String {
    let is_shared = |directory: &&Path| directory.components().count() < 3 || directory.ends_with("etc");
    let Some(directory) = file.parent().filter(|directory| !is_shared(directory)) else {
        return format!(
            "the agent's user {agent} has to own it and its directory: move it into a directory of its own"
        );
    };
    let [owner, file, directory] =
        [format!("{agent}:{group}"), file.display().to_string(), directory.display().to_string()]
            .map(|word| sh(&word));
    format!(
        "as root on that host: `chown {owner} {directory} {file} && chmod u+rwx,g+rxs {directory} && chmod u+rw,g+r {file}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_of_the_poolers_own_is_handed_over() {
        let cure = |file: &str| handing_over(Path::new(file), "postgres", "pgbouncer");
        assert!(
            cure("/etc/pgbouncer/a b.ini")
                .contains("chown postgres:pgbouncer /etc/pgbouncer '/etc/pgbouncer/a b.ini' &&")
        );
        for shared in ["/pgcat.toml", "/etc/pgcat.toml", "/srv/pgcat.toml", "/usr/local/etc/pgcat.toml"] {
            assert!(!cure(shared).contains("chown"), "{shared}");
        }
    }
}
