//! Waits until the subscriber has applied everything that the publisher had at a given position.
//!
//! It compares with the slot's confirmed position on the publisher, because the subscriber confirms only what
//! it has committed and flushed. The origin's `remote_lsn` on the subscriber would not do: it stops at the last
//! transaction with published changes, and never reaches a target in an idle database. The target is an insert
//! position, and may be beyond everything that will be confirmed, since it skips page headers. So the agent
//! writes a tiny message, and the slot then moves past the target.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::units::bytes;
use pgleap_proto::Lsn;
use pgleap_proto::agent::SlotPosition;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::report::Reporter;
use pgleap_system::wait::Wait;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::side::Side;

/// Waits for one database's subscription.
#[async_trait]
pub trait Applied: Send + Sync {
    /// Returns when the subscriber has applied everything before `lsn` of the publisher.
    async fn reached(&self, database: &str, lsn: Lsn) -> Result<()>;
}

/// Time between two messages.
const NUDGE_INTERVAL: Duration = Duration::from_secs(2);
/// A slot that does not advance for this long, and is inactive at some point, counts as stalled. An
/// apply worker that fails on a row restarts every 5 seconds, so its slot is seen both with and without a
/// reader. While something always reads the slot, a large transaction may take any time.
const STALL_INTERVAL: Duration = Duration::from_secs(20);
/// The wait ends with an error after this many stalls without progress, even if they are not consecutive: a worker may
/// run for long before each failure. One lost connection during a large transaction is not a failure.
const MAX_STALLS: u32 = 3;

/// Waits by the publisher's slots.
pub struct SlotWait {
    publisher: Arc<Side>,
    /// database -> (slot, last confirmed position). Only one task polls at a time, and the others use its
    /// result.
    slots: BTreeMap<String, (String, Mutex<Lsn>)>,
    /// Shows a wait that takes long.
    pub report: Reporter,
}

impl SlotWait {
    /// For these pairs of (database, slot).
    pub fn new(publisher: Arc<Side>, slots: impl IntoIterator<Item = (String, String)>) -> SlotWait {
        let slots =
            slots.into_iter().map(|(database, slot)| (database, (slot, Mutex::new(Lsn::INVALID)))).collect();
        SlotWait { publisher, slots, report: Reporter::default() }
    }
}

#[async_trait]
impl Applied for SlotWait {
    async fn reached(&self, database: &str, lsn: Lsn) -> Result<()> {
        let (slot, confirmed) = self
            .slots
            .get(database)
            .ok_or_else(|| StepError::unspecified(format!("no slot is known for database \"{database}\"")))?;
        let mut confirmed = confirmed.lock().await;
        let mut stall_timer = Wait::of(STALL_INTERVAL);
        let (mut was_inactive, mut stalls) = (false, 0);
        let mut nudged: Option<Instant> = None;
        while *confirmed < lsn {
            let nudge = nudged.is_none_or(|at| at.elapsed() >= NUDGE_INTERVAL);
            let reply = self.publisher.slot_positions(vec![slot.clone()], nudge).await?;
            if nudge && nudged.replace(Instant::now()).is_some() {
                let left = bytes(lsn.since(*confirmed));
                self.report.waiting(format!("{database}: waiting for the subscriber to apply {left} of WAL"));
            }
            let position =
                usable(reply.slots.into_iter().find(|p| p.slot == *slot), slot, &self.publisher.node.name)?;
            let now = Lsn(position.confirmed_lsn);
            if now > *confirmed {
                (*confirmed, was_inactive, stalls) = (now, false, 0);
                stall_timer.restart();
            }
            if now >= lsn {
                break;
            }
            was_inactive |= !position.active;
            if stall_timer.again().await {
                continue;
            }
            stalls += u32::from(was_inactive);
            stall_timer.restart();
            was_inactive = false;
            if stalls == MAX_STALLS {
                return Err(StepError::new(
                    Code::ValidationStalled,
                    format!(
                        "the subscription of database \"{database}\" has made no progress for {} s: slot \"{slot}\" on \
                         node {} is at {now} and must reach {lsn}",
                        MAX_STALLS * STALL_INTERVAL.as_secs() as u32,
                        self.publisher.node.name
                    ),
                )
                .with_detail("Its apply worker keeps failing or losing its connection, or it is disabled.")
                .with_hint("Fix the replication problem that \"pgleap status\" shows, and retry."));
            }
        }
        Ok(())
    }
}

fn usable(position: Option<SlotPosition>, slot: &str, node: &str) -> Result<SlotPosition> {
    const NOT_REPLICATED: &str = "Changes cannot reach the subscriber.";
    const RESTART_HINT: &str = "Cancel the operation and start a new one.";
    match position {
        None => Err(StepError::new(
            Code::ReplicationObjectMissing,
            format!("replication slot \"{slot}\" does not exist on node {node}"),
        )
        .with_detail(NOT_REPLICATED)
        .with_hint(RESTART_HINT)),
        Some(position) if position.wal_status == "lost" => Err(StepError::new(
            Code::ReplicationObjectMissing,
            format!(
                "replication slot \"{slot}\" on node {node} has lost required WAL (max_slot_wal_keep_size)"
            ),
        )
        .with_detail(NOT_REPLICATED)
        .with_hint(RESTART_HINT)),
        Some(position) => Ok(position),
    }
}

/// For clusters that do not change, so that there is nothing to wait for.
pub struct NoWait;

#[async_trait]
impl Applied for NoWait {
    async fn reached(&self, _: &str, _: Lsn) -> Result<()> {
        Ok(())
    }
}
