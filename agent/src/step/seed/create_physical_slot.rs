//! Creates a physical slot on the upstream of a new standby. The upstream then keeps WAL for the standby from
//! before the clone, and while the standby is stopped. Works on a primary and on a standby.
//!
//! Puts what a base backup would leave out within its reach, too: a configuration outside the data directory.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::node::Node;
use pgleap_proto::step::{CreatePhysicalSlot, Output};

use crate::context::Context;
use crate::error::{Code, Result, StepError, WithContext};
use crate::pg::ctl::{self, ServerState};
use crate::pg::slots::{self, Slot};
use crate::pg::sql::{self, Session};
use crate::step::{Probe, Step};
use crate::upgrade::config_copy;
use crate::wait::Wait;
use crate::wal_guard::{self, OwnSlot};

/// How many seconds later than checkpoint_timeout the leader's next checkpoint may be replayed.
const SPREAD: u64 = 60;

/// See [`CreatePhysicalSlot`].
pub struct CreatePhysicalSlotStep(pub CreatePhysicalSlot);

impl CreatePhysicalSlotStep {
    fn node(&self) -> Result<&Node> {
        crate::error::required(&self.0.node, "node")
    }

    async fn found(&self) -> Result<Option<Slot>> {
        let node = self.node()?;
        let found = slots::find(&sql::connect_any(node).await?, &self.0.slot).await?;
        match found {
            Some(slot) if slot.logical || slot.temporary => Err(StepError::new(
                Code::DuplicateObject,
                format!(
                    "node {} has another replication slot named {} already ({}); if nobody needs it, drop it, then retry; else cancel, give \
                 the new node another name in the fleet file, start again",
                    node.name,
                    self.0.slot,
                    if slot.logical { "a logical one" } else { "a temporary one" },
                ),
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
            slots::drop(&session, name).await?;
        }
        wal_guard::forget(cx, node, &own)
    }

    async fn copy_configuration(&self, cx: &Context, session: &Session) -> Result<()> {
        let (node, slot) = (self.node()?, &self.0.slot);
        if let Some(outside) = config_copy::outside(session).await? {
            cx.confine(&node.data_dir)?;
            config_copy::put(node, session, &outside, slot).await?;
            let told = format!(
                "the standby receives a copy of the configuration, which node {} keeps elsewhere",
                node.name
            );
            cx.report.log("pgleap", told);
        }
        Ok(())
    }
}

/// pg_upgrade writes WAL without full pages. Until a standby has replayed a checkpoint made since, it refuses a base
/// backup (xlog.c, `do_pg_backup_start`). With full_page_writes off it always does, and `check` says so.
async fn wait_for_full_pages(cx: &Context, node: &Node, session: &Session) -> Result<()> {
    let doing = || format!("looking at the last checkpoint of node {}", node.name);
    let sql = "SELECT NOT pg_is_in_recovery() OR current_setting('full_page_writes') = 'off' \
                 OR (SELECT full_page_writes FROM pg_control_checkpoint()), \
               (SELECT setting::int FROM pg_settings WHERE name = 'checkpoint_timeout')";
    let waits = format!(
        "node {} can be copied after the next checkpoint of its leader, which was upgraded a moment ago; CHECKPOINT there hastens it",
        node.name
    );
    let mut wait: Option<Wait> = None;
    loop {
        let row = session.query_one(sql, &[]).await.with_context(doing)?;
        if row.get(0) {
            return Ok(());
        }
        let wait = wait.get_or_insert_with(|| {
            cx.report.progress(0, 0, "", waits.as_str());
            Wait::of(Duration::from_secs(u64::from(row.get::<_, i32>(1).unsigned_abs()) + SPREAD))
        });
        // On a standby this only takes over the last checkpoint that it has replayed.
        session.batch_execute("CHECKPOINT").await.with_context(doing)?;
        if !wait.again().await {
            // Who adopts a standby needs no copy, and who needs one is told by the server.
            cx.report.log("pgleap", waits);
            return Ok(());
        }
    }
}

#[async_trait]
impl Step for CreatePhysicalSlotStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let found = self.found().await?;
        if found.as_ref().is_some_and(|slot| !slot.is_lost()) {
            let whole = self.has_configuration(&sql::connect_any(self.node()?).await?).await?;
            return Ok(if whole { Probe::Done(Output::default()) } else { Probe::Ready });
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
        if let Some(slot) = self.found().await? {
            if !slot.is_lost() {
                return Ok(());
            }
            // The slot keeps no WAL: an earlier run was cut off before it reserved any, or the server has
            // invalidated the slot since.
            cx.report.log("pgleap", format!("slot {name} keeps no WAL: made anew"));
            slots::drop(&session, name).await?;
        }
        // A slot that was there before the step is not recorded: it may be somebody else's, who needs it.
        wal_guard::remember(cx, node, &[OwnSlot::physical(name)])?;
        // Reserves WAL at once, so nothing is lost even if the standby first connects much later.
        let sql = "SELECT lsn::text FROM pg_create_physical_replication_slot($1, true)";
        let row = session.query_one(sql, &[name]).await;
        let row = row.with_context(|| format!("creating replication slot {name} on node {}", node.name))?;
        cx.report.log("pgleap", format!("slot {name} keeps WAL from {}", row.get::<_, &str>(0)));
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        match self.found().await? {
            Some(slot) if !slot.is_lost() => Ok(Output::default()),
            found => Err(StepError::new(
                Code::PhysicalSlotDropped,
                format!(
                    "replication slot {} of node {} {}, then retry",
                    self.0.slot,
                    self.node()?.name,
                    match found {
                        Some(slot) => format!(
                            "has lost its WAL already (wal_status {}): raise max_slot_wal_keep_size there",
                            slot.wal_status
                        ),
                        None => "is gone again: end what drops it".to_owned(),
                    }
                ),
            )),
        }
    }

    /// The slot goes first: it keeps WAL, and the copy only takes room.
    async fn undo(&self, cx: &Context) -> Result<()> {
        self.drop_slot(cx).await?;
        config_copy::remove(self.node()?, Some(&self.0.slot))
    }
}
