//! `offer_files`: the upgraded primary lets the agents of its standbys read the seed, the data directory and
//! the tablespaces.
//!
//! The step changes only one file in the agent's own state, which the undo removes.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_host::pg::control;
use pgleap_proto::step::{OfferFiles, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::relink::layout::{Pair, check_path};
use crate::relink::offer::{Offer, OfferedTablespace, control_digest, running_in};
use crate::step::{Probe, Step};

/// See [`OfferFiles`].
pub struct OfferFilesStep(pub OfferFiles);

#[async_trait]
impl Step for OfferFilesStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let saved = Offer::load(&cx.config.state_dir, &cx.operation)?;
        if saved.is_some() && saved == Some(self.offer(cx).await?) {
            return Ok(Probe::Done(Output::default()));
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let offer = self.offer(cx).await?;
        offer.save(&cx.config.state_dir)?;
        cx.report.log(
            "pgleap",
            format!(
                "\"{}\", \"{}\" and {} can be read by {}",
                offer.seed.display(),
                offer.data.display(),
                count(offer.tablespaces.len(), "tablespace", "tablespaces"),
                offer.readers.join(", ")
            ),
        );
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        match Offer::load(&cx.config.state_dir, &cx.operation)? {
            Some(offer) => match offer.stale() {
                None => Ok(Output::default()),
                Some(error) => Err(error),
            },
            None => Err(StepError::new(
                Code::RelinkDirectoryChanged,
                "the record of the offered files is missing after it was written",
            )
            .with_hint("Retry the operation.")),
        }
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        Offer::remove(&cx.config.state_dir, &cx.operation)
    }
}

impl OfferFilesStep {
    /// The offer, with the directories as they are now.
    async fn offer(&self, cx: &Context) -> Result<Offer> {
        let (Some(seed), Some(node)) = (&self.0.seed, &self.0.node) else {
            return Err(StepError::new(
                Code::IncompatibleRequest,
                "the offer_files request must name a seed and a node",
            ));
        };
        let (seed_dir, data_dir) = (cx.confine(&seed.data_dir)?, cx.confine(&node.data_dir)?);
        for directory in [seed_dir, data_dir] {
            if let Some(pid) = running_in(directory) {
                return Err(StepError::new(
                    Code::RelinkDirectoryInUse,
                    format!(
                        "cannot offer the files in \"{}\" while a server is running there (process \
                         {pid})",
                        directory.display()
                    ),
                )
                .with_hint("Stop the server, then retry."));
            }
        }
        if seed_dir.join("global/pg_control").exists() || !seed_dir.join("global/pg_control.old").exists() {
            return Err(StepError::new(
                Code::RelinkFilesMismatch,
                format!("\"{}\" has not been upgraded with pg_upgrade --link", seed_dir.display()),
            )
            .with_detail("Its global/pg_control has not been renamed to pg_control.old.")
            .with_hint("Cancel the operation and start a new one."));
        }
        let state = control::read(node, data_dir).await?.state;
        if state != "shut down" {
            return Err(StepError::new(
                Code::RelinkDirectoryChanged,
                format!("cannot offer the files in \"{}\" because they can still change", data_dir.display()),
            )
            .with_detail(format!("The cluster state is \"{state}\" instead of \"shut down\"."))
            .with_hint("Start the server and shut it down cleanly, or cancel the operation."));
        }
        let real = |path: &Path| {
            path.canonicalize().with_context(|| format!("could not access \"{}\"", path.display()))
        };
        let (seed_real, data_real) = (real(seed_dir)?, real(data_dir)?);
        let (declared, actual) = (Pair::of(seed_dir, data_dir)?, Pair::of(&seed_real, &data_real)?);
        if (&declared.old, &declared.new) != (&actual.old, &actual.new) {
            return Err(StepError::new(
                Code::RelinkLayout,
                "cannot relink data directories whose paths contain symbolic links",
            )
            .with_detail(format!(
                "\"{}\" and \"{}\" resolve to \"{}\" and \"{}\".",
                seed_dir.display(),
                data_dir.display(),
                seed_real.display(),
                data_real.display()
            ))
            .with_hint(
                "Cancel the operation, set the resolved paths in the fleet file, apply the file, \
                     and start a new operation.",
            ));
        }
        Ok(Offer {
            operation: cx.operation.clone(),
            readers: self.0.readers.clone(),
            wal: self.wal(cx, &data_real)?,
            tablespaces: tablespaces(cx, seed.major, node.major, &seed_real, &data_real)?,
            control: control_digest(&data_real).with_context(|| {
                format!("could not read file \"{}/global/pg_control\"", data_real.display())
            })?,
            seed: seed_real,
            data: data_real,
        })
    }

    fn wal(&self, cx: &Context, data: &Path) -> Result<Option<PathBuf>> {
        let link = data.join("pg_wal");
        if !link.symlink_metadata().is_ok_and(|m| m.is_symlink()) {
            return Ok(None);
        }
        let target =
            link.canonicalize().with_context(|| format!("could not access \"{}\"", link.display()))?;
        cx.confine(&target.to_string_lossy())?;
        check_path(&target)?;
        Ok(Some(target))
    }
}

/// Tablespaces of the new cluster, from the links in `pg_tblspc`. Includes the name that each major gives its
/// directory there.
fn tablespaces(cx: &Context, old: u32, new: u32, seed: &Path, data: &Path) -> Result<Vec<OfferedTablespace>> {
    let old = format!("PG_{}_{}", PgVersion(old), catalog_version(&seed.join("global/pg_control.old"))?);
    let new = format!("PG_{new}_{}", catalog_version(&data.join("global/pg_control"))?);
    let links = data.join("pg_tblspc");
    let context = || format!("could not access \"{}\"", links.display());
    let mut found = Vec::new();
    for entry in std::fs::read_dir(&links).with_context(context)? {
        let link = entry.with_context(context)?.path();
        let oid = link.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
        let (Some(oid), Ok(location)) = (oid, std::fs::read_link(&link)) else {
            return Err(StepError::new(
                Code::RelinkLayout,
                "cannot relink a tablespace inside the data directory",
            )
            .with_detail(format!("\"{}\" is not the symbolic link of a tablespace.", link.display())));
        };
        cx.confine(&location.to_string_lossy())?;
        check_path(&location)?;
        for name in [&old, &new] {
            let directory = location.join(name);
            if !directory
                .symlink_metadata()
                .with_context(|| format!("could not access \"{}\"", directory.display()))?
                .is_dir()
            {
                return Err(StepError::new(
                    Code::RelinkFilesMismatch,
                    format!("\"{}\" is not a directory", directory.display()),
                ));
            }
        }
        found.push(OfferedTablespace { oid, location, old: old.clone(), new: new.clone() });
    }
    found.sort_by_key(|space| space.oid);
    Ok(found)
}

/// Reads `catalog_version_no` from a control file. It follows the 8 bytes of the identifier and the 4 of
/// `pg_control_version` in every major (pg_control.h). `pg_controldata` would not do, because it knows only
/// one name of the file.
fn catalog_version(control: &Path) -> Result<u32> {
    let bytes =
        std::fs::read(control).with_context(|| format!("could not access \"{}\"", control.display()))?;
    let field = bytes.get(12..16).and_then(|field| field.try_into().ok());
    field.map(u32::from_ne_bytes).ok_or_else(|| {
        StepError::new(
            Code::RelinkFilesMismatch,
            format!("control file \"{}\" is too short", control.display()),
        )
    })
}
