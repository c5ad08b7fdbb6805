//! Gives a standby the configuration that its upstream keeps outside the data directory, as Debian's packages
//! and Patroni's `config_dir` do. A base backup copies only the data directory.
//!
//! The upstream's agent puts a copy into the data directory before the backup. The standby's agent moves it
//! to where its server looks for it.

use std::path::{Path, PathBuf};

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Result, WithContext};

use super::facts;
use super::new_dir::{copy_included, copy_tree, remove_tree, sync_tree};
use super::settings::line;

/// Directory of all copies, in the data directory. It contains one for each physical slot.
const DIRECTORY: &str = "pgleap_configuration";

/// Settings that a copy leaves out: the copy's server finds these files in its own data directory, and what
/// belongs to one server only is not shared.
const LEFT_OUT: [&str; 6] =
    ["config_file", "data_directory", "external_pid_file", "hba_file", "ident_file", "stats_temp_directory"];

/// A configuration outside the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outside {
    hba: PathBuf,
    ident: PathBuf,
}

/// Where a running server has its configuration; `None` if that is in the data directory.
pub async fn outside(session: &Session) -> Result<Option<Outside>> {
    let sql = "SELECT current_setting('config_file'), current_setting('data_directory'), current_setting('hba_file'), \
               current_setting('ident_file')";
    let row = session
        .query_one(sql, &[])
        .await
        .with_context(|| "could not read the locations of the configuration files")?;
    let path = |at: usize| PathBuf::from(row.get::<_, String>(at));
    Ok((!path(0).starts_with(path(1))).then(|| Outside { hba: path(2), ident: path(3) }))
}

/// Whether the copy for this slot is there.
pub fn is_there(node: &Node, slot: &str) -> bool {
    copy_path(node, slot).is_dir()
}

fn copy_path(node: &Node, slot: &str) -> PathBuf {
    Path::new(&node.data_dir).join(DIRECTORY).join(slot)
}

/// Puts a copy into the data directory of the running server, for the standby that will use this slot. The
/// copy is complete as soon as its directory has its name.
pub async fn put(node: &Node, session: &Session, outside: &Outside, slot: &str) -> Result<()> {
    let (to, unfinished) = (copy_path(node, slot), copy_path(node, &format!("{slot}.tmp")));
    remove_tree(&unfinished, Evidence::Scratch)?;
    let context =
        || format!("could not copy the configuration of node {} to \"{}\"", node.name, to.display());
    pgleap_system::durable::private_directory(&unfinished).with_context(context)?;
    for (file, name) in [(&outside.hba, "pg_hba.conf"), (&outside.ident, "pg_ident.conf")] {
        copy_rules(file, &unfinished, name, node.major)?;
    }
    let settings = facts::settings(session).await.with_context(context)?;
    let settings = settings.iter().filter(|one| !LEFT_OUT.contains(&one.name.to_lowercase().as_str()));
    let text: String = settings.map(|one| line(&one.name, &one.value)).collect();
    std::fs::write(unfinished.join("postgresql.conf"), text).with_context(context)?;
    sync_tree(&unfinished)?;
    remove_tree(&to, Evidence::Scratch)?;
    std::fs::rename(&unfinished, &to).with_context(context)?;
    pgleap_system::durable::sync_parent(&to).with_context(context)
}

/// Copies access rules, with the files that they include. Absolute paths in them stay as they are.
pub fn copy_rules(file: &Path, directory: &Path, name: &str, major: u32) -> Result<()> {
    let context = || format!("could not copy \"{}\"", file.display());
    let text = std::fs::read(file).with_context(context)?;
    let beside = file.parent().unwrap_or(Path::new("/"));
    copy_included(&String::from_utf8_lossy(&text), major, beside, directory)?;
    std::fs::write(directory.join(name), text).with_context(context)
}

/// Moves the copy that came with a base backup to the top of the stopped standby's data directory. Returns
/// whether there was one. After a crash it can be called again.
pub fn install(node: &Node, slot: &str) -> Result<bool> {
    let from = copy_path(node, slot);
    if !from.is_dir() {
        return Ok(false);
    }
    copy_tree(&from, Path::new(&node.data_dir))?;
    sync_tree(Path::new(&node.data_dir))?;
    Ok(true)
}

/// Removes the copy for one slot, or all of them if no slot is named.
pub fn remove(node: &Node, slot: Option<&str>) -> Result<()> {
    let all = Path::new(&node.data_dir).join(DIRECTORY);
    if let Some(slot) = slot {
        remove_tree(&copy_path(node, slot), Evidence::Scratch)?;
        remove_tree(&copy_path(node, &format!("{slot}.tmp")), Evidence::Scratch)?;
        // Other standbys may need theirs.
        let left = std::fs::read_dir(&all).is_ok_and(|mut entries| entries.next().is_some());
        if left {
            return Ok(());
        }
    }
    remove_tree(&all, Evidence::Scratch)
}

/// As [`put`] for a node on this host, if its configuration is outside its data directory.
pub async fn put_if_outside(node: &Node, slot: &str) -> Result<()> {
    let session = pgleap_postgres::sql::connect_any(node).await?;
    match outside(&session).await? {
        Some(outside) => put(node, &session, &outside, slot).await,
        None => Ok(()),
    }
}
