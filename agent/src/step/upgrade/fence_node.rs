//! Fences the new primary, from before its first start until it accepts writes. See [`pgleap_host::fence`].
//! After a failover the step runs again on the promoted node, which the agent may be fencing at the same time.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::fence::early_guard::{self, Role};
use pgleap_host::fence::{self, Fence};
use pgleap_proto::node::Node;
use pgleap_proto::step::{FenceNode, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::{Probe, Step};

/// How long clients may take to leave a running server.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`FenceNode`].
pub struct FenceNodeStep(pub FenceNode);

impl FenceNodeStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    async fn fence(&self, cx: &Context) -> Result<Fence> {
        let node = self.node()?;
        if !node.is_remote() {
            cx.confine(&node.data_dir)?;
        }
        fence::prepare(&cx.config, node, &self.0.operation, std::slice::from_ref(&self.0.login)).await
    }
}

#[async_trait]
impl Step for FenceNodeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let fence = self.fence(cx).await?;
        let fenced =
            fence.is_put()? && !fence.lacks_persistent_guard()? && fence::is_fenced(self.node()?).await?;
        Ok(if fenced { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let _held = fence::hold(node).await;
        let fence = self.fence(cx).await?;
        let logins = std::slice::from_ref(&self.0.login);
        early_guard::start(&cx.config.state_dir, &cx.operation, node, Role::Primary, logins)?;
        let applied = fence.ensure(DISCONNECT_TIMEOUT).await?;
        // Patroni starts in a later step and overwrites the file, possibly after a restart of this agent.
        fence.persist_guard()?;
        for note in applied.notes {
            cx.report.log("pgleap", note);
        }
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = self.node()?;
        let _held = fence::hold(node).await;
        if self.fence(cx).await?.lacks_persistent_guard()? {
            return Err(StepError::new(
                Code::FenceIneffective,
                format!("the guard record for the fence of node {} is missing on disk", node.name),
            )
            .with_hint("Retry the operation."));
        }
        let state = fence::state(node).await?;
        if state.is_fenced() && state.operation() == Some(self.0.operation.as_str()) {
            return Ok(Output::default());
        }
        Err(StepError::new(Code::FenceOverwritten, format!("node {} is {}", node.name, state.describe()))
            .with_detail("Another process overwrites the client authentication file or has restored it.")
            .with_hint("Stop that process, then retry."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        early_guard::stop(&cx.config.state_dir, &cx.operation, node).await?;
        let _held = fence::hold(node).await;
        // The fence disappeared with the directory. That of a remote node stays until its copies have been dropped.
        if node.is_remote() || !Path::new(&node.data_dir).join("PG_VERSION").exists() {
            return Ok(());
        }
        let file = fence::hba_file(node).await?;
        match file.content()? {
            fence::Content::Fenced { operation, .. } if operation != self.0.operation => {
                cx.report.log(
                    "pgleap",
                    format!(
                        "node {} is fenced by operation {operation}; leaving the fence in place",
                        node.name
                    ),
                );
            }
            _ => {
                for note in fence::lift(node, &self.0.operation).await? {
                    cx.report.log("pgleap", note);
                }
            }
        }
        Ok(())
    }
}
