//! The gate for every deletion on a host. Only this file removes directories and spells the statements that delete data,
//! and each of its functions needs [`Evidence`]. `tests/tests/fleets/deletion_sites.rs` enforces that, and
//! `docs/deletions.md` has the rules.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Why nothing is lost against the operator's will. Data without any goes to `saving`, which provides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// These are pgleap's working files, or a slot that only pgleap reads and no longer needs.
    Scratch,
    /// It is part of a new node that pgleap has created, and that no client has used.
    Unused,
    /// It is a step of `cancel`, `finish` or `convert`. The coordinator logs these only after it has inspected the
    /// clusters, and the operator has accepted each loss.
    Command,
    /// The other cluster has it, or its consumer has confirmed it.
    Replicated,
    /// These are changes in a slot of pgleap, whose rows stay in their tables. They count as uninspected from now on.
    RowsRemain,
    /// It has been written to a file, or is empty.
    Saved,
    /// The operator has accepted its loss.
    Consent,
}

/// A statement or function that deletes data.
#[derive(Debug, Clone, Copy)]
pub enum Statement {
    /// Takes the name.
    DropDatabase,
    /// Takes the table and a condition.
    DeleteRows,
    /// Takes the quoted name of table `copied`, whose trigger replaces the rows of a table (`rows.sql`).
    ReplaceRows,
    /// The fact that allows the installed functions to empty or recreate a stale table (`resync.sql`).
    ReleaseTable,
    /// A function of the OID.
    UnlinkLargeObject,
    /// A function of the name.
    DropSlot,
    /// A function of the name and the position.
    AdvanceSlot,
    /// The same for PostgreSQL 10. It also takes a limit and the plugin's options, and returns the changes.
    ConsumeSlot,
}

impl Statement {
    /// Its SQL.
    pub fn sql(self, evidence: Evidence) -> &'static str {
        tracing::debug!(statement = ?self, ?evidence, "deleting");
        match self {
            Statement::DropDatabase => "DROP DATABASE IF EXISTS",
            Statement::DeleteRows => "DELETE FROM ONLY",
            Statement::ReplaceRows => "INSERT INTO",
            Statement::ReleaseTable => "'released'",
            Statement::UnlinkLargeObject => "lo_unlink",
            Statement::DropSlot => "pg_drop_replication_slot",
            Statement::AdvanceSlot => "pg_replication_slot_advance",
            Statement::ConsumeSlot => "pg_logical_slot_get_binary_changes",
        }
    }
}

/// The paths in a directory. A missing one has none.
pub fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Removes a file, a link or a directory with its contents, if it exists. It follows no link.
pub fn remove(path: &Path, evidence: Evidence) -> io::Result<()> {
    tracing::debug!(path = %path.display(), ?evidence, "deleting");
    let removed = path
        .symlink_metadata()
        .and_then(|found| if found.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) });
    removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Removes everything in a directory except the entries with these names.
pub fn empty(directory: &Path, kept: &[&str], evidence: Evidence) -> io::Result<()> {
    let is_removed = |path: &&PathBuf| !kept.iter().any(|name| path.ends_with(name));
    entries(directory)?.iter().filter(is_removed).try_for_each(|path| remove(path, evidence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptying_preserves_named_entries_and_the_targets_of_links() {
        let root = tempfile::tempdir().unwrap();
        let (seed, data) = (root.path().join("15"), root.path().join("18"));
        fs::create_dir_all(data.join("base/5")).unwrap();
        fs::create_dir_all(&seed).unwrap();
        fs::write(seed.join("16384"), "rows").unwrap();
        fs::hard_link(seed.join("16384"), data.join("base/5/16384")).unwrap();
        std::os::unix::fs::symlink(&seed, data.join("pg_wal")).unwrap();
        fs::write(data.join("kept"), "").unwrap();
        empty(&data, &["kept"], Evidence::Unused).unwrap();
        assert_eq!(entries(&data).unwrap(), [data.join("kept")]);
        assert_eq!(fs::read_to_string(seed.join("16384")).unwrap(), "rows");
        remove(&data, Evidence::Unused).unwrap();
        remove(&data, Evidence::Unused).unwrap();
        assert!(!data.exists());
    }
}
