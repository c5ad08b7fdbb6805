//! Has the provider do a task. Its program makes one call at a time and decides from the present state of the resources,
//! so an attempt after a crash is like any other.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::provider;
use pgleap_postgres::sql;
use pgleap_proto::snapshot::provider_reply::Outcome;
use pgleap_proto::snapshot::{Pending, ProviderRequest, Task, Verb};
use pgleap_proto::step::{Output, ProviderTask};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, required};
use pgleap_system::wait::Wait;
use tokio::time::sleep;

use crate::step::{Probe, Step};

/// The delay between two requests doubles while nothing changes.
const FIRST_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(15);
/// How long the endpoint of an available instance may take to resolve and to accept connections.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(600);
const ENDPOINT_DELAY: Duration = Duration::from_secs(1);

/// See [`ProviderTask`].
pub struct ProviderStep(pub ProviderTask);

impl ProviderStep {
    /// `None`: the task is done.
    async fn ask(&self, cx: &Context, verb: Verb, memo: &str) -> Result<Option<Pending>> {
        let request = ProviderRequest {
            verb: verb.into(),
            task: self.0.task,
            instances: self.0.instances.clone(),
            operation: cx.operation.clone(),
            prefix: self.0.tag.clone(),
            memo: memo.to_owned(),
        };
        let reply = provider::call(&request).await?;
        reply.log.into_iter().for_each(|line| cx.report.log(provider::PROGRAM, line));
        match reply.outcome {
            Some(Outcome::Done(_)) => Ok(None),
            Some(Outcome::Pending(pending)) => Ok(Some(pending)),
            Some(Outcome::Failed(diagnostic)) => Err(diagnostic.into()),
            Some(Outcome::Discovered(_) | Outcome::Facts(_)) | None => Err(StepError::new(
                Code::ProviderUnavailable,
                format!("{} gave an unexpected reply", provider::PROGRAM),
            )),
        }
    }

    /// A snapshot or an upgrade can take hours, so there is no time limit.
    async fn repeat(&self, cx: &Context, verb: Verb) -> Result<()> {
        let (mut last, mut delay) = (Pending::default(), FIRST_DELAY);
        while let Some(pending) = self.ask(cx, verb, &last.memo).await? {
            let (done, total) = pending.percent.map_or((0, 0), |percent| (percent.into(), 100));
            cx.report.progress(done, total, if total > 0 { "percent" } else { "" }, &pending.message);
            let has_changed = pending.has_acted || pending.message != last.message;
            delay = if has_changed { FIRST_DELAY } else { (delay * 2).min(MAX_DELAY) };
            last = pending;
            sleep(delay).await;
        }
        Ok(())
    }

    /// Fails unless the server itself shows the result of a restore or an upgrade.
    async fn check_server(&self) -> Result<()> {
        let (node, instances) = (required(&self.0.node, "node")?, required(&self.0.instances, "instances")?);
        let expected = match self.0.task() {
            Task::Restore => instances.old_major,
            Task::Upgrade => instances.new_major,
            _ => return Ok(()),
        };
        let found = sql::connect_any(node).await?.version().0;
        if found == expected {
            return Ok(());
        }
        let message = format!("node {} runs PostgreSQL {found} instead of {expected}", node.name);
        Err(StepError::new(Code::ProviderUpgradeFailed, message)
            .with_hint("Check the instance's events at the provider, then retry."))
    }
}

#[async_trait]
impl Step for ProviderStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let is_done = self.ask(cx, Verb::Probe, "").await?.is_none() && self.check_server().await.is_ok();
        Ok(if is_done { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        self.repeat(cx, Verb::Act).await
    }

    /// The provider has reported the task as done, from the state of its resources.
    async fn verify(&self, cx: &Context) -> Result<Output> {
        let wait = Wait::of(ENDPOINT_TIMEOUT);
        while let Err(error) = self.check_server().await {
            // Class 28 is a refused login.
            if wait.is_over() || error.sqlstate.starts_with("28") {
                return Err(error);
            }
            cx.report.delayed(0, 0, "", error);
            sleep(ENDPOINT_DELAY).await;
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        self.repeat(cx, if cx.finishing { Verb::Release } else { Verb::Undo }).await
    }
}
