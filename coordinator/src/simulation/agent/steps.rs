//! RunStep on the simulated world. A step takes time, and its effect is absent, partial or complete. Some
//! steps run as jobs: programs that outlive the agent. The agent's next incarnation joins them.

use std::sync::{Arc, Mutex};

use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{Finished, StepRequest};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, Failover, Subscribe};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::AgentModel;
use crate::simulation::invariants::tokens_from_log;
use crate::simulation::sim::Shared;
use crate::simulation::world::Effect;
use crate::testing::service::stale_token;
use crate::testing::steps::{blocked, done, failed, token_of};
use pgleap_core::state::{Side, Verb};

/// A step that is running.
pub(super) struct Run {
    id: u64,
    undo: bool,
    outcome: Outcome,
    interrupt: CancellationToken,
    /// Cancelled when the run has stopped.
    stopped: CancellationToken,
}

/// How a run ended, for callers that wait for it.
#[derive(Clone, Default)]
pub(super) struct Outcome {
    value: Arc<Mutex<Option<Finished>>>,
    ready: CancellationToken,
}

/// A program that survives the agent.
pub(in crate::simulation) struct Job {
    task: AbortHandle,
    done: CancellationToken,
}

impl Outcome {
    fn of(finished: Finished) -> Outcome {
        let outcome = Outcome::default();
        outcome.finish_with(finished);
        outcome
    }

    fn finish_with(&self, finished: Finished) {
        *self.value.lock().unwrap() = Some(finished);
        self.ready.cancel();
    }

    /// Waits until the run has ended.
    pub(super) async fn wait(self) -> Option<Finished> {
        self.ready.cancelled().await;
        self.value.lock().unwrap().clone()
    }
}

/// Marks a step as running in the world until it is dropped.
struct RunGuard {
    sim: Shared,
    operation: String,
    step: String,
}

impl RunGuard {
    fn begin(sim: &Shared, operation: &str, step: &str, verb: Verb) -> RunGuard {
        sim.world.lock().unwrap().of(operation).begin(sim, operation, step, verb);
        RunGuard { sim: sim.clone(), operation: operation.to_owned(), step: step.to_owned() }
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.sim.world.lock().unwrap().of(&self.operation).end(&self.operation, &self.step);
    }
}

/// Signals that a run has stopped, however it ended.
struct StopGuard(CancellationToken);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl AgentModel {
    /// Starts a step, joins its run, or returns the recorded outcome of this attempt.
    pub(super) fn run(&self, request: StepRequest) -> Result<Outcome, Status> {
        let undo = request.verb() == pgleap_proto::agent::Verb::Undo;
        let (term, attempt) = token_of(&request);
        let StepRequest { operation, step, action, .. } = request;
        let step = step.replace(':', "/");
        let key = (operation.clone(), step.clone());
        let mut runs = self.process.runs.lock().unwrap();
        let accepted = self.journal(|journal| journal.accept(&operation, &step, (term, attempt), undo));
        let sim = self.sim();
        let ended = accepted.map_err(|why| {
            sim.count("stale step tokens rejected", format_args!("{}: rejected: {why}", self.host));
            stale_token(why)
        })?;
        let verb = if undo { Verb::Undo } else { Verb::Do };
        let known =
            tokens_from_log::step(&sim.ledger.lock().unwrap(), &operation, &step, (term, attempt), verb);
        sim.check("tokens come from the log", known);
        if let Some(outcome) = ended {
            return Ok(Outcome::of(outcome));
        }
        if let Some(run) = runs.get(&key) {
            if run.undo && !undo {
                let error = Diagnostic::unspecified("the step is still being undone");
                return Err(error.into_status(tonic::Code::FailedPrecondition));
            }
            if run.undo == undo {
                sim.trace.count("runs joined");
                return Ok(run.outcome.clone());
            }
        }
        let (interrupt, stopped) = (CancellationToken::new(), CancellationToken::new());
        let outcome = Outcome::default();
        let id = attempt;
        let earlier = runs.insert(
            key.clone(),
            Run {
                id,
                undo,
                outcome: outcome.clone(),
                interrupt: interrupt.clone(),
                stopped: stopped.clone(),
            },
        );
        drop(runs);
        let agent = self.clone();
        let pending = outcome.clone();
        drop(self.spawn(async move {
            let _stopped = StopGuard(stopped);
            if let Some(earlier) = earlier {
                earlier.interrupt.cancel();
                earlier.stopped.cancelled().await;
                earlier.outcome.finish_with(failed("the step was interrupted by its undo", vec![]));
            }
            let finished = tokio::select! {
                biased;
                () = interrupt.cancelled() => return,
                finished = agent.perform(&operation, &step, undo, action) => finished,
            };
            agent.ended(&key, id, &finished);
            pending.finish_with(finished);
        }));
        Ok(outcome)
    }

    fn ended(&self, key: &(String, String), id: u64, finished: &Finished) {
        let mut runs = self.process.runs.lock().unwrap();
        if runs.get(key).is_some_and(|run| run.id == id) {
            runs.remove(key);
            self.journal(|journal| journal.finish(&key.0, &key.1, finished));
        }
    }

    async fn perform(&self, operation: &str, step: &str, undo: bool, action: Option<Action>) -> Finished {
        let sim = self.sim();
        tokio::time::sleep(sim.between(0, 3)).await;
        if undo { self.undo_step(operation, step).await } else { self.do_step(operation, step, action).await }
    }

    async fn do_step(&self, operation: &str, step: &str, action: Option<Action>) -> Finished {
        let sim = self.sim();
        if let Some(Action { kind: Some(Kind::Subscribe(subscribe)) }) = &action
            && let Some(failover) = &subscribe.failover
        {
            return self.resubscribe(operation, subscribe, failover);
        }
        let effect = sim.world.lock().unwrap().of(operation).effect(operation, step);
        if effect == Effect::Complete {
            return done(action.as_ref(), true);
        }
        if sim.fault(sim.profile.blocked) {
            sim.trace.count("steps blocked");
            return blocked("simulated precondition is not met");
        }
        sim.count("steps run", format_args!("{}: {operation} {step} runs", self.host));
        if let Some(running) = self.job(operation, step) {
            running.cancelled().await;
        } else if sim.chance(0.3) {
            self.start_job(operation, step).cancelled().await;
        } else {
            let _guard = RunGuard::begin(&sim, operation, step, Verb::Do);
            set(&sim, operation, step, Effect::Partial);
            tokio::time::sleep(sim.between(0, sim.profile.longest_step)).await;
            if sim.fault(sim.profile.failing) {
                sim.count("steps failed", format_args!("{operation} {step} fails"));
                return failed("simulated step failure", vec![]);
            }
            set(&sim, operation, step, Effect::Complete);
        }
        match sim.world.lock().unwrap().of(operation).effect(operation, step) {
            Effect::Complete => done(action.as_ref(), false),
            // The machine crashed under the job, or an undo from another incarnation killed the job.
            _ => failed("the simulated program was killed", vec![]),
        }
    }

    /// Connects the existing subscriptions to the other cluster's primary after a failover.
    fn resubscribe(&self, operation: &str, subscribe: &Subscribe, failover: &Failover) -> Finished {
        let sim = self.sim();
        let mut world = sim.world.lock().unwrap();
        let cluster = world.of(operation);
        let side =
            if subscribe.node.as_ref().unwrap().name.contains("-new-") { Side::New } else { Side::Old };
        let publisher = &subscribe.publisher.as_ref().unwrap().host;
        if !cluster.side(side).is_primary(&self.host) || !cluster.side(side.other()).is_primary(publisher) {
            return failed("the node or its publisher has become a standby", vec![]);
        }
        if failover.subscribes {
            let is_stopped = cluster.replication.marker > 0 && !cluster.side(side).applying;
            if is_stopped && failover.switchover.is_none() {
                return failed("an attempt has stopped the subscriptions", vec![]);
            }
            cluster.side(side).is_half_open = false;
            cluster.replication.resume(&sim, failover);
            cluster.enable_subscriptions(&sim, side, true);
        }
        done(None, false)
    }

    async fn undo_step(&self, operation: &str, step: &str) -> Finished {
        let sim = self.sim();
        self.kill_job(operation, step).await;
        sim.count("steps undone", format_args!("{}: {operation} {step} is undone", self.host));
        let _guard = RunGuard::begin(&sim, operation, step, Verb::Undo);
        if sim.world.lock().unwrap().of(operation).effect(operation, step) != Effect::Absent {
            set(&sim, operation, step, Effect::Partial);
        }
        tokio::time::sleep(sim.between(0, sim.profile.longest_step)).await;
        if sim.fault(sim.profile.failing) {
            sim.count("steps failed", format_args!("{operation} {step} cannot be undone"));
            return failed("simulated undo failure", vec![]);
        }
        set(&sim, operation, step, Effect::Absent);
        done(None, false)
    }

    fn job(&self, operation: &str, step: &str) -> Option<CancellationToken> {
        let key = (operation.to_owned(), step.to_owned());
        let sim = self.sim();
        let jobs = sim.hosts[&self.host].jobs.lock().unwrap();
        jobs.get(&key).filter(|job| !job.done.is_cancelled()).map(|job| job.done.clone())
    }

    fn start_job(&self, operation: &str, step: &str) -> CancellationToken {
        let sim = self.sim();
        sim.trace.count("jobs");
        let done = CancellationToken::new();
        let guard = RunGuard::begin(&sim, operation, step, Verb::Do);
        let stopped = StopGuard(done.clone());
        let (program, took) = (sim.clone(), sim.between(0, 2 * sim.profile.longest_step));
        let key = (operation.to_owned(), step.to_owned());
        let (operation, step) = key.clone();
        set(&sim, &operation, &step, Effect::Partial);
        let task = tokio::spawn(async move {
            let _stopped = stopped;
            tokio::time::sleep(took).await;
            set(&program, &operation, &step, Effect::Complete);
            drop(guard);
        });
        let job = Job { task: task.abort_handle(), done: done.clone() };
        sim.hosts[&self.host].jobs.lock().unwrap().insert(key, job);
        done
    }

    async fn kill_job(&self, operation: &str, step: &str) {
        let key = (operation.to_owned(), step.to_owned());
        let job = self.sim().hosts[&self.host].jobs.lock().unwrap().remove(&key);
        if let Some(job) = job {
            job.kill();
            job.done.cancelled().await;
        }
    }
}

impl Job {
    /// Kills the job. It ends soon after.
    pub(super) fn kill(&self) {
        self.task.abort();
    }
}

fn set(sim: &Shared, operation: &str, step: &str, effect: Effect) {
    sim.world.lock().unwrap().of(operation).set_effect(sim, operation, step, effect);
}
