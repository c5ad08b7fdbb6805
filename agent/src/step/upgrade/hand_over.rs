//! HandOver: starts the new primary's own Patroni, while the server is fenced and no client depends on it
//! yet.
//!
//! Patroni adopts the running server as its leader, without a new timeline. If the server has stopped
//! meanwhile, Patroni starts and promotes it. Patroni may write its own rules for clients over the fence; the
//! agent then puts the fence back. At the end this step checks again that the fence is in effect.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::fence;
use pgleap_host::patroni::{Daemon, MemberView, Role};
use pgleap_host::upgrade::durability;
use pgleap_proto::step::{HandOver, Output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::wait::Wait;

use crate::step::{Probe, Step};

/// How long it may take until a fence that Patroni has written over is in effect again.
const REFENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`HandOver`].
pub struct HandOverStep(pub HandOver);

#[async_trait]
impl Role for HandOverStep {
    async fn is_assumed(&self, MemberView { member, config }: &MemberView) -> Result<bool> {
        Ok(member.role == "leader" && member.state == "running" && *config)
    }
}

#[async_trait]
impl Step for HandOverStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let managed = Daemon::of_request(cx, &self.0.node)?.has_it_already(self).await?
            && durability::is_applied(cx, required(&self.0.node, "node")?, self.0.durability.as_ref())
                .await?;
        Ok(if managed { Probe::Done(self.verify(cx).await?) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        Daemon::of_request(cx, &self.0.node)?.take_over(cx, self).await?;
        durability::apply(cx, required(&self.0.node, "node")?, self.0.durability.as_ref()).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = required(&self.0.node, "node")?;
        let wait = Wait::of(REFENCE_TIMEOUT);
        let state = loop {
            let state = fence::with_both_locks(node, &cx.operation).await?;
            if state.is_fenced() {
                return Ok(Output::default());
            }
            if !wait.again().await {
                break state;
            }
        };
        // Stops Patroni, and its server with it, before a client writes something that the old cluster would
        // never receive.
        let daemon = Daemon::of_request(cx, &self.0.node)?;
        daemon.stop(cx).await?;
        Err(StepError::new(
            Code::FenceLostInTakeover,
            format!("node {} was not fenced after Patroni took it over", node.name),
        )
        .with_detail(format!("The node was {}. Patroni has been stopped again.", state.describe()))
        .with_hint(format!(
            "Find in the agent's log what writes the client authentication file, and stop it. \
                 Remove the keys of cluster {} from the DCS with \"{}\", cancel the operation, and \
                 start a new one.",
            daemon.scope(),
            daemon.removal()
        )))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let daemon = Daemon::of_request(cx, &self.0.node)?;
        daemon.stop(cx).await?;
        // The REST API has no call for this.
        let (scope, command) = (daemon.scope(), daemon.removal());
        let line = Code::DcsKeysRemain.annotate(format!(
            "the keys of cluster {scope} remain in the DCS; before reusing the name, run \
                 \"{command}\""
        ));
        cx.report.log("pgleap", line);
        Ok(())
    }
}
