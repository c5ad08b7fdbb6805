//! Finds the directories that a major creates inside tablespaces, `PG_<major>_<catalog version>`, and removes
//! incomplete ones.

use std::path::{Path, PathBuf};

use pgleap_common::pg_version::PgVersion;
use pgleap_system::context::Context;
use pgleap_system::deletions::{self, Evidence};
use pgleap_system::error::{Result, WithContext};

/// The tablespaces of a data directory: the targets of the links in `pg_tblspc`, with their OIDs as names.
pub fn locations(data_dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let links = data_dir.join("pg_tblspc");
    let mut found = Vec::new();
    for entry in
        std::fs::read_dir(&links).with_context(|| format!("could not access \"{}\"", links.display()))?
    {
        let entry = entry.with_context(|| format!("could not access \"{}\"", links.display()))?;
        let path = entry.path();
        if entry.file_type().with_context(|| format!("could not access \"{}\"", path.display()))?.is_symlink()
        {
            let target = std::fs::read_link(&path)
                .with_context(|| format!("could not access \"{}\"", path.display()))?;
            found.push((entry.file_name().to_string_lossy().into_owned(), links.join(target)));
        }
    }
    found.sort();
    Ok(found)
}

/// The directories of that major in those tablespaces.
pub fn of_major(locations: &[(String, PathBuf)], major: u32) -> Result<Vec<PathBuf>> {
    let prefix = format!("PG_{}_", PgVersion(major));
    let mut found = Vec::new();
    for (_, location) in locations {
        for entry in std::fs::read_dir(location)
            .with_context(|| format!("could not access \"{}\"", location.display()))?
        {
            let entry = entry.with_context(|| format!("could not access \"{}\"", location.display()))?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                found.push(entry.path());
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Removes the directories that `pg_upgrade` has created for the new major in the seed's tablespaces. Their
/// hard links disappear, and the old major's files stay.
pub fn remove_of_major(cx: &Context, seed_data_dir: &Path, major: u32, evidence: Evidence) -> Result<()> {
    if !seed_data_dir.join("pg_tblspc").exists() {
        return Ok(());
    }
    let existing: Vec<_> = locations(seed_data_dir)?.into_iter().filter(|(_, path)| path.exists()).collect();
    for directory in of_major(&existing, major)? {
        cx.confine(&directory.to_string_lossy())?;
        cx.report.log("pgleap", format!("removing \"{}\"", directory.display()));
        deletions::remove(&directory, evidence)
            .with_context(|| format!("could not remove \"{}\"", directory.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_the_major_asked_for() {
        let dir = tempfile::tempdir().unwrap();
        let space = dir.path().join("ts");
        for name in ["PG_15_202209061", "PG_18_202506291", "PG_1_2", "other"] {
            std::fs::create_dir_all(space.join(name)).unwrap();
        }
        let data = dir.path().join("data");
        std::fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        std::os::unix::fs::symlink(&space, data.join("pg_tblspc/16384")).unwrap();
        let locations = locations(&data).unwrap();
        assert_eq!(locations, [("16384".to_owned(), space.clone())]);
        assert_eq!(of_major(&locations, 18).unwrap(), [space.join("PG_18_202506291")]);
        assert_eq!(of_major(&locations, 1).unwrap(), [space.join("PG_1_2")]);
    }
}
