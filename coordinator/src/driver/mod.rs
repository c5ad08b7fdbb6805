//! The driver runs on the leading coordinator only. It starts the tasks that the replicated state requires
//! and aborts those that it no longer asks for: admissions, steps, a switchover, and, once an operation is
//! ready for it, the tasks that keep the share of reads and monitor both primaries. The driver decides nothing:
//! [`pgleap_core::state::runnable`] and [`pgleap_core::state::State::admissible`] say what should run, and the results go
//! into the log.
//!
//! A new leader (after a restart, or another member) finds started steps in the log. It starts each of them
//! again with a higher attempt. Their agents then join the new call to the step that is still running, or
//! inspect the current state.
//!
//! With hundreds of operations something changes thousands of times a minute. An operation that did not
//! change is still the same `Arc`, and the driver skips it.

mod admit;
mod agent_handshake;
mod agent_tasks;
mod agents;
mod apply_check;
mod backoff;
mod copy_rows;
mod databases;
mod desired_tasks;
mod early_watch;
mod errors;
mod event_log;
mod facts;
mod failover_check;
mod freshness;
mod live;
pub(crate) mod local_writes;
mod logins;
mod offers;
mod outage;
mod reads;
mod recheck;
mod releases;
mod replay;
mod step;
mod switchover;
mod task;
mod undo_target;
pub(crate) mod waivers;
mod wal_watch;
mod watch;

#[cfg(test)]
mod queue_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use pgleap_common::service;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

pub(crate) use agent_handshake::greet;
pub use agents::{AgentCalls, Agents, Cause, Connect, IsClosed, Link, ThroughputCalls, Unreachable};
pub(crate) use apply_check::{observe, observe_with, wait_until_applied};
pub(crate) use copy_rows::copy_local_writes;
pub use errors::{status_diagnostic, unreachable_code};
pub use failover_check::{FailoverVerdict, observe_all_nodes};
pub use freshness::{Fact, Freshness, MAX_FACT_AGE, STALE, Unknown};
pub use live::{Live, LiveLine, LiveStatus, TrafficNow};
pub(crate) use offers::offer_standbys;
pub(crate) use releases::Mismatches;
pub(crate) use switchover::{DryRun, dry_run};
pub(crate) use task::propose;
pub(crate) use wal_watch::guarded_nodes;

use crate::raft::{Raft, View};
use admit::AdmissionTask;
use desired_tasks::{TaskKind, desired_tasks, is_watching};
use pgleap_core::plan::Plan;
use pgleap_core::state::{Operation, Rollout, State, StepToRun};
use reads::ReadsTask;
use step::StepTask;
use switchover::SwitchoverTask;
use task::TaskContext;
use wal_watch::WalTask;
use watch::WatchTask;

/// A task that ended without a result starts again after this time at the earliest.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Longest time between two checks of operations that wait for a time of day: clocks can be set.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the tasks running that the replicated state requires.
pub struct Driver {
    raft: Raft,
    agents: Arc<Agents>,
    live: Arc<Live>,
    by: String,
    /// Wakes tasks when there is a new view, in the order in which they started to wait. The watch channel
    /// would wake them in random order.
    news: Arc<Notify>,
    tasks: JoinSet<()>,
    /// The operation and purpose of each task.
    jobs: HashMap<Id, (String, TaskKind)>,
    /// What the driver saw of each active operation in the present term.
    known: BTreeMap<String, Known>,
    queue: Queue,
    term: Option<u64>,
    /// The events up to this entry of the log are written to the coordinator's own log.
    logged_up_to: u64,
}

/// One operation as the driver saw it last.
#[derive(Default)]
struct Known {
    /// None: evaluate the operation again, whether it changed or not.
    seen: Option<Arc<Operation>>,
    /// The plan with which the running tasks were started. A failover replaces it.
    plan: Option<Arc<Plan>>,
    running: BTreeMap<TaskKind, AbortHandle>,
    last_start: BTreeMap<TaskKind, Instant>,
    /// When the window opens that some of its steps wait for. None: no step waits for one.
    opens: Option<Timestamp>,
}

/// Which queued operations may begin, and the state from which that was worked out.
#[derive(Default)]
struct Queue {
    /// Something changed that may let an operation begin.
    stale: bool,
    /// Operations that may begin now.
    turn: BTreeSet<String>,
    /// When the next operation may begin without any other change. None: time alone lets none begin.
    again: Option<Timestamp>,
    generation: u64,
    rollouts: BTreeMap<String, Arc<Rollout>>,
}

impl Driver {
    /// A driver that proposes as `coordinator NAME`.
    pub fn new(raft: Raft, agents: Arc<Agents>, live: Arc<Live>, name: &str) -> Driver {
        let by = format!("coordinator {name}");
        let (tasks, jobs, known) = (JoinSet::new(), HashMap::new(), BTreeMap::new());
        let (news, queue) = (Arc::default(), Queue::default());
        Driver { raft, agents, live, by, news, tasks, jobs, known, queue, term: None, logged_up_to: 0 }
    }

    /// Works until `stop` is cancelled. Steps that run on agents continue without the driver.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut view = self.raft.watch();
        let mut by_clock = false;
        loop {
            let now = view.borrow_and_update().clone();
            self.reconcile(&now, self.raft.now(), by_clock);
            self.news.notify_waiters();
            by_clock = false;
            let wake = self.wake();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                changed = view.changed() => if changed.is_err() { return },
                Some(ended) = self.tasks.join_next_with_id() => {
                    let id = match &ended {
                        Ok((id, ())) => *id,
                        Err(error) => error.id(),
                    };
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a task panicked and is restarted");
                    }
                    self.ended(id);
                }
                () = tokio::time::sleep(wake.unwrap_or(CLOCK_POLL_INTERVAL)), if wake.is_some() => by_clock = true,
            }
        }
    }

    /// How long until a time of day may change something. None: nothing waits for one.
    fn wake(&self) -> Option<Duration> {
        let moments = self.known.values().filter_map(|known| known.opens).chain(self.queue.again);
        let left = moments.min()?.duration_since(self.raft.now());
        // A time that has passed already: the last check came a moment too early, so check again soon.
        Some(
            Duration::try_from(left)
                .unwrap_or_default()
                .clamp(Duration::from_millis(10), CLOCK_POLL_INTERVAL),
        )
    }

    fn reconcile(&mut self, view: &View, now: Timestamp, by_clock: bool) {
        if self.term != view.leading {
            self.abort_all();
            self.term = view.leading;
            // The coordinator that led before has logged the earlier events.
            self.logged_up_to = view.term_began;
        }
        let Some(term) = view.leading else { return };
        let state = &view.state;
        event_log::log_new_events(state, self.logged_up_to);
        self.logged_up_to = state.applied;
        let refreshed = self.queue.generation != state.generation();
        let mut changed = self.changed(state, by_clock || refreshed);
        if self.queue.stale || by_clock || refreshed || !self.queue.has_seen(&state.rollouts) {
            changed.extend(self.queue.refresh(state, now));
        }
        for id in changed {
            if let Some(operation) = state.operations.get(&id) {
                self.settle(state, operation, (term, now));
            }
        }
    }

    /// Returns operations that changed since the last pass and, if `clock` is set, those waiting for a time
    /// of day. Forgets finished ones and aborts their tasks.
    fn changed(&mut self, state: &State, clock: bool) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        let mut active = 0;
        for operation in state.active() {
            active += 1;
            let seen = self.known.get(&operation.id);
            match seen.and_then(|known| known.seen.as_ref()) {
                Some(seen) if Arc::ptr_eq(seen, operation) => {}
                Some(seen) => {
                    self.queue.stale |= seen.status != operation.status || seen.place != operation.place;
                    changed.insert(operation.id.clone());
                }
                None => {
                    self.queue.stale |= seen.is_none();
                    changed.insert(operation.id.clone());
                }
            }
            if clock && seen.is_some_and(|known| known.opens.is_some()) {
                changed.insert(operation.id.clone());
            }
            if seen.is_none() {
                self.known.insert(operation.id.clone(), Known::default());
            }
        }
        if self.known.len() > active {
            self.queue.stale = true;
            let is_active =
                |id: &str| state.operations.get(id).is_some_and(|operation| operation.is_active());
            self.known.retain(|id, known| {
                let keep = is_active(id);
                if !keep {
                    known.running.values().for_each(AbortHandle::abort);
                }
                keep
            });
            for operation in self.live.operations().iter().filter(|id| !is_active(id)) {
                self.live.forget(operation);
                self.agents.offered().forget(operation);
            }
        }
        changed
    }

    /// Starts the tasks that an operation should have and lacks, and aborts those that it should not have.
    fn settle(&mut self, state: &State, operation: &Arc<Operation>, (term, now): (u64, Timestamp)) {
        let desired_tasks = desired_tasks(state, operation, self.queue.turn.contains(&operation.id), now);
        let Some(known) = self.known.get_mut(&operation.id) else { return };
        let period = (term, operation.status_since);
        self.live.traffic(&operation.id, |traffic| traffic.freshness.monitor(period, Instant::now()));
        known.seen = Some(operation.clone());
        known.opens = desired_tasks.opens;
        let is_same_plan =
            known.plan.replace(operation.plan.clone()).is_none_or(|plan| Arc::ptr_eq(&plan, &operation.plan));
        known.running.retain(|job, task| {
            let keep = is_same_plan && (desired_tasks.jobs.contains(job) || is_watching(operation, job));
            if !keep {
                task.abort();
            }
            keep
        });
        known.last_start.retain(|job, _| desired_tasks.jobs.contains(job));
        let missing: Vec<TaskKind> =
            desired_tasks.jobs.into_iter().filter(|job| !known.running.contains_key(job)).collect();
        for job in missing {
            self.start(operation, job, term);
        }
    }

    fn start(&mut self, operation: &Operation, job: TaskKind, term: u64) {
        let Some(run) = self.run_of(operation, &job, term) else { return };
        let Some(known) = self.known.get_mut(&operation.id) else { return };
        let before = known.last_start.insert(job.clone(), Instant::now());
        let early = before.and_then(|at| RESTART_DELAY.checked_sub(at.elapsed()));
        let step = match &job {
            TaskKind::Step(step) => Some(step.id.as_str()),
            _ => None,
        };
        let span = tracing::info_span!(
            "run",
            operation = operation.id,
            step,
            cluster = service::cluster_of(&operation.id)
        );
        let task = async move {
            if let Some(delay) = early {
                tokio::time::sleep(delay).await;
            }
            run.await;
        };
        let task = self.tasks.spawn(task.instrument(span));
        self.jobs.insert(task.id(), (operation.id.clone(), job.clone()));
        known.running.insert(job, task);
    }

    fn run_of(
        &self,
        known: &Operation,
        job: &TaskKind,
        term: u64,
    ) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        let context = TaskContext {
            raft: self.raft.clone(),
            agents: self.agents.clone(),
            live: self.live.clone(),
            by: self.by.clone(),
            operation: known.id.clone(),
            term,
        };
        Some(match job {
            TaskKind::Admit => Box::pin(AdmissionTask { context }.run()),
            TaskKind::Step(StepToRun { id, verb }) => {
                let (step, verb) = (known.plan.step(id)?.clone(), *verb);
                Box::pin(StepTask { context, step, verb }.run())
            }
            TaskKind::Switchover => Box::pin(SwitchoverTask { context }.run()),
            TaskKind::Reads => {
                let topology = known.plan.traffic_topology()?;
                Box::pin(ReadsTask { context, news: self.news.clone(), topology }.run())
            }
            TaskKind::EarlyWatch => Box::pin(early_watch::run(context, known.plan.traffic_topology()?)),
            TaskKind::Watch => {
                let topology = known.plan.traffic_topology()?;
                Box::pin(WatchTask { context, topology }.run())
            }
            TaskKind::WatchDatabases => Box::pin(databases::watch(context)),
            TaskKind::Database { slot, .. } => Box::pin(databases::advance(context, slot.clone())),
            TaskKind::AgentTasks => Box::pin(agent_tasks::run(context)),
            TaskKind::Releases => Box::pin(releases::watch(context)),
            TaskKind::Wal => Box::pin(WalTask { context }.run()),
        })
    }

    /// Removes a task that ended. The next pass starts it again if the state still requires it.
    fn ended(&mut self, id: Id) {
        let Some((operation, job)) = self.jobs.remove(&id) else { return };
        let Some(known) = self.known.get_mut(&operation) else { return };
        if known.running.get(&job).is_some_and(|task| task.id() == id) {
            known.running.remove(&job);
            known.seen = None;
            self.queue.stale |= job == TaskKind::Admit;
        }
    }

    /// After a change of term: aborts every task and clears the cache, so that the next pass checks everything.
    fn abort_all(&mut self) {
        for known in self.known.values() {
            known.running.values().for_each(AbortHandle::abort);
        }
        self.known.clear();
        self.queue = Queue { stale: true, ..Queue::default() };
    }
}

impl Queue {
    fn has_seen(&self, rollouts: &BTreeMap<String, Arc<Rollout>>) -> bool {
        let same = |(id, rollout): (&String, &Arc<Rollout>)| {
            self.rollouts.get(id).is_some_and(|seen| Arc::ptr_eq(seen, rollout))
        };
        self.rollouts.len() == rollouts.len() && rollouts.iter().all(same)
    }

    /// Determines which operations may begin now. Returns those for which the result changed.
    fn refresh(&mut self, state: &State, now: Timestamp) -> Vec<String> {
        let next = state.admissible(now);
        let turn: BTreeSet<String> = next.operations.into_iter().collect();
        let differ = turn.symmetric_difference(&self.turn).cloned().collect();
        let (generation, rollouts) = (state.generation(), state.rollouts.clone());
        *self = Queue { stale: false, turn, again: next.again, generation, rollouts };
        differ
    }
}
