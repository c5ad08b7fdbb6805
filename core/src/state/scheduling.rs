//! An operation's place among the others of the fleet: data and questions about it, no transitions.

use std::collections::BTreeSet;

use jiff::Timestamp;
use pgleap_proto::step::action;
use serde::{Deserialize, Serialize};

use super::operation::{Operation, Status, StepRecord, StepState};
use crate::plan::{Phase, PlannedStep};

/// How an operation relates to the others of the fleet.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Scheduling {
    /// Set until the operation is admitted. From then on it has its hosts for itself.
    pub queue: Option<Queue>,
    /// The rollout that the operation belongs to.
    pub rollout: Option<String>,
    /// Set while an operator holds the operation: nothing further of it begins.
    pub hold: Option<Hold>,
    /// Since when it has been ready for switchover or beyond, without a stop in between.
    pub gate_since: Option<Timestamp>,
}

/// What is known of a queued operation. Its plan is made when it is admitted.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Queue {
    /// Index of the log entry that queued it, and its position within that entry.
    pub order: (u64, u32),
    /// The hosts that it will need.
    pub hosts: BTreeSet<String>,
    /// The operator accepted warnings of the check.
    pub accept_warnings: bool,
}

/// An operator's order that nothing further begins.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hold {
    /// The phase before which it holds. None: it holds before the next step, whichever that is.
    pub at: Option<Phase>,
    /// Who ordered it.
    pub by: String,
    /// When it was ordered.
    pub since: Timestamp,
}

impl Hold {
    /// Whether the hold keeps steps of this phase from starting.
    pub fn keeps(&self, phase: Phase) -> bool {
        self.at.is_none_or(|at| phase >= at)
    }
}

impl Phase {
    /// Whether an operation can wait for its window before this phase, with nothing lost and nothing piling
    /// up. Between `convert` and `replicate` it cannot: slots retain WAL on the old cluster for subscriptions
    /// that do not exist yet.
    pub fn waits_for_window(self) -> bool {
        matches!(self, Phase::Seed | Phase::Convert | Phase::Route)
    }
}

impl Operation {
    /// Whether it has its hosts for itself: from its admission to its end.
    pub fn has_hosts(&self) -> bool {
        self.is_active() && self.place.queue.is_none()
    }

    /// Whether it counts against the limits: from its admission until it is ready for switchover or ends.
    pub fn counts(&self) -> bool {
        self.has_hosts() && self.place.gate_since.is_none()
    }

    /// Whether a hold keeps this step from starting. A started step continues, and so do those after a failover.
    pub fn is_held_back(&self, step: &PlannedStep) -> bool {
        let in_progress =
            self.steps.get(&step.id).is_some_and(|record| matches!(record.state, StepState::Started(_)));
        !in_progress
            && !self.is_urgent(step)
            && self.place.hold.as_ref().is_some_and(|hold| hold.keeps(step.phase))
    }

    /// Whether a step of this phase was ever started.
    pub fn has_begun(&self, phase: Phase) -> bool {
        // After a failover, monitors may start ahead of their phase.
        let is_monitor = |step: &PlannedStep| matches!(step.action.kind, Some(action::Kind::KeepTraffic(_)));
        let steps = self.plan.steps.iter().filter(|step| step.phase == phase && !is_monitor(step));
        steps.filter_map(|step| self.steps.get(&step.id)).any(|record| record.touched_at.is_some())
    }

    /// The hold that stops the operation now. None: there is no hold, or it applies only to a later phase.
    pub fn held(&self) -> Option<&Hold> {
        let hold = self.place.hold.as_ref()?;
        match (&self.status, hold.at) {
            (Status::Queued, Some(_)) => None,
            (Status::Running, Some(at)) if self.phase().is_some_and(|phase| phase < at) => None,
            (
                Status::Queued | Status::Running | Status::Ready | Status::Stopped(_) | Status::Switching,
                _,
            ) => Some(hold),
            _ => None,
        }
    }
}

impl Operation {
    /// What accumulates while the operation is not progressing. None: nothing does.
    pub fn retains(&self) -> Option<&'static str> {
        let state = |wanted: fn(&action::Kind) -> bool, reached: fn(&StepRecord) -> bool| {
            let steps = self.plan.steps.iter().filter(|step| step.action.kind.as_ref().is_some_and(wanted));
            // The steps for reverse replication are left out: its slots are kept advanced.
            let mut steps = steps.filter(|step| step.phase < Phase::Route);
            steps.any(|step| self.steps.get(&step.id).is_some_and(reached))
        };
        let exist = |record: &StepRecord| record.touched_at.is_some() && record.state != StepState::Undone;
        let slots = state(|kind| matches!(kind, action::Kind::CreateSlots(_)), exist);
        let consumed = state(
            |kind| matches!(kind, action::Kind::EnableSubscriptions(_)),
            |record| record.state == StepState::Done,
        );
        (slots && !consumed).then_some(
            "its replication slots retain WAL on the old primary, and nothing consumes it yet: monitor the \
             disk space there, and resume soon",
        )
    }
}
