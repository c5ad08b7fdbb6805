//! Finds the binaries of PostgreSQL and pgleap.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// The binaries on this machine.
#[derive(Debug, Clone)]
pub struct Binaries {
    env: HashMap<String, String>,
    profile_dir: PathBuf,
}

impl Binaries {
    /// Reads `pg.env`, which `make setup` writes into cargo's target directory. Environment variables
    /// override its settings.
    pub fn find() -> Result<Binaries> {
        let exe = std::env::current_exe().context("path of this program")?;
        let directory = exe.parent().context("directory of this program")?;
        // Cargo puts tests into `build/PACKAGE/HASH/out`, below the binaries.
        let profile_dir =
            directory.ancestors().nth(4).filter(|_| directory.ends_with("out")).unwrap_or(directory);
        let mut env = HashMap::new();
        if let Some(target) = profile_dir.parent()
            && let Ok(text) = std::fs::read_to_string(target.join("pg.env"))
        {
            let pairs = text.lines().filter_map(|line| line.split_once('='));
            env.extend(pairs.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())));
        }
        env.extend(std::env::vars().filter(|(key, _)| key.starts_with("PGLEAP_")));
        Ok(Binaries { env, profile_dir: profile_dir.to_owned() })
    }

    /// Returns a setting from the environment or from `pg.env`.
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.env.get(key).map(String::as_str)
    }

    /// Returns the `bin` directory of a PostgreSQL. `version` is the name that `make setup` gave it: `"15"`,
    /// `"9.6"`, `"15-security"`.
    pub fn postgres(&self, version: &str) -> Result<PathBuf> {
        let key = format!("PGLEAP_PG{}_BIN", version.trim_end_matches(".6").to_uppercase().replace('-', "_"));
        let default = format!("/usr/lib/postgresql/{version}/bin");
        let bin = PathBuf::from(self.setting(&key).unwrap_or(&default));
        if !bin.join("postgres").is_file() {
            bail!(
                "no PostgreSQL {version} in {}: run `make setup setup-versions`, or set {key}",
                bin.display()
            );
        }
        Ok(bin)
    }

    /// Whether these versions are installed, as far as they are ones that no stable Debian suite has. If one is
    /// missing, reports the test as skipped. Any other missing version is an error when it is used.
    pub fn has_optional_postgres(&self, versions: &[&str]) -> bool {
        let mut optional = versions
            .iter()
            .filter(|version| ["9.6", "10", "11", "12", "14", "17-older", "19"].contains(version));
        let missing = optional.find(|version| self.postgres(version).is_err());
        if let Some(version) = missing {
            super::skip(&format!("PostgreSQL {version} is not installed; `make setup-versions` shows why"));
        }
        missing.is_none()
    }

    /// Like [`Binaries::has_optional_postgres`], and each of the versions must have pglogical.
    pub fn has_pglogical(&self, versions: &[&str]) -> bool {
        if !self.has_optional_postgres(versions) {
            return false;
        }
        let lacks = |bin: PathBuf| !bin.join("../lib/pglogical.so").exists();
        let missing = versions.iter().find(|version| self.postgres(version).is_ok_and(lacks));
        if let Some(version) = missing {
            super::skip(&format!("PostgreSQL {version} lacks pglogical; `make setup-versions` shows why"));
        }
        missing.is_none()
    }

    /// Returns the path of one of this workspace's own binaries. `PGLEAP_PROGRAMS` can name another directory
    /// to take them from.
    pub fn own(&self, name: &str) -> Result<PathBuf> {
        let path = self.setting("PGLEAP_PROGRAMS").map_or(self.profile_dir.as_path(), Path::new).join(name);
        if !path.is_file() {
            bail!("{} is missing: run `make build build-tests` first", path.display());
        }
        Ok(path)
    }

    /// Returns the path of a program that belongs to the tests.
    pub fn beside(&self, name: &str) -> Result<PathBuf> {
        let path = self.profile_dir.join(name);
        anyhow::ensure!(path.is_file(), "{} is missing", path.display());
        Ok(path)
    }

    /// Returns cargo's target directory, which also holds reports and the logs of failed tests.
    pub fn target_dir(&self) -> &Path {
        self.profile_dir.parent().unwrap_or(&self.profile_dir)
    }
}
