//! Removes the data of a node that pgleap has not created.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pgleap_common::pg_version::PgVersion;
use pgleap_postgres::LocalHost;
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;

use super::ctl::{self, ServerState};
pub use pgleap_system::deletions::entries;
use pgleap_system::deletions::{self, Evidence};
use pgleap_system::durable;
use pgleap_system::error::{Result, StepError, WithContext};

/// Written first and removed last, so that the remains of an interrupted removal are recognized.
const REMOVING: &str = "pgleap.removing";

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
    let (mut found, prefix) = (entries(location)?, format!("PG_{}_", PgVersion(node.major)));
    found.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)));
    Ok(found)
}

/// Whether PostgreSQL gives this name to an entry of `pg_wal`. The directory may also hold an archive, or another
/// server's WAL directory.
pub fn is_wal(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_hex = |text: &str, length| text.len() == length && text.bytes().all(|c| c.is_ascii_hexdigit());
    match Vec::from_iter(name.split('.'))[..] {
        ["archive_status" | "summaries" | "RECOVERYXLOG" | "RECOVERYHISTORY"] | ["xlogtemp", _] => true,
        [timeline, "history"] => is_hex(timeline, 8),
        [segment] | [segment, "partial"] | [segment, _, "backup"] => is_hex(segment, 24),
        _ => false,
    }
}

fn link_target(link: &Path) -> Option<PathBuf> {
    Some(link.parent()?.join(fs::read_link(link).ok()?))
}

/// The node's files outside its data directory.
fn linked(node: &Node) -> io::Result<Vec<PathBuf>> {
    let data_dir = Path::new(&node.data_dir);
    let mut found =
        link_target(&LocalHost::wal_dir_in(data_dir)).map_or(Ok(Vec::new()), |wal| entries(&wal))?;
    found.retain(|path| is_wal(path));
    for location in entries(&data_dir.join("pg_tblspc"))?.iter().filter_map(|link| link_target(link)) {
        found.extend(in_tablespace(node, &location)?);
    }
    Ok(found)
}

/// The node's files outside its data directory. Fails unless the agent may remove all of its files.
pub fn outside(config: &AgentConfig, node: &Node) -> Result<Vec<PathBuf>> {
    config.confine(&node.data_dir)?;
    let found = linked(node).with_context(|| format!("could not list the files of node {}", node.name))?;
    found.iter().try_for_each(|path| config.confine(&path.to_string_lossy()).map(drop))?;
    Ok(found)
}

/// A path that `kept` needs, and that would be removed with `node` or leads through such a directory.
pub fn shared_path(node: &Node, kept: &Node) -> io::Result<Option<PathBuf>> {
    let resolved = |path: &Path| match path.canonicalize() {
        // A running server recycles its WAL files.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(path.to_owned()),
        resolved => resolved,
    };
    let removed = linked(node)?.into_iter().chain([PathBuf::from(&node.data_dir)]);
    let removed = removed.map(|path| resolved(&path)).collect::<io::Result<BTreeSet<_>>>()?;
    let inside = entries(&LocalHost::of(kept).wal_dir())?;
    let named = [&kept.data_dir, &kept.config_file].map(PathBuf::from);
    for needed in named.into_iter().chain(linked(kept)?).chain(inside) {
        for directory in needed.ancestors() {
            if resolved(directory)?.ancestors().any(|path| removed.contains(path)) {
                return Ok(Some(needed));
            }
        }
    }
    Ok(None)
}

/// Removes the data directory of a stopped node, its WAL and its files in tablespaces.
pub async fn remove(config: &AgentConfig, node: &Node, evidence: Evidence) -> Result<()> {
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
        outside.iter().try_for_each(|path| deletions::remove(path, evidence))?;
        deletions::empty(&data_dir, &[REMOVING], evidence)?;
        durable::remove(&marker)?;
        // A mount point or a link stays.
        let _ = fs::remove_dir(&data_dir);
        io::Result::Ok(())
    });
    removal.await.with_context(context)?.with_context(context)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const SEGMENT: &str = "000000010000000000000001";

    /// The paths are relative to `root`.
    fn node(root: &Path, major: u32, [data, wal, space]: [&str; 3]) -> Node {
        let (data, wal, space) = (root.join(data), root.join(wal), root.join(space));
        for directory in [data.join("pg_tblspc"), wal.clone(), space.join(format!("PG_{major}_1"))] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(wal.join(SEGMENT), "").unwrap();
        symlink(wal, data.join("pg_wal")).unwrap();
        symlink(space, data.join("pg_tblspc/16384")).unwrap();
        Node { data_dir: data.display().to_string(), major, ..Node::default() }
    }

    #[test]
    fn other_files_beside_the_wal_do_not_belong_to_the_node() {
        let root = tempfile::tempdir().unwrap();
        let old = node(root.path(), 15, ["15", "wal", "space"]);
        let new = node(root.path(), 18, ["18", "wal/18", "space"]);
        fs::write(root.path().join(format!("wal/{SEGMENT}.gz")), "").unwrap();
        let own = [root.path().join("wal").join(SEGMENT), root.path().join("space/PG_15_1")];
        assert_eq!(linked(&old).unwrap(), own);
        assert_eq!(shared_path(&old, &new).unwrap(), None);
    }

    #[test]
    fn paths_that_both_nodes_use_are_found() {
        for (major, paths) in [
            (18, ["15/18", "other", "space"]),
            (18, ["18", "15/wal", "space"]),
            (18, ["18", "alias/wal", "space"]),
            (18, ["18", "15/pg_wal/18", "space"]),
            (18, ["18", "wal", "space"]),
            (18, ["18", "other", "alias/space"]),
            (15, ["moved", "other", "space"]),
        ] {
            let root = tempfile::tempdir().unwrap();
            let old = node(root.path(), 15, ["15", "wal", "space"]);
            symlink("15", root.path().join("alias")).unwrap();
            assert!(shared_path(&old, &node(root.path(), major, paths)).unwrap().is_some(), "{paths:?}");
        }
    }
}
