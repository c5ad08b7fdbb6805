//! The replicated state machine. A command at a position of the log either changes the state or is
//! refused. Nothing here does I/O, reads a clock or is random, so replaying the same log gives the same state
//! on every member.

pub mod abandon;
mod admission;
mod adopted;
pub mod audit;
pub mod command;
pub mod databases;
mod dispatch;
pub mod envelope;
pub mod events;
pub mod identity;
mod migrate;
pub mod next;
pub mod operation;
mod owners;
pub mod queue;
mod reason;
mod redirected;
mod rehearsal;
pub mod rejection;
pub mod requests;
mod revert_decision;
pub mod rollout;
pub mod routes;
mod same_host;
mod scheduling;
pub mod sessions;
mod snapshot;
mod switchover;
pub mod traffic;
mod transition;

#[cfg(test)]
mod identity_tests;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod queue_properties;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
pub mod samples;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::agent::AgentIdentity;
use serde::{Deserialize, Serialize};

pub use admission::{Admission, Wait};
pub use command::{Command, Outcome, Verb};
pub use envelope::{COMMAND_VERSION, Envelope};
pub use next::{StepToRun, runnable};
pub use operation::{Operation, Status, StepState};
pub use queue::{NewOperation, NewRollout};
pub use reason::Reason;
pub use rejection::Rejection;
pub use rollout::{Rollout, Wave};
pub use routes::RouteChange;
pub use same_host::Takeover;
pub use scheduling::Scheduling;
pub use snapshot::RestoreError;
pub use switchover::READS;
pub use traffic::{Readiness, Side, Stage, Traffic};

use crate::fleet::Policy;
use crate::format::labelled;
use crate::plan::Plan;
use audit::Audit;
use events::{Event, Events};
use identity::IdentityMismatch;
use operation::StepRecord;
use requests::Requests;
use transition::EntryContext;

/// How many cancelled and finished operations are kept for `status` and `events`. The oldest are dropped
/// first.
const FINISHED_KEPT: usize = 50;

/// Position of a command in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Index of the Raft entry.
    pub index: u64,
    /// Raft term of the leader that proposed it: the first half of the fencing token for a step that it
    /// starts.
    pub term: u64,
}

/// Everything the coordinators agree on. Cheap to clone: operations are shared until they change.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct State {
    /// Index of the last entry applied.
    pub applied: u64,
    /// The active fleet file.
    pub fleet: Option<AppliedFleet>,
    /// By operation id.
    pub operations: BTreeMap<String, Arc<Operation>>,
    /// By rollout id.
    #[serde(default)]
    pub rollouts: BTreeMap<String, Arc<Rollout>>,
    /// Each host's agent, as the log knows it.
    #[serde(default)]
    pub agents: BTreeMap<String, AgentIdentity>,
    /// Responses to requests that carried an id.
    pub requests: Requests,
    /// The audit log: who requested what.
    #[serde(default)]
    pub audit: Audit,
    /// Who is logged in to the web page.
    #[serde(default)]
    pub sessions: sessions::Sessions,
    /// By receiver of notifications.
    #[serde(default)]
    pub notified: Arc<BTreeMap<String, Sent>>,
}

/// What a receiver of notifications has been sent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sent {
    /// Events up to this index of the log.
    pub index: u64,
    /// The ids of conditions that still last, and of events that were sent before an earlier one.
    pub conditions: BTreeSet<String>,
}

/// A fleet file that was accepted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppliedFleet {
    /// The number of fleet files applied so far.
    pub generation: u64,
    /// The file's text.
    pub toml: Arc<str>,
    /// Who applied it.
    pub by: String,
    /// When.
    pub at: Timestamp,
    /// The file's rules for many operations: limits, racks and windows.
    #[serde(default)]
    pub policy: Policy,
}

/// What the state answers to the proposer of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// Accepted, with nothing to report.
    Accepted,
    /// The fleet file is active.
    Fleet {
        /// Its generation.
        generation: u64,
    },
    /// The operation concerned.
    Operation {
        /// Its id.
        id: String,
    },
    /// The rollout concerned.
    Rollout {
        /// Its id.
        id: String,
    },
    /// The coordinator may call the agent, with this fencing token.
    Started {
        /// Second half of the token.
        attempt: u64,
        /// First half of the token.
        term: u64,
    },
}

impl State {
    /// Applies the command at `position`. A rejected command changes only `applied` and the audit log, and is
    /// rejected for the same reason on every member.
    pub fn apply(&mut self, position: Position, envelope: &Envelope) -> Result<Reply, Rejection> {
        self.applied = position.index;
        if let Some(id) = &envelope.request_id
            && let Some(reply) = self.requests.get(id)
        {
            return Ok(reply.clone());
        }
        let note = self.audited(&envelope.command);
        let result = self.dispatch(position, envelope);
        self.note(position.index, envelope, note, result.as_ref().err());
        let reply = result?;
        if let Some(id) = &envelope.request_id {
            self.requests.remember(id, reply.clone());
        }
        Ok(reply)
    }

    fn apply_fleet(
        &mut self,
        entry: EntryContext<'_>,
        (toml, policy): (&str, &Policy),
        generation: u64,
        keeps: &[String],
    ) -> Result<Reply, Rejection> {
        let current = self.generation();
        if generation != current + 1 {
            return Err(Rejection::FleetChanged { current });
        }
        if let Some(operation) = self.active().find(|op| !keeps.contains(&op.plan.cluster)) {
            let (cluster, operation) = (operation.plan.cluster.clone(), operation.id.clone());
            return Err(Rejection::ClusterInUse { cluster, operation });
        }
        let by = entry.by.to_owned();
        let policy = policy.clone();
        self.fleet = Some(AppliedFleet { generation, toml: toml.into(), by, at: entry.at, policy });
        Ok(Reply::Fleet { generation })
    }

    fn start_operation(
        &mut self,
        entry: EntryContext<'_>,
        id: &str,
        plan: &Arc<Plan>,
        generation: u64,
        rehearsal: bool,
    ) -> Result<Reply, Rejection> {
        self.is_current(generation)?;
        if self.operations.contains_key(id) {
            return Err(Rejection::OperationExists(id.to_owned()));
        }
        plan_is_usable(plan)?;
        if let Some(other) = self.active().find(|other| other.plan.cluster == plan.cluster) {
            let (cluster, operation) = (plan.cluster.clone(), other.id.clone());
            return Err(Rejection::ClusterBusy { cluster, operation });
        }
        if let Some(wait) = Admission::of(self, entry.at).room(&plan.cluster, &plan.own_hosts()) {
            return Err(queue::not_now(&plan.cluster, wait));
        }
        let mut events = Events::default();
        events.push(Event {
            index: entry.position.index,
            at: entry.at,
            by: entry.by.to_owned(),
            step: String::new(),
            kind: "operation-started".into(),
            message: format!(
                "{} from {} to {}",
                labelled(&plan.cluster, rehearsal),
                PgVersion(plan.old_major),
                plan.new_major
            ),
            diagnostic: None,
            accepted: Vec::new(),
            has_remark: false,
        });
        let steps = plan.steps.iter().map(|step| (step.id.clone(), StepRecord::default())).collect();
        let operation = Operation {
            id: id.to_owned(),
            plan: plan.clone(),
            status: Status::Running,
            steps,
            next_attempt: 1,
            started_at: entry.at,
            started_by: entry.by.to_owned(),
            status_since: entry.at,
            events,
            traffic: Traffic::default(),
            place: Scheduling::default(),
            doubted: None,
            abandoned: BTreeSet::new(),
            rehearsal,
        };
        self.operations.insert(id.to_owned(), Arc::new(operation));
        self.replace_cancelled(&plan.cluster, id);
        self.forget_oldest();
        Ok(Reply::Operation { id: id.to_owned() })
    }

    fn agent_seen(
        &mut self,
        entry: EntryContext<'_>,
        host: &str,
        known: Option<&AgentIdentity>,
        seen: &AgentIdentity,
        remembers: bool,
    ) -> Result<Reply, Rejection> {
        if self.agents.get(host) != known {
            return Err(Rejection::OtherAgentKnown { host: host.to_owned() });
        }
        self.agents.insert(host.to_owned(), seen.clone());
        let Some(mismatch) = IdentityMismatch::of(host, known, seen, remembers) else {
            return Ok(Reply::Accepted);
        };
        let begun_there = |operation: &Operation| {
            let here = |id: &str| operation.plan.step(id).is_some_and(|step| step.host == host);
            operation.is_active() && operation.touched().any(|(id, _)| here(id))
        };
        for operation in self.operations.values_mut().filter(|operation| begun_there(operation)) {
            transition::identity_mismatch(Arc::make_mut(operation), entry, host, &mismatch);
        }
        Ok(Reply::Accepted)
    }

    /// Records how far the journal of the agent that did this step has come. Does nothing if the log knows
    /// another agent of that host by now.
    fn agent_wrote(&mut self, operation: &str, step: &str, wrote: Option<&AgentIdentity>) {
        let plan = self.operations.get(operation).map(|operation| &operation.plan);
        let host = plan.and_then(|plan| plan.step(step)).map(|step| &step.host);
        let (Some(wrote), Some(host)) = (wrote, host) else { return };
        if let Some(known) = self.agents.get_mut(host)
            && (&known.journal, &known.incarnation) == (&wrote.journal, &wrote.incarnation)
        {
            known.generation = known.generation.max(wrote.generation);
        }
    }

    fn forget_oldest(&mut self) {
        let mut over: Vec<(Timestamp, String)> = self
            .operations
            .values()
            .filter(|operation| !operation.is_active() && !self.is_in_open_rollout(operation))
            .map(|operation| (operation.status_since, operation.id.clone()))
            .collect();
        over.sort();
        let surplus = over.len().saturating_sub(FINISHED_KEPT);
        for (_, id) in over.into_iter().take(surplus) {
            self.operations.remove(&id);
        }
        self.forget_rollouts();
    }

    /// Generation of the active fleet file; 0 if there is none.
    pub fn generation(&self) -> u64 {
        self.fleet.as_ref().map_or(0, |fleet| fleet.generation)
    }

    /// Operations that are neither finished nor cancelled.
    pub fn active(&self) -> impl Iterator<Item = &Arc<Operation>> {
        self.operations.values().filter(|operation| operation.is_active())
    }

    /// Finds an operation by its id, or the newest operation of a cluster by the cluster's name.
    pub fn find(&self, name: &str) -> Option<&Arc<Operation>> {
        self.operations.get(name).or_else(|| {
            let of_cluster = self.operations.values().filter(|operation| operation.plan.cluster == name);
            of_cluster.max_by_key(|operation| (operation.is_active(), operation.started_at))
        })
    }
}

/// Refuses a plan unless its ids are unique and every `after` names an earlier step. Steps can then run in
/// the plan's order and be undone in reverse.
fn plan_is_usable(plan: &Plan) -> Result<(), Rejection> {
    let mut seen = std::collections::BTreeSet::new();
    for step in &plan.steps {
        if let Some(missing) = step.after.iter().find(|id| !seen.contains(id.as_str())) {
            let what = format!("step \"{}\" depends on \"{missing}\", which does not precede it", step.id);
            return Err(Rejection::BadPlan(what));
        }
        if !seen.insert(step.id.as_str()) {
            return Err(Rejection::BadPlan(format!("step \"{}\" is listed twice", step.id)));
        }
    }
    if !plan.steps.iter().any(|step| step.finish.ends().is_none()) {
        return Err(Rejection::BadPlan("it has no steps".into()));
    }
    Ok(())
}
