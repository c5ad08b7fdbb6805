//! Gives the plan another old primary after the old cluster failed over to a node that has every slot.
//! Steps that depend on the old primary have to run again. [`crate::plan::check_no_gap`] has found before
//! that nothing needs a repair.

use std::sync::Arc;

use pgleap_proto::step::action::Kind;

use super::Reply;
use super::operation::{Operation, Status, StepRecord, StepState};
use super::rejection::Rejection;
use super::switchover::{new_token, wrong_state};
use super::traffic::Side;
use super::transition::{EntryContext, enter, note};
use crate::plan::{Phase, Plan, PlannedStep};

/// Whether a step has to run again with another old primary: its request names that primary, and something
/// depends on the name.
fn must_run_again(step: &PlannedStep) -> bool {
    match &step.action.kind {
        Some(Kind::Subscribe(_)) => step.phase == Phase::Replicate,
        // This step names no primary, but it comes between two steps that run again.
        Some(Kind::EnableSubscriptions(_)) => true,
        Some(Kind::CatchUp(_) | Kind::KeepTraffic(_) | Kind::StagePooler(_) | Kind::StageBalancer(_)) => true,
        _ => false,
    }
}

impl Operation {
    /// Whether the operation does not wait for a step that runs again. This applies to standbys: they only
    /// have to learn the new primary, databases or lag limits. The host of such a node may be the one whose loss caused the failover.
    pub fn may_be_late(&self, step: &PlannedStep) -> bool {
        let has_changed = self.traffic.adopted.is_some()
            || self.traffic.databases.has_changed
            || self.traffic.has_changed_limits
            || self.plan.steps.iter().any(|step| step.conversion().is_some() && self.is_done(step));
        let follows = matches!(&step.action.kind, Some(Kind::KeepTraffic(keep)) if !keep.leader && (has_changed || keep.side == Side::Old.message()));
        let again = |record: &StepRecord| match record.state {
            StepState::Pending => record.touched_at.is_some(),
            StepState::Started(_) => has_changed,
            _ => false,
        };
        follows && self.steps.get(&step.id).is_some_and(again) || self.skips(step) || self.is_converting(step)
    }
}

/// Replaces the plan and resets the steps that have to run again.
pub(super) fn redirected(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    plan: &Arc<Plan>,
    (timeline, reason, evidence): (u32, &str, &[String]),
) -> Result<Reply, Rejection> {
    if operation.traffic.writer != Side::Old {
        return Err(wrong_state(
            operation,
            "the new cluster accepts writes, so nothing replicates from the old one",
        ));
    }
    let same =
        |(a, b): (&PlannedStep, &PlannedStep)| (&a.id, a.phase, &a.after) == (&b.id, b.phase, &b.after);
    let known = &operation.plan;
    let is_same = known.cluster == plan.cluster
        && known.tag == plan.tag
        && known.databases() == plan.databases()
        && !operation.has_newer_limits(plan)
        && known.steps.len() == plan.steps.len()
        && known.steps.iter().zip(&plan.steps).all(same);
    if !is_same {
        return Err(Rejection::BadPlan(
            "it differs from the operation's plan in more than the old primary".into(),
        ));
    }
    let state = |step: &PlannedStep| operation.steps.get(&step.id).map(|record| &record.state);
    if let Some(step) = known.steps.iter().find(|step| matches!(state(step), Some(StepState::Started(_)))) {
        return Err(wrong_state(operation, &format!("step \"{}\" is in progress", step.id)));
    }
    let recovers = |step: &&PlannedStep| {
        matches!(step.action.kind, Some(Kind::RecoverTo(_) | Kind::CopyRows(_) | Kind::FindPosition(_)))
    };
    if !known.steps.iter().filter(recovers).all(|step| state(step) == Some(&StepState::Done)) {
        return Err(wrong_state(
            operation,
            "the new cluster is not promoted yet and needs the primary that it streams from",
        ));
    }
    operation.plan = plan.clone();
    super::databases::transitions::after_failover(operation);
    for step in plan.steps.iter().filter(|step| must_run_again(step)) {
        if let Some(record) = operation.steps.get_mut(&step.id)
            && record.state == StepState::Done
        {
            record.state = StepState::Pending;
        }
    }
    operation.traffic.timeline = timeline;
    // A balancer that is staged again sends no reads to the new cluster. The new token invalidates calls that
    // are still in flight.
    operation.traffic.reads = 0;
    new_token(operation, entry);
    operation.place.gate_since = None;
    enter(operation, entry, Status::Running);
    note(operation, entry, "", "redirected", &[&[reason.to_owned()], evidence].concat().join("; "));
    Ok(Reply::Operation { id: operation.id.clone() })
}
