//! Conversions of old members into new standbys, and what `finish` can do on shared hosts.
//!
//! A conversion takes as long as a base backup, so it runs while the operation is ready, and never delays a rollback.
//! The old member leaves the plan's topology when it begins, and the new standby joins when it is done.

use std::sync::Arc;

use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, KeepTraffic};
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use super::operation::{Operation, Status, StepRecord, StepState};
use super::traffic::{FinishOrder, Side};
use super::transition::{EntryContext, enter, note};
use crate::plan::{Finish, PlannedStep};

/// What `finish` does on the hosts of the old cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The new nodes restart on the old ports.
    pub take_port: bool,
    /// The old data directories are removed.
    pub remove_old: bool,
    /// The operation has been finished already. Without this, a second `finish` is rejected.
    #[serde(default)]
    pub is_late: bool,
}

impl Takeover {
    /// Whether nothing is requested.
    pub fn is_none(&self) -> bool {
        *self == Takeover::default()
    }
}

fn monitor_id(node: &str) -> String {
    format!("route.keep_traffic/{node}")
}

impl Operation {
    /// Whether this conversion has been requested, and has neither ended nor failed.
    pub fn is_converting(&self, step: &PlannedStep) -> bool {
        step.finish == Finish::Convert
            && self.steps.get(&step.id).is_some_and(|record| {
                record.touched_at.is_some()
                    && matches!(record.state, StepState::Pending | StepState::Started(_))
            })
    }

    /// The conversions that `pgleap convert` can begin or repeat.
    pub fn convertible(&self) -> impl Iterator<Item = &PlannedStep> {
        self.plan.steps.iter().filter(|step| {
            step.finish == Finish::Convert
                && self.traffic.writer == Side::New
                && !self.is_done(step)
                && !self.is_abandoned(step)
                && !self.is_on_primary(step)
        })
    }

    /// Whether `finish` also moves Patroni's REST ports and the members' poolers.
    pub fn replaces_members(&self) -> bool {
        self.traffic.finish.as_ref().is_some_and(|order| order.takeover.take_port)
            && self.plan.replaces_members()
    }

    fn is_on_primary(&self, step: &PlannedStep) -> bool {
        self.plan.traffic_topology().is_some_and(|topology| match step.conversion() {
            Some((old, _)) => old.name == topology.old.what.name,
            None => step.node_name() == Some(topology.new.what.name),
        })
    }

    /// Whether a conversion would stop the last old standby, by whose Patroni a load balancer routes the readers.
    pub fn conversion_strands_readers(&self) -> bool {
        let old = self
            .plan
            .traffic_topology()
            .into_iter()
            .flat_map(|all| all.nodes)
            .filter(|(side, _)| *side == Side::Old);
        self.plan.member_poolers().next().is_some() && self.convertible().next().is_some() && old.count() == 2
    }

    /// The steps of the retire phase to run now. Servers stop together. Everything else happens on one host at a time:
    /// the old primary is converted last, unless readers depend on its standbys, and the new primary changes its port first.
    pub(super) fn next_to_retire(&self) -> Vec<&str> {
        let exists = |step: &PlannedStep| {
            self.plan.steps.iter().all(|other| {
                other.finish != Finish::Convert || other.host != step.host || self.is_done(other)
            })
        };
        let rank = |step: &&PlannedStep| match step.finish {
            Finish::Convert if self.is_converting(step) => (1, false),
            Finish::TakeService
                if matches!(&step.action.kind, Some(Kind::TakePort(take)) if take.rest_port)
                    && exists(step) =>
            {
                (2, self.is_on_primary(step))
            }
            // Patroni would promote an old standby.
            Finish::StopOld if self.replaces_members() => {
                (3, matches!(step.action.kind, Some(Kind::StopLeader(_))))
            }
            Finish::Convert => (4, self.is_on_primary(step) != self.replaces_members()),
            Finish::TakeService => (5, self.is_on_primary(step)),
            Finish::TakePort => (6, !self.is_on_primary(step)),
            Finish::RemoveOld => (7, false),
            _ => (0, false),
        };
        let mut steps = Vec::from_iter(self.to_retire().filter_map(|id| self.plan.step(id)));
        steps.sort_by_key(rank);
        let stops = steps.iter().filter(|step| rank(step).0 == 0).count();
        steps.iter().take(stops.max(1)).map(|step| step.id.as_str()).collect()
    }
}

/// Begins the conversion of the old node of this name, or of the next one.
pub(super) fn convert(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    name: &str,
) -> Result<(), Diagnostic> {
    let refusal = |message: &str| Diagnostic::new(Code::MemberNotConverted, message);
    if operation.plan.steps.iter().any(|step| operation.is_converting(step)) {
        return Err(refusal("another conversion is in progress").with_hint("Wait until it has ended."));
    }
    let found = operation
        .convertible()
        .filter_map(|step| Some((step.id.clone(), step.conversion()?.0.name.clone())))
        .find(|(_, old)| name.is_empty() || name == old);
    let (id, old) = found.ok_or_else(|| refusal("there is no such member to convert now").with_detail("A standby that a new node replaces can be converted while the new cluster accepts writes. The old primary is converted by \"pgleap finish\"."))?;
    // The conversion undoes this step.
    Arc::make_mut(&mut operation.plan).steps.retain(|step| step.id != monitor_id(&old));
    operation.steps.remove(&monitor_id(&old));
    request(operation, entry, &id);
    note(operation, entry, &id, "converting", &format!("node \"{old}\" leaves the old cluster"));
    Ok(())
}

fn request(operation: &mut Operation, entry: EntryContext<'_>, id: &str) {
    let record: &mut StepRecord = operation.steps.entry(id.to_owned()).or_default();
    (record.state, record.touched_at) = (StepState::Pending, Some(entry.at));
}

/// Adds the standbys of completed conversions to the topology.
pub(super) fn settle(operation: &mut Operation, entry: EntryContext<'_>) {
    while operation.status == Status::Ready
        && let Some(monitor) = operation.plan.steps.iter().find_map(|step| missing_monitor(operation, step))
    {
        request(operation, entry, &monitor.id);
        Arc::make_mut(&mut operation.plan).steps.push(monitor);
    }
}

fn missing_monitor(operation: &Operation, conversion: &PlannedStep) -> Option<PlannedStep> {
    let (_, node) = conversion.conversion().filter(|(_, node)| {
        operation.is_done(conversion) && operation.plan.step(&monitor_id(&node.name)).is_none()
    })?;
    let model = operation.plan.step(&monitor_id(&operation.plan.traffic_topology()?.new.what.name))?;
    let Some(Kind::KeepTraffic(keep)) = &model.action.kind else { return None };
    let keep = KeepTraffic { node: Some(node.clone()), leader: false, ..keep.clone() };
    Some(PlannedStep {
        id: monitor_id(&node.name),
        host: conversion.host.clone(),
        agent: conversion.agent.clone(),
        title: format!("Monitor {}", node.name),
        action: Action { kind: Some(Kind::KeepTraffic(keep)) },
        after: Vec::new(),
        ..model.clone()
    })
}

/// Refuses a `finish` that could not be completed as requested.
pub(super) fn check_finish(operation: &Operation, takeover: Takeover) -> Result<(), Diagnostic> {
    let (plan, keeps_old) = (&operation.plan, operation.traffic.writer == Side::Old);
    let members = plan.member_poolers().count();
    let is_routed = || {
        plan.traffic_topology()
            .is_some_and(|topology| topology.poolers.len() + topology.balancers.len() > members)
    };
    let without_port = |node: Option<Node>| Some(node?.patroni?.rest.rsplit_once(':')?.0.to_owned());
    let stays = |step: &PlannedStep| match &step.action.kind {
        Some(Kind::TakePort(take)) => without_port(take.old.clone()) != without_port(take.node.clone()),
        _ => {
            step.finish == Finish::StopOld
                && !plan.borrows()
                && step.node_name().and_then(|old| plan.successor(&old)).is_none()
        }
    };
    let (message, hint) = if keeps_old && plan.borrows() {
        (
            "the borrowed members would not return to the old cluster",
            "To keep the old cluster, run \"pgleap cancel\".",
        )
    } else if plan.is_snapshot() && takeover.take_port {
        ("--take-port does not apply to a managed instance", "Omit the option.")
    } else if plan.is_snapshot() && takeover.remove_old && keeps_old {
        (
            "--remove-old requires that the new cluster accepts writes",
            "Omit the option, or switch over first.",
        )
    } else if !takeover.is_none() && !plan.is_snapshot() && (keeps_old || !plan.is_on_same_hosts()) {
        (
            "--take-port and --remove-old require that the new cluster accepts writes, and that each of its nodes is on the host of an old node",
            "Omit these options.",
        )
    } else if !takeover.take_port
        && !takeover.is_late
        && members > 0
        && plan.steps.iter().any(|step| step.conversion().is_some())
    {
        (
            "a load balancer that checks the old members would find none after their conversion",
            "Add --take-port.",
        )
    } else if takeover.take_port && is_routed() {
        (
            "--take-port would cut off the balancers, and the poolers that belong to no member",
            "Omit the option, and keep them on the new port.",
        )
    } else if takeover.take_port && plan.replaces_members() && plan.steps.iter().any(stays) {
        (
            "--take-port requires a new node beside every old member, with a REST address that differs only by its port",
            "Omit the option, and point the poolers and the load balancer to the new cluster yourself.",
        )
    } else {
        return Ok(());
    };
    Err(Diagnostic::unspecified(message).with_hint(hint))
}

/// Reopens a finished operation for what its `finish` has not done.
pub(super) fn finish_late(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    more: Takeover,
) -> Result<(), Diagnostic> {
    check_finish(operation, more)?;
    let (stopped, before) = operation
        .traffic
        .finish
        .as_ref()
        .map(|order| (order.decommission, order.takeover))
        .unwrap_or_default();
    let (take_port, remove_old) = (before.take_port || more.take_port, before.remove_old || more.remove_old);
    if (take_port, remove_old) == (before.take_port, before.remove_old) {
        return Err(Diagnostic::new(
            Code::WrongOperationState,
            "it has been finished with these options already",
        ));
    }
    operation.traffic.finish = Some(FinishOrder {
        decommission: true,
        takeover: Takeover { take_port, remove_old, is_late: true },
        by: entry.by.to_owned(),
    });
    // These steps also move the REST ports.
    if stopped && !before.take_port && operation.replaces_members() {
        for step in operation.plan.steps.iter().filter(|step| step.finish == Finish::StopOld) {
            operation.steps.insert(step.id.clone(), StepRecord::default());
        }
    }
    enter(operation, entry, Status::Finishing);
    note(operation, entry, "", "finishing", "retiring the old cluster");
    Ok(())
}
