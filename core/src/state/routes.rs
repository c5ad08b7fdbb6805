//! Poolers and balancers join and leave an operation while it stays ready for switchover. One whose step fails leaves again.
//! The lag limits change in the same way.

use std::collections::BTreeSet;
use std::sync::Arc;

use pgleap_proto::step::action::Kind;
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use super::operation::{Operation, Status, StepRecord, StepState};
use super::transition::{EntryContext, note};
use super::{Side, Verb};
use crate::fleet::LagLimits;
use crate::plan::{Plan, PlannedStep};

/// What `fleet apply` changes in an operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteChange {
    /// The steps of all poolers and balancers from now on. Those that the plan has stay as they are.
    pub steps: Vec<PlannedStep>,
    /// Their hosts that other clusters use too.
    pub shared_hosts: BTreeSet<String>,
    /// `None`: they stay.
    #[serde(default)]
    pub lag_limits: Option<LagLimits>,
}

pub(super) fn change(operation: &mut Operation, change: &RouteChange) -> Result<(), Diagnostic> {
    let refusal = |message: &str| Err(Diagnostic::new(Code::ClusterDefinitionInUse, message));
    let (traffic, topology) = (&mut operation.traffic, operation.plan.traffic_topology());
    let added = Vec::from_iter(change.steps.iter().filter(|step| operation.plan.step(&step.id).is_none()));
    let leaders = [Side::Old, Side::New].map(|side| topology.as_ref()?.party(side));
    for step in &added {
        match &step.action.kind {
            _ if topology.as_ref().is_some_and(|all| all.swaps_ports()) => {
                return refusal(
                    "the servers exchange their ports, so a pooler or balancer follows without being declared",
                );
            }
            Some(Kind::StagePooler(stage))
                if stage.writer == traffic.writer.message()
                    && [&stage.old_leader, &stage.new_leader] == leaders.each_ref() => {}
            Some(Kind::StageBalancer(stage)) if stage.on_new == (traffic.writer == Side::New) => {}
            _ => return refusal("a primary has changed meanwhile"),
        }
        if operation.abandoned.contains(&step.host) {
            return refusal(&format!("host {} has been abandoned", step.host));
        }
    }
    // A switchover changes the share only if there is a balancer.
    if topology.is_some_and(|all| all.balancers.is_empty())
        && added.iter().any(|step| matches!(step.action.kind, Some(Kind::StageBalancer(_))))
    {
        traffic.reads = if traffic.writer == Side::New { 100 } else { 0 };
    }
    let plan = Arc::make_mut(&mut operation.plan);
    let removed = plan
        .steps
        .iter()
        .filter(|step| step.is_route() && change.steps.iter().all(|kept| kept.id != step.id));
    traffic.routes.extend(removed.map(|step| (step.id.clone(), Verb::Undo)));
    for step in added {
        traffic.routes.insert(step.id.clone(), Verb::Do);
        operation.steps.insert(step.id.clone(), StepRecord::default());
        let retire = plan.steps.iter().position(|step| step.finish.ends().is_some());
        plan.steps.insert(retire.unwrap_or(plan.steps.len()), step.clone());
    }
    plan.shared_hosts.extend(change.shared_hosts.iter().cloned());
    if let Some(limits) = change.lag_limits {
        set_lag_limits(operation, limits);
    }
    Ok(())
}

/// Only standbys are checked against the limits for reads. A primary gets them with the failover that demotes it.
fn set_lag_limits(operation: &mut Operation, limits: LagLimits) {
    operation.traffic.has_changed_limits = true;
    let plan = Arc::make_mut(&mut operation.plan);
    plan.traffic.lag = limits;
    for step in &mut plan.steps {
        let Some(Kind::KeepTraffic(keep)) = &mut step.action.kind else { continue };
        keep.max_lag_bytes = limits.read_max_lag_bytes;
        keep.max_lag_ms = limits.read_max_age_ms;
        if !keep.leader
            && !operation.abandoned.contains(&step.host)
            && let Some(record) = operation.steps.get_mut(&step.id)
        {
            record.state = StepState::Pending;
        }
    }
}

impl Operation {
    /// Whether `plan` was derived from the operation's plan before its lag limits changed.
    pub(super) fn has_newer_limits(&self, plan: &Plan) -> bool {
        self.traffic.has_changed_limits && self.plan.traffic.lag != plan.traffic.lag
    }
}

/// Continues with the steps that have ended. A failed undo does not keep a pooler in the way of a rollback.
pub(super) fn settle(operation: &mut Operation, entry: EntryContext<'_>) {
    if operation.status != Status::Ready {
        return;
    }
    for (id, verb) in std::mem::take(&mut operation.traffic.routes) {
        let (Some(step), Some(record)) = (operation.plan.step(&id), operation.steps.get(&id)) else {
            continue;
        };
        let is_gone = operation.is_abandoned(step) || verb == Verb::Undo && record.touched_at.is_none();
        let next = match (&record.state, verb) {
            (StepState::Done, Verb::Do) => continue,
            (StepState::Undone | StepState::Failed { verb: Verb::Undo, .. }, _) => None,
            _ if is_gone => None,
            (StepState::Failed { .. }, _) => Some(Verb::Undo),
            _ => Some(verb),
        };
        if let Some(next) = next {
            operation.traffic.routes.insert(id, next);
        } else {
            Arc::make_mut(&mut operation.plan).steps.retain(|step| step.id != id);
            operation.steps.remove(&id);
            note(operation, entry, &id, "removed", "it no longer takes part in a switchover");
        }
    }
}
