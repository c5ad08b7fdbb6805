//! Decides where a relink puts files on the standby. Checks that against the primary's directories before
//! anything is changed.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::command::{contents, excluded};
use super::layout::{Pair, check_path, dotted, standby_tablespace};
use super::remote::Layout;

/// One run of rsync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// Name of its job.
    pub job: String,
    /// Paths on the primary, `BASE/./BELOW`.
    pub sources: Vec<String>,
    /// Paths that rsync leaves alone on both hosts, relative to the destination.
    pub excluded: Vec<String>,
    /// Directory on the standby.
    pub destination: PathBuf,
}

/// A tablespace on the standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tablespace {
    /// Name of its link in `pg_tblspc`.
    pub oid: u32,
    /// Its directory on this host.
    pub location: PathBuf,
    /// Name of the new major's directory in it.
    pub new: String,
}

impl Tablespace {
    /// The directory that the relink creates.
    pub fn new_directory(&self) -> PathBuf {
        self.location.join(&self.new)
    }
}

/// Everything that a relink does to the standby's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    /// The data directory to create.
    pub data: PathBuf,
    /// The transfers, in their order.
    pub transfers: Vec<Transfer>,
    /// The tablespaces on this host.
    pub spaces: Vec<Tablespace>,
    /// Whether `pg_wal` is a link on the primary. It becomes a directory here.
    pub wal: bool,
}

/// Computes the transfers.
///
/// # Errors
/// When seed and node are not at the primary's relative position, when their paths contain symbolic links,
/// when they are on different file systems, or when the agent may not touch them.
pub fn plan(cx: &Context, seed: &Node, node: &Node, primary: &Node, layout: &Layout) -> Result<Destination> {
    let (seed_dir, data_dir) = (cx.confine(&seed.data_dir)?, cx.confine(&node.data_dir)?);
    let local = Pair::of(seed_dir, data_dir)?;
    let remote = Pair::of(&layout.seed, &layout.data)?;
    if (&local.old, &local.new) != (&remote.old, &remote.new) {
        return Err(StepError::new(
            Code::RelinkLayout,
            format!(
                "the seed and data directories of node {} are {} and {}, but the primary's are {} and {}",
                node.name,
                seed.data_dir,
                node.data_dir,
                layout.seed.display(),
                layout.data.display()
            ),
        )
        .with_detail("rsync can link them only if their relative position is the same on both hosts.")
        .with_hint(
            "Cancel the operation, correct the directories in the fleet file, apply it, and start again.",
        ));
    }
    check_directories(&local, seed_dir, data_dir)?;
    let mut transfers = vec![Transfer {
        job: "data".to_owned(),
        sources: remote.sources().to_vec(),
        excluded: excluded(&remote.old, &remote.new, layout.wal.is_some()),
        destination: local.base.clone(),
    }];
    if let Some(wal) = &layout.wal {
        check_path(wal)?;
        transfers.push(Transfer {
            job: "wal".to_owned(),
            sources: vec![contents(wal)],
            excluded: Vec::new(),
            destination: data_dir.join("pg_wal"),
        });
    }
    let mut spaces = Vec::new();
    for space in &layout.tablespaces {
        check_path(&space.location)?;
        let location = standby_tablespace(primary, node, &space.location.to_string_lossy());
        let location = cx.confine(&location)?.to_owned();
        check_path(&location)?;
        if !location.join(&space.old).is_dir() {
            return Err(StepError::new(
                Code::RelinkLayout,
                format!(
                    "tablespace {} of node {} has no directory {} in {}, which the primary has in {}",
                    space.oid,
                    node.name,
                    space.old,
                    location.display(),
                    space.location.display()
                ),
            )
            .with_hint(
                "Cancel the operation, map the location under the node's \"tablespaces\" in the fleet file, apply \
                 it, and start again.",
            ));
        }
        transfers.push(Transfer {
            job: format!("tblspc-{}", space.oid),
            sources: [&space.old, &space.new].map(|name| dotted(&space.location, name)).to_vec(),
            excluded: Vec::new(),
            destination: location.clone(),
        });
        spaces.push(Tablespace { oid: space.oid, location, new: space.new.clone() });
    }
    Ok(Destination { data: data_dir.to_owned(), transfers, spaces, wal: layout.wal.is_some() })
}

/// Refuses links below the destination, which rsync would replace by directories, and different file systems,
/// between which it cannot link.
fn check_directories(local: &Pair, seed: &Path, data: &Path) -> Result<()> {
    let parent = data.ancestors().skip(1).find(|path| path.exists()).unwrap_or(Path::new("/"));
    let base = local.base.canonicalize().with_context(|| local.base.display().to_string())?;
    let real = |path: &Path, below: &Path| {
        path.canonicalize().with_context(|| path.display().to_string()).and_then(|canonical| {
            if canonical == base.join(below) {
                return Ok(());
            }
            Err(StepError::new(Code::RelinkLayout, format!(
                "{} contains a symbolic link below {}",
                path.display(),
                local.base.display()
                ))
                .with_hint("Cancel the operation, put the real directories in the fleet file, apply it, and start again."))
        })
    };
    real(seed, Path::new(&local.old))?;
    real(parent, parent.strip_prefix(&local.base).unwrap_or(Path::new("")))?;
    let device = |path: &Path| path.metadata().map(|m| m.dev()).with_context(|| path.display().to_string());
    let nearest = if data.exists() { data } else { parent };
    if data.symlink_metadata().is_ok_and(|m| m.is_symlink()) || device(seed)? != device(nearest)? {
        return Err(StepError::new(
            Code::RelinkLayout,
            format!(
                "cannot create hard links, because {} and {} are on different file systems",
                seed.display(),
                data.display()
            ),
        )
        .with_hint("Move the new data directory."));
    }
    Ok(())
}
