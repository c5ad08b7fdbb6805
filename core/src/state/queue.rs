//! Commands that concern many operations: queue, admit, hold, proceed. Also decides what has to wait
//! for a maintenance window.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use super::admission::{Admission, Wait};
use super::command::{Command, Verb};
use super::events::{Event, Events};
use super::next::StepToRun;
use super::operation::{Operation, Status, StepRecord, Stop};
use super::reason::Reason;
use super::rejection::Rejection;
use super::rollout::{Rollout, Wave};
use super::scheduling::{Hold, Queue, Scheduling};
use super::switchover::{self, rejected, wrong_state};
use super::traffic::{Side, Stage, Traffic};
use super::transition::{self, EntryContext, enter, note, note_error};
use super::{Reply, State, plan_is_usable};
use crate::fleet::{Opening, TrafficSpec};
use crate::format::labelled;
use crate::plan::{Phase, Plan};

/// An operation to queue.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewOperation {
    /// `CLUSTER-xxxxxx`
    pub id: String,
    /// The cluster.
    pub cluster: String,
    /// Major version that runs now.
    pub old_major: u32,
    /// Major version after the upgrade.
    pub new_major: u32,
    /// The hosts that it will need for itself.
    pub hosts: BTreeSet<String>,
    /// It is a rehearsal.
    #[serde(default)]
    pub rehearsal: bool,
}

/// A rollout: many operations in waves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewRollout {
    /// `rollout-xxxxxx`
    pub id: String,
    /// The waves. Together they contain each operation once.
    pub waves: Vec<Wave>,
}

impl State {
    /// Queues operations. Refuses all of them if one cannot be queued.
    pub(super) fn queue(
        &mut self,
        entry: EntryContext<'_>,
        operations: &[NewOperation],
        rollout: Option<&NewRollout>,
        (generation, accept_warnings): (u64, bool),
    ) -> Result<Reply, Rejection> {
        self.is_current(generation)?;
        let mut clusters: BTreeMap<&str, &str> =
            self.active().map(|other| (other.plan.cluster.as_str(), other.id.as_str())).collect();
        for new in operations {
            if self.operations.contains_key(&new.id) {
                return Err(Rejection::OperationExists(new.id.clone()));
            }
            if let Some(operation) = clusters.insert(&new.cluster, &new.id) {
                let (cluster, operation) = (new.cluster.clone(), operation.to_owned());
                return Err(Rejection::ClusterBusy { cluster, operation });
            }
        }
        let reply = match (rollout, operations) {
            (Some(rollout), _) => Reply::Rollout { id: rollout.id.clone() },
            (None, [only]) => Reply::Operation { id: only.id.clone() },
            (None, _) => return Err(Rejection::BadPlan("several operations without a rollout".into())),
        };
        if let Some(NewRollout { id, waves }) = rollout {
            let placed: Vec<&String> = waves.iter().flat_map(|wave| &wave.operations).collect();
            let all: BTreeSet<&String> = operations.iter().map(|new| &new.id).collect();
            if placed.len() != all.len()
                || !placed.iter().all(|id| all.contains(*id))
                || self.rollouts.contains_key(id)
            {
                return Err(Rejection::BadPlan("its waves do not match its operations".into()));
            }
            let rollout = Rollout {
                id: id.clone(),
                waves: waves.clone(),
                started_at: entry.at,
                started_by: entry.by.to_owned(),
                hold: None,
                accepted: BTreeSet::new(),
                soaked: 0,
            };
            self.rollouts.insert(id.clone(), Arc::new(rollout));
        }
        for (turn, new) in (0..).zip(operations) {
            let order = (entry.position.index, turn);
            let queue = Queue { order, hosts: new.hosts.clone(), accept_warnings };
            let place = Scheduling {
                queue: Some(queue),
                rollout: rollout.map(|one| one.id.clone()),
                ..Scheduling::default()
            };
            self.operations.insert(new.id.clone(), Arc::new(queued(entry, new, place)));
            self.replace_cancelled(&new.cluster, &new.id);
        }
        self.forget_oldest();
        Ok(reply)
    }

    /// Puts a new operation of a cluster in the place that the cluster's cancelled operation has in a wave.
    pub(super) fn replace_cancelled(&mut self, cluster: &str, id: &str) {
        let Some(new) = self.operations.get(id).filter(|new| new.place.rollout.is_none() && !new.rehearsal)
        else {
            return;
        };
        let mut new = new.clone();
        let is_that = |other: &String| {
            let known = self.operations.get(other);
            known.is_some_and(|known| known.plan.cluster == cluster && known.status == Status::Cancelled)
        };
        for rollout in self.rollouts.values_mut() {
            let place = (0..)
                .zip(&rollout.waves)
                .find_map(|(n, wave)| wave.operations.iter().position(&is_that).map(|at| (n, at)));
            let Some((wave, at)) = place.filter(|_| rollout.is_open(&self.operations)) else { continue };
            let rollout = Arc::make_mut(rollout);
            if let Some(slot) =
                rollout.waves.get_mut(wave).and_then(|wave: &mut Wave| wave.operations.get_mut(at))
            {
                id.clone_into(slot);
            }
            Arc::make_mut(&mut new).place.rollout = Some(rollout.id.clone());
            break;
        }
        self.operations.insert(id.to_owned(), new);
    }

    /// Begins a queued operation, with a plan made from the present state of its cluster.
    pub(super) fn admit(
        &mut self,
        entry: EntryContext<'_>,
        id: &str,
        plan: &Arc<Plan>,
        generation: u64,
    ) -> Result<Reply, Rejection> {
        self.is_current(generation)?;
        plan_is_usable(plan)?;
        let operation = self.known(id)?;
        if operation.status != Status::Queued || operation.plan.cluster != plan.cluster {
            return Err(wrong_state(
                operation,
                "only a queued operation can be admitted, with a plan of its cluster",
            ));
        }
        let admission = Admission::of(self, entry.at);
        let wait =
            admission.turn(self, operation).or_else(|| admission.room(&plan.cluster, &plan.own_hosts()));
        if let Some(wait) = wait {
            return Err(not_now(&plan.cluster, wait));
        }
        let operation = self.change(id)?;
        operation.place.queue = None;
        operation.plan = plan.clone();
        operation.steps = plan.steps.iter().map(|step| (step.id.clone(), StepRecord::default())).collect();
        enter(operation, entry, Status::Running);
        note(operation, entry, "", "admitted", "it has left the queue and reserved its hosts");
        Ok(Reply::Operation { id: id.to_owned() })
    }

    /// Stops a queued operation whose check found a problem at admission: an operator is needed.
    pub(super) fn not_ready(
        &mut self,
        entry: EntryContext<'_>,
        id: &str,
        reason: &Reason,
        evidence: &[String],
    ) -> Result<Reply, Rejection> {
        let operation = self.known(id)?;
        if operation.status != Status::Queued {
            return Err(wrong_state(operation, "only a queued operation can fail its admission check"));
        }
        let operation = self.change(id)?;
        note_error(operation, entry, "", "not-ready", reason, &[]);
        let (reason, evidence) = (reason.clone(), evidence.to_vec());
        let stop =
            Stop { step: None, reason, evidence, cancelling: false, finishing: false, failover: false };
        enter(operation, entry, Status::Stopped(stop));
        Ok(Reply::Operation { id: id.to_owned() })
    }

    /// Holds an operation or rollout: nothing further of it begins, from now on or from the phase `at` on.
    pub(super) fn hold(
        &mut self,
        entry: EntryContext<'_>,
        name: &str,
        at: Option<Phase>,
    ) -> Result<Reply, Rejection> {
        let hold = Hold { at, by: entry.by.to_owned(), since: entry.at };
        if let Some(rollout) = self.rollouts.get_mut(name) {
            if at.is_some() {
                let why = Diagnostic::new(Code::CannotHold, "cannot hold a rollout at a phase")
                    .with_hint("Omit --at to hold the whole rollout: no further operation is admitted.");
                return Err(rollout_rejected(name, why));
            }
            Arc::make_mut(rollout).hold = Some(hold);
            return Ok(Reply::Rollout { id: name.to_owned() });
        }
        let operation = self.known(name)?;
        can_be_held(operation, at)?;
        let operation = self.change(name)?;
        operation.place.hold = Some(hold);
        let where_ =
            at.map_or("before the next step".to_owned(), |phase| format!("before the phase {phase}"));
        note(operation, entry, "", "held", &where_);
        // A running attempt of a switchover ends automatically, so that clients are never left between the
        // clusters. Only further attempts are dropped.
        let stage = operation.traffic.switchover.as_ref().map(|switchover| switchover.stage);
        if matches!(stage, Some(Stage::Waiting | Stage::Undoing)) {
            switchover::abort(operation, entry)?;
        }
        Ok(Reply::Operation { id: name.to_owned() })
    }

    /// Lifts a hold. For a rollout that is not held: lets the next wave begin although operations failed or
    /// the soak time is not over.
    pub(super) fn proceed(&mut self, entry: EntryContext<'_>, name: &str) -> Result<Reply, Rejection> {
        if self.rollouts.contains_key(name) {
            return self.proceed_rollout(entry.at, name);
        }
        let operation = self.known(name)?;
        if operation.place.hold.is_none() {
            let why = Diagnostic::new(Code::NothingOnHold, "it is not on hold")
                .with_hint("Run \"pgleap status\" to see what it is waiting for.");
            return Err(rejected(operation, why));
        }
        let operation = self.change(name)?;
        operation.place.hold = None;
        note(operation, entry, "", "proceeds", "the hold is released");
        Ok(Reply::Operation { id: name.to_owned() })
    }

    fn proceed_rollout(&mut self, at: Timestamp, name: &str) -> Result<Reply, Rejection> {
        let missing = || rollout_rejected(name, Diagnostic::unspecified("it no longer exists"));
        let rollout = self.rollouts.get(name).ok_or_else(missing)?;
        let failed = rollout.failed(&self.operations);
        let front = rollout.front(&self.operations, at);
        let held = rollout.hold.is_some();
        let soaks = matches!(front.wait, Some(super::rollout::WaveWait::Soaks(_)));
        if !held && failed.is_empty() && !soaks {
            let why =
                Diagnostic::new(Code::NothingOnHold, "it is not on hold").with_detail(match front.wait {
                    Some(_) => "It is waiting only for operations that are not yet ready for switchover.",
                    None => "Its last wave has started.",
                });
            return Err(rollout_rejected(name, why));
        }
        if let Some(rollout) = self.rollouts.get_mut(name).map(Arc::make_mut) {
            // Lift only the hold, and accept no failures with it: the user may not know what has failed
            // meanwhile.
            if rollout.hold.take().is_none() {
                rollout.accepted.extend(failed);
                rollout.soaked = rollout.soaked.max(if soaks { front.open + 1 } else { 0 });
            }
        }
        Ok(Reply::Rollout { id: name.to_owned() })
    }

    /// Cancels the operations of a rollout that are still queued. Those that have started continue.
    pub(super) fn cancel_queued(&mut self, entry: EntryContext<'_>, name: &str) -> Result<Reply, Rejection> {
        let of_it = |operation: &&Arc<Operation>| {
            operation.place.rollout.as_deref() == Some(name) && operation.status == Status::Queued
        };
        let queued: Vec<String> = self.operations.values().filter(of_it).map(|one| one.id.clone()).collect();
        if queued.is_empty() {
            let why = Diagnostic::new(Code::NothingOnHold, "none of its operations is queued")
                .with_hint("Cancel its operations one by one.");
            return Err(rollout_rejected(name, why));
        }
        for id in queued {
            let cancel = Command::Cancel { operation: id.clone() };
            transition::apply(self.change(&id)?, entry, &cancel)?;
        }
        Ok(Reply::Rollout { id: name.to_owned() })
    }

    /// Rejects commands that have to wait for a maintenance window or a hold. Going back is always allowed:
    /// `reverse`, `cancel` and fewer reads.
    pub(super) fn check_window_and_hold(&self, at: Timestamp, command: &Command) -> Result<(), Rejection> {
        match command {
            Command::StepStarted { operation, step, verb } => {
                let Some(known) = self.operations.get(operation) else { return Ok(()) };
                let step = StepToRun { id: step.clone(), verb: *verb };
                match self.window_before(known, &step, at) {
                    Some(opening) => Err(not_now(&known.plan.cluster, Wait::Window(opening))),
                    None => Ok(()),
                }
            }
            Command::BeginSwitchover { operation, to: Side::New, .. } | Command::Finish { operation, .. } => {
                let ready = |known: &&Arc<Operation>| match &known.status {
                    Status::Ready => true,
                    Status::Stopped(stop) => stop.failover,
                    _ => false,
                };
                let Some(known) = self.operations.get(operation).filter(ready) else { return Ok(()) };
                is_not_held(known)?;
                match self.policy().closed(&known.plan.cluster, at) {
                    Some(opening) => Err(not_now(&known.plan.cluster, Wait::Window(opening))),
                    None => Ok(()),
                }
            }
            Command::SetReads { operation, percent } => match self.operations.get(operation) {
                Some(known) if *percent > known.traffic.reads => is_not_held(known),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// The maintenance window that has to open before this step may start. Only steps that begin a phase
    /// which can wait need one.
    pub fn window_before(&self, operation: &Operation, step: &StepToRun, at: Timestamp) -> Option<Opening> {
        if operation.status != Status::Running || step.verb != Verb::Do || self.policy().windows.is_empty() {
            return None;
        }
        let phase = operation.plan.step(&step.id).filter(|step| !operation.is_urgent(step))?.phase;
        let waits = phase.waits_for_window() && !operation.has_begun(phase);
        waits.then(|| self.policy().closed(&operation.plan.cluster, at))?
    }

    /// Rejects anything that was made from another fleet file than the active one.
    pub(super) fn is_current(&self, generation: u64) -> Result<(), Rejection> {
        let current = self.generation();
        if generation == current { Ok(()) } else { Err(Rejection::FleetChanged { current }) }
    }

    /// Forgets rollouts that have no operation left.
    pub(super) fn forget_rollouts(&mut self) {
        let operations = &self.operations;
        self.rollouts.retain(|_, rollout| {
            rollout.waves.iter().flat_map(|wave| &wave.operations).any(|id| operations.contains_key(id))
        });
    }

    /// Whether the operation belongs to a rollout that is not over and still needs to know how it ended.
    pub(super) fn is_in_open_rollout(&self, operation: &Operation) -> bool {
        let rollout = operation.place.rollout.as_ref().and_then(|rollout| self.rollouts.get(rollout));
        rollout.is_some_and(|rollout| rollout.is_open(&self.operations))
    }

    pub(super) fn known(&self, id: &str) -> Result<&Operation, Rejection> {
        let known = self.operations.get(id).map(AsRef::as_ref);
        known.ok_or_else(|| Rejection::UnknownOperation(id.to_owned()))
    }

    pub(super) fn change(&mut self, id: &str) -> Result<&mut Operation, Rejection> {
        let unknown = || Rejection::UnknownOperation(id.to_owned());
        self.operations.get_mut(id).map(Arc::make_mut).ok_or_else(unknown)
    }
}

/// A queued operation. Its plan stays empty until it is admitted.
fn queued(entry: EntryContext<'_>, new: &NewOperation, place: Scheduling) -> Operation {
    let NewOperation { id, cluster, old_major, new_major, .. } = new;
    let mut events = Events::default();
    events.push(Event {
        index: entry.position.index,
        at: entry.at,
        by: entry.by.to_owned(),
        step: String::new(),
        kind: "queued".into(),
        message: format!(
            "{} from {} to {new_major}",
            labelled(cluster, new.rehearsal),
            PgVersion(*old_major)
        ),
        diagnostic: None,
        accepted: Vec::new(),
        has_remark: false,
    });
    Operation {
        id: id.clone(),
        plan: Arc::new(Plan {
            cluster: cluster.clone(),
            old_major: *old_major,
            new_major: *new_major,
            tag: String::new(),
            traffic: TrafficSpec::default(),
            guard: None,
            old_timeline: 0,
            shared_hosts: BTreeSet::new(),
            steps: Vec::new(),
        }),
        status: Status::Queued,
        steps: BTreeMap::new(),
        next_attempt: 1,
        started_at: entry.at,
        started_by: entry.by.to_owned(),
        status_since: entry.at,
        events,
        traffic: Traffic::default(),
        place,
        doubted: None,
        abandoned: BTreeSet::new(),
        rehearsal: new.rehearsal,
    }
}

fn can_be_held(operation: &Operation, at: Option<Phase>) -> Result<(), Rejection> {
    const FINISHING: &str = "cannot hold an operation that is partly finished";
    const CANCELLING: &str = "cannot hold an operation that is partly cancelled";
    let cannot_hold = |message: &str| Diagnostic::new(Code::CannotHold, message);
    let why = match &operation.status {
        Status::Cancelled | Status::Finished => return Err(wrong_state(operation, "it has ended")),
        Status::Cancelling | Status::Stopped(Stop { cancelling: true, .. }) => cannot_hold(CANCELLING),
        Status::Finishing | Status::Stopped(Stop { finishing: true, .. }) => {
            return Err(wrong_state(operation, FINISHING));
        }
        Status::Ready | Status::Switching if at.is_some() => {
            cannot_hold("every phase has already started").with_hint("Hold it without --at.")
        }
        _ => match at {
            None => return Ok(()),
            Some(Phase::Retire) => cannot_hold("that phase starts only with \"pgleap finish\""),
            Some(phase) if operation.has_begun(phase) => cannot_hold("that phase has already started")
                .with_hint("Omit --at to hold it before its next step."),
            Some(_) => return Ok(()),
        },
    };
    Err(rejected(operation, why))
}

fn is_not_held(operation: &Operation) -> Result<(), Rejection> {
    match &operation.place.hold {
        None => Ok(()),
        Some(hold) => {
            let (by, cluster) = (&hold.by, &operation.plan.cluster);
            let why = Diagnostic::new(Code::SwitchoverOnHold, format!("it is held by {by}"))
                .with_hint(format!("Run \"pgleap proceed {cluster}\" first."));
            Err(rejected(operation, why))
        }
    }
}

fn rollout_rejected(rollout: &str, why: Diagnostic) -> Rejection {
    Rejection::Rollout { rollout: rollout.to_owned(), why: Box::new(why) }
}

/// The rejection for an operation that may not start now.
pub(super) fn not_now(cluster: &str, wait: Wait) -> Rejection {
    let why = match wait {
        Wait::Host { host, operation } => return Rejection::HostBusy { host, operation },
        Wait::Window(_) => wait.diagnostic().with_code(Code::OutsideWindow),
        _ => wait.diagnostic(),
    };
    Rejection::NotNow { cluster: cluster.to_owned(), why: Box::new(why) }
}
