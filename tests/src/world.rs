//! Describes a whole fleet: which servers run, what they contain, every file of stopped servers, and what the
//! agents store. Two descriptions are equal if nothing was done in between.

use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::harness::postgres::Server;
use crate::harness::{Fleet, eventually};
use crate::snapshot::Snapshot;

/// How precisely files are described.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Files {
    /// With inode and modification time. A file that was written again with the same content counts as
    /// changed.
    Exact,
    /// With name, kind and size only.
    Names,
}

/// Describes the fleet once it has stopped changing. For example, PostgreSQL lists the walsender of a stopped
/// standby for a moment longer.
pub async fn settled(fleet: &Fleet, files: Files) -> Result<Snapshot> {
    eventually("the fleet to stand still", Duration::from_secs(30), || async {
        let (first, second) = (snapshot(fleet, files).await?, snapshot(fleet, files).await?);
        first.require_same(&second)?;
        Ok(Some(second))
    })
    .await
}

/// Checks that the fleet is as it was described earlier, with the same `files`. Waits up to ten seconds for
/// that.
pub async fn require_still(fleet: &Fleet, files: Files, before: &Snapshot) -> Result<()> {
    eventually("the fleet to be as it was", Duration::from_secs(10), || async {
        before.require_same(&snapshot(fleet, files).await?)?;
        Ok(Some(()))
    })
    .await
}

async fn snapshot(fleet: &Fleet, files: Files) -> Result<Snapshot> {
    let mut world = Snapshot::default();
    // The relation files of an upgraded seed are hard links to those of its node, which writes to them while it runs.
    let seed_depth = |node: &Server| if node.is_running() { 2 } else { usize::MAX };
    let seeds = fleet.new.iter().map(|node| (fleet.seed(node), seed_depth(node)));
    let nodes = fleet.old.nodes.iter().chain(&fleet.new).map(|node| (node.clone(), usize::MAX));
    let servers = nodes.chain(seeds).map(|(server, depth)| async move {
        let place = server.data_dir.display().to_string();
        let found = one(&server, depth, files).await.with_context(|| place.clone())?;
        anyhow::Ok((place, found))
    });
    for (place, found) in futures::future::try_join_all(servers).await? {
        world.absorb(&place, found);
    }
    for host in fleet.host_names() {
        // Describe what is beside the data directories and in the tablespaces, but not what is below
        // that.
        for (name, depth) in [("old", 1), ("ledger", 1), ("space", 3), ("patroni-seed/config", 1)] {
            let directory = fleet.base.join(&host).join(name);
            world.note(directory.display().to_string(), tree(&directory, depth, Files::Names)?);
        }
        let state = fleet.base.join(&host).join("agent");
        world.note(state.join("offers").display().to_string(), tree(&state.join("offers"), 1, files)?);
        // Compare the records of jobs only. Their empty directories stay.
        let jobs = tree(&state.join("jobs"), usize::MAX, Files::Names)?;
        let jobs: Vec<&str> = jobs.lines().filter(|line| line.ends_with(" bytes")).collect();
        world.note(state.join("jobs").display().to_string(), jobs.join("\n"));
    }
    if let Some(patroni) = &fleet.old.patroni {
        world.note("configuration of Patroni", patroni.dynamic().await?.to_string());
    }
    if let Some(patroni) = &fleet.new_patroni {
        // This Patroni runs only during a part of an operation.
        let dynamic =
            patroni.dynamic().await.map_or_else(|_| "none".to_owned(), |dynamic| dynamic.to_string());
        world.note("configuration of the new cluster's Patroni", dynamic);
    }
    Ok(world)
}

/// Describes a running server by queries, and a stopped server by its files down to `depth`.
async fn one(server: &Server, depth: usize, files: Files) -> Result<Snapshot> {
    if server.is_running() {
        let mut found = Snapshot::glance(server).await?;
        found.note("process", process(server)?);
        return Ok(found);
    }
    let mut found = Snapshot::default();
    found.note("files", tree(&server.data_dir, depth, files)?);
    Ok(found)
}

/// Returns the postmaster's process id. If it differs later, the server was restarted.
fn process(server: &Server) -> Result<String> {
    let text = std::fs::read_to_string(server.data_dir.join("postmaster.pid"))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Returns one line for everything below a directory. Empty if the directory does not exist.
fn tree(directory: &Path, depth: usize, files: Files) -> Result<String> {
    let mut lines = Vec::new();
    if directory.exists() {
        walk(directory, directory, depth, files, &mut lines)?;
    }
    lines.sort();
    Ok(lines.join("\n"))
}

fn walk(top: &Path, directory: &Path, depth: usize, files: Files, lines: &mut Vec<String>) -> Result<()> {
    if depth == 0 {
        return Ok(());
    }
    for entry in std::fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        let found = path.symlink_metadata().with_context(|| path.display().to_string())?;
        let name = path.strip_prefix(top).unwrap_or(&path);
        let mut line = format!("{} {:o}", name.display(), found.mode());
        if !found.is_dir() {
            write!(line, " {} bytes", found.len())?;
        }
        if files == Files::Exact {
            write!(line, " inode {} of {}.{:09}", found.ino(), found.mtime(), found.mtime_nsec())?;
        }
        lines.push(line);
        if found.is_dir() {
            walk(top, &path, depth - 1, files, lines)?;
        }
    }
    Ok(())
}
