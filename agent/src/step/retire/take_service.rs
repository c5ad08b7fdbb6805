//! Moves a new member to the service, file and scope of the old Patroni.

use async_trait::async_trait;
use pgleap_host::patroni::{Daemon, Takeover};
use pgleap_proto::step::{Output, TakePort};
use pgleap_system::context::Context;
use pgleap_system::error::Result;

use crate::step::{Probe, Step};

/// See [`TakePort`].
pub struct TakeServiceStep(pub TakePort);

#[async_trait]
impl Step for TakeServiceStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (old, new) = (&Daemon::of_request(cx, &self.0.old)?, &Daemon::of_request(cx, &self.0.node)?);
        Takeover { cx, old, new, members: &self.0.old_members }.run().await
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        // `act` ends only when the member responds in the old scope.
        Ok(Output::default())
    }

    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}
