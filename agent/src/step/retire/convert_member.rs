//! Replaces a member of the old cluster with a standby of the new one. Its files cannot be upgraded, because it has
//! replayed WAL past the conversion. So they are removed, and the new cluster's Patroni clones its leader.

use async_trait::async_trait;
use pgleap_host::patroni::{Daemon, check_config_dir, check_has_leader};
use pgleap_host::pg::data_dir;
use pgleap_host::state::records;
use pgleap_host::upgrade::config_file;
use pgleap_proto::step::{ConvertMember, Output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, required};

use crate::step::route::keep_traffic::KeepTrafficStep;
use crate::step::{Probe, Step, verify_by_probe};

/// See [`ConvertMember`].
pub struct ConvertMemberStep(pub ConvertMember);

#[async_trait]
impl Step for ConvertMemberStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let (member, node) = (required(&self.0.member, "member")?, required(&self.0.node, "node")?);
        let (old, new) = (Daemon::of_request(cx, &self.0.member)?, Daemon::of_request(cx, &self.0.node)?);
        if old.has_left() {
            let is_done = data_dir::is_empty(member)? && new.has_joined().await;
            return Ok(if is_done { Probe::Done(Output::default()) } else { Probe::Ready });
        }
        if !data_dir::is_empty(node)? {
            return Err(StepError::new(
                Code::CloneDirectoryNotEmpty,
                format!("directory \"{}\" is not empty", node.data_dir),
            ));
        }
        old.check_removable(&cx.config)?;
        new.check_file()?;
        if !cx.finishing {
            old.check_dispensable(&cx.config).await?;
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (member, node) = (required(&self.0.member, "member")?, required(&self.0.node, "node")?);
        let (old, new) = (Daemon::of_request(cx, &self.0.member)?, Daemon::of_request(cx, &self.0.node)?);
        check_has_leader(&cx.config, &self.0.new_members).await?;
        if !old.has_left() && check_config_dir(node).is_err() && cx.confine(&node.config_file).is_ok() {
            config_file::copy_rules(cx, member, node).await?;
        }
        check_config_dir(node)?;
        self.stop_monitor(cx).await?;
        if self.0.pauses_old {
            old.stop_without_failover(&cx.config, &self.0.old_members).await?;
        }
        old.leave(cx).await?;
        data_dir::remove(&cx.config, member, Evidence::Command).await?;
        super::remove_old::remove_fence(cx, member)?;
        new.join(cx).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let (member, node) = (required(&self.0.member, "member")?, required(&self.0.node, "node")?);
        let (old, new) = (Daemon::of_request(cx, &self.0.member)?, Daemon::of_request(cx, &self.0.node)?);
        self.stop_monitor(cx).await?;
        if old.has_left() {
            check_has_leader(&cx.config, &self.0.old_members).await?;
            new.shut_down(cx).await?;
            data_dir::remove(&cx.config, node, Evidence::Command).await?;
            if data_dir::is_being_removed(member) {
                data_dir::remove(&cx.config, member, Evidence::Command).await?;
            }
        }
        config_file::remove(cx, node)?;
        old.join(cx).await
    }
}

impl ConvertMemberStep {
    /// Undoes the member's step `keep_traffic`, which the plan no longer has.
    async fn stop_monitor(&self, cx: &Context) -> Result<()> {
        match records::load(&cx.config.state_dir, &cx.operation, &required(&self.0.member, "member")?.name)? {
            Some(monitor) => KeepTrafficStep(monitor).undo(cx).await,
            None => Ok(()),
        }
    }
}
