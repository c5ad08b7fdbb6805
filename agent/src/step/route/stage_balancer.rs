//! `stage_balancer`: checks a load balancer and starts to manage its weights, at first with all reads on the
//! cluster that accepts writes.
//!
//! The step changes only the weights of the listed servers, and records the original ones. The undo restores
//! them, except after a `finish`.

use async_trait::async_trait;
use pgleap_host::balancer;
use pgleap_proto::step::{Output, StageBalancer};
use pgleap_proto::traffic::Balancer;
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::{Probe, Step};

/// See [`StageBalancer`].
pub struct StageBalancerStep(pub StageBalancer);

impl StageBalancerStep {
    fn balancer(&self) -> Result<&Balancer> {
        required(&self.0.balancer, "balancer")
    }
}

#[async_trait]
impl Step for StageBalancerStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let staged = balancer::is_staged(&cx.config.state_dir, &cx.operation, self.balancer()?).await?;
        Ok(if staged { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        balancer::stage(
            &cx.config.state_dir,
            &cx.operation,
            self.balancer()?,
            if self.0.on_new { 100 } else { 0 },
        )
        .await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let balancer = self.balancer()?;
        if balancer::is_staged(&cx.config.state_dir, &cx.operation, balancer).await? {
            return Ok(Output::default());
        }
        Err(StepError::new(
            Code::BalancerRecordMissing,
            format!(
                "the record of load balancer {} was removed from \"{}\" after staging",
                balancer.name,
                cx.config.state_dir.display()
            ),
        )
        .with_hint("Retry the operation."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let name = &self.balancer()?.name;
        let (state_dir, stay) = (&cx.config.state_dir, self.0.weights_stay);
        for note in balancer::unstage(state_dir, &cx.operation, name, stay).await? {
            cx.report.log("pgleap", note);
        }
        Ok(())
    }
}
