//! Removes the data of a node that pgleap has not created.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;

use super::ctl::{self, ServerState};
use crate::config::AgentConfig;
use crate::error::{Result, StepError, WithContext};
use crate::host::durable;

/// Written first and removed last, so that the remains of an interrupted removal are recognized.
const REMOVING: &str = "pgleap.removing";

/// The paths in a directory. A missing one has none.
pub fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Whether the node's data directory is empty or missing.
pub fn is_empty(node: &Node) -> Result<bool> {
    Ok(entries(Path::new(&node.data_dir))
        .with_context(|| format!("could not access \"{}\"", node.data_dir))?
        .is_empty())
}

/// Whether a removal has begun and not ended.
pub fn is_being_removed(node: &Node) -> bool {
    Path::new(&node.data_dir).join(REMOVING).exists()
}

/// The node's subdirectories in a tablespace, which other major versions may share.
pub fn in_tablespace(node: &Node, location: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut found, prefix) = (entries(location)?, format!("PG_{}_", node.major));
    found.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)));
    Ok(found)
}

/// The node's files outside its data directory. Fails unless the agent may remove all of its files.
pub fn outside(config: &AgentConfig, node: &Node) -> Result<Vec<PathBuf>> {
    let (data_dir, context) =
        (config.confine(&node.data_dir)?, || format!("could not list the files of node {}", node.name));
    let target = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    let mut found =
        target(&data_dir.join("pg_wal")).map_or(Ok(Vec::new()), |wal| entries(&wal)).with_context(context)?;
    for location in entries(&data_dir.join("pg_tblspc")).with_context(context)?.iter().filter_map(target) {
        found.extend(in_tablespace(node, &location).with_context(context)?);
    }
    found.retain(|path| !path.ends_with("lost+found"));
    found.iter().try_for_each(|path| config.confine(&path.to_string_lossy()).map(drop))?;
    Ok(found)
}

/// Removes the data directory of a stopped node, its WAL and its files in tablespaces.
pub async fn remove(config: &AgentConfig, node: &Node) -> Result<()> {
    let context = || format!("could not remove the data of node {} in \"{}\"", node.name, node.data_dir);
    if is_empty(node)? {
        return Ok(());
    }
    if ctl::state(node).await? != ServerState::Stopped {
        return Err(StepError::unspecified("the server is running")
            .context(context())
            .with_hint("Stop it and whatever starts it, then retry."));
    }
    let (outside, data_dir) = (outside(config, node)?, PathBuf::from(&node.data_dir));
    let removal = tokio::task::spawn_blocking(move || {
        let marker = data_dir.join(REMOVING);
        durable::write(&marker, b"")?;
        // Without this file, no server starts with a part of the data.
        durable::remove(&data_dir.join("PG_VERSION"))?;
        for path in outside.iter().chain(&entries(&data_dir)?).filter(|path| **path != marker) {
            if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        durable::remove(&marker)?;
        // A mount point or a link stays.
        let _ = fs::remove_dir(&data_dir);
        io::Result::Ok(())
    });
    removal.await.with_context(context)?.with_context(context)
}
