//! Moves a new node's WAL to its `wal_dir` before its first start. `pg_upgrade`, rsync and clones all leave it in the data
//! directory.

use std::os::unix::fs::symlink;
use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::deletions::{Evidence, entries};
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::new_dir::{copy_tree, remove_tree, sync_tree};
use crate::pg::ctl::{self, ServerState};
use crate::pg::data_dir::is_wal;

/// The link while the files are being copied. It proves that the files in its target are this node's.
const PENDING: &str = "pgleap.wal-link";
/// The former directory, until it is removed.
const FORMER: &str = "pgleap.wal-moved";

/// Does nothing if the node has no `wal_dir`, or is running.
pub async fn link(config: &AgentConfig, node: &Node) -> Result<()> {
    if node.wal_dir.is_empty() || ctl::state(node).await? != ServerState::Stopped {
        return Ok(());
    }
    relocate(config.confine(&node.data_dir)?, config.confine(&node.wal_dir)?)
}

/// Removes the node's files from its `wal_dir`, in a cancel.
pub fn remove(config: &AgentConfig, node: &Node) -> Result<()> {
    if node.wal_dir.is_empty() {
        return Ok(());
    }
    clear(Path::new(&node.data_dir), config.confine(&node.wal_dir)?)
}

fn relocate(data_dir: &Path, target: &Path) -> Result<()> {
    let context = || format!("could not move the WAL to \"{}\"", target.display());
    let [wal, pending, former] = ["pg_wal", PENDING, FORMER].map(|name| data_dir.join(name));
    if wal.is_symlink() {
        return remove_tree(&former, Evidence::Scratch);
    }
    if !pending.is_symlink() {
        if !entries(target).with_context(context)?.is_empty() {
            let message = format!("wal_dir \"{}\" is not empty", target.display());
            return Err(StepError::new(Code::NewDirectoryUnusable, message)
                .with_hint("Make sure that no server uses it, move its contents away, and retry."));
        }
        symlink(target, &pending).and_then(|()| durable::sync_parent(&pending)).with_context(context)?;
    }
    if wal.exists() {
        copy_tree(&wal, target)?;
        let mode = data_dir.metadata().with_context(context)?.permissions();
        let below = entries(target).with_context(context)?.into_iter().filter(|path| path.is_dir());
        for directory in below.chain([target.to_owned()]) {
            std::fs::set_permissions(&directory, mode.clone()).with_context(context)?;
            sync_tree(&directory)?;
        }
        durable::rename(&wal, &former).with_context(context)?;
    }
    durable::rename(&pending, &wal).with_context(context)?;
    remove_tree(&former, Evidence::Scratch)
}

fn clear(data_dir: &Path, target: &Path) -> Result<()> {
    if !["pg_wal", PENDING].iter().any(|name| data_dir.join(name).read_link().is_ok_and(|to| to == target)) {
        return Ok(());
    }
    let files = entries(target).with_context(|| format!("could not list \"{}\"", target.display()))?;
    files.iter().filter(|path| is_wal(path)).try_for_each(|path| remove_tree(path, Evidence::Command))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;

    const SEGMENT: &str = "000000010000000000000001";

    /// The target has a file of the segment's name, with these contents.
    fn directories(root: &Path, contents: &str) -> [PathBuf; 2] {
        let [data, target] = ["data", "wal"].map(|name| root.join(name));
        for (directory, text) in [(&data.join("pg_wal"), "whole"), (&target, contents)] {
            fs::create_dir_all(directory.join("archive_status")).unwrap();
            fs::write(directory.join(SEGMENT), text).unwrap();
        }
        [data, target]
    }

    #[test]
    fn interrupted_move_is_completed() {
        for copied in ["who", "whole"] {
            let root = tempfile::tempdir().unwrap();
            let [data, target] = directories(root.path(), copied);
            symlink(&target, data.join(PENDING)).unwrap();
            if copied == "whole" {
                fs::rename(data.join("pg_wal"), data.join(FORMER)).unwrap();
            }
            relocate(&data, &target).and_then(|()| relocate(&data, &target)).unwrap();
            assert_eq!(entries(&data).unwrap(), [data.join("pg_wal")]);
            assert_eq!(fs::read_to_string(data.join("pg_wal").join(SEGMENT)).unwrap(), "whole");
            fs::write(target.join("notes"), "").unwrap();
            clear(&data, &target).unwrap();
            assert_eq!(entries(&target).unwrap(), [target.join("notes")]);
        }
    }

    #[test]
    fn wal_of_another_server_is_neither_overwritten_nor_removed() {
        let root = tempfile::tempdir().unwrap();
        let [data, target] = directories(root.path(), "foreign");
        assert!(relocate(&data, &target).unwrap_err().is(Code::NewDirectoryUnusable));
        clear(&data, &target).unwrap();
        assert_eq!(fs::read_to_string(target.join(SEGMENT)).unwrap(), "foreign");
    }
}
