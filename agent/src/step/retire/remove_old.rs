//! Removes the data of the old node and of the seed, if the new node beside them runs.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::fence::HbaFile;
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::pg::data_dir;
use pgleap_host::upgrade::config_file;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, RemoveOld};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Result, StepError, WithContext, required};

use crate::step::{Probe, Step, verify_by_probe};

/// See [`RemoveOld`].
pub struct RemoveOldStep(pub RemoveOld);

#[async_trait]
impl Step for RemoveOldStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        let mut probe = Probe::Done(Output::default());
        for old in &self.0.old {
            if data_dir::is_empty(old)? {
                continue;
            }
            data_dir::outside(&cx.config, old)?;
            let refusal = |reason: &str| {
                Err(StepError::unspecified(format!("cannot remove \"{}\" because {reason}", old.data_dir))
                    .with_hint("Correct that, then retry."))
            };
            if ctl::state(node).await? == ServerState::Stopped {
                return refusal("the new node on this host is not running");
            }
            if !data_dir::is_being_removed(old)
                && system_identifier(Path::new(&old.data_dir)) != Some(self.0.system_identifier)
            {
                return refusal("it does not belong to the old cluster");
            }
            if let Some(path) = data_dir::shared_path(old, node).with_context(|| "could not resolve links")? {
                return refusal(&format!("the new node would lose \"{}\"", path.display()));
            }
            probe = Probe::Ready;
        }
        Ok(probe)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        for old in &self.0.old {
            config_file::disable_start(cx, old)?;
            data_dir::remove(&cx.config, old, Evidence::Command).await?;
            remove_fence(cx, old)?;
            cx.report.log("pgleap", format!("removed \"{}\"", old.data_dir));
        }
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}

/// Without the data, a fence in a separate configuration directory has nothing to protect.
pub(super) fn remove_fence(cx: &Context, old: &Node) -> Result<()> {
    let rules = Path::new(&old.config_file).with_file_name("pg_hba.conf");
    if cx.config.allows(&rules) && rules.exists() {
        HbaFile::at(&rules.to_string_lossy())?.restore()?;
    }
    Ok(())
}

/// The first field of the control file, which `pg_upgrade --link` has renamed in a seed.
fn system_identifier(data_dir: &Path) -> Option<u64> {
    let control = ["global/pg_control", "global/pg_control.old"]
        .iter()
        .find_map(|file| std::fs::read(data_dir.join(file)).ok())?;
    control.first_chunk().copied().map(u64::from_ne_bytes)
}
