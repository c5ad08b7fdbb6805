//! Checks, creates, recreates and removes the data directory of the new major.
//!
//! `initdb` needs an empty directory, and after a crash pgleap has to recognise an incomplete one as its own.
//! So pgleap writes its ownership file first. `initdb` and the configuration work in [`STAGING`] below the
//! directory, and the finished entries are then moved up. The ownership file says "initialised" only after
//! all of them are moved. pgleap never changes a directory without its ownership file.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::deletions::{self, Evidence};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::jobs::JobStatus;

use super::marker::{Marker, Stage};
use crate::pg::hba;
use crate::pg::marker::first_entry;
use crate::pg::program;

/// Where `initdb` works, below the data directory.
pub const STAGING: &str = "pgleap.staging";
/// Where the configuration is kept while pgleap recreates a directory.
pub const SAVED: &str = "pgleap.saved";

/// Files at the top of a data directory that are not configuration. `initdb` or pgleap writes them.
const NO_CONFIGURATION: &[&str] =
    &["PG_VERSION", "postmaster.pid", "postmaster.opts", "pgleap.created", "pgleap.log"];

/// Name of the `initdb` job.
const JOB: &str = "initdb";

/// Refuses a directory that cannot become the new cluster's.
pub fn check_unused(cx: &Context, node: &Node) -> Result<()> {
    let data_dir = cx.confine(&node.data_dir)?;
    if Marker::read(data_dir)?.is_some() {
        Marker::own(data_dir, &cx.operation)?;
    } else if let Some(first) =
        first_entry(data_dir).with_context(|| format!("could not access \"{}\"", data_dir.display()))?
    {
        return Err(StepError::new(
            Code::NewDirectoryUnusable,
            format!(
                "new data directory \"{}\" of node {} on host {} is not empty",
                node.data_dir, node.name, node.host
            ),
        )
        .with_detail(format!("It contains \"{first}\" and was not created by pgleap."))
        .with_hint(
            "Empty the directory and retry. Alternatively, cancel the operation, set another \
                 directory in the fleet file, apply the file, and start a new operation.",
        ));
    }
    Ok(())
}

/// As [`check_unused`], for `pg_upgrade --link`.
pub fn check(cx: &Context, seed: &Node, node: &Node) -> Result<()> {
    check_unused(cx, node)?;
    let (old, new) = (device(Path::new(&seed.data_dir))?, device(Path::new(&node.data_dir))?);
    if old != new {
        return Err(StepError::new(
            Code::LinkModeImpossible,
            format!(
                "\"{}\" and \"{}\" on host {} are on different file systems",
                seed.data_dir, node.data_dir, node.host
            ),
        )
        .with_detail("pg_upgrade --link cannot create hard links between file systems.")
        .with_hint(
            "Cancel the operation, set a new data directory on the file system of the old one in \
                 the fleet file, apply the file, and start a new operation.",
        ));
    }
    Ok(())
}

/// The file system of a path, or of its nearest existing parent.
fn device(path: &Path) -> Result<u64> {
    let existing = path.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    Ok(std::fs::metadata(existing)
        .with_context(|| format!("could not access \"{}\"", existing.display()))?
        .dev())
}

/// Claims the directory: creates it and its parents if necessary, and marks it. Only this function makes a
/// directory pgleap's.
pub fn claim(cx: &Context, node: &Node, initdb: Vec<String>) -> Result<Marker> {
    let data_dir = cx.confine(&node.data_dir)?;
    let known = Marker::read(data_dir)?;
    let mut missing: Vec<PathBuf> =
        data_dir.ancestors().take_while(|p| !p.exists()).map(Path::to_owned).collect();
    missing.reverse();
    let made = known.map_or_else(|| missing, |marker| marker.made);
    let context = || format!("could not create new data directory \"{}\"", data_dir.display());
    pgleap_system::durable::private_directory(data_dir).with_context(context).map_err(|error| {
        error
            .with_code(Code::NewDirectoryUnusable)
            .with_hint("Make its parent directory writable for the agent's user.")
    })?;
    let marker = Marker {
        operation: cx.operation.clone(),
        step: cx.step.clone(),
        made,
        initdb,
        stage: Some(Stage::Initdb),
    };
    marker.write(data_dir)?;
    Ok(marker)
}

/// Runs `initdb` into [`STAGING`] of a claimed directory, after it has removed what an earlier attempt left.
pub async fn initdb(cx: &Context, node: &Node, marker: &Marker) -> Result<PathBuf> {
    let data_dir = cx.confine(&node.data_dir)?;
    if cx.jobs.status(JOB)? == JobStatus::Running {
        cx.jobs.stop(JOB).await?;
    }
    wipe(data_dir, &[crate::pg::marker::FILE, SAVED], Evidence::Unused)?;
    let staging = data_dir.join(STAGING);
    let initdb = program(node, "initdb").arg("-D").arg(staging.to_string_lossy());
    cx.jobs.run(JOB, &initdb.args(marker.initdb.clone())).await.map_err(|error| {
        error.context(format!(
            "could not initialize a PostgreSQL {} cluster for node {} on host {}",
            node.major, node.name, node.host
        ))
    })?;
    Ok(staging)
}

/// Moves the finished entries up and marks the directory as initialised.
pub fn finish(node: &Node, marker: &mut Marker) -> Result<()> {
    let data_dir = Path::new(&node.data_dir);
    let staging = data_dir.join(STAGING);
    let context = || {
        format!("could not move the new cluster from \"{}\" to \"{}\"", staging.display(), data_dir.display())
    };
    for entry in std::fs::read_dir(&staging).with_context(context)? {
        let entry = entry.with_context(context)?;
        std::fs::rename(entry.path(), data_dir.join(entry.file_name())).with_context(context)?;
    }
    let mode = std::fs::metadata(&staging).with_context(context)?.permissions();
    std::fs::set_permissions(data_dir, mode).with_context(context)?;
    std::fs::remove_dir(&staging).with_context(context)?;
    std::fs::File::open(data_dir).and_then(|d| d.sync_all()).with_context(context)?;
    marker.advance(data_dir, Stage::Initialised)
}

/// Recreates an initialised directory with the same options and its present configuration files, after an
/// interrupted `pg_upgrade`. Only for a directory whose server was never started for users.
pub async fn recreate(cx: &Context, node: &Node, marker: &mut Marker) -> Result<()> {
    let data_dir = cx.confine(&node.data_dir)?;
    if marker.stage == Some(Stage::Started) {
        return Err(StepError::new(
            Code::NotFreshCluster,
            format!("cannot recreate \"{}\" because its server has already been started", node.data_dir),
        ));
    }
    if marker.stage != Some(Stage::Initdb) {
        // Removes an older copy: the configuration in the directory is complete, and it may have been edited
        // since.
        remove_tree(&data_dir.join(SAVED), Evidence::Scratch)?;
    }
    save_configuration(data_dir)?;
    marker.advance(data_dir, Stage::Initdb)?;
    let staging = initdb(cx, node, marker).await?;
    copy_tree(&data_dir.join(SAVED), &staging)?;
    sync_tree(&staging)?;
    finish(node, marker)?;
    remove_tree(&data_dir.join(SAVED), Evidence::Scratch)
}

/// Copies the configuration files to [`SAVED`], once. An existing copy is complete.
fn save_configuration(data_dir: &Path) -> Result<()> {
    let saved = data_dir.join(SAVED);
    if saved.exists() {
        return Ok(());
    }
    let temporary = data_dir.join(format!("{SAVED}.tmp"));
    remove_tree(&temporary, Evidence::Scratch)?;
    let context = || format!("could not save the configuration of \"{}\"", data_dir.display());
    pgleap_system::durable::private_directory(&temporary).with_context(context)?;
    for entry in std::fs::read_dir(data_dir).with_context(context)? {
        let entry = entry.with_context(context)?;
        let name = entry.file_name();
        let plain = entry.file_type().with_context(context)?.is_file();
        if plain && !NO_CONFIGURATION.iter().any(|n| *n == name) {
            std::fs::copy(entry.path(), temporary.join(&name)).with_context(context)?;
        }
    }
    // Certificates and similar files may be in other directories, which initdb does not create.
    for extra in extra_directories(data_dir)? {
        copy_tree(&data_dir.join(&extra), &temporary.join(&extra))?;
    }
    sync_tree(&temporary)?;
    std::fs::rename(&temporary, &saved).with_context(context)
}

/// Directories that neither `initdb` nor `pg_upgrade` nor pgleap creates.
fn extra_directories(data_dir: &Path) -> Result<Vec<String>> {
    let mut extra = Vec::new();
    let context = || format!("could not access \"{}\"", data_dir.display());
    for entry in std::fs::read_dir(data_dir).with_context(context)? {
        let entry = entry.with_context(context)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let ours =
            name.starts_with("pg_") || name.starts_with("pgleap.") || ["base", "global"].contains(&&*name);
        if entry.file_type().with_context(context)?.is_dir() && !ours {
            extra.push(name);
        }
    }
    Ok(extra)
}

/// Copies files, directories and links, and replaces existing ones.
pub(super) fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    let context = || format!("could not copy \"{}\" to \"{}\"", from.display(), to.display());
    // Only the owner may read the copy, as everything in a data directory.
    pgleap_system::durable::private_directory(to).with_context(context)?;
    for entry in std::fs::read_dir(from).with_context(context)? {
        let entry = entry.with_context(context)?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let kind = entry.file_type().with_context(context)?;
        if kind.is_dir() {
            copy_tree(&source, &target)?;
        } else if kind.is_symlink() {
            let link = std::fs::read_link(&source).with_context(context)?;
            match std::fs::remove_file(&target) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(context);
                }
                _ => {}
            }
            std::os::unix::fs::symlink(link, &target).with_context(context)?;
        } else {
            std::fs::copy(&source, &target).with_context(context)?;
        }
    }
    Ok(())
}

/// Copies a file or a directory, unless there is something in its place or nothing to copy.
fn copy_missing(from: &Path, to: &Path) -> Result<()> {
    if to.exists() || !from.exists() {
        return Ok(());
    }
    if from.is_dir() {
        return copy_tree(from, to);
    }
    let context = || format!("could not copy \"{}\" to \"{}\"", from.display(), to.display());
    if let Some(parent) = to.parent() {
        pgleap_system::durable::private_directory(parent).with_context(context)?;
    }
    std::fs::copy(from, to).with_context(context).map(|_| ())
}

/// Copies what access rules include from the directory of their file, and what that includes. Absolute paths
/// stay valid.
pub(super) fn copy_included(rules: &str, major: u32, from: &Path, to: &Path) -> Result<()> {
    let included = hba::expanded(rules, from, major)?.files;
    let mut relative = included.iter().filter_map(|path| path.strip_prefix(from).ok());
    relative.try_for_each(|path| copy_missing(&from.join(path), &to.join(path)))
}

/// Syncs the files at the top of a directory to the disk. `initdb` has synced its own files.
pub(super) fn sync_tree(directory: &Path) -> Result<()> {
    let context = || format!("could not sync \"{}\"", directory.display());
    for entry in std::fs::read_dir(directory).with_context(context)? {
        let entry = entry.with_context(context)?;
        if entry.file_type().with_context(context)?.is_file() {
            std::fs::File::open(entry.path()).and_then(|f| f.sync_all()).with_context(context)?;
        }
    }
    std::fs::File::open(directory).and_then(|d| d.sync_all()).with_context(context)
}

/// Removes everything in a directory except the named entries.
pub fn wipe(directory: &Path, keep: &[&str], evidence: Evidence) -> Result<()> {
    deletions::empty(directory, keep, evidence)
        .with_context(|| format!("could not empty \"{}\"", directory.display()))
}

/// Removes a directory and its content. Succeeds if there is none.
pub fn remove_tree(directory: &Path, evidence: Evidence) -> Result<()> {
    deletions::remove(directory, evidence)
        .with_context(|| format!("could not remove \"{}\"", directory.display()))
}

/// Removes what this operation has created, and nothing else. Removes the ownership file last, so that after
/// a crash the rest still belongs to pgleap.
pub async fn remove(cx: &Context, node: &Node) -> Result<()> {
    let data_dir = cx.confine(&node.data_dir)?;
    let Some(marker) = Marker::read(data_dir)?.filter(|marker| marker.operation == cx.operation) else {
        return Ok(());
    };
    cx.jobs.stop(JOB).await?;
    super::wal_dir::remove(&cx.config, node)?;
    wipe(data_dir, &[crate::pg::marker::FILE], Evidence::Command)?;
    pgleap_system::durable::remove(&data_dir.join(crate::pg::marker::FILE))
        .with_context(|| format!("could not remove the ownership file from \"{}\"", data_dir.display()))?;
    for directory in marker.made.iter().rev() {
        // A parent directory may have other content by now. An empty directory that stays does no harm.
        if std::fs::remove_dir(directory).is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saves_configuration_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        for directory in ["base/1", "pg_wal", "certs", "pgleap.staging"] {
            std::fs::create_dir_all(data.join(directory)).unwrap();
        }
        for file in ["PG_VERSION", "postgresql.conf", "pg_hba.conf", "server.key", "certs/ca.crt", "base/1/2"]
        {
            std::fs::write(data.join(file), file).unwrap();
        }
        save_configuration(data).unwrap();
        let saved = |name: &str| data.join(SAVED).join(name).exists();
        assert!(
            saved("postgresql.conf") && saved("pg_hba.conf") && saved("server.key") && saved("certs/ca.crt")
        );
        assert!(!saved("PG_VERSION") && !saved("base") && !saved("pgleap.staging"));
        // A complete copy is never replaced by a later one with fewer files.
        std::fs::remove_file(data.join("pg_hba.conf")).unwrap();
        save_configuration(data).unwrap();
        assert!(saved("pg_hba.conf"));
    }
}
