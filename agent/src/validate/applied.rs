//! Waits until the follower has applied everything that the writer had at a given position.
//!
//! It compares with the slot's confirmed position on the writer, because the subscriber confirms only what
//! it has committed and flushed. The origin's `remote_lsn` on the follower would not do: it stops at the last
//! transaction with published changes, and never reaches a mark in an idle database. The mark is an insert
//! position, and may be beyond everything that will be confirmed, since it skips page headers. So the agent
//! writes a tiny message, and the slot then moves past the mark.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::Lsn;
use pgleap_proto::agent::SlotPosition;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::side::Side;
use crate::error::{Code, Result, StepError};
use crate::wait::Wait;

/// Waits for one database's subscription.
#[async_trait]
pub trait Applied: Send + Sync {
    /// Returns when the follower has applied everything before `lsn` of the writer.
    async fn reached(&self, database: &str, lsn: Lsn) -> Result<()>;
}

/// Time between two messages.
const NUDGE: Duration = Duration::from_secs(2);
/// If a slot stands still for this long, and is seen without a reader meanwhile, that counts as a strike. An
/// apply worker that fails on a row restarts every 5 seconds, so its slot is seen both with and without a
/// reader. While something always reads the slot, a large transaction may take any time.
const STALL_INTERVAL: Duration = Duration::from_secs(60);
/// The wait ends with an error after this many strikes in a row. One lost connection during a large
/// transaction is not a failure.
const MAX_STALLS: u32 = 3;

/// Waits by the writer's slots.
pub struct BySlots {
    writer: Arc<Side>,
    /// database -> (slot, last confirmed position). Only one task asks at a time, and the others use its
    /// answer.
    slots: BTreeMap<String, (String, Mutex<Lsn>)>,
}

impl BySlots {
    /// For these pairs of (database, slot).
    pub fn new(writer: Arc<Side>, slots: impl IntoIterator<Item = (String, String)>) -> BySlots {
        let slots =
            slots.into_iter().map(|(database, slot)| (database, (slot, Mutex::new(Lsn::INVALID)))).collect();
        BySlots { writer, slots }
    }
}

#[async_trait]
impl Applied for BySlots {
    async fn reached(&self, database: &str, lsn: Lsn) -> Result<()> {
        let (slot, confirmed) = self
            .slots
            .get(database)
            .ok_or_else(|| StepError::unspecified(format!("no slot is known for database \"{database}\"")))?;
        let mut confirmed = confirmed.lock().await;
        let mut still = Wait::of(STALL_INTERVAL);
        let (mut unread, mut stalls) = (false, 0);
        let mut nudged: Option<Instant> = None;
        while *confirmed < lsn {
            let nudge = nudged.is_none_or(|at| at.elapsed() >= NUDGE);
            let reply = self.writer.slot_positions(vec![slot.clone()], nudge).await?;
            if nudge {
                nudged = Some(Instant::now());
            }
            let position =
                usable(reply.slots.into_iter().find(|p| p.slot == *slot), slot, &self.writer.node.name)?;
            let now = Lsn(position.confirmed_lsn);
            if now > *confirmed {
                (*confirmed, unread, stalls) = (now, false, 0);
                still.restart();
            }
            if now >= lsn {
                break;
            }
            unread |= !position.active;
            if still.again().await {
                continue;
            }
            stalls = if unread { stalls + 1 } else { 0 };
            still.restart();
            unread = false;
            if stalls == MAX_STALLS {
                return Err(StepError::new(
                    Code::ValidationStalled,
                    format!(
                        "the subscription of database \"{database}\" has made no progress for {} s: slot \"{slot}\" on \
                         node {} is at {now} and must reach {lsn}",
                        MAX_STALLS * STALL_INTERVAL.as_secs() as u32,
                        self.writer.node.name
                    ),
                )
                .with_detail("The slot was seen inactive.")
                .with_hint("Fix the apply worker's error in the subscriber's server log, and retry."));
            }
        }
        Ok(())
    }
}

fn usable(position: Option<SlotPosition>, slot: &str, node: &str) -> Result<SlotPosition> {
    const NOT_REPLICATED: &str = "Changes cannot reach the subscriber.";
    const START_AGAIN: &str = "Cancel the operation and start a new one.";
    match position {
        None => Err(StepError::new(
            Code::ReplicationObjectMissing,
            format!("replication slot \"{slot}\" does not exist on node {node}"),
            )
            .with_detail(NOT_REPLICATED)
            .with_hint(START_AGAIN)),
        Some(position) if position.wal_status == "lost" => Err(StepError::new(
            Code::ReplicationObjectMissing,
            format!("replication slot \"{slot}\" on node {node} has lost required WAL (max_slot_wal_keep_size)"),
            )
            .with_detail(NOT_REPLICATED)
            .with_hint(START_AGAIN)),
        Some(position) => Ok(position),
    }
}

/// For sides that do not change, so that there is nothing to wait for.
pub struct AtOnce;

#[async_trait]
impl Applied for AtOnce {
    async fn reached(&self, _: &str, _: Lsn) -> Result<()> {
        Ok(())
    }
}
