//! Enables data checksums on a new node. Every node does so itself, while all of them are stopped at the same
//! checkpoint.

use async_trait::async_trait;
use pgleap_host::pg::checksums;
use pgleap_proto::step::{EnableChecksums, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Result, required};

use crate::step::{Probe, Step, verify_by_probe};

/// See [`EnableChecksums`].
pub struct EnableChecksumsStep(pub EnableChecksums);

#[async_trait]
impl Step for EnableChecksumsStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        cx.confine(&node.data_dir)?;
        let is_done = self.0.is_replaced || checksums::are_enabled(node).await?;
        Ok(if is_done { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        checksums::enable(cx, required(&self.0.node, "node")?).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        cx.jobs.stop(checksums::JOB).await
    }
}
