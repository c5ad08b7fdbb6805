//! The operating system user that runs the servers. PostgreSQL refuses to run as root, so a test that root
//! started switches to an ordinary user.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::{Context, Result};
use nix::unistd::{Gid, Uid, User};

use super::paths::Binaries;

/// The user that owns the data directories and runs all programs of a fleet.
#[derive(Debug, Clone)]
pub struct OsUser {
    /// Name of the user.
    pub name: String,
    uid: Uid,
    gid: Gid,
    /// Whether this process is root and must switch to the user.
    drop: bool,
}

impl OsUser {
    /// Returns the current user. For root, returns the user that `make setup` created.
    pub fn find(binaries: &Binaries) -> Result<OsUser> {
        let current = Uid::effective();
        if !current.is_root() {
            let user = User::from_uid(current)?.context("the current user has no entry in passwd")?;
            return Ok(OsUser { name: user.name, uid: current, gid: user.gid, drop: false });
        }
        let name = binaries.setting("PGLEAP_USER").unwrap_or("pgleap-test");
        let user = User::from_name(name)?.with_context(|| {
            format!("PostgreSQL refuses to run as root, and there is no user {name}: run `make setup`")
        })?;
        Ok(OsUser { name: user.name, uid: user.uid, gid: user.gid, drop: true })
    }

    /// Returns a command that runs the program as this user.
    pub fn command(&self, program: impl AsRef<OsStr>) -> std::process::Command {
        if !self.drop {
            return std::process::Command::new(program);
        }
        // `setpriv` replaces itself with the program, so both have the same process id.
        let mut command = std::process::Command::new("setpriv");
        command
            .arg(format!("--reuid={}", self.uid))
            .arg(format!("--regid={}", self.gid))
            .args(["--init-groups", "--"])
            .arg(program);
        command.env("USER", &self.name).env("LOGNAME", &self.name);
        command
    }

    /// Whether this process is root, and so may mount file systems and cut networks. If it is not, reports
    /// `what` as skipped.
    pub fn may(what: &str) -> bool {
        let root = Uid::effective().is_root();
        if !root {
            super::skip(&format!("requires root: {what}"));
        }
        root
    }

    /// Gives a file or directory to this user.
    pub fn own(&self, path: &Path) -> Result<()> {
        if self.drop {
            std::os::unix::fs::chown(path, Some(self.uid.as_raw()), Some(self.gid.as_raw()))
                .with_context(|| format!("chown {}", path.display()))?;
        }
        Ok(())
    }

    /// Creates a directory (and its parents) with the given mode that belongs to this user.
    pub fn make_dir(&self, path: &Path, mode: u32) -> Result<()> {
        use std::os::unix::fs::PermissionsExt;
        if let Some(parent) = path.parent().filter(|p| !p.exists()) {
            self.make_dir(parent, 0o755)?;
        }
        if !path.exists() {
            std::fs::create_dir(path).with_context(|| format!("creating {}", path.display()))?;
        }
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
        self.own(path)
    }

    /// Writes a file with the given mode that belongs to this user.
    pub fn write(&self, path: &Path, text: &str, mode: u32) -> Result<()> {
        use std::os::unix::fs::PermissionsExt;
        std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
        self.own(path)
    }
}
