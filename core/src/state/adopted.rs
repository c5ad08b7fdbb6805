//! Continues an operation that has been ready for switchover with other primaries. [`crate::plan::Adoption`] has
//! changed its plan.

use std::sync::Arc;

use pgleap_proto::step::action::Kind;

use super::Reply;
use super::operation::{Operation, Status, StepState};
use super::rejection::Rejection;
use super::switchover::{new_token, wrong_state};
use super::transition::{EntryContext, enter, note};
use crate::plan::{Plan, Side};

impl Operation {
    /// Whether the operation has continued after a failover while it was ready for switchover.
    pub fn has_adopted(&self) -> bool {
        self.traffic.new_timeline > 0
    }

    /// Whether the operation can continue with other primaries now.
    pub fn may_adopt(&self) -> bool {
        match self.status {
            Status::Ready => true,
            Status::Running => self.has_adopted(),
            Status::Stopped(_) => {
                self.is_upgrading() && self.place.queue.is_none() && (self.has_adopted() || self.all_done())
            }
            _ => false,
        }
    }
}

/// Replaces the plan, and has the steps run again that name a primary.
pub(super) fn adopted(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    plan: &Arc<Plan>,
    (writer, timelines, reason): (Side, [u32; 2], &str),
) -> Result<Reply, Rejection> {
    let known = [Side::Old, Side::New].map(|side| operation.timeline(side));
    if writer != operation.traffic.writer
        || timelines == known
        || timelines.iter().zip(known).any(|(now, known)| *now < known.max(1))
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
    // An agent joins a step that is running, and would report the former request as done.
    let is_running = |id: &str| {
        operation.steps.get(id).is_some_and(|record| matches!(record.state, StepState::Started(_)))
    };
    let mut steps = operation.plan.steps.iter().zip(&plan.steps);
    if let Some((step, _)) = steps
        .find(|(before, now)| before.host == now.host && is_running(&now.id) && !operation.may_be_late(now))
    {
        return Err(wrong_state(operation, &format!("step \"{}\" is in progress", step.id)));
    }
    for step in plan.steps.iter().filter(|step| !operation.abandoned.contains(&step.host)) {
        if matches!(step.action.kind, Some(Kind::Subscribe(_) | Kind::KeepTraffic(_) | Kind::StagePooler(_)))
            && let Some(record) = operation.steps.get_mut(&step.id)
        {
            record.state = StepState::Pending;
        }
    }
    operation.plan = plan.clone();
    [operation.traffic.timeline, operation.traffic.new_timeline] = timelines;
    new_token(operation, entry);
    operation.place.gate_since = None;
    enter(operation, entry, Status::Running);
    note(operation, entry, "", "redirected", reason);
    Ok(Reply::Operation { id: operation.id.clone() })
}
