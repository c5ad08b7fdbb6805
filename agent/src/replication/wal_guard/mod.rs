//! Keeps the slots of an operation from filling a server's disk, and from causing transaction ID wraparound.
//!
//! ```text
//! steps that create slots ──▶ wal_guards/OP/NODE.json ──▶ monitor ─▶ reading ─▶ limits ─┬▶ Observe
//!                                                                                       └▶ drops the slots
//! ```
//!
//! A step that is about to create a slot first writes its name and the limits of the guard into a record. The
//! undo of the step removes the name again. From the record alone the agent decides when to drop the slots,
//! so it also does that while no coordinator runs. It drops only slots that the record names and those of their
//! resynchronizations, and none that a switchover needs. The subscriber is guarded too: a local write keeps its idle
//! slots from advancing, while replication continues to write WAL. Trailing slots and those of resynchronizations are
//! dropped first, which does not end the operation. On a remote node, a budget stands in for the disk.

mod limits;
mod monitor;
mod reading;
pub mod trailing_slots;

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use pgleap_common::slot::SlotName;
use pgleap_proto::node::Node;
use pgleap_proto::step::DatabaseSlot;
use pgleap_proto::traffic::{ReleasedSlots, WalGuard};
use serde::{Deserialize, Serialize};

pub use monitor::WalGuards;

use limits::{Level, level};
use pgleap_host::state::records::{self, Record};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};

/// The slots of one operation on one node, and when to drop them.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardedSlots {
    /// The node that has the slots.
    pub node: Node,
    /// The limits.
    pub guard: WalGuard,
    /// The slots. A step may still be about to create some of them.
    pub slots: Vec<OwnSlot>,
    /// The slots that the agent has dropped. It writes this before it drops them.
    pub released: Option<ReleasedSlots>,
}

impl GuardedSlots {
    /// Whether trailing slots may be created. They have a bound of their own, which suffices on a host where the
    /// disk cannot be measured.
    pub async fn has_room_for_trailing(&self) -> bool {
        let space = reading::wal_space(&self.node, &self.guard).await;
        space.ok().is_none_or(|space| limits::has_room_for_trailing(&self.guard, space))
    }
}

impl Record for GuardedSlots {
    const DIRECTORY: &'static str = "wal_guards";
}

/// A slot that a step of the operation has created.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnSlot {
    /// Name of the slot.
    pub name: String,
    /// Database of a logical slot. Empty: it is a physical slot.
    pub database: String,
}

impl OwnSlot {
    /// A physical slot.
    pub fn physical(name: &str) -> OwnSlot {
        OwnSlot { name: name.to_owned(), database: String::new() }
    }

    /// The slot that trails this one.
    pub fn trailing(slot: &DatabaseSlot) -> OwnSlot {
        OwnSlot { name: SlotName::Trailing(&slot.slot).to_string(), database: slot.database.clone() }
    }
}

impl From<&DatabaseSlot> for OwnSlot {
    fn from(slot: &DatabaseSlot) -> OwnSlot {
        OwnSlot { name: slot.slot.clone(), database: slot.database.clone() }
    }
}

/// Held while a record is read, changed and written again. Steps and the monitor change the same records.
static CHANGING: Mutex<()> = Mutex::new(());

/// Changes a record. `None`: there is none, or none is left.
fn change(
    state_dir: &Path,
    (operation, node): (&str, &str),
    change: impl FnOnce(Option<GuardedSlots>) -> Option<GuardedSlots>,
) -> Result<()> {
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let before = records::load::<GuardedSlots>(state_dir, operation, node)?;
    match change(before.clone()) {
        after if after == before => Ok(()),
        Some(after) => records::save(state_dir, operation, node, &after),
        None => records::remove::<GuardedSlots>(state_dir, operation, node),
    }
}

/// Records slots that the step is about to create. Does nothing if the coordinator sent no guard: its plan is
/// of a version that had none. Fails if the agent has had to drop slots of the operation on this node,
/// because new ones would not have the WAL that the subscriber lacks.
pub fn remember(cx: &Context, node: &Node, slots: &[OwnSlot]) -> Result<()> {
    let Some(guard) = &cx.guard else { return Ok(()) };
    let mut released = None;
    change(&cx.config.state_dir, (&cx.operation, &node.name), |record| {
        let mut record = record.unwrap_or_default();
        released.clone_from(&record.released);
        (record.node, record.guard) = (node.clone(), limits::for_node(*guard, node));
        for slot in slots {
            if !record.slots.contains(slot) {
                // Its database may have been renamed.
                record.slots.retain(|known| known.name != slot.name);
                record.slots.push(slot.clone());
            }
        }
        Some(record)
    })?;
    match released {
        None => Ok(()),
        Some(released) => Err(StepError::new(
            Code::RetryAfterSlotsReleased,
            format!("the replication slots of node {} were dropped to protect the server", node.name),
        )
        .with_detail(format!(
            "The WAL that the other cluster still needs was removed with them. Dropped slots: {}.",
            released.slots.join(", ")
        ))
        .with_hint("Fix the cause that \"pgleap status\" shows, cancel the operation, then start it again.")),
    }
}

/// Whether the agent has dropped slots of the operation on this node. They must not be recreated then.
pub fn has_released(state_dir: &Path, operation: &str, node: &str) -> Result<bool> {
    let record = records::load::<GuardedSlots>(state_dir, operation, node)?;
    Ok(record.is_some_and(|record| record.released.is_some()))
}

/// Whether nothing is left for [`remember`] to do.
pub fn remembers(cx: &Context, node: &Node, slots: &[OwnSlot]) -> Result<bool> {
    let Some(guard) = &cx.guard else { return Ok(true) };
    let record = records::load::<GuardedSlots>(&cx.config.state_dir, &cx.operation, &node.name)?;
    Ok(record.is_some_and(|record| {
        record.guard == limits::for_node(*guard, node) && slots.iter().all(|slot| record.slots.contains(slot))
    }))
}

/// Removes slots that have been dropped from the record. The record is removed with the last one.
pub fn forget(cx: &Context, node: &Node, slots: &[OwnSlot]) -> Result<()> {
    retain(cx, node, |known| slots.iter().all(|slot| slot.name != known.name))
}

/// As [`forget`], for all slots except some.
pub fn retain(cx: &Context, node: &Node, keep: impl Fn(&OwnSlot) -> bool) -> Result<()> {
    change(&cx.config.state_dir, (&cx.operation, &node.name), |record| {
        let mut record = record?;
        record.slots.retain(keep);
        Some(record).filter(|record| !record.slots.is_empty())
    })
}

/// Why a step that would retain more WAL on this node must wait. `None`: it may start.
pub async fn holds_back(cx: &Context, node: &Node) -> Option<StepError> {
    let guard = &limits::for_node(cx.guard?, node);
    let space = match reading::wal_space(node, guard).await {
        Ok(space) => space,
        Err(why) => {
            // The limits must not stop an operation on a host where they cannot be checked.
            cx.report.log(
                "pgleap",
                format!("could not determine the free WAL disk space of node {}: {why}", node.name),
            );
            return None;
        }
    };
    (level(guard, space) >= Level::Hold).then(|| {
        StepError::new(Code::WalDiskHold, format!("waiting for disk space on node {}", node.name))
            .with_detail(format!(
                "Only {} MB of {} MB are free for WAL (see hold_free in [cluster.guard]), and this step \
                 would retain more WAL.",
                space.free >> 20,
                space.size >> 20,
            ))
            .with_hint(if node.is_remote() {
                "This size is wal_budget. The step continues automatically when the slots have advanced."
            } else {
                "Free disk space; the step then continues automatically."
            })
    })
}

/// One slow reading must not end a copy that has run for hours.
const MAX_FAILED_READINGS: u32 = 30;

/// Returns when a step has to give up its temporary slot on this node, which the guard cannot drop.
pub async fn until_release(guard: Option<&WalGuard>, node: &Node) -> StepError {
    let Some(guard) = guard else { return std::future::pending().await };
    let mut failures = 0;
    let reason = loop {
        match reading::wal_space(node, guard).await {
            Ok(space) if level(guard, space) == Level::Release => break "is nearly full".to_owned(),
            Ok(_) => failures = 0,
            Err(error) if failures >= MAX_FAILED_READINGS => break format!("cannot be measured: {error}"),
            Err(_) => failures += 1,
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    };
    StepError::new(Code::WalDiskHold, format!("stopped because the WAL disk of node {} {reason}", node.name))
        .with_hint("Free disk space (see release_free in [cluster.guard]), then retry.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_lives_as_long_as_its_slots() {
        let directory = tempfile::tempdir().unwrap();
        let key = ("o-1", "n1");
        let [a, b] = ["a", "b"].map(OwnSlot::physical);
        let slots = |slots: &[&OwnSlot]| GuardedSlots {
            slots: slots.iter().map(|slot| (*slot).clone()).collect(),
            ..GuardedSlots::default()
        };
        let kept = || records::load::<GuardedSlots>(directory.path(), key.0, key.1).unwrap();
        change(directory.path(), key, |record| record).unwrap();
        assert_eq!(kept(), None);
        change(directory.path(), key, |_| Some(slots(&[&a, &b]))).unwrap();
        assert_eq!(kept(), Some(slots(&[&a, &b])));
        change(directory.path(), key, |_| None).unwrap();
        assert!(kept().is_none() && !directory.path().join("wal_guards/o-1").exists());
    }
}
