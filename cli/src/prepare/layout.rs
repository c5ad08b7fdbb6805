//! Where the installer expects the new version. It may hide the version behind links, such as `/pg` and `/usr/pgsql`.

use std::collections::BTreeMap;
use std::path::Path;

use pgleap_core::patroni::SameHosts;
use pgleap_host::patroni::links::{Links, is_same};

/// Derives the new version's paths from the old one's.
#[derive(Debug, Clone, Copy)]
pub(super) struct Versions {
    pub old: u32,
    pub new: u32,
}

fn canonical(path: impl AsRef<Path>) -> Option<String> {
    path.as_ref().canonicalize().ok()?.to_str().map(str::to_owned)
}

impl Versions {
    pub fn versioned(self, path: &str) -> Option<String> {
        SameHosts { major: self.new, ..SameHosts::default() }.versioned(path, self.old)
    }

    /// A path that keeps leading to the old directory when the links have moved.
    pub fn lasting(self, given: &str, chosen: &BTreeMap<String, String>) -> String {
        let given = given.trim_end_matches('/');
        let has_link = |real: &String| {
            self.versioned(given).is_none() && self.versioned(real).is_some()
                || chosen.contains_key(given) && Path::new(given).is_symlink()
        };
        canonical(given).filter(has_link).unwrap_or_else(|| given.to_owned())
    }

    /// The link with which the path `given` would lead to `new` instead of `old`, and its new target.
    pub fn link(self, given: &str, old: &str, new: &str) -> Option<(String, String)> {
        let given = given.trim_end_matches('/');
        let is_versioned = |link: &Path| {
            let target = link.read_link().ok();
            target.is_some_and(|target| link == given || self.versioned(&target.to_string_lossy()).is_some())
        };
        let link = Path::new(given).ancestors().find(|link| is_versioned(link))?.to_str()?;
        let target = new.strip_suffix(given.strip_prefix(link)?)?;
        let is_free =
            self.versioned(given).is_none() && !Path::new(old).starts_with(link) && !is_same(link, target);
        is_free.then(|| (link.to_owned(), target.to_owned()))
    }

    /// What stands for a directory such as `/pg/backup` in the new version.
    pub fn counterpart(self, links: &Links, path: &str) -> Option<Counterpart> {
        let (parent, name) = path.rsplit_once('/')?;
        let entry = format!("{}/{name}", links.get(parent)?);
        if Path::new(path).is_symlink() {
            Some(Counterpart { directory: self.versioned(&canonical(path)?)?, link: Some(entry) })
        } else {
            Some(Counterpart { directory: entry, link: None })
        }
    }
}

/// A directory that has the old one's path once the links have moved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Counterpart {
    pub directory: String,
    /// What has to lead to it.
    pub link: Option<String>,
}

impl Counterpart {
    /// A cancelled attempt leaves the WAL of another cluster. That is kept under a name that ends with `stamp`.
    pub fn create(&self, stamp: &str) -> std::io::Result<()> {
        if super::fleet_file::is_occupied(&self.directory) {
            std::fs::rename(&self.directory, format!("{}.before-{stamp}", self.directory))?;
        }
        pgleap_system::durable::private_directory(self.directory.as_ref())?;
        let Some(link) = self.link.as_deref().map(Path::new).filter(|link| !link.exists()) else {
            return Ok(());
        };
        pgleap_system::durable::private_directory(link.parent().unwrap_or(link))?;
        std::os::unix::fs::symlink(&self.directory, link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_that_hide_the_version_move() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| format!("{}/{path}", canonical(root.path()).unwrap());
        for directory in ["data/a-15/data", "backups/a-15/backup", "disk/15/main"] {
            std::fs::create_dir_all(at(directory)).unwrap();
        }
        for (link, target) in [("pg", "data/a-15"), ("pg/backup", "backups/a-15/backup"), ("volume", "disk")]
        {
            std::os::unix::fs::symlink(at(target), at(link)).unwrap();
        }
        let (versions, none) = (Versions { old: 15, new: 18 }, BTreeMap::new());
        let old = versions.lasting(&at("pg/data/"), &none);
        assert_eq!(
            [&old, &versions.lasting(&at("volume/15/main"), &none)],
            [&at("data/a-15/data"), &at("volume/15/main")]
        );

        let links = Links::from_iter(versions.link(&at("pg/data"), &old, &at("data/a-18/data")));
        assert_eq!(links, [(at("pg"), at("data/a-18"))].into());
        assert_eq!(versions.link(&at("pg/data"), &old, &at("elsewhere")), None);
        assert_eq!(versions.link(&at("volume/15/main"), &at("volume/15/main"), &at("volume/18/main")), None);

        let repository = versions.counterpart(&links, &at("pg/backup")).unwrap();
        repository.create("1").unwrap();
        std::fs::write(at("data/a-18/backup/wal"), "").unwrap();
        repository.create("2").unwrap();
        assert!(
            Path::new(&at("backups/a-18/backup.before-2/wal")).exists()
                && !Path::new(&at("data/a-18/backup/wal")).exists()
        );
    }
}
