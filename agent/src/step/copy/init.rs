//! Runs `initdb` with the operator's choices, and takes over the old primary's transaction ID and configuration.

use async_trait::async_trait;
use pgleap_host::upgrade::marker::Stage;
use pgleap_host::upgrade::{config_file, configure, counters, initdb, new_dir, tablespaces};
use pgleap_proto::step::{LogicalCopy, Output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, WithContext, required};

use super::Request;
use crate::replication::copy::{configuration, remote};
use crate::step::{Probe, Step, verify_by_probe, with_program_code};

pub struct InitCopyStep(pub LogicalCopy);

#[async_trait]
impl Step for InitCopyStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let request = Request::of(cx, &self.0)?;
        new_dir::check_unused(cx, request.node)?;
        request.probe(&[Stage::Initdb])
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        let read = || async {
            let source = request.connect(request.primary).await?;
            Ok((source.reply(source.client().configuration(source.request()).await)?, source))
        };
        let (node, (reply, source)) = (request.node, request.persist(read).await?);
        let files = tempfile::tempdir_in(&cx.config.state_dir)
            .with_context(|| "could not create a temporary directory")?;
        let mut facts = configuration::unpack(&reply, required(&self.0.options, "options")?, files.path())?;
        let mut old = source.node.clone();
        if old.is_remote() {
            remote::configuration::complete(&mut facts, node)?;
            old.data_dir = files.path().display().to_string();
        }
        facts.origin.data_checksums |= self.0.enable_checksums;
        let mut marker = new_dir::claim(cx, node, initdb::options(&facts.origin, node.major))?;
        let staging = new_dir::initdb(cx, node, &marker)
            .await
            .map_err(|error| with_program_code(error, Code::SettingRejected))?;
        let context = || format!("could not set the counters of node {}", node.name);
        counters::set_xid(node, &staging, reply.next_xid).await.with_context(context)?;
        pgleap_common::failpoint::reach("copy.counters-set").await.with_context(context)?;
        configure::write(cx, &old, node, &facts, &staging).await?;
        new_dir::finish(node, &mut marker)
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        if request.probe(&[])? != Probe::Ready {
            request.kill().await?;
            tablespaces::remove_of_major(cx, request.data_dir, request.node.major, Evidence::Command)?;
        }
        config_file::remove(cx, request.node)?;
        new_dir::remove(cx, request.node).await
    }
}
