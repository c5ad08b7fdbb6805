//! One cluster's upgrade as the log records it: data and questions about it, no transitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use pgleap_proto::Code;
use pgleap_proto::states::OperationState;
use pgleap_proto::step::{Output, output};
use serde::{Deserialize, Serialize};

use super::command::Verb;
use super::events::Events;
use super::reason::Reason;
use super::scheduling::Scheduling;
use super::traffic::{Side, Traffic};
use crate::plan::{Finish, Phase, Plan, PlannedStep};

/// One cluster's upgrade.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Operation {
    /// `CLUSTER-xxxxxx`
    pub id: String,
    /// What to do. It changes only if a cluster fails over and the operation survives that: the plan
    /// then names the new primary.
    pub plan: Arc<Plan>,
    /// The operation's status.
    pub status: Status,
    /// By step id. Every step of the plan has a record.
    pub steps: BTreeMap<String, StepRecord>,
    /// The number that the next attempt gets. It only grows.
    pub next_attempt: u64,
    /// When it was started.
    pub started_at: Timestamp,
    /// Who started it.
    pub started_by: String,
    /// When it entered its present status.
    pub status_since: Timestamp,
    /// Events, newest last.
    pub events: Events,
    /// Which cluster accepts writes, and how many reads go to the new cluster.
    #[serde(default)]
    pub traffic: Traffic,
    /// Its place among the other operations of the fleet.
    #[serde(default)]
    pub place: Scheduling,
    /// Set if an agent turned out to be another one during a switchover. Stops the operation when the
    /// switchover has ended.
    #[serde(default)]
    pub doubted: Option<Stop>,
    /// Hosts that are permanently lost. No step is undone there.
    #[serde(default)]
    pub abandoned: BTreeSet<String>,
    /// It is a rehearsal: it moves no traffic and belongs to no rollout.
    #[serde(default)]
    pub rehearsal: bool,
}

/// What an operation is doing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Status {
    /// It waits for its turn and has touched nothing.
    Queued,
    /// Agents are running steps.
    Running,
    /// It stopped, and an operator is needed.
    Stopped(Stop),
    /// Every step is done: it is ready for switchover, or for rollback.
    #[serde(rename = "at-gate")]
    Ready,
    /// A switchover is in progress, or a failed attempt is being aborted.
    Switching,
    /// What is needed only while both clusters exist is being removed.
    Finishing,
    /// One cluster is left: the end.
    Finished,
    /// Steps are being undone.
    Cancelling,
    /// Everything is undone: the end.
    Cancelled,
}

/// Why an operation stopped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Stop {
    /// The step that failed. None: the reason is not a single step.
    pub step: Option<String>,
    /// What went wrong, where and why, and what to do.
    pub reason: Reason,
    /// Log lines and control data.
    pub evidence: Vec<String>,
    /// It stopped while it was undoing steps.
    pub cancelling: bool,
    /// It stopped while it was finishing.
    #[serde(default)]
    pub finishing: bool,
    /// A cluster failed over after every step was done. `finish` is possible from here and keeps the cluster
    /// that accepts writes, with the data it has.
    #[serde(default)]
    pub failover: bool,
}

/// What the log knows of one step.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct StepRecord {
    /// The step's state.
    pub state: StepState,
    /// When the step first started. From then on it may have changed something, until it is undone.
    pub touched_at: Option<Timestamp>,
    /// When the latest run started.
    pub started_at: Option<Timestamp>,
    /// When the latest run ended, well or badly.
    pub finished_at: Option<Timestamp>,
    /// What the agent reported when the step was done.
    pub output: Option<Arc<Output>>,
}

impl StepRecord {
    /// What people should know about a step although it is done. Usually empty.
    pub fn remark(&self) -> String {
        match self.output.as_ref().and_then(|output| output.kind.as_ref()) {
            Some(output::Kind::Verified(found)) if !found.equal => {
                Code::StandbyFilesDiffer.annotate(format!(
                    "the standby differs from the primary and is cloned again instead: {}",
                    found.differences.first().map_or("no difference was reported", String::as_str)
                ))
            }
            _ => String::new(),
        }
    }
}

/// The state of one step.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepState {
    /// It never started.
    #[default]
    Pending,
    /// The coordinator called the agent and has no response yet.
    Started(Run),
    /// It is done and verified.
    Done,
    /// It could not be done, or could not be undone.
    Failed {
        /// What failed: doing or undoing.
        verb: Verb,
        /// What went wrong, where and why, and what to do.
        message: Reason,
    },
    /// It is undone.
    Undone,
}

/// One start of a step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// Do or undo.
    pub verb: Verb,
    /// Number of this attempt. Attempts only grow and are unique within the operation.
    pub attempt: u64,
    /// Raft term of the leader that started it: the other half of the fencing token.
    pub term: u64,
    /// When it started.
    pub at: Timestamp,
    /// What the step waits for, as its agent reported. None: it is working.
    pub blocked: Option<Reason>,
}

impl Operation {
    /// Whether it is neither finished nor cancelled, and so blocks other operations on the same cluster.
    pub fn is_active(&self) -> bool {
        !matches!(self.status, Status::Cancelled | Status::Finished)
    }

    /// Whether `finish --take-port` is in progress, or has stopped.
    pub fn is_taking_ports(&self) -> bool {
        self.is_active() && self.traffic.finish.as_ref().is_some_and(|order| order.takeover.take_port)
    }

    /// Whether it accepts results of its steps: from its admission to its end, even while it is stopped.
    pub fn accepts_step_results(&self) -> bool {
        self.is_active() && self.status != Status::Queued
    }

    /// Whether the upgrade is still intended: not ended, not being cancelled and not being finished. It may
    /// be running or stopped.
    pub fn is_upgrading(&self) -> bool {
        match &self.status {
            Status::Queued | Status::Running | Status::Ready | Status::Switching => true,
            Status::Stopped(stop) => !stop.cancelling && !stop.finishing,
            Status::Finishing | Status::Finished | Status::Cancelling | Status::Cancelled => false,
        }
    }

    /// The status as the API reports it.
    pub fn state(&self) -> OperationState {
        match self.status {
            Status::Queued => OperationState::Queued,
            Status::Running => OperationState::Running,
            Status::Stopped(_) => OperationState::Stopped,
            Status::Ready => OperationState::Waiting,
            Status::Switching => OperationState::Switching,
            Status::Finishing => OperationState::Finishing,
            Status::Finished => OperationState::Finished,
            Status::Cancelling => OperationState::Cancelling,
            Status::Cancelled => OperationState::Cancelled,
        }
    }

    /// The name of [`Operation::state`].
    pub fn status_name(&self) -> &'static str {
        self.state().as_str()
    }

    /// Steps that may have changed something and still have to be undone some day, in the plan's order.
    pub fn touched(&self) -> impl DoubleEndedIterator<Item = (&str, &StepRecord)> {
        self.plan.steps.iter().filter_map(|step| {
            let record = self.steps.get(&step.id)?;
            let open =
                record.touched_at.is_some() && record.state != StepState::Undone && !self.is_abandoned(step);
            open.then_some((step.id.as_str(), record))
        })
    }

    /// Steps that `finish` still has to undo, in the plan's order.
    pub fn to_finish(&self) -> impl DoubleEndedIterator<Item = &str> {
        let leads = self.traffic.writer == Side::New;
        self.touched().map(|(id, _)| id).filter(move |id| match self.plan.step(id).map(|step| step.finish) {
            Some(Finish::TakeBack) => true,
            Some(Finish::TakeBackWhenLeading) => leads,
            _ => false,
        })
    }

    /// Whether the operation runs this step at all. It runs steps that stop a cluster's servers only if the
    /// operator requested that, and only for the cluster that does not accept writes.
    pub fn wants(&self, step: &PlannedStep) -> bool {
        let ordered = self.traffic.finish.as_ref().is_some_and(|order| match step.finish {
            Finish::Convert => true,
            Finish::TakeService | Finish::TakePort => order.takeover.take_port,
            Finish::RemoveOld => order.takeover.remove_old,
            _ => order.decommission,
        });
        if step.finish == Finish::Convert
            && self.steps.get(&step.id).is_some_and(|record| record.touched_at.is_some())
        {
            return true;
        }
        step.finish.ends().is_none_or(|side| ordered && side == self.traffic.writer.other())
    }

    /// Steps that stop the servers of the retired cluster and are not done, in the plan's order.
    pub fn to_retire(&self) -> impl Iterator<Item = &str> {
        let wanted = |step: &&PlannedStep| {
            step.finish.ends().is_some() && self.wants(step) && !self.is_abandoned(step)
        };
        let steps = self.plan.steps.iter().filter(wanted);
        let open = |id: &str| self.steps.get(id).is_some_and(|record| record.state != StepState::Done);
        steps.map(|step| step.id.as_str()).filter(move |id| open(id))
    }

    /// Whether every step before the switchover is done or need not be waited for.
    pub fn all_done(&self) -> bool {
        let mut steps = self.plan.steps.iter().filter(|step| step.finish.ends().is_none());
        steps.all(|step| self.is_done(step) || self.may_be_late(step))
    }

    /// Whether the step has succeeded.
    pub fn is_done(&self, step: &PlannedStep) -> bool {
        self.steps.get(&step.id).is_some_and(|record| record.state == StepState::Done)
    }

    /// What the agents reported for steps that were done, by step id. Later steps are bound with it. Steps
    /// undone since are included, because undoing an earlier step may need the same values.
    pub fn outputs(&self) -> BTreeMap<String, Output> {
        let reported = self
            .steps
            .iter()
            .filter_map(|(id, record)| Some((id.clone(), record.output.as_deref()?.clone())));
        reported.collect()
    }

    /// Timeline of a cluster's primary: as of the redirection of the plan to it, or else as of the creation of the
    /// slots. 0: unknown.
    pub fn timeline(&self, side: Side) -> u32 {
        let (phase, redirected) = match side {
            Side::Old => (Phase::Convert, self.traffic.timeline),
            Side::New => (Phase::Route, self.traffic.new_timeline),
        };
        let made = || {
            let steps = self.plan.steps.iter().filter(|step| step.phase == phase);
            let outputs = steps.filter_map(|step| self.steps.get(&step.id)?.output.as_ref()?.kind.as_ref());
            let mut reported = outputs.filter_map(|kind| match kind {
                output::Kind::Slots(slots) => Some(slots.timeline),
                _ => None,
            });
            reported.next().unwrap_or_default()
        };
        redirected.max(made())
    }

    /// The phase of the first step that is not done. The phase of the last step if all are done or the
    /// operation is being finished.
    pub fn phase(&self) -> Option<Phase> {
        let done = |id: &str| self.steps.get(id).is_some_and(|record| record.state == StepState::Done);
        let mut wanted = self.plan.steps.iter().filter(|step| self.wants(step));
        let open = match self.traffic.finish {
            Some(_) => None,
            None => wanted.clone().find(|step| !done(&step.id)),
        };
        open.or(wanted.next_back()).map(|step| step.phase)
    }

    /// For each phase that has started, in order: its first start and its end. The end is None while steps of
    /// it are open. A step that `finish` undoes loses its end, so its start counts instead.
    pub fn phase_times(&self) -> Vec<(Phase, Timestamp, Option<Timestamp>)> {
        let mut phases: BTreeMap<Phase, Vec<&StepRecord>> = BTreeMap::new();
        for step in self.plan.steps.iter().filter(|step| self.wants(step)) {
            phases.entry(step.phase).or_default().extend(self.steps.get(&step.id));
        }
        let times = phases.into_iter().filter_map(|(phase, records)| {
            let begun = records.iter().filter_map(|record| record.touched_at).min()?;
            let is_done = |record: &StepRecord| record.state == StepState::Done;
            let complete = records.iter().all(|record| is_done(record))
                || self.traffic.finish.is_some() && phase != Phase::Retire;
            let end =
                |record: &StepRecord| if is_done(record) { record.finished_at } else { record.touched_at };
            let ended = complete.then(|| records.iter().filter_map(|record| end(record)).max());
            Some((phase, begun, ended.flatten()))
        });
        times.collect()
    }
}
