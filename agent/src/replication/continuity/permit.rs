//! The permit of a subscription: a link to the password file, in the directory that PostgreSQL empties at every
//! start and that backups leave out. A remote node has none.

use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown, symlink};
use std::path::PathBuf;

use pgleap_common::statements;
use pgleap_postgres::Server;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Result, WithContext};

fn path(node: &Node, slot: &str) -> Result<PathBuf> {
    Ok(node.local_host()?.data_dir().join(statements::permit(slot)))
}

pub(super) fn exists(node: &Node, slot: &str) -> bool {
    path(node, slot).is_ok_and(|path| path.is_symlink())
}

/// Without a password file, the link only shows that the server has not restarted.
pub(crate) fn grant(node: &Node, slot: &str, publisher: &Conninfo) -> Result<()> {
    if node.is_remote() {
        return Ok(());
    }
    let link = path(node, slot)?;
    let data_dir = node.local_host()?.data_dir();
    let create = || {
        if let Some(directory) = link.parent().filter(|directory| !directory.exists()) {
            let owner = std::fs::metadata(data_dir)?;
            std::fs::DirBuilder::new().mode(owner.mode() & 0o777).create(directory)?;
            // The systemd unit forbids the call, even if it changes nothing.
            if std::fs::metadata(directory)?.uid() != owner.uid() {
                chown(directory, Some(owner.uid()), None)?;
            }
        }
        symlink(if publisher.passfile.is_empty() { "/dev/null" } else { &publisher.passfile }, &link)
    };
    if exists(node, slot) {
        return Ok(());
    }
    create().with_context(|| format!("could not create symbolic link \"{}\"", link.display()))
}

pub(super) fn withdraw(node: &Node, slot: &str) -> Result<()> {
    if node.is_remote() {
        return Ok(());
    }
    let link = path(node, slot)?;
    match std::fs::remove_file(&link) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("could not remove file \"{}\"", link.display())),
    }
}
