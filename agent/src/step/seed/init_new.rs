//! InitNew: runs `initdb` of the new major with options derived from the seed, and translates the seed's
//! configuration.
//!
//! The step does not start the new server. Its undo removes only what the step created.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::pg::control;
use pgleap_host::upgrade::facts::{self, SeedFacts};
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::{config_file, configure, initdb, new_dir};
use pgleap_proto::node::Node;
use pgleap_proto::step::{InitNew, Output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::{Probe, Step};

/// See [`InitNew`].
pub struct InitNewStep(pub InitNew);

#[async_trait]
impl Step for InitNewStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let (seed, node) = (required(&self.0.seed, "seed")?, required(&self.0.node, "node")?);
        new_dir::check(cx, seed, node)?;
        let marker = Marker::read(Path::new(&node.data_dir))?;
        Ok(match marker.and_then(|marker| marker.stage) {
            // If the Upgrade step was interrupted while it repeated `initdb`, that step finishes it.
            Some(Stage::Initdb) | None => Probe::Ready,
            Some(_) => Probe::Done(Output::default()),
        })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (seed, node) = (required(&self.0.seed, "seed")?, required(&self.0.node, "node")?);
        let facts = facts::read(seed).await?;
        check_install_user(seed, node, &facts)?;
        let mut marker = new_dir::claim(cx, node, initdb::options(&facts.origin, node.major))?;
        let staging = new_dir::initdb(cx, node, &marker).await;
        let staging =
            staging.map_err(|error| crate::step::with_program_code(error, Code::SettingRejected))?;
        configure::write(cx, seed, node, &facts, &staging).await?;
        new_dir::finish(node, &mut marker)
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let (seed, node) = (required(&self.0.seed, "seed")?, required(&self.0.node, "node")?);
        let data_dir = cx.confine(&node.data_dir)?;
        let marker = Marker::own(data_dir, &cx.operation)?;
        let new = control::read(node, data_dir).await?;
        let old = control::read(seed, Path::new(&seed.data_dir)).await?;
        let checksums = |version: u32| if version == 0 { "disabled" } else { "enabled" };
        if marker.stage != Some(Stage::Initialised) || new.state != "shut down" {
            return Err(StepError::new(
                Code::NotFreshCluster,
                format!("\"{}\" is not a freshly initialized cluster", node.data_dir),
            )
            .with_detail(format!(
                "Its cluster state is \"{}\", and its stage is {:?}.",
                new.state, marker.stage
            )));
        }
        if (old.data_checksum_version == 0) != (new.data_checksum_version == 0)
            || old.wal_segment_size != new.wal_segment_size
        {
            return Err(StepError::new(
                Code::NotFreshCluster,
                "the new cluster differs from the old cluster in data checksums or WAL segment \
                     size",
            )
            .with_detail(format!(
                "\"{}\" has checksums {} and WAL segments of {} bytes. \"{}\" has checksums {} \
                     and WAL segments of {} bytes.",
                node.data_dir,
                checksums(new.data_checksum_version),
                new.wal_segment_size,
                seed.data_dir,
                checksums(old.data_checksum_version),
                old.wal_segment_size
            )));
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        config_file::remove(cx, node)?;
        new_dir::remove(cx, node).await
    }
}

/// `pg_upgrade` refuses every role but the one that `initdb` created (check.c, check_is_install_user).
fn check_install_user(seed: &Node, node: &Node, facts: &SeedFacts) -> Result<()> {
    let user = &facts.origin.install_user;
    if [seed, node].iter().all(|node| node.superuser == *user) {
        return Ok(());
    }
    Err(StepError::new(
        Code::LinkModeImpossible,
        format!("pg_upgrade must run as role \"{user}\", the bootstrap superuser of the old cluster"),
    )
    .with_detail(format!("The fleet file sets superuser = \"{}\" for node {}.", node.superuser, node.name))
    .with_hint(format!(
        "Cancel the operation, set superuser to \"{user}\", and apply the fleet file. Allow the \
             agent to connect as that role over the Unix-domain socket, then start a new operation."
    )))
}
