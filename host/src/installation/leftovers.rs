//! Finds the links, units and jobs that still lead to the old cluster after a takeover.

use std::path::{Path, PathBuf};

use pgleap_system::deletions::entries;

use crate::patroni::takeover_files::replaced;

/// Where operators and installers put links to a version's directories.
const LINKS: [&str; 7] =
    ["/", "/opt", "/usr", "/usr/local", "/usr/local/bin", "/var/lib/postgresql", "/var/lib/pgsql"];
/// The units that start at boot, and cron's jobs.
const STARTERS: [&str; 2] = ["/etc/systemd/system/multi-user.target.wants", "/etc/cron.d"];

/// The links and files that lead to one of these directories. pgleap's own units end with the cleanup.
pub fn find(old: &[&str]) -> Vec<PathBuf> {
    let within = |directories: &[&str]| {
        Vec::from_iter(
            directories.iter().flat_map(|directory| entries(directory.as_ref()).unwrap_or_default()),
        )
    };
    let is_foreign =
        |path: &PathBuf| !path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"pgleap"));
    let links = within(&LINKS).into_iter().filter(|path| path.is_symlink() && leads_to(path, old));
    let files = within(&STARTERS).into_iter().filter(is_foreign);
    links.chain(files.filter(|path| names(&std::fs::read_to_string(path).unwrap_or_default(), old))).collect()
}

/// A link to a directory that merely contains them, such as a volume, does not count.
fn leads_to(link: &Path, old: &[&str]) -> bool {
    link.canonicalize().is_ok_and(|target| {
        old.iter()
            .map(Path::new)
            .any(|old| target.starts_with(old) || old.ends_with("bin") && old.parent() == Some(&target))
    })
}

fn names(text: &str, old: &[&str]) -> bool {
    let pairs = old.iter().map(|path| ((*path).to_owned(), String::new())).collect();
    text.lines().any(|line| !line.trim_start().starts_with('#') && replaced(line, &pairs) != line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_longer_names_do_not_count() {
        assert!(names("0 1 * * * postgres /pg/15/bin/vacuumdb -a", &["/pg/15/bin"]));
        assert!(!names("# /pg/data\nEnvironment=PGDATA=/pg/data-18", &["/pg/data"]));
    }
}
