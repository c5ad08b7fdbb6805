//! Creates a physical slot on the upstream of a new standby. The upstream then retains WAL for the standby
//! from before the clone, and while the standby is stopped. Works on a primary and on a standby.
//!
//! If the configuration is outside the data directory, the step copies it there for the base backup.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::slot::SlotName;
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::upgrade::config_copy;
use pgleap_postgres::slots::{self, Slot};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::step::{CreatePhysicalSlot, Output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use crate::replication::wal_guard::{self, OwnSlot};
use crate::step::{Probe, Step};

/// How many seconds later than checkpoint_timeout the primary's next checkpoint may be replayed.
const CHECKPOINT_GRACE_SECONDS: u64 = 60;

/// See [`CreatePhysicalSlot`].
pub struct CreatePhysicalSlotStep(pub CreatePhysicalSlot);

impl CreatePhysicalSlotStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    async fn slot(&self) -> Result<Option<Slot>> {
        let node = self.node()?;
        let found = slots::find(&sql::connect_any(node).await?, &self.0.slot).await?;
        match found {
            Some(slot) if slot.logical || slot.temporary => Err(StepError::new(
                Code::DuplicateObject,
                format!("replication slot \"{}\" already exists on node {}", self.0.slot, node.name),
            )
            .with_detail(format!("It is a {} slot.", if slot.logical { "logical" } else { "temporary" }))
            .with_hint(
                "If the slot is unused, drop it and retry. Otherwise cancel the operation, rename \
                     the new node in the fleet file, and start a new operation.",
            )),
            found => Ok(found),
        }
    }

    /// Whether the standby will find a configuration in what it copies.
    async fn has_configuration(&self, session: &Session) -> Result<bool> {
        Ok(config_copy::is_there(self.node()?, &self.0.slot)
            || config_copy::outside(session).await?.is_none())
    }

    async fn drop_slot(&self, cx: &Context) -> Result<()> {
        let (node, name) = (self.node()?, &self.0.slot);
        let data_dir = Path::new(&node.data_dir);
        let own = [OwnSlot::physical(name)];
        // A slot is a directory (slot.c), so a stopped server without this directory has no slot.
        let stopped = ctl::manager(node).state().await? == ServerState::Stopped;
        if stopped && !data_dir.join("pg_replslot").join(name).exists()
            || crate::step::is_gone(cx, node).await?
        {
            return wal_guard::forget(cx, node, &own);
        }
        let session = sql::connect_any(node).await?;
        if slots::find(&session, name).await?.is_some_and(|slot| !slot.logical) {
            slots::drop(&session, name, Evidence::Scratch).await?;
        }
        wal_guard::forget(cx, node, &own)
    }

    async fn copy_configuration(&self, cx: &Context, session: &Session) -> Result<()> {
        let (node, slot) = (self.node()?, &self.0.slot);
        if let Some(outside) = config_copy::outside(session).await? {
            cx.confine(&node.data_dir)?;
            config_copy::put(node, session, &outside, slot).await?;
            let line = format!(
                "copied the configuration of node {} into its data directory for the base backup",
                node.name
            );
            cx.report.log("pgleap", line);
        }
        Ok(())
    }
}

/// pg_upgrade writes WAL without full page images. A standby refuses a base backup until it has replayed a
/// later checkpoint (xlog.c, `do_pg_backup_start`). With full_page_writes off it always refuses, which
/// `check` reports.
async fn wait_for_full_pages(cx: &Context, node: &Node, session: &Session) -> Result<()> {
    let context = || format!("could not read the last checkpoint of node {}", node.name);
    let sql = "SELECT NOT pg_is_in_recovery() OR current_setting('full_page_writes') = 'off' \
                 OR (SELECT full_page_writes FROM pg_control_checkpoint()), \
               (SELECT setting::int FROM pg_settings WHERE name = 'checkpoint_timeout')";
    let waits = format!(
        "node {} can be cloned after the next checkpoint of its recently upgraded primary; run \
         CHECKPOINT on the primary to shorten the wait",
        node.name
    );
    let mut wait: Option<Wait> = None;
    loop {
        let row = session.query_one(sql, &[]).await.with_context(context)?;
        if row.get(0) {
            return Ok(());
        }
        let wait = wait.get_or_insert_with(|| {
            cx.report.progress(0, 0, "", waits.as_str());
            Wait::of(Duration::from_secs(
                u64::from(row.get::<_, i32>(1).unsigned_abs()) + CHECKPOINT_GRACE_SECONDS,
            ))
        });
        // On a standby this only takes over the last checkpoint that it has replayed.
        session.batch_execute("CHECKPOINT").await.with_context(context)?;
        if !wait.again().await {
            // An adopted standby needs no base backup. Otherwise the server reports the error during the
            // backup.
            cx.report.log("pgleap", waits);
            return Ok(());
        }
    }
}

#[async_trait]
impl Step for CreatePhysicalSlotStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let found = self.slot().await?;
        if found.as_ref().is_some_and(|slot| !slot.is_lost()) {
            let complete = self.has_configuration(&sql::connect_any(self.node()?).await?).await?;
            return Ok(if complete { Probe::Done(Output::default()) } else { Probe::Ready });
        }
        if found.is_none() {
            slots::check_free(&sql::connect_any(self.node()?).await?, 1).await?;
        }
        Ok(wal_guard::holds_back(cx, self.node()?).await.map_or(Probe::Ready, Probe::Blocked))
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (node, name) = (self.node()?, &self.0.slot);
        let session = sql::connect_any(node).await?;
        wait_for_full_pages(cx, node, &session).await?;
        self.copy_configuration(cx, &session).await?;
        if let Some(slot) = self.slot().await? {
            if !slot.is_lost() {
                return Ok(());
            }
            // The slot retains no WAL: an earlier run was interrupted before it reserved any, or the server
            // has invalidated the slot since.
            cx.report
                .log("pgleap", format!("recreating replication slot \"{name}\" because it retains no WAL"));
            slots::drop(&session, name, Evidence::Scratch).await?;
        }
        // A slot that existed before the step is not recorded, because it may belong to another consumer.
        wal_guard::remember(cx, node, &[OwnSlot::physical(name)])?;
        // Reserves WAL at once, so nothing is lost even if the standby first connects much later.
        let row = session.query_one(&SlotName::Physical(name).create(false), &[]).await;
        let row = row
            .with_context(|| format!("could not create replication slot \"{name}\" on node {}", node.name))?;
        cx.report
            .log("pgleap", format!("replication slot \"{name}\" retains WAL from {}", row.get::<_, &str>(0)));
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let (name, node) = (&self.0.slot, &self.node()?.name);
        match self.slot().await? {
            Some(slot) if !slot.is_lost() => Ok(Output::default()),
            Some(slot) => Err(StepError::new(
                Code::PhysicalSlotLostWal,
                format!("replication slot \"{name}\" on node {node} has already lost its WAL"),
            )
            .with_detail(format!("Its wal_status is \"{}\".", slot.wal_status))
            .with_hint("Increase max_slot_wal_keep_size on that node, then retry.")),
            None => Err(StepError::new(
                Code::PhysicalSlotDropped,
                format!("replication slot \"{name}\" on node {node} was dropped after it was created"),
            )
            .with_hint("Stop whatever drops the slot, then retry.")),
        }
    }

    /// Drops the slot first, because it retains WAL. The copy of the configuration is small.
    async fn undo(&self, cx: &Context) -> Result<()> {
        self.drop_slot(cx).await?;
        config_copy::remove(self.node()?, Some(&self.0.slot))
    }
}
