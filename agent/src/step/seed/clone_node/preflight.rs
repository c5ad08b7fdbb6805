//! Checks the upstream, the directories and the free space in them, before a clone changes anything.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgleap_common::pg_version::PgVersion;
use pgleap_postgres::upstream::{self, Identity};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::record::{self, Filled};

/// A tablespace of the upstream, and the directory of its clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::step) struct Tablespace {
    /// `None` if the upstream could not be queried.
    pub(in crate::step) oid: Option<u64>,
    pub(in crate::step) from: String,
    pub(in crate::step) to: String,
    /// Size in bytes; 0 if the user lacks the privilege to read it.
    pub(in crate::step) bytes: u64,
}

/// What the upstream is and contains.
#[derive(Debug)]
pub(in crate::step) struct Origin {
    pub(in crate::step) identity: Identity,
    pub(in crate::step) tablespaces: Vec<Tablespace>,
    /// Size of all databases without tablespaces, in bytes; 0 if the user lacks the privilege to read it.
    pub(in crate::step) bytes: u64,
}

/// Queries the upstream. Fails if this node cannot be cloned from it.
pub(in crate::step) async fn inspect_upstream(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    system_identifier: u64,
) -> Result<Origin> {
    let identity = upstream::identify(node, upstream).await?;
    let place = upstream::place(upstream);
    if system_identifier != 0 && identity.system_identifier != system_identifier {
        return Err(StepError::new(Code::CloneMismatch, format!("{place} belongs to a different cluster"))
            .with_detail(format!(
                "Its system identifier is {}, but that of the old cluster is {system_identifier}.",
                identity.system_identifier
            ))
            .with_hint(
                "Cancel the operation, correct and apply the fleet file, and start a new operation.",
            ));
    }
    if identity.version_num / 10_000 != node.major {
        return Err(StepError::new(
            Code::CloneMismatch,
            format!("the binaries of node {} do not match the major version of {place}", node.name),
        )
        .with_detail(format!(
            "The server is PostgreSQL {}, but the binaries in \"{}\" are PostgreSQL {}.",
            PgVersion(identity.version_num / 10_000),
            node.bin_dir,
            PgVersion(node.major)
        ))
        .with_hint(
            "Cancel the operation, correct bin_dir in the fleet file, apply the file, and start a \
                 new operation.",
        ));
    }
    // The role may be allowed to replicate but not to connect to a database. The sizes are unknown then.
    let sql = "SELECT coalesce(json_agg(json_build_array(oid::bigint, pg_tablespace_location(oid))), '[]') \
               FROM pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global')";
    let found = upstream::query::<Vec<(u64, String)>>(node, upstream, "postgres", sql).await;
    let (found, sizes) = match found {
        Ok(found) => (Some(found), sizes(node, upstream).await),
        Err(error) => {
            cx.report
                .log("pgleap", format!("could not determine tablespaces and sizes before cloning: {error}"));
            (None, (0, BTreeMap::new()))
        }
    };
    let tablespaces = match found {
        Some(found) => found
            .into_iter()
            // "In place" tablespaces (with a relative path) are within the data directory.
            .filter(|(_, location)| location.starts_with('/'))
            .map(|(oid, from)| Tablespace {
                oid: Some(oid),
                to: mapped(node, &from),
                bytes: sizes.1.get(&oid).copied().unwrap_or(0),
                from,
            })
            .collect(),
        None => {
            let declared = node.tablespaces.iter();
            declared
                .map(|map| Tablespace { oid: None, from: map.from.clone(), to: map.to.clone(), bytes: 0 })
                .collect()
        }
    };
    let elsewhere: u64 = sizes.1.values().sum();
    Ok(Origin { identity, tablespaces, bytes: sizes.0.saturating_sub(elsewhere) })
}

fn mapped(node: &Node, from: &str) -> String {
    let map = node.tablespaces.iter().find(|map| map.from.trim_end_matches('/') == from);
    map.map_or(from, |map| map.to.as_str()).to_owned()
}

/// Bytes of all databases, and of each tablespace by oid; zeros if the user lacks the privilege to read them.
async fn sizes(node: &Node, upstream: &Conninfo) -> (u64, BTreeMap<u64, u64>) {
    let sql = "SELECT json_build_array((SELECT coalesce(sum(pg_database_size(oid)), 0)::bigint FROM pg_database), \
               (SELECT coalesce(json_object_agg(oid::text, pg_tablespace_size(oid)), '{}') FROM pg_tablespace \
                WHERE spcname NOT IN ('pg_default', 'pg_global')))";
    let reply = upstream::query::<(u64, BTreeMap<String, u64>)>(node, upstream, "postgres", sql).await;
    let Ok((all, spaces)) = reply else { return (0, BTreeMap::new()) };
    (all, spaces.into_iter().filter_map(|(oid, bytes)| Some((oid.parse().ok()?, bytes))).collect())
}

/// The directories to fill. Each has to be absent or empty, and within the agent's roots.
pub(in crate::step) fn directories(cx: &Context, node: &Node, origin: &Origin) -> Result<Vec<Filled>> {
    let mut filled = Vec::new();
    for path in std::iter::once(&node.data_dir).chain(origin.tablespaces.iter().map(|space| &space.to)) {
        let path = cx.confine(path)?;
        let existed = match record::is_empty(path)? {
            None => false,
            Some(true) => true,
            Some(false) => {
                return Err(StepError::new(
                    Code::CloneDirectoryNotEmpty,
                    format!(
                        "cannot clone node {} because directory \"{}\" on host {} is not empty",
                        node.name,
                        path.display(),
                        cx.config.host
                    ),
                )
                .with_hint(
                    "Empty the directory and retry. Alternatively, cancel the operation, set \
                         another directory in the fleet file, apply the file, and start a new \
                         operation.",
                ));
            }
        };
        filled.push(Filled { path: path.to_owned(), existed });
    }
    Ok(filled)
}

/// Refuses if a file system has less space than the clone needs, as far as sizes are known.
pub(in crate::step) fn check_disk_space(node: &Node, origin: &Origin) -> Result<()> {
    let mut needs: BTreeMap<u64, (PathBuf, u64)> = BTreeMap::new();
    let spaces = origin.tablespaces.iter().map(|space| (space.to.as_str(), space.bytes));
    for (path, bytes) in std::iter::once((node.data_dir.as_str(), origin.bytes)).chain(spaces) {
        let existing = nearest_existing(Path::new(path));
        let device = std::fs::metadata(&existing)
            .with_context(|| format!("could not access \"{}\"", existing.display()))?
            .dev();
        needs.entry(device).or_insert_with(|| (existing, 0)).1 += bytes;
    }
    for (path, needed) in needs.into_values() {
        let free = free_bytes(&path)?;
        if free < needed {
            return Err(StepError::new(
                Code::CloneDiskFull,
                format!("not enough disk space in \"{}\" to clone node {}", path.display(), node.name),
            )
            .with_detail(format!("The clone needs {}. Free space is {}.", megabytes(needed), megabytes(free)))
            .with_hint(
                "Free disk space and retry. Alternatively, cancel the operation, set another \
                     directory in the fleet file, apply the file, and start a new operation.",
            ));
        }
    }
    Ok(())
}

/// Free bytes for an ordinary user.
pub(in crate::step) fn free_bytes(path: &Path) -> Result<u64> {
    let existing = nearest_existing(path);
    let stat = nix::sys::statvfs::statvfs(&existing)
        .with_context(|| format!("could not access \"{}\"", existing.display()))?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()))
}

fn nearest_existing(path: &Path) -> PathBuf {
    path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/")).to_owned()
}

/// Formats a size in megabytes, rounded up.
pub(in crate::step) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_space_is_checked_per_file_system() {
        let root = tempfile::tempdir().unwrap();
        let node = Node {
            name: "n1".into(),
            data_dir: root.path().join("a/b").display().to_string(),
            ..Default::default()
        };
        let identity =
            Identity { system_identifier: 1, timeline: 1, lsn: pgleap_proto::Lsn(1), version_num: 150_018 };
        let mut origin = Origin { identity, tablespaces: Vec::new(), bytes: 1 };
        check_disk_space(&node, &origin).unwrap();
        let to = root.path().join("t").display().to_string();
        origin.tablespaces.push(Tablespace { oid: None, from: "/t".into(), to, bytes: u64::MAX / 2 });
        let error = check_disk_space(&node, &origin).unwrap_err();
        assert!(error.is(Code::CloneDiskFull) && error.detail.contains(" MB"), "{error}");
    }

    #[test]
    fn tablespaces_are_mapped_by_the_fleet_file() {
        let map = pgleap_proto::node::TablespaceMap { from: "/ts/a/".into(), to: "/new/a".into() };
        let node = Node { tablespaces: vec![map], ..Default::default() };
        assert_eq!(mapped(&node, "/ts/a"), "/new/a");
        assert_eq!(mapped(&node, "/ts/b"), "/ts/b");
    }
}
