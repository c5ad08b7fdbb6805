//! How far the subscriptions are behind, as the old primary's agent reports it.

use std::time::Duration;

use pgleap_proto::agent::{LagReply, LagRequest};
use pgleap_proto::fleet::LagStatus;
use pgleap_proto::step::{CreateSlots, action};
use tonic::Request;

use super::Api;
use pgleap_core::plan::PlannedStep;
use pgleap_core::state::{Operation, Status as Lifecycle, StepState};

/// Longest wait for the agent's reply.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reply is cached.
pub(super) const CACHE_TTL: Duration = Duration::from_millis(1500);

impl Api {
    /// The lag of each database, from the moment its slot exists.
    pub(crate) async fn lag(&self, operation: &Operation) -> Vec<LagStatus> {
        let Some((step, slots)) = slots_of(operation) else { return Vec::new() };
        if let Some(lag) = self.lag.get(&operation.id) {
            return lag;
        }
        let reply = tokio::time::timeout(RPC_TIMEOUT, self.fetch_lag(step, slots)).await;
        let lag = compare(slots, reply.ok().flatten().as_ref());
        self.lag.put(&operation.id, lag.clone());
        lag
    }

    async fn fetch_lag(&self, step: &PlannedStep, slots: &CreateSlots) -> Option<LagReply> {
        let mut client = self.agents.client(&step.host, &step.agent).await.ok()?;
        let request = Request::new(LagRequest { node: slots.node.clone() });
        client.lag(request).await.ok().map(tonic::Response::into_inner)
    }
}

/// The step that created the slots, from its end until the operation is cancelled.
fn slots_of(operation: &Operation) -> Option<(&PlannedStep, &CreateSlots)> {
    if matches!(operation.status, Lifecycle::Cancelling | Lifecycle::Cancelled) {
        return None;
    }
    operation.plan.steps.iter().find_map(|step| match &step.action.kind {
        Some(action::Kind::CreateSlots(slots)) => {
            let done = operation.steps.get(&step.id).is_some_and(|record| record.state == StepState::Done);
            done.then_some((step, slots))
        }
        _ => None,
    })
}

/// Bytes from each slot's confirmed position to the primary's write position. -1: unknown.
fn compare(slots: &CreateSlots, reply: Option<&LagReply>) -> Vec<LagStatus> {
    let one = |database: &str, name: &str| {
        let found = reply.and_then(|reply| {
            let slot = reply.slots.iter().find(|slot| slot.slot == name)?;
            let behind = i64::try_from(reply.lsn.saturating_sub(slot.confirmed_lsn)).ok()?;
            Some((behind, slot.active))
        });
        let (bytes, active) = found.unwrap_or((-1, false));
        LagStatus { database: database.to_owned(), bytes, active }
    };
    slots.slots.iter().map(|slot| one(&slot.database, &slot.slot)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_proto::agent::SlotPosition;
    use pgleap_proto::step::DatabaseSlot;

    #[test]
    fn unreported_slot_has_unknown_lag() {
        let slot = |name: &str| DatabaseSlot { database: name.into(), slot: name.into(), lsn: 0 };
        let slots = CreateSlots { slots: vec![slot("a"), slot("b")], ..CreateSlots::default() };
        let position =
            SlotPosition { slot: "a".into(), confirmed_lsn: 60, active: true, ..SlotPosition::default() };
        let reply = LagReply { lsn: 100, slots: vec![position], ..LagReply::default() };
        let lag: Vec<(i64, bool)> =
            compare(&slots, Some(&reply)).iter().map(|lag| (lag.bytes, lag.active)).collect();
        assert_eq!(lag, [(40, true), (-1, false)]);
        assert!(compare(&slots, None).iter().all(|lag| lag.bytes == -1));
    }
}
