//! An installer may reach a version's directory through a link without the version, as in `/pg` for
//! `/data/postgres/shop-15`. At the finish such links lead to the new directories, so that its paths stay as they are.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use pgleap_system::deletions::entries;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};

/// Each link with its new target.
pub type Links = BTreeMap<String, String>;

/// A new path as it can be written once the links have moved.
pub fn through(links: &Links, path: &str) -> String {
    let shortened = |(link, target): (&String, &String)| {
        Path::new(path).starts_with(target).then(|| path.replacen(target, link, 1))
    };
    links.iter().find_map(shortened).unwrap_or_else(|| path.to_owned())
}

/// Whether two paths are, or lead to, the same place.
pub fn is_same(a: impl AsRef<Path>, b: impl AsRef<Path>) -> bool {
    let (a, b) = (a.as_ref(), b.as_ref());
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Moves what lies beside the old data directory, such as certificates and logs, to the side of the new one.
pub(crate) fn carry_neighbors(links: &Links, data_dir: &str) -> Result<()> {
    for (link, target) in links {
        if data_dir != target && Path::new(data_dir).starts_with(target) && !is_same(link, target) {
            let carried = Path::new(link).canonicalize().and_then(|old| carry(&old, target.as_ref()));
            carried.with_context(|| format!("could not move the files in \"{link}\" to \"{target}\""))?;
        }
    }
    Ok(())
}

/// Each entry is exchanged with a link to its new place, so it has both paths at every moment.
fn carry(old: &Path, new: &Path) -> io::Result<()> {
    for from in entries(old)?.into_iter().filter(|from| !from.join("PG_VERSION").exists()) {
        let to = new.join(from.file_name().unwrap_or_default());
        if to.symlink_metadata().is_err() {
            std::os::unix::fs::symlink(&to, &to)?;
        }
        let is_pending = to.read_link().is_ok_and(|target| target == to);
        // A mount point cannot move.
        if is_pending && renameat2(AT_FDCWD, &from, AT_FDCWD, &to, RenameFlags::RENAME_EXCHANGE).is_err() {
            durable::remove(&to)?;
            std::os::unix::fs::symlink(&from, &to)?;
        }
        durable::sync_parent(&from).and(durable::sync_parent(&to))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_directories_are_reached_through_a_link() {
        let links = [("/pg".to_owned(), "/data/a-18".to_owned())].into();
        let found = ["/data/a-18/data", "/data/a-18", "/data/a-180"].map(|path| through(&links, path));
        assert_eq!(found, ["/pg/data", "/pg", "/data/a-180"]);
    }

    #[test]
    fn neighbors_keep_both_paths_and_data_stays() {
        let root = tempfile::tempdir().unwrap();
        let [old, new] = ["15", "18"].map(|name| root.path().join(name));
        for file in [
            "15/data/PG_VERSION",
            "15/seed/PG_VERSION",
            "15/cert/key",
            "15/log/a",
            "15/spool/a",
            "18/spool/b",
        ] {
            std::fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(file), "").unwrap();
        }
        // An interrupted attempt has left this.
        std::os::unix::fs::symlink(new.join("log"), new.join("log")).unwrap();
        carry(&old, &new).unwrap();
        carry(&old, &new).unwrap();
        for file in ["cert/key", "log/a"] {
            assert_eq!(old.join(file).canonicalize().unwrap(), new.canonicalize().unwrap().join(file));
        }
        assert!(
            ["data", "seed", "spool/a"]
                .iter()
                .all(|name| old.join(name).exists() && !new.join(name).exists())
        );
    }
}
