//! Continues an operation with other primaries. [`crate::plan::Adoption`] has changed its plan.

use std::sync::Arc;

use pgleap_proto::step::action::Kind;

use super::Reply;
use super::operation::{Operation, Status, StepState};
use super::rejection::Rejection;
use super::switchover::{new_token, wrong_state};
use super::traffic::Readiness;
use super::transition::{EntryContext, enter, note};
use crate::plan::{Phase, Plan, PlannedStep, Side};

impl Operation {
    /// Whether the operation has adopted a failover, and has been ready for switchover.
    pub fn has_adopted(&self) -> bool {
        self.traffic.adopted == Some(Readiness::Reached)
    }

    /// Whether the operation has ever been ready for switchover.
    pub fn readiness(&self) -> Readiness {
        let is_ready = matches!(self.status, Status::Ready | Status::Switching) || self.traffic.count > 0;
        if is_ready || self.has_adopted() || self.all_done() { Readiness::Reached } else { Readiness::NotYet }
    }

    /// Whether the operation can continue with other primaries now.
    pub fn may_adopt(&self) -> bool {
        match self.status {
            Status::Ready => true,
            Status::Running | Status::Stopped(_) => {
                self.is_upgrading() && self.place.queue.is_none() && self.is_converted()
            }
            _ => false,
        }
    }

    /// Whether the new cluster is promoted, and so no longer depends on the node that it was cloned from.
    fn is_converted(&self) -> bool {
        self.has_done(|kind| matches!(kind, Kind::RecoverTo(_) | Kind::CopyRows(_) | Kind::FindPosition(_)))
    }

    /// Whether a cluster can fail over. The new one can once all of its nodes run the new version.
    pub fn may_fail_over(&self, side: Side) -> bool {
        side == Side::Old
            || self.has_done(|kind| {
                matches!(
                    kind,
                    Kind::StartLeader(_)
                        | Kind::HandOver(_)
                        | Kind::DropPhysicalSlot(_)
                        | Kind::ResumeCopy(_)
                )
            })
    }

    fn has_done(&self, all: impl Fn(&Kind) -> bool) -> bool {
        self.plan.steps.iter().all(|step| !step.action.kind.as_ref().is_some_and(&all) || self.is_done(step))
    }

    /// Whether a step runs again if the operation adopts the plan that contains it.
    pub fn repeats(&self, step: &PlannedStep) -> bool {
        let has_changed = self.plan.step(&step.id).is_some_and(|before| before.action != step.action);
        match &step.action.kind {
            Some(Kind::Subscribe(_) | Kind::KeepTraffic(_) | Kind::StagePooler(_)) => true,
            _ if self.readiness() == Readiness::Reached => false,
            // A standby may have been promoted before it received their results.
            Some(
                Kind::FenceNode(_)
                | Kind::UpdateExtensions(_)
                | Kind::RefreshCollations(_)
                | Kind::Analyze(_),
            ) => has_changed,
            _ => matches!(step.phase, Phase::Replicate | Phase::Route),
        }
    }

    /// Whether a step restores what a failover has interrupted, so that no hold or window delays it.
    pub(super) fn is_urgent(&self, step: &PlannedStep) -> bool {
        let is_touched = || self.steps.get(&step.id).is_some_and(|record| record.touched_at.is_some());
        self.has_adopted()
            || self.traffic.adopted.is_some() && is_touched()
            || (self.traffic.databases.has_changed || self.traffic.has_changed_limits)
                && self.may_be_late(step)
    }
}

/// Rejects a failover that was observed in another state of the operation.
pub(super) fn check(
    operation: &Operation,
    plan: &Plan,
    writer: Side,
    timelines: [u32; 2],
    readiness: Readiness,
) -> Result<(), Rejection> {
    let sides = [Side::Old, Side::New];
    let is_stale = |(side, now)| now < operation.timeline(side).max(operation.may_fail_over(side).into());
    if writer != operation.traffic.writer
        || plan.databases() != operation.plan.databases()
        || operation.has_newer_limits(plan)
        || readiness != operation.readiness()
        || timelines == sides.map(|side| operation.timeline(side))
        || sides.into_iter().zip(timelines).any(is_stale)
    {
        return Err(wrong_state(operation, "it has changed since the failover was observed"));
    }
    if plan.tag != operation.plan.tag
        || !plan.steps.iter().map(|step| &step.id).eq(operation.plan.steps.iter().map(|step| &step.id))
    {
        return Err(Rejection::BadPlan(
            "it differs from the operation's plan in more than the primaries".into(),
        ));
    }
    Ok(())
}

/// Rejects a failover while the operation waits for a step that stays on its host.
pub(super) fn check_no_step_runs(operation: &Operation, plan: &Plan) -> Result<(), Rejection> {
    let is_running = |id: &str| {
        operation.steps.get(id).is_some_and(|record| matches!(record.state, StepState::Started(_)))
    };
    let mut steps = operation.plan.steps.iter().zip(&plan.steps);
    if let Some((step, _)) = steps
        .find(|(before, now)| before.host == now.host && is_running(&now.id) && !operation.may_be_late(now))
    {
        return Err(wrong_state(operation, &format!("step \"{}\" is in progress", step.id)));
    }
    Ok(())
}

/// Replaces the plan, and has the steps run again that depend on a primary.
pub(super) fn adopt(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    plan: &Arc<Plan>,
    timelines: [u32; 2],
    reason: &str,
) -> Reply {
    let readiness = operation.readiness();
    let is_repeated =
        |step: &&PlannedStep| operation.repeats(step) && !operation.abandoned.contains(&step.host);
    for step in plan.steps.iter().filter(is_repeated).collect::<Vec<_>>() {
        if let Some(record) = operation.steps.get_mut(&step.id) {
            record.state = StepState::Pending;
            // Even if a monitor never starts, its undo has to drop the slots of a former primary.
            if step.after.is_empty() {
                record.touched_at.get_or_insert(entry.at);
            }
        }
    }
    operation.traffic.adopted = Some(readiness);
    operation.plan = plan.clone();
    super::databases::transitions::after_failover(operation);
    [operation.traffic.timeline, operation.traffic.new_timeline] = timelines;
    new_token(operation, entry);
    operation.place.gate_since = None;
    enter(operation, entry, Status::Running);
    note(operation, entry, "", "redirected", reason);
    Reply::Operation { id: operation.id.clone() }
}
