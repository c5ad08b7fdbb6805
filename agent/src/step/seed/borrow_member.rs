//! Takes a standby out of the old Patroni cluster, and renames its data directory to that of the seed. The later steps
//! adopt it without a base backup.

use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_host::patroni::{Daemon, check_has_leader};
use pgleap_host::pg::ctl::{self, StopMode};
use pgleap_host::pg::marker::{self, Marker};
use pgleap_host::pg::{data_dir, paths, settings, standby};
use pgleap_host::upgrade::config_copy;
use pgleap_postgres::LocalHost;
use pgleap_proto::step::{BorrowMember, Output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use serde::{Deserialize, Serialize};

use crate::step::{Probe, Step, verify_by_probe};

/// See [`BorrowMember`].
pub struct BorrowMemberStep(pub BorrowMember);

const AUTO_CONF: &str = "postgresql.auto.conf";
/// The file in the data directory that has the [`Original`].
const ORIGINAL: &str = "pgleap.borrowed";
/// The name of the copy of a configuration that is outside the data directory.
const CONFIGURATION: &str = "borrowed";

/// What the undo needs to return the directory.
#[derive(Serialize, Deserialize)]
struct Original {
    auto_conf: String,
    /// With a later timeline, the data has diverged from the old cluster.
    history: Option<PathBuf>,
}

fn latest_history(data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let files = data_dir::entries(&LocalHost::wal_dir_in(data_dir))?;
    Ok(files
        .iter()
        .filter(|file| file.extension().is_some_and(|it| it == "history"))
        .filter_map(|file| file.file_name())
        .max()
        .map(PathBuf::from))
}

#[async_trait]
impl Step for BorrowMemberStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        let daemon = Daemon::of_request(cx, &self.0.member)?;
        if marker::made_by_operation(cx, cx.confine(&node.data_dir)?)? {
            return Ok(Probe::Done(Output::default()));
        }
        if !daemon.has_left() {
            if !data_dir::is_empty(node)? {
                return Err(StepError::new(
                    Code::CloneDirectoryNotEmpty,
                    format!("directory \"{}\" is not empty", node.data_dir),
                ));
            }
            daemon.check_removable(&cx.config)?;
            daemon.check_dispensable(&cx.config).await?;
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (member, node) = (required(&self.0.member, "member")?, required(&self.0.node, "node")?);
        let daemon = Daemon::of_request(cx, &self.0.member)?;
        let (from, to) = (Path::new(&member.data_dir), Path::new(&node.data_dir));
        let context = || format!("could not move \"{}\" to \"{}\"", member.data_dir, node.data_dir);
        if !daemon.has_left() {
            standby::catch_up_with(cx, member, required(&self.0.upstream, "upstream")?).await?;
            config_copy::put_if_outside(member, CONFIGURATION).await?;
            check_has_leader(&cx.config, &self.0.old_members).await?;
            daemon.check_dispensable(&cx.config).await?;
        }
        daemon.leave(cx).await?;
        if !to.join(ORIGINAL).exists() {
            let auto_conf = std::fs::read_to_string(from.join(AUTO_CONF)).with_context(context)?;
            marker::write_file(
                &from.join(ORIGINAL),
                &Original { auto_conf, history: latest_history(from).with_context(context)? },
            )?;
            durable::private_directory(to).with_context(context)?;
            durable::rename(from, to).with_context(context)?;
        }
        config_copy::install(node, CONFIGURATION)?;
        config_copy::remove(node, None)?;
        standby::write_identity(node)?;
        paths::correct(node, from).await?;
        settings::check_data_directory(node).await?;
        marker::write(to, &Marker::of(cx))
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let (member, node) = (required(&self.0.member, "member")?, required(&self.0.node, "node")?);
        let daemon = Daemon::of_request(cx, &self.0.member)?;
        let (home, seed) = (Path::new(&member.data_dir), cx.confine(&node.data_dir)?);
        let context = || format!("could not return \"{}\" to \"{}\"", node.data_dir, member.data_dir);
        if data_dir::is_being_removed(node) {
            data_dir::remove(&cx.config, node, Evidence::Command).await?;
        }
        if let Some(original) = marker::read_file::<Original>(&seed.join(ORIGINAL))? {
            ctl::manager(node).stop(StopMode::Fast).await?;
            if standby::is_configured(seed)
                && seed.join("global/pg_control").exists()
                && latest_history(seed).with_context(context)? == original.history
            {
                durable::rewrite(&seed.join(AUTO_CONF), original.auto_conf.as_bytes())
                    .with_context(context)?;
                durable::remove(&seed.join(marker::FILE)).with_context(context)?;
                durable::rename(seed, home).with_context(context)?;
            } else {
                check_has_leader(&cx.config, &self.0.old_members).await?;
                data_dir::remove(&cx.config, node, Evidence::Command).await?;
            }
        }
        if home.join(ORIGINAL).exists() {
            durable::remove(&home.join(ORIGINAL)).with_context(context)?;
        }
        config_copy::remove(member, Some(CONFIGURATION))?;
        daemon.join(cx).await
    }
}
