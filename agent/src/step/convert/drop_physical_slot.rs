//! Drops the slot of a standby that has left its upstream. Otherwise the upstream would retain WAL for it and
//! fill the disk of the old cluster.

use async_trait::async_trait;
use pgleap_host::upgrade::config_copy;
use pgleap_postgres::{slots, sql};
use pgleap_proto::step::{CreatePhysicalSlot, DropPhysicalSlot, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};

use crate::step::seed::create_physical_slot::CreatePhysicalSlotStep;
use crate::step::{Probe, Step};

/// See [`DropPhysicalSlot`].
pub struct DropPhysicalSlotStep(pub DropPhysicalSlot);

impl DropPhysicalSlotStep {
    async fn exists(&self) -> Result<bool> {
        let node = pgleap_system::error::required(&self.0.node, "node")?;
        let slot = slots::find(&sql::connect_any(node).await?, &self.0.slot).await?;
        Ok(slot.is_some() || config_copy::is_there(node, &self.0.slot))
    }
}

#[async_trait]
impl Step for DropPhysicalSlotStep {
    async fn probe(&self, _cx: &Context) -> Result<Probe> {
        Ok(if self.exists().await? { Probe::Ready } else { Probe::Done(Output::default()) })
    }

    /// Does the same as the undo of the slot's creation.
    async fn act(&self, cx: &Context) -> Result<()> {
        let created = CreatePhysicalSlot { node: self.0.node.clone(), slot: self.0.slot.clone() };
        CreatePhysicalSlotStep(created).undo(cx).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        if self.exists().await? {
            return Err(StepError::new(
                Code::SlotNotDropped,
                format!("could not drop replication slot \"{}\"", self.0.slot),
            )
            .with_detail("The slot retains WAL until it is dropped.")
            .with_hint(format!(
                "Drop it manually with SELECT pg_drop_replication_slot('{}').",
                self.0.slot
            )));
        }
        Ok(Output::default())
    }

    /// Does nothing: the standby that needed the slot is gone.
    async fn undo(&self, _cx: &Context) -> Result<()> {
        Ok(())
    }
}
