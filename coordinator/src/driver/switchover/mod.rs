//! One switchover, as the leading coordinator carries it out. [`Attempt::switch_over`] shows all of it, from
//! top to bottom.
//!
//! The replicated state decides what may be done. `SwitchoverStarted` returns a fencing token and says
//! whether there is an attempt to make, to roll back or to complete. Whatever fails here, or in this process,
//! a later coordinator continues from that entry.
//!
//! Every call carries a token of the current term. Neither cluster opens to clients before the log has made the
//! decision or ruled it out.

mod after_decision;
mod before_decision;
mod calls;
mod dry_run;
mod failed_over;
mod long_transactions;
mod lost_target;
mod prepare;
mod repeated_call;
mod roll_back;
mod turns;
mod waited;
mod warm_up;

#[cfg(test)]
mod tests;

use std::hash::Hash;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pgleap_common::failpoint;
use pgleap_proto::traffic::{self, Pooler, Timing};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;

use super::backoff::jittered;
use super::task::TaskContext;
use pgleap_core::plan::{OnHost, TrafficTopology};
use pgleap_core::state::traffic::{FencingToken, Switchover};
use pgleap_core::state::{Command, Operation, Reply, Stage, Status};

use after_decision::Opened;
pub(crate) use dry_run::{DryRun, dry_run};
use turns::Turn;
pub(super) use turns::Turns;

/// Delay before the second attempt. It doubles with each further one.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Wait before a proposal is repeated when the log's queue is full: short, because clients may be waiting.
const PROPOSE_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));

/// Moves the writes of one operation.
#[derive(Clone)]
pub(super) struct SwitchoverTask {
    pub(super) context: TaskContext,
}

/// One attempt under one fencing token, or the part of it that is left to do.
pub(super) struct Attempt<'r> {
    task: &'r SwitchoverTask,
    operation: Arc<Operation>,
    switchover: Switchover,
    topology: TrafficTopology,
    token: traffic::FencingToken,
    /// When this coordinator first asked a pooler to pause.
    paused: OnceLock<Instant>,
}

/// Why an attempt cannot continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    reason: Box<Diagnostic>,
    evidence: Vec<String>,
    /// The cause is transient, so another attempt makes sense.
    again: bool,
}

/// Another coordinator leads, or the log refused the command: this task has nothing more to do.
#[derive(Debug)]
pub(super) struct Superseded;

/// Why [`Attempt::switch_over`] ended early.
enum Stop {
    /// Happens only before the decision.
    Failed(Failure),
    Superseded,
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

impl From<Superseded> for Stop {
    fn from(_: Superseded) -> Stop {
        Stop::Superseded
    }
}

impl SwitchoverTask {
    /// Works until the switchover is over or another coordinator takes charge of it.
    pub(super) async fn run(self) {
        while let Ok(true) = self.next().await {}
    }

    /// Makes, completes or rolls back one attempt. False: there is nothing more to do.
    async fn next(&self) -> Result<bool, Superseded> {
        let Some((_, switchover)) = self.latest() else { return Ok(false) };
        if switchover.stage == Stage::Waiting && switchover.tries > 0 {
            let FencingToken { term, attempt } = switchover.token;
            let salt = (self.context.operation.as_str(), term, attempt);
            tokio::time::sleep(delay_before_retry(switchover.tries, salt)).await;
        }
        let started = Command::SwitchoverStarted { operation: self.context.operation.clone() };
        let Reply::Started { attempt, term } = self.propose(started).await? else { return Err(Superseded) };
        if term != self.context.term || self.context.raft.latest().leading != Some(term) {
            return Err(Superseded);
        }
        let Some((operation, switchover)) = self.latest() else { return Ok(false) };
        let Some(topology) = operation.plan.traffic_topology() else { return Ok(false) };
        let token = traffic::FencingToken { operation: self.context.operation.clone(), term, attempt };
        self.context.live.traffic(&self.context.operation, |now| now.waiting.clear());
        let stage = switchover.stage;
        let attempt = Attempt { task: self, operation, switchover, topology, token, paused: OnceLock::new() };
        // It lasts until a failed attempt is aborted.
        let mut turn = self.context.live.turns.of(&self.context.operation);
        match stage {
            Stage::Trying | Stage::Decided => match attempt.switch_over(&mut turn).await {
                Ok(()) => {}
                Err(Stop::Failed(failure)) => attempt.fail(failure).await?,
                Err(Stop::Superseded) => return Err(Superseded),
            },
            Stage::Undoing => attempt.roll_back().await?,
            Stage::Waiting => return Err(Superseded),
        }
        self.context.live.traffic(&self.context.operation, |now| now.waiting.clear());
        Ok(true)
    }

    fn latest(&self) -> Option<(Arc<Operation>, Switchover)> {
        let operation = self.context.known()?;
        let switchover = operation.traffic.switchover.clone()?;
        (operation.status == Status::Switching).then_some((operation, switchover))
    }

    /// Proposes until the log responds. A refusal ends this task: the log has moved on.
    async fn propose(&self, command: Command) -> Result<Reply, Superseded> {
        self.context.propose(command, PROPOSE_RETRY_DELAY).await.map_err(|error| {
            tracing::info!(operation = self.context.operation, %error, "could not record the switchover; its task ends");
            Superseded
        })
    }
}

impl Attempt<'_> {
    /// The whole switchover. A coordinator that takes over after the decision skips the part before it.
    async fn switch_over(&self, turn: &mut Turn<'_>) -> Result<(), Stop> {
        let mut measured = Measured::default();
        if self.switchover.stage == Stage::Trying {
            // Clients continue to work.
            let participants = self.prepare(turn).await?;
            self.close_idle_servers(&participants).await;
            self.warm_up_leaders(&participants).await?;
            checkpoint("switchover.armed").await?;
            self.wait_for_long_transactions(&participants).await?;
            if self.terminate_idle_clients(&participants).await {
                self.close_idle_servers(&participants).await;
                self.warm_up_leaders(&participants).await?;
                self.wait_for_long_transactions(&participants).await?;
            }

            // From here clients wait, and one deadline bounds everything.
            let window = self.open_window();
            self.pause_poolers(&participants, &window, &mut measured).await?;
            let lockout = self.lock_out_clients(&participants, &window, &mut measured).await?;
            let positions = self.wait_for_catch_up(&participants, &lockout, &window, &mut measured).await?;
            self.confirm_lockout(&participants, &lockout, &window, &mut measured).await?;

            // THE POINT OF NO RETURN. Before this entry is in the log, every failure rolls back. After it,
            // the switchover is completed.
            self.decide(positions, &mut measured).await?;
        }
        if let Some(evidence) = self.target_is_lost().await {
            return Ok(self.revert_decision(evidence).await?);
        }
        let pause_us = match self.open_target(&mut measured).await? {
            Opened::Planned => self.resume_poolers_and_reverse_replication(&mut measured).await?,
            // Adopting the failover repoints the poolers and starts reverse replication. Clients wait until then,
            // so their wait is unknown.
            Opened::Promoted => self.resume_poolers(self.switchover.to).await.map(|_| None)?,
        };
        Ok(self.record_done(pause_us, measured).await?)
    }

    /// Records the failure, which rules the decision out, then gives clients back to the source.
    async fn fail(&self, failure: Failure) -> Result<(), Superseded> {
        let Failure { reason, evidence, again } = self.explain(failure).await;
        let (operation, attempt) = self.names();
        let failed =
            Command::SwitchoverFailed { operation, attempt, reason: (*reason).into(), evidence, again };
        self.task.propose(failed).await?;
        self.roll_back().await
    }

    /// The operation and attempt that entries of the log name.
    fn names(&self) -> (String, u64) {
        (self.token.operation.clone(), self.token.attempt)
    }

    /// The poolers that take part: all whose host is not abandoned.
    fn poolers(&self) -> impl Iterator<Item = &OnHost<Pooler>> {
        self.topology.poolers.iter().filter(|at| !self.operation.abandoned.contains(&at.host))
    }
}

/// The parts of the time that clients wait.
#[derive(Default)]
pub(super) struct Measured {
    timings: Vec<Timing>,
}

impl Measured {
    fn add(&mut self, name: &str, from: Instant) {
        self.timings.push(timing(name, from.elapsed()));
    }

    /// Adds what an agent measured, named after the call it belongs to.
    fn extend(&mut self, call: &str, timings: Vec<Timing>) {
        self.timings.extend(
            timings.into_iter().map(|part| Timing { name: format!("{call}.{}", part.name), us: part.us }),
        );
    }
}

fn timing(name: &str, took: Duration) -> Timing {
    Timing { name: name.to_owned(), us: micros(took) }
}

fn micros(took: Duration) -> u64 {
    u64::try_from(took.as_micros()).unwrap_or(u64::MAX)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Grows with the number of attempts. It differs each time, so that they do not keep meeting the same
/// periodic transaction.
fn delay_before_retry(tries: u32, salt: impl Hash) -> Duration {
    let doubled = FIRST_RETRY_DELAY.saturating_mul(1 << tries.saturating_sub(1).min(10));
    jittered(doubled.min(MAX_RETRY_DELAY), salt)
}

/// Where a test can make the attempt fail.
async fn checkpoint(name: &'static str) -> Result<(), Failure> {
    failpoint::reach(name)
        .await
        .map_err(|error| Failure::permanent(Diagnostic::unspecified(error.to_string())))
}

/// Where a test can end the task, at places where the attempt can no longer fail.
async fn reach(name: &'static str) -> Result<(), Superseded> {
    failpoint::reach(name).await.map_err(|error| {
        tracing::warn!(%error, "the switchover task ends");
        Superseded
    })
}

impl Failure {
    fn permanent(reason: Diagnostic) -> Failure {
        Failure { reason: Box::new(reason), evidence: Vec::new(), again: false }
    }

    fn transient(reason: Diagnostic) -> Failure {
        Failure { again: true, ..Failure::permanent(reason) }
    }

    /// Sets the code unless the error has one of a switchover (4xxx). Those of steps and agents are less specific.
    fn or_code(self, code: Code) -> Failure {
        if self.reason.code().is_some_and(|own| (4000..5000).contains(&(own as u16))) {
            return self;
        }
        Failure { reason: Box::new(self.reason.with_code(code)), ..self }
    }
}
